//! Runs shell scripts at every isolation level that this machine supports.

use super::RUNNER;
use forge_agent::host::Stop;
use forge_agent::runner::{Action, Isolation, LOG, Limits, ProcessSpec, STDOUT, Sandbox, Scratch};
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_event::FailureCode;
use forge_test_support::skip;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

const WAIT: Duration = Duration::from_secs(120);
const UNLIMITED: Limits =
    Limits { cpus: None, memory_bytes: None, disk_bytes: None, time: WAIT, grace_period: Duration::ZERO };

pub static SANDBOXES: LazyLock<Vec<Sandbox>> = LazyLock::new(|| {
    let works = |sandbox: &Sandbox| {
        let checked = sandbox.check(&std::env::temp_dir());
        checked.inspect_err(|reason| skip(&format!("{}: {reason}", sandbox.isolation().name()))).is_ok()
    };
    let found: Vec<Sandbox> =
        Isolation::ALL.map(|level| Sandbox::new(RUNNER, level)).into_iter().filter(works).collect();
    assert!(!found.is_empty(), "no isolation level works");
    found
});

fn scratch() -> Scratch {
    Scratch::new(&std::env::temp_dir()).expect("create a scratch directory")
}

fn script(text: &str) -> Action {
    let shell = ProcessSpec::find("bash").expect("bash is installed");
    Action::Exec(ProcessSpec { arguments: vec!["-c".into(), text.into()], ..shell })
}

/// Runs a script and returns its output if it succeeds.
fn output(sandbox: &Sandbox, scratch: &Scratch, text: &str) -> Option<String> {
    let code = sandbox.run(script(text), scratch, UNLIMITED, &mut || Ok(())).expect("the script exits");
    if code == 0 { Some(scratch.text(STDOUT).expect("read the output")) } else { None }
}

pub fn failure(ended: Result<impl std::fmt::Debug, Stop>) -> (FailureCode, String) {
    match ended {
        Err(Stop::Failed { code, detail }) => (code, detail),
        other => panic!("expected a failure, got {other:?}"),
    }
}

/// Returns an argument for `sleep` that no other test uses.
pub fn marker(test: u32) -> String {
    format!("100000{test}.{}", std::process::id())
}

/// Returns the processes that run `sleep` with this argument.
pub fn sleepers(marker: &str) -> Vec<Pid> {
    let command = format!("sleep\0{marker}\0");
    let processes = fs::read_dir("/proc").expect("list processes").flatten();
    let found = processes.filter(|entry| fs::read(entry.path().join("cmdline")).is_ok_and(|c| c == command.as_bytes()));
    found.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// A script that waits, after starting an orphan in a session of its own.
fn with_orphan(marker: &str) -> Action {
    script(&format!("(setsid sleep {marker} &); sleep {marker}"))
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < WAIT, "timed out waiting for {what}");
        std::thread::yield_now();
    }
}

#[test]
fn tasks_have_no_privileges_and_no_inherited_environment() {
    for sandbox in &*SANDBOXES {
        let scratch = scratch();
        let level = sandbox.isolation();
        let text = output(sandbox, &scratch, "echo $UID $EUID > ids; cat ids; env | cut -d= -f1 | sort");
        let text = text.unwrap_or_else(|| panic!("{level:?}: {:?}", scratch.text(LOG)));
        let words: Vec<&str> = text.split_whitespace().collect();
        assert!(words[0] != "0" && words[1] != "0", "{level:?}: {text}");
        assert_eq!(words[2..], ["PATH", "PWD", "SHLVL", "_"], "{level:?}");
    }
}

#[test]
fn other_files_are_out_of_reach() {
    let outside = tempfile::tempdir().expect("create a directory");
    let key = outside.path().join("agent.key");
    fs::write(&key, "secret").expect("write a file");
    for path in [outside.path(), &key] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).expect("let everyone in");
    }
    for sandbox in &*SANDBOXES {
        let level = sandbox.isolation();
        let succeeds = |text: String| output(sandbox, &scratch(), &text).is_some();
        let is_confined = level.has_landlock() || level.has_namespaces();
        assert_eq!(succeeds(format!("cat {}", key.display())), !is_confined, "{level:?}");
        assert_eq!(succeeds(format!("echo > {}.new", key.display())), !is_confined, "{level:?}");
        assert_eq!(succeeds(format!("cat /proc/{}/cmdline", std::process::id())), !is_confined, "{level:?}");
        assert_eq!(succeeds(format!("test -e {}", key.display())), !level.has_namespaces(), "{level:?}");
    }
}

#[test]
fn the_network_is_out_of_reach() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a socket");
    let port = listener.local_addr().expect("an address").port();
    for (sandbox, protocol) in SANDBOXES.iter().flat_map(|sandbox| [(sandbox, "tcp"), (sandbox, "udp")]) {
        let sent = output(sandbox, &scratch(), &format!("echo > /dev/{protocol}/127.0.0.1/{port}")).is_some();
        assert_eq!(sent, !sandbox.isolation().has_seccomp(), "{protocol} at {:?}", sandbox.isolation());
    }
}

#[test]
fn the_supervisor_is_out_of_reach() {
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_namespaces()) {
        assert!(output(sandbox, &scratch(), "trap '' TERM; kill 0").is_some(), "{:?}", sandbox.isolation());
    }
}

#[test]
fn blobs_cannot_be_changed_and_are_not_scratch_space() {
    let blobs = MemoryBlobs::default();
    let digest = blobs.keep(&[7; 1 << 20]);
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_seccomp()) {
        let scratch = scratch();
        scratch.add_blob("in", &digest, &mut MemoryHost::new(&blobs)).expect("add the blob");
        let limits = Limits { disk_bytes: Some(1 << 19), ..UNLIMITED };
        let ended = sandbox.run(script("chmod 666 in; echo > in; wc -c < in"), &scratch, limits, &mut || Ok(()));
        assert_eq!((ended, scratch.text(STDOUT)), (Ok(0), Ok("1048576\n".into())), "{:?}", sandbox.isolation());
    }
}

#[test]
fn what_a_task_leaves_behind_cannot_mislead_the_agent() {
    let folder = tempfile::tempdir().expect("create a directory");
    let scratch = Scratch::new(folder.path()).expect("create a scratch directory");
    let text = "ln -s /etc/passwd link && mkfifo fifo && umask 477 && mkdir hidden && touch hidden/file";
    assert!(output(&SANDBOXES[0], &scratch, text).is_some(), "{:?}", scratch.text(LOG));
    for name in ["link", "fifo", "hidden"] {
        assert_eq!(scratch.read(name).map_err(|fault| fault.code), Err(FailureCode::ScratchUnreadable), "{name}");
    }
    drop(scratch);
    assert_eq!(fs::read_dir(folder.path()).expect("list the directory").count(), 0);
}

#[test]
fn each_cause_of_failure_has_its_own_code() {
    let limits = Limits { memory_bytes: Some(32 << 20), disk_bytes: Some(1 << 20), ..UNLIMITED };
    for sandbox in &*SANDBOXES {
        let run = |text: &str, limits| sandbox.run(script(text), &scratch(), limits, &mut || Ok(()));
        assert_eq!(run("exit 3", limits), Ok(3));
        for (text, limits, code, cause) in [
            ("(setsid tail /dev/zero &); sleep 1000", limits, FailureCode::OutOfMemory, "memory limit of 32 MiB"),
            ("exec cat /dev/zero > one", limits, FailureCode::DiskLimit, "1 MiB of disk space"),
            (
                "for n in 1 2 3; do head -c 500k /dev/zero > $n; done; sleep 1000",
                limits,
                FailureCode::DiskLimit,
                "1 MiB",
            ),
            ("sleep 1000", Limits { time: Duration::ZERO, ..limits }, FailureCode::TimeLimit, "time limit of 0 s"),
            ("kill -SEGV $$", limits, FailureCode::Crashed, "bash crashed with SIGSEGV"),
        ] {
            let (found, detail) = failure(run(text, limits));
            assert!(found == code && detail.contains(cause), "{:?}, {text}: {found}: {detail}", sandbox.isolation());
        }
    }
}

#[test]
fn a_kill_from_outside_is_not_blamed_on_the_task() {
    let marker = marker(1);
    for sandbox in &*SANDBOXES {
        let kill = &mut || {
            for pid in sleepers(&marker) {
                // The process may be dying of the previous call's signal.
                let _ = kill_process(pid, Signal::KILL);
            }
            Ok(())
        };
        let (code, detail) = failure(sandbox.run(script(&format!("exec sleep {marker}")), &scratch(), UNLIMITED, kill));
        assert!(code == FailureCode::Killed && detail.contains("memory"), "{code}: {detail}");
    }
}

#[test]
fn a_program_that_cannot_be_run_is_named() {
    for sandbox in &*SANDBOXES {
        let program =
            ProcessSpec { path: "/usr/bin/missing".into(), ..ProcessSpec::find("bash").expect("bash is installed") };
        let (code, detail) = failure(sandbox.run(Action::Exec(program), &scratch(), UNLIMITED, &mut || Ok(())));
        assert!(code == FailureCode::SandboxUnavailable && detail.contains("/usr/bin/missing"), "{code}: {detail}");
    }
}

#[test]
fn a_wrapper_script_in_a_private_directory_runs() {
    let folder = tempfile::tempdir().expect("create a directory");
    let path = folder.path().join("wrapper").to_str().expect("a UTF-8 path").to_owned();
    // A shell writes the script. If this process did, another test's fork could keep it open and make it unexecutable.
    let write = "printf '#!/bin/sh\\nexec ls -d .\\n' > wrapper && chmod 755 wrapper && chmod 700 .";
    assert!(Command::new("sh").args(["-c", write]).current_dir(&folder).status().expect("run sh").success());
    let is_root = rustix::process::geteuid().is_root();
    for sandbox in SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_namespaces() || !is_root) {
        let shell = ProcessSpec::find("sh").expect("sh is installed");
        let program = ProcessSpec { path: path.clone(), readable: vec![path.clone()], ..shell };
        let ended = sandbox.run(Action::Exec(program), &scratch(), UNLIMITED, &mut || Ok(()));
        assert_eq!(ended, Ok(0), "{:?}", sandbox.isolation());
    }
}

#[test]
fn no_process_survives_a_cancel() {
    let marker = marker(2);
    for sandbox in &*SANDBOXES {
        let cancel = &mut || if sleepers(&marker).len() == 2 { Err(Stop::Cancelled) } else { Ok(()) };
        assert_eq!(sandbox.run(with_orphan(&marker), &scratch(), UNLIMITED, cancel), Err(Stop::Cancelled));
        assert_eq!(sleepers(&marker), [], "{:?}", sandbox.isolation());
    }
}

/// Starts this test binary again, to play the agent.
#[test]
fn no_process_survives_its_agent() {
    if let Ok(order) = std::env::var("FORGE_TEST_AGENT") {
        let (level, marker, folder): (Isolation, String, String) = serde_json::from_str(&order).expect("an order");
        let scratch = Scratch::new(Path::new(&folder)).expect("create a scratch directory");
        let limits = Limits { time: 2 * WAIT, ..UNLIMITED };
        let ended = Sandbox::new(RUNNER, level).run(with_orphan(&marker), &scratch, limits, &mut || Ok(()));
        panic!("the agent should have been killed, but its task ended with {ended:?}");
    }
    let marker = marker(3);
    let folder = tempfile::tempdir().expect("create a directory");
    for sandbox in &*SANDBOXES {
        let order = serde_json::json!([sandbox.isolation(), marker, folder.path().to_str()]).to_string();
        let mut agent = Command::new(std::env::current_exe().expect("the path of the test binary"));
        agent.args(["--exact", "sandbox::runner::no_process_survives_its_agent"]).stdout(std::process::Stdio::null());
        let mut agent = agent.env("FORGE_TEST_AGENT", order).spawn().expect("start the agent");
        until("the task to start", || sleepers(&marker).len() == 2);
        agent.kill().and_then(|()| agent.wait()).expect("kill the agent");
        until("the task to end", || sleepers(&marker).is_empty());
    }
}
