//! `forge run` end to end. Most tests are what users of other task runners report again and again.
#![cfg(target_os = "linux")]

use super::{Home, Output, Running, until};
use forge_test_support::{is_full, skip};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::BufRead;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

const ANY_PORT: [&str; 2] = ["--listen", "127.0.0.1:0"];

/// A hub whose project runs commands on the agents of one provider, and a client with a working directory.
struct Lab {
    nodes: Vec<Running>,
    home: Home,
    project: &'static str,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).into()
}

/// Returns the number of processes on this machine that have `argument`.
fn processes_with(argument: &str) -> usize {
    let command_lines = fs::read_dir("/proc").expect("/proc").flatten().map(|pid| fs::read(pid.path().join("cmdline")));
    command_lines.flatten().filter(|line| line.split(|byte| *byte == 0).any(|word| word == argument.as_bytes())).count()
}

impl Lab {
    fn start() -> Lab {
        let home = Home::new();
        let mut hub =
            home.start(&[&["dev", "--agents", "0", "--data", &home.path("hub"), "-o", "json"], &ANY_PORT[..]].concat());
        hub.line();
        Lab { nodes: vec![hub], home, project: "demo" }.with_provider()
    }

    fn start_three_nodes() -> Lab {
        let home = Home::new();
        let mut nodes = Vec::new();
        for node in ["n1", "n2", "n3"] {
            let data = home.path(node);
            let token = if node == "n1" { None } else { Some(text(&home.json(&["invite", "--node"])["token"])) };
            let join: Vec<&str> = token.iter().flat_map(|token| ["--join", token.as_str()]).collect();
            home.json(&[&["hub", "init", "--data", &data], &ANY_PORT[..], &join].concat());
            let mut running = home.start(&["hub", "start", "--no-create", "--data", &data, "-o", "json"]);
            let url = text(&running.line()["url"]);
            nodes.push(running);
            if node == "n1" {
                let key = fs::read_to_string(home.path("n1/admin.key")).expect("a key");
                let ca = home.path("n1/ca.pem");
                home.run(&["context", "set", "lab", "--url", &url, "--ca", &ca, "--key", key.trim()]).with(0);
                home.run(&["context", "use", "lab"]).with(0);
            }
        }
        home.wait_for(&["cluster"], "three voters", |cluster| {
            let members = cluster["members"].as_array().into_iter().flatten();
            members.filter(|member| member["voter"] == true && member["state"] == "healthy").count() == 3
        });
        home.json(&["project", "credits", "default", "1000000"]);
        Lab { nodes, home, project: "default" }.with_provider()
    }

    fn with_provider(self) -> Lab {
        fs::create_dir(self.home.path("client")).expect("create the client's folder");
        self.home.json(&["provider", "create", "lab"]);
        self.home.run(&["project", "set", self.project, "--allow-provider", "lab"]).with(0);
        self
    }

    /// Starts an agent with two CPUs and more directories on its `PATH`, and returns it with its id.
    fn agent_with_path(&self, name: &str, path: &str) -> (Running, String) {
        let token = text(&self.home.json(&["invite", "--provider", "lab"])["token"]);
        let arguments = ["agent", "run", "--token", &token, "--data", &self.home.path(name), "--cpus", "2"];
        let consent = ["--memory", "8GiB", "--allow-project", self.project, "--sandbox=auto"];
        let mut command = self.home.command(&[&arguments[..], &consent].concat());
        command.env("PATH", format!("{path}/usr/bin:/bin"));
        let mut agent = spawn(command);
        let id = text(&agent.line()["agent"]);
        (agent, id)
    }

    fn agent(&self, name: &str) -> (Running, String) {
        self.agent_with_path(name, "")
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.home.path(&format!("client/{name}")), contents).expect("write the client's file");
    }

    /// Returns `forge run FLAGS -- sh -c SCRIPT`, in the client's folder.
    fn command(&self, flags: &str, script: &str) -> Command {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let mut command = self.home.command(&[&["run"], &flags[..], &["--", "sh", "-c", script]].concat());
        command.current_dir(self.home.path("client"));
        command
    }

    fn run(&self, flags: &str, script: &str) -> Output {
        finish(self.command(flags, script))
    }

    fn detach(&self, flags: &str, script: &str) -> String {
        self.run(&format!("--detach -o id {flags}"), script).with(0).stdout.trim().into()
    }

    /// Returns the result table of a job.
    fn rows(&self, job: &str) -> Vec<Value> {
        let lines = self.home.run(&["job", "result", job, "-o", "ndjson"]).stdout;
        lines.lines().map(|line| serde_json::from_str(line).expect("a row")).collect()
    }

    fn done_count(&self, job: &str) -> u64 {
        self.home.json(&["job", "show", job])["progress"]["succeeded"].as_u64().expect("a count")
    }
}

fn spawn(mut command: Command) -> Running {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the process starts");
    let stdout = std::io::BufReader::new(child.stdout.take().expect("stdout is piped"));
    Running { child, stdout }
}

fn finish(mut command: Command) -> Output {
    let output = command.output().expect("the process starts");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Output {
        code: output.status.code().expect("an exit code"),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// Asserts that task n succeeded and printed `{"n": n}`, for all `count` of them.
#[track_caller]
fn assert_complete(rows: &[Value], count: usize) {
    assert_eq!(rows.len(), count);
    for (n, row) in rows.iter().enumerate() {
        assert_eq!((&row["task"], &row["state"], &row["fields"]), (&json!(n), &json!("succeeded"), &json!({"n": n})));
    }
}

#[test]
#[ignore = "runs hundreds of tasks"]
fn stuck_task_fails_alone_and_is_rerun_into_one_complete_table() {
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    let script = r#"[ {n} != 500 ] || sleep 6; echo '{"n": {n} }'"#;
    lab.run("--each n=0..999 --time-limit 5s", script).with(3);
    let first = lab.rows("last");
    let failed: Vec<_> = first.iter().filter(|row| row["state"] != "succeeded").collect();
    assert_eq!((first.len(), failed.len()), (1000, 1), "{failed:?}");
    assert_eq!((&failed[0]["params"]["n"], &failed[0]["cause"]), (&json!("500"), &json!("timeout")));

    lab.home.run(&["job", "retry", "last", "--failed", "--time-limit", "5m"]).with(0);
    let second = lab.rows("last");
    assert_complete(&second, 1000);
    let rerun = (0..1000).filter(|n| first[*n]["finished_at"] != second[*n]["finished_at"]);
    assert_eq!(rerun.collect::<Vec<_>>(), [500]);
}

#[test]
fn out_of_memory_is_reported_with_limit_and_peak_and_spares_its_neighbours() {
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    // `tail` keeps its endless last line in memory.
    lab.run("--each n=0..4 --memory 64MiB", "[ {n} != 2 ] || tail /dev/zero").with(3);
    let rows = lab.rows("last");
    let causes: Vec<_> = rows.iter().map(|row| row["cause"].as_str()).collect();
    assert_eq!(causes, [None, None, Some("out_of_memory"), None, None]);
    assert_eq!(rows[2]["memory_limit_bytes"], 64 << 20);
    assert!(rows[2]["peak_memory_bytes"].as_u64() >= Some(64 << 20), "{}", rows[2]);
}

#[test]
fn grandchild_in_its_own_session_dies_with_its_job_and_with_its_agent() {
    let lab = Lab::start();
    let (agent, _) = lab.agent("agent");
    let seconds = format!("1000.{}", std::process::id());
    let start = || {
        let job = lab.detach("", &format!("(setsid sleep {seconds} &); sleep 1000"));
        until("the grandchild runs", || processes_with(&seconds) > 0);
        job
    };
    lab.home.run(&["cancel", &start()]).with(0);
    until("the cancel has killed the grandchild", || processes_with(&seconds) == 0);
    start();
    assert_eq!(agent.stop_with("-KILL"), None);
    until("the grandchild has died with its agent", || processes_with(&seconds) == 0);
}

#[test]
fn print_is_visible_while_its_task_runs_and_an_endless_printer_is_truncated() {
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    let job = lab.detach("--each word=apple,pear", "echo ripe {word}; sleep 1000");
    let mut logs = lab.home.start(&["logs", &job, "--follow"]);
    let lines: BTreeSet<String> = (&mut logs.stdout).lines().take(2).map(|line| line.expect("a line")).collect();
    for (task, (line, word)) in lines.iter().zip(["apple", "pear"]).enumerate() {
        let prefix = line.strip_suffix(&format!("ripe {word}"));
        assert!(prefix.is_some_and(|prefix| prefix.contains(&task.to_string())), "{lines:?}");
    }
    lab.home.run(&["cancel", &job]).with(0);

    lab.run("--each n=0..0", "echo first; yes | head -c 5000000; echo last").with(0);
    assert_eq!(lab.rows("last")[0]["stdout_bytes"], 5_000_011);
    let log = lab.home.run(&["logs", "last", "--task", "0"]).with(0).and_error("omitted").stdout;
    assert!(log.starts_with("first\n") && log.ends_with("last\n") && log.len() <= 1 << 20, "{} bytes", log.len());
}

#[test]
#[ignore = "runs hundreds of tasks"]
fn every_row_has_one_result_after_the_client_an_agent_and_the_leader_are_killed() {
    let mut lab = Lab::start_three_nodes();
    let (doomed, _) = lab.agent("doomed");
    let _survivor = lab.agent("survivor");
    let client = spawn(lab.command("--each n=0..999 --name faults", r#"sleep 0.03; echo '{"n": {n} }'"#));
    until("the job exists", || lab.home.run(&["job", "show", "faults"]).code == 0);
    assert_eq!(client.stop_with("-KILL"), None);
    until("100 tasks are done", || lab.done_count("faults") >= 100);
    assert_eq!(doomed.stop_with("-KILL"), None);
    until("200 tasks are done", || lab.done_count("faults") >= 200);
    let leader: usize = text(&lab.home.cluster_status(&["cluster"])["leader"])[1..].parse().expect("a node's number");
    assert_eq!(lab.nodes.remove(leader - 1).stop_with("-KILL"), None);

    lab.home.run(&["job", "wait", "faults", "--timeout", "5m"]).with(0);
    assert_complete(&lab.rows("faults"), 1000);
    assert_eq!(lab.done_count("faults"), 1000);
    let log = lab.home.path("log.forge");
    lab.home.run(&["audit", "export", &log]).with(0);
    assert_eq!(lab.home.json(&["audit", "verify", &log])["ok"], true);
}

#[test]
fn command_streams_its_output_returns_its_exit_code_and_gets_as_many_threads_as_cpus() {
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    for cpus in [1, 2] {
        let script = "echo $OMP_NUM_THREADS $OPENBLAS_NUM_THREADS $MKL_NUM_THREADS; echo oops >&2; exit 42";
        let output = lab.run(&format!("--cpus {cpus}"), script).with(42).and_error("oops");
        assert_eq!(output.stdout, format!("{cpus} {cpus} {cpus}\n"));
    }
}

#[test]
fn task_reaches_no_key_and_no_file_outside_its_folder() {
    let lab = Lab::start();
    let (_agent, id) = lab.agent("agent");
    if !lab.home.json(&["agent", "show", &id]).to_string().contains("sandbox-full") {
        return skip("this machine has no full sandbox");
    }
    lab.write("private", "secret");
    // Make the secret files accessible to everyone, so that only the sandbox can keep the task from them.
    let paths = ["client/private", "agent/agent.key", "hub/n1/admin.key"].map(|name| lab.home.path(name));
    Command::new("chmod").args(["-R", "a+rwX", &lab.home.path("")]).status().expect("chmod runs");
    assert!(paths.iter().all(|path| fs::metadata(path).is_ok()), "{paths:?}");
    let script =
        format!("cat {} /proc/1/environ; ls /proc/1/cwd/../..; echo x > {}; echo done", paths.join(" "), paths[0]);
    let seen = lab.run("", &script).with(0).stdout;
    assert!(seen.ends_with("done\n") && !["secret", "fk_", "KEY", "agent.key"].iter().any(|word| seen.contains(word)));
    assert_eq!(fs::read_to_string(&paths[0]).expect("the client's file"), "secret");

    lab.run("--each n=0..0 --output stolen --save saved", &format!("ln -s {} stolen", paths[1])).with(3);
    assert_eq!(lab.rows("last")[0]["cause"], "unsafe_output");
    assert!(fs::symlink_metadata(lab.home.path("client/saved/stolen")).is_err());
}

#[test]
fn small_logs_and_outputs_share_blobs() {
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    let count = if is_full() { 10_000 } else { 500 };
    lab.run(&format!("--each n=1..{count} --output {{n}}.txt --save saved"), "echo log {n}; echo {n} > {n}.txt")
        .with(0);
    for n in 1..=count {
        let saved = fs::read_to_string(lab.home.path(&format!("client/saved/{n}.txt")));
        assert_eq!(saved.expect("an output"), format!("{n}\n"));
    }
    let quota = lab.home.json(&["project", "show", "--quota", lab.project]);
    let blobs = quota["used"]["blob_count"].as_u64().unwrap_or_else(|| panic!("no blob count in {quota}"));
    assert!(blobs < count, "{count} tasks made {blobs} blobs");
}

#[test]
fn tasks_avoid_a_broken_machine_and_an_impossible_request_is_rejected() {
    let lab = Lab::start();
    let tools = lab.home.path("tools");
    let tool = lab.home.path("tools/solver");
    fs::create_dir(&tools).expect("create the folder");
    fs::write(&tool, "#!/bin/sh\necho \"{\\\"n\\\": $1}\"\n").expect("write the program");
    for path in [lab.home.path(""), tool] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("make the program reachable");
    }
    let _broken = lab.agent("broken");
    let (_working, id) = lab.agent_with_path("working", &format!("{tools}:"));
    lab.home.run(&["run", "--each", "n=0..99", "--", "solver", "{n}"]).with(0);
    let rows = lab.rows("last");
    assert_complete(&rows, 100);
    assert!(rows.iter().all(|row| row["agent"] == *id), "{rows:?}");

    let jobs = lab.home.run(&["jobs", "-o", "id"]).with(0).stdout;
    let rejected = lab.run("--each n=0..9 --memory 1TiB", "true").and_error("memory").and_error("--allow-wait");
    assert_ne!(rejected.code, 0);
    assert_eq!(lab.home.run(&["jobs", "-o", "id"]).with(0).stdout, jobs);
}

#[test]
fn shared_input_reaches_an_agent_once() {
    let lab = Lab::start();
    let (agent, _) = lab.agent("agent");
    let (bytes, count) = if is_full() { (200_000_000, 1000) } else { (20_000_000, 100) };
    lab.write("model.bin", vec![7; bytes]);
    let script = format!(r#"[ $(wc -c < model.bin) = {bytes} ] && echo '{{"n": {{n}} }}'"#);
    lab.run(&format!("--each n=0..{} --input model.bin", count - 1), &script).with(0);
    assert_complete(&lab.rows("last"), count);
    // The agent's total writes show that it does not download the input for every task. It may write the input once to
    // its cache, and once more for each of its two CPUs, which stays below four times the input's size.
    let io = fs::read_to_string(format!("/proc/{}/io", agent.child.id())).expect("the agent's I/O counters");
    let written = io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse::<usize>().ok()).expect("wchar");
    assert!((bytes..4 * bytes).contains(&written), "the agent wrote {written} bytes for an input of {bytes}");
}

#[test]
fn examples_of_the_guide_run() {
    if fs::metadata("/usr/bin/python3").is_err() {
        return skip("no /usr/bin/python3");
    }
    let lab = Lab::start();
    let _agent = lab.agent("agent");
    let programs = std::path::Path::new(env!("CARGO_BIN_EXE_forge")).parent().expect("the binary's folder");
    // The expected outputs are known independently. In the parameter study, the orbit for r = 3.5 has period 4. The
    // three files have 3, 4 and 2 words. The pipeline sums the first 400 squares.
    for (example, expected) in
        [("parameter_study", "3.5,0.2,4"), ("folder_of_files", "9 words"), ("pipeline", "21413400")]
    {
        let mut script = Command::new(format!("{}/../examples/{example}.sh", env!("CARGO_MANIFEST_DIR")));
        script.env_clear().env("PATH", format!("{}:/usr/bin:/bin", programs.display())).stdin(Stdio::null());
        script.env("FORGE_CONFIG_DIR", lab.home.path("contexts")).current_dir(lab.home.path("client"));
        let printed = finish(script).with(0).stdout;
        assert!(printed.contains(expected), "{example} printed: {printed}");
    }
}
