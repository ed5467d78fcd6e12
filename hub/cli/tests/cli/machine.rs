//! What `forge doctor` and a running agent find out about their machine.

use super::{Home, Running};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Starts a hub without agents, and returns it with a single-use token.
fn hub_and_token(home: &Home) -> (Running, String) {
    let mut hub = home.start_dev(0);
    hub.line();
    home.json(&["provider", "create", "lab"]);
    let invitation = home.json(&["invite", "--provider", "lab"]);
    (hub, invitation["token"].as_str().expect("a token").into())
}

/// Runs `forge doctor`, checks its exit code, and returns its findings as lines of `subject level summary`.
#[track_caller]
fn doctor(home: &Home, arguments: &[&str], code: i32) -> String {
    let output = home.run(&[&["doctor", "-o", "json", "--sandbox", "auto"], arguments].concat()).with(code);
    let report: Value = serde_json::from_str(&output.stdout).expect("one JSON document");
    assert_eq!(report["ok"], code == 0);
    let lines = report["findings"].as_array().expect("a list").iter().map(|finding| {
        assert_eq!(finding["remedy"].is_null(), finding["level"] == "ok", "{finding}");
        ["subject", "level", "summary"].map(|field| finding[field].as_str().expect("text")).join(" ") + "\n"
    });
    lines.collect()
}

#[track_caller]
fn assert_has(findings: &str, starts: &[&str]) {
    for start in starts {
        assert!(findings.lines().any(|line| line.starts_with(start)), "`{start}` not found in:\n{findings}");
    }
}

#[test]
fn doctor_works_with_a_context_a_token_a_data_directory_or_nothing() {
    let home = Home::new();
    assert_has(
        &doctor(&home, &[], 0),
        &["sandbox", "cgroups", "scratch", "python", "gpus", "network note", "clock note"],
    );
    let absent = ["--volume", "v=/absent", "--python", "/absent", "--sandbox-read", "/absent"];
    assert_has(&doctor(&home, &absent, 1), &["files error volume", "files error the readable", "python error"]);
    assert_has(&doctor(&home, &["--gpu", "none", "--launcher", "absent -x"], 1), &["software error the launcher"]);

    let (hub, token) = hub_and_token(&home);
    assert_has(&doctor(&home, &[], 0), &["network ok", "clock ok"]);
    assert_has(&doctor(&home, &["--key", "fk_dev_k1_nonsense"], 8), &["network error", "clock ok"]);
    assert_has(
        &doctor(&home, &["--token", &token], 0),
        &["network ok the agent can connect", "network ok file", "clock ok"],
    );
    let data = home.path("agent");
    home.json(&["agent", "enrol", &token, "--data", &data]);
    assert_has(&doctor(&home, &["--data", &data], 0), &["network ok the hub knows"]);
    drop(hub);
    assert_has(&doctor(&home, &["--token", &token], 8), &["network error", "clock note"]);
}

#[test]
#[ignore = "waits for timers of many seconds"]
fn volume_comes_and_goes_without_disturbing_its_task() {
    let home = Home::new();
    let shared = Home::new();
    fs::set_permissions(shared.path(""), PermissionsExt::from_mode(0o755)).expect("open it to `nobody`");
    let volume = shared.path("ref");
    let data = home.path("dev");
    let flags =
        format!("dev --agents 1 --listen 127.0.0.1:0 --data {data} --sandbox auto --volume ref={volume}:rw -o json");
    let mut dev = home.start(&Vec::from_iter(flags.split(' ')));
    dev.line();
    let wait_for_offer = |is_offered: bool| {
        home.wait_for(&["agent", "show", "last"], "the offer", |agent| {
            (agent["commands"]["volumes"] != json!([])) == is_offered
        });
    };
    wait_for_offer(false);
    let key = format!("{data}/a1/agent.key");
    let identity = fs::read(&key).expect("the agent has a key");
    fs::remove_file(&key).expect("remove a file");
    fs::create_dir(&volume).expect("create a directory");
    wait_for_offer(true);

    let script = "cd ref; echo 1; until [ -e go ]; do sleep 0.1; done";
    let mut task = home.start(&["run", "--volume", "ref", "--", "sh", "-c", script]);
    task.line();
    fs::rename(&volume, shared.path("away")).expect("move the volume");
    wait_for_offer(false);
    fs::write(shared.path("away/go"), "").expect("write a file");
    // No agent offers the volume any more, so the job can succeed only if its running attempt was allowed to finish.
    home.run(&["job", "wait", "last", "--timeout", "2m"]).with(0);
    assert_eq!(fs::read(&key).ok(), Some(identity), "the deleted key should have been restored");
}

#[test]
fn job_waits_while_the_scratch_space_is_unusable() {
    let home = Home::new();
    let data = home.path("dev");
    let mut dev =
        home.start(&["dev", "--agents=1", "--listen=127.0.0.1:0", "--sandbox=auto", "--data", &data, "-o", "json"]);
    dev.line();
    let scratch = format!("{data}/a1/scratch");
    fs::remove_dir_all(&scratch).and_then(|()| fs::write(&scratch, "")).expect("put a file in its place");
    let mut task = home.start(&["run", "--", "echo", "1"]);
    home.wait_for(&["agent", "show", "last"], "the agent to pause", |agent| agent["state"] == "draining");
    fs::remove_file(&scratch).expect("remove a file");
    assert_eq!(task.line(), 1);
}
