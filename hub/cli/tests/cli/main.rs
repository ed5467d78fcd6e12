//! Black-box tests that drive the binary as a script would: exit codes, output, and the cluster lifecycle.

mod audit;
mod backup;
mod complaints;
mod consent;
mod credentials;
mod daemon;
mod deletion;
mod files;
mod finding;
mod fleet;
mod interruption;
mod kept;
mod machine;
mod pools;
mod pruning;
mod run;
mod sharing;
mod sweeps;
mod team;
mod terminal;

use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for anything a test waits for. Generous enough for a loaded two-CPU machine.
const WAIT: Duration = Duration::from_secs(180);

/// Pauses between two polls of a wait. A poll runs a command, so a long wait backs off to leave the CPU to the cluster.
fn back_off(started: Instant) {
    std::thread::sleep((started.elapsed() / 10).clamp(Duration::from_millis(50), Duration::from_secs(1)));
}

/// Polls until `condition` holds.
#[track_caller]
fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < 3 * WAIT, "timed out waiting for: {what}");
        back_off(started);
    }
}

/// A temporary directory for contexts and data.
struct Home(TempDir);

/// The outcome of a command that has exited.
struct Output {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Output {
    /// Asserts the exit code.
    #[track_caller]
    fn with(self, code: i32) -> Output {
        assert_eq!(self.code, code, "exit code; stdout: {}; stderr: {}", self.stdout, self.stderr);
        self
    }

    /// Asserts that stderr contains `text`.
    #[track_caller]
    fn and_error(self, text: &str) -> Output {
        assert!(self.stderr.contains(text), "`{text}` not found in stderr: {}", self.stderr);
        self
    }
}

impl Home {
    fn new() -> Home {
        Home(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().expect("temporary directories have UTF-8 names").into()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_forge"));
        for name in ["FORGE_URL", "FORGE_KEY", "FORGE_CA", "FORGE_CONTEXT", "SLURM_JOB_ID"] {
            command.env_remove(name);
        }
        command.env("XDG_STATE_HOME", self.path("state")).env("XDG_CONFIG_HOME", self.path("config"));
        command.env("XDG_CACHE_HOME", self.path("cache"));
        command.env("FORGE_CONFIG_DIR", self.path("contexts")).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs a command to completion.
    fn run(&self, arguments: &[&str]) -> Output {
        let output = self.command(arguments).output().expect("the process starts");
        let text = |bytes| String::from_utf8(bytes).expect("the output is UTF-8");
        let code = output.status.code().expect("the process was not killed");
        Output { code, stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Runs a command that must succeed, and returns its JSON output.
    #[track_caller]
    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["-o", "json"]].concat()).with(0);
        serde_json::from_str(&output.stdout)
            .unwrap_or_else(|e| panic!("{arguments:?} printed {:?}: {e}", output.stdout))
    }

    /// Runs `forge cluster status`, and checks that its exit code agrees with what it has printed.
    #[track_caller]
    fn cluster_status(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        let status: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {}", output.stderr));
        let members = status["members"].as_array().expect("a list of members");
        let is_whole = members.iter().all(|member| member["voter"] == true && member["state"] == "healthy")
            && status["broken_links"].as_array().is_some_and(Vec::is_empty);
        let code = match (status["leader"].is_null(), is_whole) {
            (true, _) => 8,
            (false, false) => 11,
            (false, true) => 0,
        };
        output.with(code);
        status
    }

    /// Repeats a command until its JSON satisfies `condition`.
    #[track_caller]
    fn wait_for(&self, arguments: &[&str], what: &str, condition: impl Fn(&Value) -> bool) {
        let started = Instant::now();
        loop {
            let body = if arguments[0] == "cluster" { self.cluster_status(arguments) } else { self.json(arguments) };
            if condition(&body) {
                return;
            }
            assert!(started.elapsed() < WAIT, "timed out waiting for {what}: {body}");
            back_off(started);
        }
    }

    /// Spawns a long-running command.
    fn start(&self, arguments: &[&str]) -> Running {
        self.start_with_log(arguments, Stdio::null())
    }

    /// Spawns `forge dev` on free ports. Its first line says that it is ready.
    fn start_dev(&self, agent_count: u32) -> Running {
        let agents = agent_count.to_string();
        let data = self.path("dev");
        self.start(&["dev", "--agents", &agents, "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"])
    }

    fn start_with_log(&self, arguments: &[&str], log: Stdio) -> Running {
        let child = self.command(arguments).stdout(Stdio::piped()).stderr(log).spawn();
        let mut child = child.expect("the process starts");
        let stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Running { child, stdout }
    }
}

/// A running process that is killed on drop.
struct Running {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Running {
    /// Reads the next line of stdout as JSON.
    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("stdout can be read");
        serde_json::from_str(&line).unwrap_or_else(|e| panic!("{line:?}: {e}"))
    }

    /// Sends a signal and returns the exit code.
    fn stop_with(mut self, signal: &str) -> Option<i32> {
        let kill = Command::new("kill").args([signal, &self.child.id().to_string()]).status().expect("kill runs");
        assert!(kill.success(), "kill {signal} failed: {kill}");
        self.child.wait().expect("the process exits").code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn each_outcome_has_its_exit_code() {
    let home = Home::new();
    let data = home.path("dev");
    let mut dev = home.start(&["dev", "--agents", "1", "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"]);
    let ready = dev.line();
    assert_eq!((&ready["ready"], &ready["context"]), (&true.into(), &"dev".into()));
    let submit = |arguments: &[&str]| {
        let job = home.json(&[&["submit", "--detach", "null"], arguments].concat());
        job["id"].as_str().expect("a job has an id").to_owned()
    };
    home.run(&["submit", "null", "shards=3", "--name", "quick"]).with(0);
    home.run(&["job", "show", "quick"]).with(0);
    home.run(&["jobs", "-o", "xml"]).with(2);
    let failed = submit(&["shards=3", "--max-credits", "0.000001"]);
    home.run(&["job", "wait", &failed]).with(3);
    let endless = submit(&["shards=1000000", "sleep_us=100000"]);
    home.run(&["job", "wait", &endless, "--timeout", "1ms"]).with(124);
    for follower in
        [&["job", "events", &endless, "--follow"][..], &["watch", &endless], &["audit", "events", "--follow"]]
    {
        let mut follows = home.start(&[follower, &["-o", "json"]].concat());
        assert!(follows.line()["index"].is_u64(), "the first line of {follower:?}");
        assert_eq!(follows.stop_with("-INT"), Some(130), "exit code of {follower:?} after Ctrl-C");
    }
    assert_eq!(home.json(&["job", "show", "last"])["id"], *endless, "Ctrl-C must not cancel the job");
    let interrupted = interrupt_at_prompt(home.command(&["cancel", &endless]));
    assert_eq!(interrupted, Some(130), "exit code after Ctrl-C at the prompt");
    home.run(&["job", "result", &endless]).with(7);
    home.run(&["cancel", &endless]).with(0);
    home.run(&["job", "wait", &endless]).with(4);
    // Several jobs are printed as one table, and a failed job determines the exit code.
    home.run(&["job", "wait", "--name", "qui*", "--since", "1h"]).with(0);
    home.run(&["job", "wait", "quick", &endless]).with(4);
    let table = home.run(&["job", "wait", "quick", &failed, &endless, "-o", "csv"]).with(3).stdout;
    let names: Vec<&str> = table.lines().skip(1).filter_map(|line| line.split(',').nth(3)).collect();
    assert_eq!(names, ["succeeded", "failed", "cancelled"], "{table}");
    home.run(&["job", "show", "j999999"]).with(5);
    home.run(&["jobs", "--key", "fk_dev_k1_nonsense"]).with(6);
    home.run(&["jobs", "--url", "http://127.0.0.1:1"]).with(8);
    for (noun, verb) in [("agent", "show"), ("project", "show"), ("provider", "list")] {
        home.run(&[noun, verb, "last"]).with(0);
    }
    home.run(&["project", "show", "de"]).with(5).and_error("did you mean `demo`");
    // The hub reads the uploaded file and rejects it as not being an array.
    std::fs::write(home.path("a.npy"), "not an array").expect("the file can be written");
    let file = format!("A=@{}", home.path("a.npy"));
    home.run(&["submit", "blas", "op=syrk", "dtype=f64", &file]).with(2).and_error("NUMPY");
    home.run(&["submit", "blas", "op=syrk", "dtype=f64", "A=@missing.npy"]).with(1).and_error("missing.npy");
    let missing = home.run(&["job", "show", "j999999", "-o", "json"]).with(5);
    let problem: Value = serde_json::from_str(&missing.stderr).expect("stderr is a single problem document");
    assert_eq!(problem["code"], "not_found", "{problem}");

    let other = home.path("other");
    let another = ["dev", "--agents", "0", "--listen", "127.0.0.1:0", "--data", &other, "-o", "json"];
    let mut second = home.start(&another);
    assert_eq!(second.line()["context"], "dev-2", "the first hub keeps its context");
    assert_eq!(home.json(&["job", "show", &endless, "--context", "dev"])["state"], "cancelled");
    assert_eq!(second.stop_with("-TERM"), Some(0), "exit code after SIGTERM");
    // The context `dev` belongs to the first hub.
    home.run(&[&another[..], &["--context", "dev"]].concat()).with(2);
    assert_eq!(home.start(&[&another[..], &["--context", "two"]].concat()).line()["context"], "two");
    assert_eq!(dev.stop_with("-TERM"), Some(0), "exit code after SIGTERM");
}

/// Runs a command in a pseudo-terminal, presses Ctrl-C at its prompt, and returns the exit code.
fn interrupt_at_prompt(command: Command) -> Option<i32> {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let line = words.map(|word| word.to_str().expect("arguments are UTF-8")).collect::<Vec<_>>().join(" ");
    let mut terminal = Command::new("script");
    terminal
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => terminal.env(name, value),
            None => terminal.env_remove(name),
        };
    }
    let mut child = terminal.spawn().expect("`script` of util-linux provides a terminal");
    let mut keyboard = child.stdin.take().expect("stdin is piped");
    let mut screen = BufReader::new(child.stdout.take().expect("stdout is piped"));
    // The prompt ends with `? This cannot be undone. [y/N]`.
    screen.read_until(b'?', &mut Vec::new()).expect("the command asks");
    screen.read_until(b']', &mut Vec::new()).expect("the command asks");
    std::io::Write::write_all(&mut keyboard, b"\x03").expect("Ctrl-C can be typed");
    let deadline = Instant::now() + WAIT;
    while child.try_wait().expect("the terminal can be waited for").is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
    }
    // If Ctrl-C had no effect, end of input dismisses the prompt.
    drop(keyboard);
    child.wait().expect("the terminal exits").code()
}

#[test]
fn last_resolves_to_the_latest_job_of_the_api_key() {
    let home = Home::new();
    let data = home.path("dev");
    let mut dev = home.start(&["dev", "--agents", "1", "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"]);
    let project = dev.line()["project"].as_str().expect("a dev hub has a project").to_owned();
    let mine = home.json(&["submit", "--detach", "null", "shards=1"])["id"].clone();
    let key = ["key", "create", "colleague", "--project", &project, "--scope", "jobs:read,jobs:write"];
    let key = home.json(&key)["key"].as_str().expect("a new key is shown").to_owned();
    // The colleague has no job yet.
    home.run(&["job", "show", "last", "--key", &key]).with(5);
    let theirs = home.json(&["submit", "--detach", "null", "shards=1", "--key", &key])["id"].clone();
    assert_eq!(home.json(&["job", "show", "last"])["id"], mine);
    assert_eq!(home.json(&["job", "show", "last", "--key", &key])["id"], theirs);
    let token = home.run(&["invite", "--provider", "last", "-o", "id"]).with(0).stdout;
    assert!(token.starts_with("fa_"), "`-o id` should print the token, got {token}");

    // `--type` filters before `-n` counts: there are other events between and after these two.
    home.run(&["job", "wait", theirs.as_str().expect("IDs are strings")]).with(0);
    let tail = home.json(&["audit", "events", "-n", "2", "--type", "job.submitted"]);
    let subjects: Vec<&Value> = tail["data"].as_array().expect("a list").iter().map(|e| &e["subject"]).collect();
    assert_eq!(subjects, [&mine, &theirs]);
}

#[test]
fn unknown_outcome_prints_a_retry_command() {
    let home = Home::new();
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", server.local_addr().expect("the server has an address"));
    // Reads each request and closes the connection.
    std::thread::spawn(move || {
        for connection in server.incoming() {
            let _ = connection.and_then(|mut connection| std::io::Read::read(&mut connection, &mut [0; 4096]));
        }
    });
    let output = home.run(&["submit", "null", "shards=1", "--detach", "--url", &url, "--key", "fk_secret"]).with(8);
    assert!(!output.stderr.contains("fk_secret"), "stderr contains the key: {}", output.stderr);
    output.and_error(&format!("forge submit null shards=1 --detach --url {url} --idempotency-key "));
}

#[test]
fn tampered_log_fails_verification() {
    let home = Home::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/log.forge");
    let log = std::fs::read(golden).expect("the golden log can be read");
    let mut reader = forge_event::archive::Reader::new(&log).expect("the golden log is an archive");
    let mut frames = Vec::new();
    while let Some(step) = reader.next() {
        let step = step.expect("the golden log is undamaged");
        frames.push(step.offset..step.offset + step.frame.len());
    }
    let third = frames[2].clone();
    let fourth = frames[3].clone();
    let mut flipped = log.clone();
    // Flip a bit in the middle of the third frame. The exact position does not matter.
    flipped[(third.start + third.end) / 2] ^= 1;
    let swapped = [&log[..third.start], &log[fourth.clone()], &log[third.clone()], &log[fourth.end..]].concat();
    let removed = [&log[..third.start], &log[third.end..]].concat();
    let cases = [
        ("a flipped bit", "checksum", flipped),
        ("a truncated file", "truncated", log[..fourth.end].to_vec()),
        ("swapped frames", "chain", swapped),
        ("a removed frame", "chain", removed),
    ];
    let file = home.path("log.forge");
    std::fs::write(&file, &log).expect("the log can be written");
    assert_eq!(home.json(&["audit", "verify", &file])["ok"], true);
    for (change, code, changed) in cases {
        std::fs::write(&file, changed).expect("the log can be written");
        let output = home.run(&["audit", "verify", &file, "-o", "json"]).with(9);
        let report: Value = serde_json::from_str(&output.stdout).expect("stdout is one JSON document");
        assert_eq!((&report["ok"], &report["error"]["code"]), (&json!(false), &json!(code)), "{change}: {report}");
        for field in ["index", "batch", "offset", "last_good_index"] {
            assert!(report["error"][field].is_u64(), "{change}: no {field} in {report}");
        }
    }
}

#[test]
fn cluster_can_be_created_resized_and_recovered() {
    let home = Home::new();
    let directories = ["d1", "d2", "d3"].map(|name| home.path(name));
    let listen = ["--listen", "127.0.0.1:0"];
    let init = |directory: &str, more: &[&str]| {
        home.run(&[&["hub", "init", "--data", directory, "-o", "json"], &listen[..], more].concat())
    };
    let run = |directory: &str| {
        let mut node = home.start(&["hub", "start", "--no-create", "--data", directory, "-o", "json"]);
        let ready = node.line();
        assert_eq!((&ready["ready"], ready.get("key")), (&json!(true), None), "{ready}");
        (node, ready["url"].as_str().expect("a node has a URL").to_owned())
    };
    let next_steps = home.run(&[&["hub", "init", "--data", &directories[0]], &listen[..]].concat()).with(0).stderr;
    // A second `init` must not overwrite the node.
    init(&directories[0], &[]).with(2);
    let (first, url) = run(&directories[0]);
    let ca = format!("{}/ca.pem", directories[0]);
    let plain = url.replace("https:", "http:");
    for (arguments, code, help) in [
        (&["--url", &url][..], 8, "--ca DIR/ca.pem"),
        (&["--url", &plain], 8, "use https://"),
        (&["--url", &url, "--ca", &ca], 6, "FORGE_KEY"),
        (&["--url", "https://a:b:c"], 2, "invalid URL"),
    ] {
        home.run(&[&["cluster"], arguments].concat()).with(code).and_error(help);
    }
    // Run the commands that `hub init` suggested for a second terminal.
    let printed: Vec<&str> = next_steps.lines().filter_map(|line| line.trim().strip_prefix("forge ")).collect();
    assert_eq!(printed.len(), 2, "`hub init` prints how to add a context and credits: {next_steps}");
    for command in printed {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{} {command}", env!("CARGO_BIN_EXE_forge"))]);
        let done = shell.env("FORGE_CONFIG_DIR", home.path("contexts")).status().expect("sh runs");
        assert!(done.success(), "the printed command fails: {command}");
    }

    let token = |arguments: &[&str]| {
        let made = home.json(arguments);
        assert!(made["expires_at"].is_string(), "{made}");
        made["token"].as_str().expect("a token").to_owned()
    };
    let member = |body: &Value, id: &str| {
        let members = body["members"].as_array().expect("a cluster has members");
        members.iter().find(|m| m["id"] == id).cloned().unwrap_or_default()
    };
    let joined = token(&["invite", "--node"]);
    init(&directories[1], &["--join", &joined]).with(0);
    init(&directories[2], &["--join", &joined]).with(6).and_error("enrolment_spent");
    let left = std::fs::read_dir(&directories[2]).expect("a directory").flatten().map(|entry| entry.file_name());
    assert_eq!(Vec::from_iter(left), ["joining"], "a rejected join leaves only the mark of its attempt");
    let (second, _) = run(&directories[1]);
    home.wait_for(&["cluster", "status"], "n2 to follow", |body| member(body, "n2")["role"] == "follower");
    assert_eq!(home.json(&["cluster", "set", "--leader", "n2"])["leader"], "n2");
    // The context contains only n1, which is now a follower.
    assert_eq!(home.json(&["cluster", "set", "--leader", "n1"])["leader"], "n1");
    let replace = ["cluster", "remove", "--replace", "n2", "--yes"];
    home.run(&replace).with(7).and_error("only one disk");
    home.run(&["cluster", "upgrade", "--dry-run"]).with(0).and_error("need each other");
    let replacement = token(&["invite", "--node"]);
    init(&directories[2], &["--join", &replacement]).with(0);
    let (third, _) = run(&directories[2]);
    home.wait_for(&["cluster"], "three voters", |body| body["quorum"]["healthy"] == 3);

    // The leader hands over on shutdown. The client discovered the other URLs from earlier responses.
    assert_eq!(first.stop_with("-TERM"), Some(0), "exit code of the leader");
    home.wait_for(&["cluster"], "another leader", |body| body["leader"] == "n2" || body["leader"] == "n3");
    let (first, _) = run(&directories[0]);
    home.wait_for(&["cluster"], "n1 to return", |body| body["quorum"]["healthy"] == 3);
    token(&replace);
    home.wait_for(&["cluster", "status"], "the removal of n2", |body| member(body, "n2").is_null());
    assert_eq!(second.stop_with("-TERM"), Some(0), "exit code of the removed node");
    home.run(&["cluster", "remove", "n9", "--yes"]).with(5);

    assert_eq!(first.stop_with("-TERM"), Some(0), "exit code of one of two nodes");
    drop(third);
    std::fs::remove_dir_all(&directories[2]).expect("the data of n3 can be deleted");
    home.run(&["job", "wait", "j1", "--timeout", "1s"]).with(8).and_error(&url).and_error("refused");
    let recovered = home.json(&["hub", "recover", "--data", &directories[0]]);
    assert_eq!(recovered["removed"], json!(["n3"]), "{recovered}");
    let (_first, _) = run(&directories[0]);
    home.wait_for(&["cluster"], "n1 to lead", |body| body["leader"] == "n1");
    let log = home.path("log.forge");
    let neighbour = home.path("log.part");
    let link = home.path("link.forge");
    std::fs::write(&neighbour, "kept").and_then(|()| std::os::unix::fs::symlink(&neighbour, &link)).expect("two files");
    home.run(&["audit", "export", &log]).with(0);
    home.run(&["audit", "export", &link]).with(1).and_error("not a regular file");
    assert_eq!(std::fs::read_to_string(link).ok().as_deref(), Some("kept"), "an export must touch no other file");
    assert_eq!(home.json(&["audit", "verify", &log])["ok"], true);
    assert_other_export_format_is_rejected(&home);
    assert_export_is_served_read_only(&home, &log);
}

fn assert_other_export_format_is_rejected(home: &Home) {
    let file = home.path("version-1.forge");
    std::fs::write(&file, forge_event::codec::frame(1, &forge_event::archive::MAGIC)).expect("write the export");
    let run = home.run(&["audit", "verify", &file]).with(1);
    run.and_error("unsupported format version 1 (this build supports version ");
}

fn assert_export_is_served_read_only(home: &Home, log: &str) {
    let mut served = home.start(&["audit", "serve", log, "--listen", "127.0.0.1:0", "-o", "json"]);
    let ready = served.line();
    let text = |field: &str| ready[field].as_str().expect("a string").to_owned();
    let own = ["--url", &text("url"), "--key", &text("key")];
    let keys = |more: &[&str]| home.json(&[&["key", "list"], &own[..], more].concat())["data"].as_array().map(Vec::len);
    assert!(keys(&["--at", "1"]) < keys(&[]), "`--at` should show an earlier state");
    let rejected = home.run(&[&["project", "create", "new"], &own[..]].concat());
    assert!(rejected.code != 0 && rejected.stderr.contains("exported log"), "{}", rejected.stderr);
    assert_eq!(served.stop_with("-TERM"), Some(0), "exit code after SIGTERM");
}

#[test]
fn missing_data_files_are_reported_with_recovery_advice() {
    let home = Home::new();
    let data = home.path("n1");
    home.json(&["hub", "init", "--data", &data, "--listen", "127.0.0.1:0"]);
    let run = ["hub", "start", "--no-create", "--data", &data, "-o", "json"];
    let mut node = home.start(&run);
    node.line();
    home.run(&["hub", "start", "--no-create", "--data", &data, "--listen", "127.0.0.1:0"])
        .with(1)
        .and_error("another process");
    assert_eq!(node.stop_with("-TERM"), Some(0), "exit code after SIGTERM");
    let mode = std::fs::metadata(&data).expect("the data directory exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o700, "only the owner may read the data directory");
    for name in ["log/raft.redb", "log/raft.journal", "node.key", "ca.key", "node.toml"] {
        let path = Path::new(&data).join(name);
        let moved = home.path("moved");
        std::fs::rename(&path, &moved).expect("the file exists");
        home.run(&run).with(74).and_error(name).and_error("forge cluster remove --replace");
        std::fs::rename(&moved, &path).expect("the file can be put back");
    }
    let mut node = home.start(&run);
    assert_eq!(node.line()["ready"], true, "failed starts must not modify the data");
}

#[test]
fn log_output_covers_job_lifecycle_but_not_shards() {
    let home = Home::new();
    let data = home.path("dev");
    let log = home.path("log");
    let file = std::fs::File::create(&log).expect("a file can be created");
    let arguments = ["--verbose", "dev", "--agents", "1", "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"];
    let mut dev = home.start_with_log(&arguments, file.into());
    dev.line();
    let done = home.json(&["submit", "null", "shards=40", "--name", "forty"]);
    let job = done["id"].as_str().expect("a job has an id");
    let lines = || std::fs::read_to_string(&log).expect("the log can be read");
    let deadline = Instant::now() + WAIT;
    while !lines().contains("job succeeded") {
        assert!(Instant::now() < deadline, "the job's success was not logged: {}", lines());
        std::thread::sleep(Duration::from_millis(50));
    }
    let lines = lines();
    let of_job: Vec<&str> = lines.lines().filter(|line| line.contains(&format!("job={job} "))).collect();
    assert_eq!(of_job.len(), 2, "{lines}");
    let submitted = ["job submitted", "kind=\"null\"", "name=\"forty\"", "project=p", "key=k", "index="];
    assert!(submitted.iter().all(|part| of_job[0].contains(part)), "{}", of_job[0]);
    assert!(["shards=40 ", "credits="].iter().all(|part| of_job[1].contains(part)), "{}", of_job[1]);
    assert!(["leader elected node=n1", "agent enrolled agent=a"].iter().all(|part| lines.contains(part)), "{lines}");
}
