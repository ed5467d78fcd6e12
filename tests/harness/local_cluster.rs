//! A per-test cluster in a temporary directory. Wraps [`forge_local_cluster`] and panics on errors.

use crate::client::Client;
use crate::pause::PAUSED;
use anyhow::Result;
use forge_agent::{EnrolError, Enrolled};
use forge_local_cluster::{Executable, LocalCluster as Cluster, Process};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use tempfile::TempDir;

/// The default project of a new cluster, to which the admin key is bound.
pub const PROJECT: &str = "p4";
/// Initial credits, enough for any test.
const CREDITS: &str = "1000000.000000";

/// Nodes and agents, each running as a `forge-test-process`. Dropping it kills them and removes their directory.
pub struct LocalCluster {
    // Declared first, so that the processes are killed before their directory is removed.
    cluster: Cluster,
    _dir: TempDir,
    pub admin_key: String,
    /// Appended to the `node.toml` of each node.
    settings: String,
}

/// Unwraps a result, panicking with the full error chain.
#[track_caller]
fn expect_ok<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{error:#}"))
}

/// Returns `forge-test-process`, the program that runs each node and agent.
fn program(mut environment: Vec<(String, String)>) -> Executable {
    let path = forge_test_support::built_program("forge-test-process");
    // For agents that run inside the test's own process.
    forge_agent::runner::use_program(&path);
    // An agent runs every ffmpeg and Python on its `PATH`, which costs more than the rest of its start.
    environment.push(("PATH".into(), "/nonexistent".into()));
    Executable { path, environment }
}

impl LocalCluster {
    /// Starts a single-node cluster whose default project has credits.
    pub async fn start() -> LocalCluster {
        LocalCluster::start_with(String::new(), Vec::new()).await
    }

    /// Like [`LocalCluster::start`], with extra settings and environment variables for each node.
    pub async fn start_with(settings: String, environment: Vec<(String, String)>) -> LocalCluster {
        let mut cluster = LocalCluster::create(settings, environment).await;
        cluster.start_first_node().await;
        cluster
    }

    /// Like [`LocalCluster::start_with`], but leaves it to [`LocalCluster::start_first_node`] to start the node.
    pub async fn create(settings: String, environment: Vec<(String, String)>) -> LocalCluster {
        forge_network::install_crypto_provider();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let cluster = expect_ok(Cluster::create(program(environment), dir.path(), None).await);
        let admin_key = cluster.admin_key.clone();
        let cluster = LocalCluster { cluster, _dir: dir, admin_key, settings };
        cluster.append_settings("n1");
        cluster
    }

    /// Starts the node of a new cluster, and issues credits to the default project.
    pub async fn start_first_node(&mut self) {
        self.start_node("n1").await;
        expect_ok(self.cluster.issue_credits(CREDITS).await);
    }

    /// Lets the agents of the built-in kinds find this machine's ffmpeg.
    pub fn with_software(mut self) -> LocalCluster {
        self.inherit_search_path();
        self
    }

    fn inherit_search_path(&mut self) {
        self.cluster.program.environment.retain(|(name, _)| name != "PATH");
    }

    /// Runs the nodes and agents that start from now on under `qemu`, on an emulated `cpu`.
    pub fn emulate(&mut self, qemu: &Path, cpu: &str) {
        let wrapper = self.new_dir();
        let native = program(Vec::new()).path;
        let script = format!("#!/bin/sh\nexec {qemu:?} -cpu {cpu} {native:?} \"$@\"\n");
        // If this process wrote the file, a child of another test could inherit it, and running it would fail (ETXTBSY).
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf %s "$0" > "$1" && chmod +x "$1""#, &script]).arg(&wrapper);
        assert!(write.status().is_ok_and(|status| status.success()), "write {wrapper:?}");
        self.cluster.program.path = wrapper;
    }

    /// Starts a cluster of three voters.
    pub async fn start_three() -> LocalCluster {
        let mut cluster = LocalCluster::start().await;
        cluster.add_node().await;
        cluster.add_node().await;
        cluster
    }

    fn append_settings(&self, node: &str) {
        let path = format!("{}/node.toml", self.data_dir(node));
        let settings = std::fs::read_to_string(&path).expect("read node.toml");
        std::fs::write(&path, settings + &self.settings).expect("write node.toml");
    }

    /// Returns an unused directory path.
    pub fn new_dir(&mut self) -> PathBuf {
        self.cluster.new_directory("other")
    }

    /// Returns an admin client for the first running node.
    pub fn client(&self) -> Client {
        self.client_of(self.running_nodes().first().expect("a node is running"))
    }

    /// Returns an admin client for the given node.
    pub fn client_of(&self, node: &str) -> Client {
        Client::new(&expect_ok(self.cluster.node(node)).url, &self.cluster.ca_pem, &self.admin_key)
    }

    /// Returns the IDs of the running nodes.
    pub fn running_nodes(&self) -> Vec<String> {
        self.cluster.running_nodes()
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, node: &str) -> &str {
        expect_ok(self.cluster.node(node)).directory.to_str().expect("temporary paths are UTF-8")
    }

    /// Adds a node, waits for it to catch up, and returns its ID.
    pub async fn add_node(&mut self) -> String {
        let token = self.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
        let node = self.add_node_with(&token).await;
        self.wait_for_voter(&node).await;
        node
    }

    /// Creates and starts a node from a join token, and returns its ID.
    pub async fn add_node_with(&mut self, token: &str) -> String {
        let node = self.create_node(token).await;
        self.start_node(&node).await;
        node
    }

    /// Creates a node from a join token without starting it, and returns its ID.
    pub async fn create_node(&mut self, token: &str) -> String {
        let node = expect_ok(self.cluster.create_node(token).await);
        self.append_settings(&node);
        node
    }

    /// Starts a stopped node.
    pub async fn start_node(&mut self, node: &str) {
        expect_ok(self.cluster.start_node(node).await);
    }

    /// Starts a node in `environment`, expecting it to fail, and returns its stderr.
    pub async fn failing_start(&mut self, node: &str, environment: Vec<(String, String)>) -> String {
        let original = std::mem::replace(&mut self.cluster.program.environment, environment);
        let started = self.cluster.start_node(node).await;
        self.cluster.program.environment = original;
        format!("{:#}", started.expect_err("the node should fail to start"))
    }

    /// Recovers a stopped node as a single-node cluster. Returns the IDs of the removed nodes, or the error message.
    pub async fn recover(&self, node: &str, force: bool) -> Result<Vec<String>, String> {
        // Recover in a child process. In the test's own, a background thread could keep the node's files locked
        // afterwards.
        let mut command = tokio::process::Command::new(&self.cluster.program.path);
        command.args(["hub", "recover"]);
        if force {
            command.arg("--force");
        }
        command.args(["--data", self.data_dir(node)]);
        let output = command.kill_on_drop(true).output().await.expect("start the recovery");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)))
    }

    /// Waits for a node to exit on its own.
    pub async fn wait_for_exit(&mut self, node: &str) {
        let status = expect_ok(expect_ok(self.cluster.take_node(node)).exit().await);
        assert!(status.success(), "{node} exited with {status}");
    }

    /// Kills a node and deletes its data.
    pub async fn destroy_node(&mut self, node: &str) {
        self.kill_node(node).await;
        let node = self.cluster.nodes.remove(node).expect("the node exists");
        std::fs::remove_dir_all(node.directory).expect("remove the data directory");
    }

    /// Waits until a node is a voter and has caught up.
    pub async fn wait_for_voter(&self, node: &str) {
        expect_ok(self.cluster.wait_for_voter(node).await);
    }

    /// Waits until a running node knows the leader, and returns the leader's ID.
    pub async fn leader(&self) -> String {
        expect_ok(self.cluster.leader().await)
    }

    /// Returns a running node other than the leader.
    pub async fn follower(&self) -> String {
        let leader = self.leader().await;
        self.running_nodes().into_iter().find(|node| *node != leader).expect("the cluster has followers")
    }

    /// Kills a node with SIGKILL.
    pub async fn kill_node(&mut self, node: &str) {
        expect_ok(self.cluster.kill_node(node).await);
    }

    /// Makes a node pause each reduction after computing the result but before recording it, until the node is killed.
    pub fn pause_reductions(&self, node: &str) {
        std::fs::create_dir(Path::new(self.data_dir(node)).join(PAUSED)).expect("create the pause directory");
    }

    /// Returns the names of a node's paused reductions.
    pub fn paused_reductions(&self, node: &str) -> Vec<String> {
        let paused = std::fs::read_dir(Path::new(self.data_dir(node)).join(PAUSED)).expect("reductions are paused");
        paused.map(|file| file.expect("a directory entry").file_name().to_string_lossy().into_owned()).collect()
    }

    /// Drains a node and waits for it to exit.
    pub async fn drain_node(&mut self, node: &str) {
        let status = drain(expect_ok(self.cluster.take_node(node))).await;
        assert!(status.success(), "{node} exited with {status}");
    }

    /// Creates a provider and returns its ID.
    pub async fn provider(&self) -> String {
        expect_ok(self.cluster.create_provider().await)
    }

    /// Creates a single-use enrolment token.
    pub async fn agent_token(&self, provider: &str) -> String {
        expect_ok(self.cluster.agent_token(provider, false).await)
    }

    /// Creates an enrolment token for an anchor: an agent that the operator trusts.
    pub async fn anchor_token(&self, provider: &str) -> String {
        expect_ok(self.cluster.agent_token(provider, true).await)
    }

    /// Tries to enrol an agent. Returns the outcome and the agent's data directory.
    pub async fn enrol(&mut self, token: &str) -> (Result<Enrolled, EnrolError>, PathBuf) {
        let dir = self.new_dir();
        (forge_agent::Fleet::default().enrol(token, &dir).await, dir)
    }

    /// Enrols and starts agents, and returns their IDs.
    pub async fn start_agents(&mut self, count: usize, cpus: u32) -> Vec<String> {
        expect_ok(self.cluster.start_agents(count, cpus).await)
    }

    /// Enrols and starts agents that run the commands of [`PROJECT`], and returns their IDs.
    pub async fn start_command_agents(&mut self, count: usize, cpus: u32) -> Vec<String> {
        self.inherit_search_path();
        expect_ok(self.cluster.start_command_agents(count, cpus).await)
    }

    /// Starts a process for the agent that is enrolled in `dir`, and waits until it has connected.
    pub async fn run_agent(&self, dir: &Path) -> Process {
        let arguments =
            ["agent", "run", "--cpus", "1", "--hostname", "test", "--data", dir.to_str().expect("paths are UTF-8")];
        let mut process = expect_ok(Process::start(&self.cluster.program, &arguments, dir));
        expect_ok(process.read(forge_local_cluster::WAIT).await);
        process
    }

    /// Kills an agent with SIGKILL.
    pub async fn kill_agent(&mut self, agent: &str) {
        expect_ok(self.cluster.agents.remove(agent).expect("the agent is running").kill().await);
    }

    /// Drains an agent and waits for it to exit.
    pub async fn drain_agent(&mut self, agent: &str) {
        let status = drain(self.cluster.agents.remove(agent).expect("the agent is running")).await;
        assert!(status.success(), "{agent} exited with {status}");
    }

    /// Creates an API key for a project with the given scopes.
    pub async fn key(&self, project: &str, scopes: &[&str]) -> String {
        let body = json!({"project": project, "label": "test", "scopes": scopes});
        self.client().post("/v1/keys", body).await.is(201).text("key")
    }

    /// Makes the user who holds a project's [keys](Self::key) an administrator.
    pub async fn promote(&self, project: &str) {
        let path = format!("/v1/users/test?project={project}");
        self.client().send(reqwest::Method::PATCH, &path, &[], Some(json!({"role": "admin"}))).await.is(200);
    }

    /// Creates a project without credits.
    pub async fn project(&self, name: &str) -> String {
        self.client().post("/v1/projects", json!({"name": name})).await.is(201).text("id")
    }

    /// Exports the whole log in the archive format.
    pub async fn export(&self, client: &Client) -> Vec<u8> {
        let index = client.get("/v1/jobs").await.is(200).index().to_string();
        let path = "/v1/log/export?format=forge";
        let response = client.send(reqwest::Method::GET, path, &[("forge-min-index", &*index)], None).await;
        response.is(200).bytes.to_vec()
    }
}

async fn drain(mut process: Process) -> ExitStatus {
    expect_ok(process.write("drain").await);
    expect_ok(process.exit().await)
}
