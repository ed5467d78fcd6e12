//! Black-box tests of `forge hub start` as a daemon: its output, signals, certificates and addresses, and copies of its
//! data directory. Part of `main.rs`.

use super::{Home, Running, until};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

const ANY_PORT: [&str; 2] = ["--listen", "127.0.0.1:0"];

fn signal(process: &Running, name: &str) {
    assert!(Command::new("kill").args([name, &process.child.id().to_string()]).status().expect("kill runs").success());
}

impl Home {
    fn init(&self, node: &str, flags: &[&str]) {
        self.run(&[&["hub", "init", "--data", &self.path(node)], flags].concat()).with(0);
    }

    /// Starts a node that appends to its own log file, and returns it with its URL.
    fn node(&self, node: &str, flags: &[&str]) -> (Running, String) {
        let log = File::options().create(true).append(true).open(self.path(&format!("{node}.log"))).expect("open");
        let data = self.path(node);
        let mut running = self.start_with_log(
            &[&["hub", "start", "--no-create", "-o", "json", "--data", &data], flags].concat(),
            log.into(),
        );
        let url = running.line()["url"].as_str().expect("a URL").to_owned();
        // On a busy machine, the first connection can take longer than the client waits.
        until("the node responds", || self.admin(&url, &["cluster", "status", "--local"]).is_some());
        (running, url)
    }

    fn log(&self, node: &str) -> String {
        fs::read_to_string(self.path(&format!("{node}.log"))).expect("read the log")
    }

    /// Runs a command as the administrator of the cluster that `n1` founded. Returns `None` if it fails.
    fn admin(&self, url: &str, arguments: &[&str]) -> Option<Value> {
        let key = fs::read_to_string(self.path("n1/admin.key")).expect("read the key");
        let ca = self.path("n1/ca.pem");
        let output = self.run(&[arguments, &["-o", "json", "--url", url, "--key", key.trim(), "--ca", &ca]].concat());
        // `forge cluster status` exits with 8 or 11 if what it has printed needs attention.
        let is_status = arguments[0] == "cluster" && output.stdout.contains("\"members\"");
        if output.code == 0 || is_status { serde_json::from_str(&output.stdout).ok() } else { None }
    }

    fn admit(&self, url: &str, node: &str) {
        let invite = self.admin(url, &["invite", "--node"]).expect("create a join token");
        self.init(node, &[&ANY_PORT[..], &["--join", invite["token"].as_str().expect("a token")]].concat());
    }

    fn join(&self, url: &str, node: &str) -> Running {
        self.admit(url, node);
        self.node(node, &[]).0
    }

    fn copy(&self, from: &str, to: &str) {
        assert!(Command::new("cp").args(["-a", &self.path(from), &self.path(to)]).status().expect("cp runs").success());
    }
}

#[test]
fn node_serves_and_stops_while_nobody_reads_its_output() {
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (node, url) = home.node("n1", &[]);
    assert_eq!(node.stop_with("-TERM"), Some(0));
    let (mut full, _unread) = UnixStream::pair().expect("create a socket pair");
    full.set_nonblocking(true).expect("configure the socket");
    while full.write(&[b'\n'; 512]).is_ok() {}
    full.set_nonblocking(false).expect("configure the socket");
    let mut command = home.command(&["hub", "start", "--no-create", "-o", "json", "--data", &home.path("n1")]);
    let closed = std::io::pipe().expect("create a pipe").1;
    command.stdout(closed).stderr(Stdio::from(std::os::fd::OwnedFd::from(full)));
    let child = command.spawn().expect("the process starts");
    let unused = std::os::fd::OwnedFd::from(std::io::pipe().expect("create a pipe").0);
    let node = Running { child, stdout: std::io::BufReader::new(unused.into()) };
    until("a write succeeds", || home.admin(&url, &["project", "create", "x"]).is_some());
    assert_eq!(node.stop_with("-TERM"), Some(0));
}

#[test]
fn sighup_reloads_certificates_and_keeps_them_if_the_new_ones_are_unusable() {
    let home = Home::new();
    let wildcard = home.run(&["hub", "init", "--data", &home.path("n1"), "--listen", "0.0.0.0:0"]);
    wildcard.with(2).and_error("--advertise HOST");
    home.init("other", &ANY_PORT);
    home.init("n1", &ANY_PORT);
    let (node, url) = home.node("n1", &[]);
    home.copy("other/ca.key", "n1/ca.key");
    signal(&node, "-HUP");
    until("the reload fails", || home.log("n1").contains("does not match any certificate"));
    home.admin(&url, &["cluster"]).expect("the old certificate is still served");
    home.run(&["hub", "start", "--no-create", "--data", &home.path("n1")])
        .with(1)
        .and_error("does not match any certificate");
    home.copy("other/ca.pem", "n1/ca.pem");
    signal(&node, "-HUP");
    until("the reload succeeds", || home.log("n1").contains("reloaded certificates"));
    home.admin(&url, &["cluster"]).expect("the new CA is trusted");
    let _second = home.join(&url, "n2");
    assert_eq!(fs::read(home.path("n2/ca.pem")).ok(), fs::read(home.path("other/ca.pem")).ok());
}

#[test]
fn cluster_stops_quietly_moves_and_refuses_a_clone() {
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (first, url) = home.node("n1", &[]);
    let nodes = [first, home.join(&url, "n2"), home.join(&url, "n3")];
    let status = |url: &str| home.admin(url, &["cluster", "status", "--local"]).unwrap_or_default();
    until("three voters", || status(&url)["quorum"]["healthy"] == 3);
    let names = ["n1", "n2", "n3"];
    let before = names.map(|name| home.log(name).len());
    for node in &nodes {
        signal(node, "-TERM");
    }
    for (mut node, (name, before)) in nodes.into_iter().zip(names.into_iter().zip(before)) {
        assert!(node.child.wait().expect("the process exits").success());
        let log = &home.log(name)[before..];
        assert!(log.contains("stopped") && !log.contains("WARN") && !log.contains("ERROR"), "{name}: {log}");
    }
    home.copy("n3", "clone");
    let free = || forge_hub::node::free_port::free_port([127, 0, 0, 1].into()).expect("a free port");
    let peers = names.map(|_| format!("127.0.0.1:{}", free()));
    let all = peers.join(",");
    let flags = |at: usize| [&ANY_PORT[..], &["--listen-peers", &peers[at], "--peer", &all]].concat();
    let moved = [0, 1, 2].map(|at| home.node(names[at], &flags(at)));
    let recorded = || {
        let members = status(&moved[0].1)["members"].take();
        [0, 1, 2].map(|at| members[at]["peers"].as_str().map(String::from))
    };
    until("the new addresses are recorded", || recorded() == peers.clone().map(Some));
    let clone = home.run(&[
        "hub",
        "start",
        "--no-create",
        "--data",
        &home.path("clone"),
        "--listen",
        "127.0.0.1:0",
        "--peer",
        &all,
    ]);
    clone.with(7).and_error("n3 is already running at");
    assert_eq!(recorded(), peers.clone().map(Some));
}

#[test]
fn node_refuses_to_follow_a_leader_that_was_rolled_back_to_when_it_voted_alone() {
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (first, url) = home.node("n1", &[]);
    home.admit(&url, "n2");
    first.stop_with("-KILL");
    home.copy("n1", "earlier");
    let (first, _) = home.node("n1", &[]);
    let (mut second, second_url) = home.node("n2", &[]);
    let status = || home.admin(&url, &["cluster"]).unwrap_or_default();
    until("two voters", || status()["quorum"]["healthy"] == 2);
    for name in ["a", "b", "c"] {
        home.admin(&url, &["project", "create", name]).expect("create a project");
    }
    home.admin(&second_url, &["project", "list"]).expect("the second node has applied the writes");
    first.stop_with("-KILL");
    let _first = home.node("earlier", &[]);
    until("the second node exits", || second.child.try_wait().expect("poll the process").is_some());
    assert!(home.log("n2").contains("that the leader n1 does not have"), "{}", home.log("n2"));
}

#[test]
fn upload_that_exceeds_the_file_size_limit_fails_alone() {
    const FILE_BYTES_MAX: u64 = 128 << 20;
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (node, url) = home.node("n1", &[]);
    let limit = [format!("--pid={}", node.child.id()), format!("--fsize={FILE_BYTES_MAX}")];
    assert!(Command::new("prlimit").args(limit).status().expect("prlimit runs").success());
    let file = home.path("large");
    File::create(&file).expect("create a file").set_len(FILE_BYTES_MAX + 1).expect("extend the file");
    let key = fs::read_to_string(home.path("n1/admin.key")).expect("read the key");
    let upload = home.run(&["blob", "put", &file, "--url", &url, "--key", key.trim(), "--ca", &home.path("n1/ca.pem")]);
    assert!(upload.stderr.contains("file size limit"), "{}", upload.stderr);
    fs::write(&file, "small").expect("replace the file");
    home.admin(&url, &["blob", "put", &file]).expect("the node still stores files");
    let cluster = home.admin(&url, &["cluster", "status"]).expect("read the status");
    assert_ne!(cluster["members"][0]["state"], "degraded", "{cluster}");
}

#[test]
fn node_recovers_from_running_out_of_file_descriptors() {
    const FILES_MAX: usize = 128;
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (node, url) = home.node("n1", &[]);
    // A node that had started with this limit would accept too few connections to reach it.
    let limit = [format!("--pid={}", node.child.id()), format!("--nofile={FILES_MAX}")];
    assert!(Command::new("prlimit").args(limit).status().expect("prlimit runs").success());
    let (_, address) = url.split_once("://").expect("a URL");
    let flood = Vec::from_iter((0..2 * FILES_MAX).map(|_| TcpStream::connect(address).expect("the backlog has room")));
    until("the node has no descriptor left", || {
        fs::read_dir(format!("/proc/{}/fd", node.child.id())).expect("list the descriptors").count() >= FILES_MAX
    });
    drop(flood);
    until("the node stores a file", || home.admin(&url, &["blob", "put", &home.path("n1/ca.pem")]).is_some());
}

#[test]
fn agent_raises_its_soft_limit_on_open_files() {
    let home = Home::new();
    home.init("n1", &ANY_PORT);
    let (_node, url) = home.node("n1", &[]);
    home.admin(&url, &["provider", "create", "acme"]).expect("create a provider");
    let invite = home.admin(&url, &["invite", "--provider", "acme"]).expect("create a token");
    let mut command = Command::new("prlimit");
    command.args(["--nofile=256:999", env!("CARGO_BIN_EXE_forge"), "agent", "run", "--data", &home.path("agent")]);
    command.env("FORGE_AGENT_TOKEN", invite["token"].as_str().expect("a token"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the process starts");
    let stdout = std::io::BufReader::new(child.stdout.take().expect("stdout is piped"));
    let agent = Running { child, stdout };
    until("the soft limit equals the hard limit", || {
        let limits = fs::read_to_string(format!("/proc/{}/limits", agent.child.id())).expect("read the limits");
        limits.lines().any(|line| line.split_whitespace().eq(["Max", "open", "files", "999", "999", "files"]))
    });
}
