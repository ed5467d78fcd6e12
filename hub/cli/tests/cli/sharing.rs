//! What the tasks on one machine share.

use super::run::forge;
use super::*;
use std::fs;

/// Starts a hub, and an agent with eight CPUs under `launcher`, a shell command that finds its data in `$DATA`.
fn start(home: &Home, launcher: &str, options: &str) -> [Running; 2] {
    fs::create_dir_all(home.path("project/data")).expect("a folder");
    fs::create_dir(home.path("machine")).expect("a folder");
    let mut hub = home.start_dev(0);
    hub.line();
    home.json(&["provider", "create", "lab"]);
    home.json(&["project", "set", "demo", "--allow-provider", "lab"]);
    let token = home.json(&["invite", "--provider", "lab"])["token"].take();
    let data = home.path("machine/agent");
    home.json(&["agent", "enrol", token.as_str().expect("a token"), "--data", &data]);

    let script = format!(
        "exec {launcher} \"$0\" agent run --data $DATA --cpus 8 --allow-project demo --sandbox auto --kind command {options}"
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_forge")]).env("FORGE_CONFIG_DIR", home.path("contexts"));
    shell.env("DATA", data).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = shell.spawn().expect("the process starts");
    let stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
    [Running { child, stdout }, hub]
}

/// Fills the folder `data` with distinct files of 50 kB, and returns their total size.
fn write_data(home: &Home, file_count: u64) -> u64 {
    for number in 0..file_count {
        fs::write(home.path(&format!("project/data/{number}")), format!("{number:10}").repeat(5_000)).expect("a file");
    }
    file_count * 50_000
}

#[test]
fn eight_tasks_need_their_inputs_only_once_besides_the_cache() {
    let home = Home::new();
    let _processes = start(&home, "", "");
    let data_bytes = write_data(&home, if forge_test_support::is_full() { 2_000 } else { 200 });
    let line = "run --detach --allow-wait --memory 64MiB --each n=1..8 --input data";
    forge(&home, line, "echo began; sleep 900").with(0);
    until("eight tasks to run", || forge(&home, "logs last", "").stdout.matches("began").count() == 8);

    let du = Command::new("du").args(["-sk", &home.path("machine")]).output().expect("du runs");
    let printed = String::from_utf8_lossy(&du.stdout);
    let used_kib: u64 = printed.split_whitespace().next().and_then(|size| size.parse().ok()).expect("a size");
    assert!(used_kib * 1024 <= data_bytes * 22 / 10, "{used_kib} KiB for {data_bytes} bytes of inputs");
}

#[test]
fn tasks_wait_for_file_descriptors_and_disk_space_unless_they_can_never_fit() {
    let home = Home::new();
    let _processes = start(&home, "prlimit --nofile=100", "--disk 2MB");
    let run = |options: &str, script| {
        forge(&home, &format!("run --allow-wait --memory 64MiB --set agent_retries=0 {options}"), script)
    };
    let task_count = if forge_test_support::is_full() { 300 } else { 30 };
    run(&format!("--each n=1..{task_count} --output out"), "echo > out").with(0);

    // A program's word is not enough.
    run("--each n=1..2", "sleep 0.5; echo Cannot fork >&2; exit 2").with(3);
    let events = forge(&home, "audit events -n 100 -o ndjson", "").with(0).stdout;
    assert!(events.contains("job.failed") && !events.contains("agent_out_of_processes"), "{events}");

    // The agent has room for one copy of these files.
    write_data(&home, 20);
    run("--each n=1..4 --input data:rw", "true").with(0);
    run("--detach --each n=1..2 --input data:rw", "sleep 900").with(0);
    home.wait_for(&["job", "show", "last"], "the reason", |job| job["waiting_reason"]["code"] == "agent_shortage");
    forge(&home, "cancel last", "").with(0);

    write_data(&home, 40);
    run("--each n=1..2 --input data", "true").with(3).and_error("of disk space");
}

#[test]
fn task_waits_for_inodes() {
    let home = Home::new();
    let trial = Command::new("unshare").args(["--mount", "mount", "-t", "tmpfs", "none", &home.path("")]).output();
    if !trial.is_ok_and(|output| output.status.success()) {
        return forge_test_support::skip_on_this_host("this user cannot mount a tmpfs");
    }
    // The working directory stays on the folder that the mount hides.
    let mount = "cd $DATA && mount -t tmpfs -o nr_inodes=500 none $DATA && cp -a . $DATA";
    let [mut agent, _hub] = start(&home, &format!("unshare --mount sh -c '{mount} && exec \"$@\"' sh"), "-o json");
    agent.line();
    let ballast = format!("/proc/{}/root{}", agent.child.id(), home.path("machine/agent/ballast"));
    fs::create_dir(&ballast).expect("a folder");
    let fill = || (0..500).try_for_each(|number| fs::write(format!("{ballast}/{number}"), ""));
    fill().expect_err("the inodes run out");

    forge(&home, "run --detach --allow-wait --memory 64MiB --set agent_retries=0", "true").with(0);
    home.wait_for(&["job", "show", "last"], "the reason", |job| {
        // The agent may have deleted a temporary file.
        fill().expect_err("the inodes run out");
        job["waiting_reason"]["code"] == "all_agents_draining"
    });
    fs::remove_dir_all(&ballast).expect("the files can be removed");
    forge(&home, "job wait last --timeout 3m", "").with(0);
}
