//! `forge agent run` as a member of a fleet.

use super::{Home, Running};
use serde_json::json;
use std::io::{BufRead, BufReader, Read};
use std::process::{ChildStderr, Command, Stdio};

/// A hub without agents, and a reusable token.
struct Fleet {
    home: Home,
    hub: Running,
    token: String,
    token_id: String,
}

impl Fleet {
    fn start() -> Fleet {
        let home = Home::new();
        let hub = start_hub(&home);
        home.json(&["provider", "create", "fleet"]);
        let invite = home.json(&["invite", "--provider", "fleet", "--reusable", "--name", "pool"]);
        let text = |field: &str| invite[field].as_str().expect("a token has this field").to_owned();
        Fleet { token: text("token"), token_id: text("id"), home, hub }
    }
}

fn start_hub(home: &Home) -> Running {
    let mut hub =
        home.start(&["dev", "--agents", "0", "--listen", "127.0.0.1:0", "--data", &home.path("hub"), "-o", "json"]);
    hub.line();
    hub
}

/// Starts an agent, and returns it with its log.
fn start_agent(home: &Home, arguments: &[&str]) -> (Running, BufReader<ChildStderr>) {
    let mut agent = home.start_with_log(&[&["agent", "run", "--cpus", "1"], arguments].concat(), Stdio::piped());
    let log = BufReader::new(agent.child.stderr.take().expect("stderr is piped"));
    (agent, log)
}

#[test]
fn one_token_starts_agents_until_it_is_revoked() {
    let Fleet { home, hub: _hub, token, token_id } = Fleet::start();
    let data = home.path("agent");
    let file = home.path("token");
    std::fs::write(&file, format!("{token}\n")).expect("the token can be written");
    let kept = ["--token-file", &file, "--data", &data, "--hostname", "node17"];
    let (mut agent, mut log) = start_agent(&home, &kept);
    let (mut brief, _log) = start_agent(&home, &["--token", &token, "--ephemeral", "--exit-when-idle", "1ms"]);
    let id = agent.line()["agent"].clone();
    assert_ne!(brief.line()["agent"], id);
    assert_eq!(brief.child.wait().expect("an idle agent exits").code(), Some(0));
    home.run(&["agent", "run", "--data", &data]).with(7).and_error("another agent is running");

    let hangup = Command::new("kill").args(["-HUP", &agent.child.id().to_string()]).status().expect("kill runs");
    assert!(hangup.success(), "kill failed: {hangup}");
    home.run(&["submit", "null", "shards=3"]).with(0);
    assert_eq!(home.json(&["agent", "drain", "node17", "--reason", "new disk"])["id"], id);
    assert_eq!(agent.stop_with("-TERM"), Some(0));
    let mut lines = String::new();
    log.read_to_string(&mut lines).expect("the log is text");
    for expected in ["enrolled", "connected", "draining: asked to stop", "stopped: drained", "completed=3"] {
        assert!(lines.contains(expected), "`{expected}` not found in: {lines}");
    }
    assert!(!lines.contains("ERROR"), "an orderly stop logged an error: {lines}");

    let revoked = home.json(&["invite", "revoke", &token_id]);
    assert_eq!((&revoked["state"], &revoked["uses"], &revoked["name"]), (&json!("revoked"), &json!(2), &json!("pool")));
    assert_eq!(home.json(&["invite", "list", "--state", "revoked"])["data"], json!([revoked]));
    home.run(&["agent", "run", "--token", &token]).with(6).and_error("revoked");

    let (mut again, _log) = start_agent(&home, &kept);
    assert_eq!(again.line()["agent"], id, "a restart keeps the identity, and does not need the token");
    let shown = home.json(&["agent", "show", "node17"]);
    assert_eq!((&shown["state"], &shown["drain"]["reason"]), (&json!("draining"), &json!("new disk")));
    assert_eq!(home.json(&["agent", "drain", "--disable", "node17"])["state"], "ready");
}

#[test]
fn agent_that_the_hub_does_not_know_enrols_again() {
    let Fleet { home, hub: _hub, token, .. } = Fleet::start();
    let data = home.path("agent");
    let first = home.json(&["agent", "enrol", &token, "--data", &data])["agent"].clone();
    // Replace the agent's key with one that the hub has never seen, to imitate an agent that the hub has forgotten.
    let key = std::path::Path::new(&data).join("agent.key");
    std::fs::remove_file(&key).expect("the key can be removed");
    forge_agent::Identity::generate().save(&key).expect("the key can be saved");
    home.run(&["agent", "run", "--data", &data]).with(6).and_error("--token");
    let (mut agent, _log) = start_agent(&home, &["--data", &data, "--token", &token]);
    assert_ne!(agent.line()["agent"], first);
}

#[test]
fn agents_say_that_they_need_udp_and_wait_for_their_hub() {
    let Fleet { home, hub, token, .. } = Fleet::start();
    let data = home.path("agent");
    home.json(&["agent", "enrol", &token, "--data", &data]);
    let address = token.parse::<forge_protocol::Token>().expect("a token").hubs.remove(0).address;
    assert_eq!(hub.stop_with("-TERM"), Some(0));
    for (agent, log) in [start_agent(&home, &["--data", &data]), start_agent(&home, &["--token", &token])] {
        let mut lines = log.lines().map_while(Result::ok);
        let line = lines.find(|line| line.contains("will keep trying")).expect("the agent says what is wrong");
        assert!(line.contains(&address) && line.contains("UDP"), "{line}");
        assert_eq!(agent.stop_with("-TERM"), Some(0));
    }
}

#[test]
fn agent_with_an_idle_timeout_gives_up_on_a_hub_that_it_never_reaches() {
    let Fleet { home, hub, token, .. } = Fleet::start();
    let data = home.path("agent");
    home.json(&["agent", "enrol", &token, "--data", &data]);
    assert_eq!(hub.stop_with("-TERM"), Some(0));
    for identity in [format!("--data={data}"), format!("--token={token}")] {
        home.run(&["agent", "run", "--exit-when-idle=1ms", &identity]).with(8).and_error("gave up trying");
    }
}

#[test]
fn agent_keeps_its_identity_by_default_but_not_in_a_batch_allocation() {
    let Fleet { home, hub: _hub, token, .. } = Fleet::start();
    let brief = ["agent", "run", "--token", &token, "--exit-when-idle", "1ms"];
    let batch = home.command(&brief).env("SLURM_JOB_ID", "7").output().expect("the agent starts");
    assert!(batch.status.success(), "{batch:?}");
    home.run(&["agent", "run"]).with(2).and_error("needs an enrolment token");

    let id = home.json(&brief)["agent"].clone();
    let (mut restarted, _log) = start_agent(&home, &[]);
    assert_eq!(restarted.line()["agent"], id);
    home.run(&["agent", "show"]).with(0);
    let second = home.json(&brief)["agent"].clone();
    assert_ne!(second, id);
    assert_eq!(home.json(&brief)["agent"], second);
    home.run(&brief).with(0).and_error("already has an agent");
    home.run(&["agent", "show"]).with(2).and_error("several agents");

    home.json(&["agent", "remove", second.as_str().expect("an ID"), "--reason", "its token has leaked"]);
    assert_ne!(home.json(&brief)["agent"], second, "a valid token still adds the machine");
}

#[test]
fn token_leads_agents_along_the_route_of_whoever_created_it() {
    let home = Home::new();
    // Nothing responds at the advertised address, so the listen address stands for a reverse proxy.
    let addresses = ["--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1"];
    let mut hub = home.start(&[&["hub", "start", "-o", "json", "--data", &home.path("hub")][..], &addresses].concat());
    hub.line();
    let token = home.run(&["invite", "--provider", "team", "-o", "id"]).with(0).stdout;
    let brief = ["agent", "run", "--exit-when-idle", "1ms", "--time-limit", "3m"];
    let id = home.json(&[&brief[..], &["--token", &token]].concat())["agent"].clone();
    assert_eq!(home.json(&brief)["agent"], id, "the agent remembers the route");
}

#[test]
fn task_gets_a_share_of_a_declared_gpu() {
    if std::path::Path::new("/proc/driver/nvidia").exists() {
        return forge_test_support::skip_on_this_host(
            "the NVIDIA driver would report other GPUs than the declared one",
        );
    }
    let Fleet { home, hub: _hub, token, .. } = Fleet::start();
    home.json(&["project", "set", "demo", "--allow-provider", "fleet"]);
    let file = home.path("token");
    std::fs::write(&file, token).expect("the token can be written");
    let options = ["--token-file", &file, "--allow-project=demo", "--sandbox=auto", "--gpu=z100-80gb"];
    let (mut agent, _log) = start_agent(&home, &options);
    agent.line();
    let check = r#"test "$FORGE_GPUS" = 0.25 && test -n "$CUDA_VISIBLE_DEVICES""#;
    home.run(&["run", "--gpu", "Z100:0.25", "--", "sh", "-c", check]).with(0);
    home.run(&["run", "--gpu", "z10", "--", "true"]).and_error("available: z100-80gb");
    for wrong in ["0.3", "0", "none", "40GiB", "a100:80GB"] {
        home.run(&["run", "--gpu", wrong, "--", "true"]).and_error("0.5, 0.25 or 0.125");
    }
}

#[test]
fn unusable_tmpdir_costs_neither_the_sandbox_nor_python() {
    let home = Home::new();
    let findings = |tmpdir: &str| {
        let doctor = home.command(&["doctor", "-o", "json"]).env("TMPDIR", tmpdir).output().expect("it starts");
        let report: serde_json::Value = serde_json::from_slice(&doctor.stdout).expect("it prints JSON");
        let all = report["findings"].as_array().expect("it has findings").iter();
        let affected = all.filter(|finding| finding["subject"] == "sandbox" || finding["subject"] == "python");
        Vec::from_iter(affected.map(|finding| finding["level"].clone()))
    };
    assert_eq!(findings("/dev/null/missing"), findings("/tmp"));
}
