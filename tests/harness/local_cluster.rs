//! A cluster for one test, in a temporary folder. Its functions panic where those of [`forge_local_cluster`] fail.

use crate::client::Client;
use crate::pause::PAUSED;
use anyhow::Result;
use forge_agent::{EnrolError, Enrolled};
use forge_local_cluster::{LocalCluster as Cluster, Process, Program};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use tempfile::TempDir;

/// The project that a new cluster has, and that the admin key is bound to.
pub const PROJECT: &str = "p4";
/// Enough for every job of a test.
const CREDITS: &str = "1000000.000000";

/// Nodes and agents, each a process of `forge-test-process`. They are killed, and their folder is removed, on drop.
pub struct LocalCluster {
    // Dropped first: processes before their folder.
    cluster: Cluster,
    _folder: TempDir,
    pub admin_key: String,
    /// Appended to the `node.toml` of each node.
    settings: String,
}

/// The value, or a panic with the error and its causes.
#[track_caller]
fn expect_ok<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{error:#}"))
}

/// The binary lies beside the folder of the test binaries: `target/<profile>/deps`.
fn program(environment: Vec<(String, String)>) -> Program {
    let test = std::env::current_exe().expect("a test knows its own binary");
    let folder = test.parent().and_then(Path::parent).expect("test binaries lie in target/<profile>/deps");
    Program { path: folder.join(format!("forge-test-process{}", std::env::consts::EXE_SUFFIX)), environment }
}

impl LocalCluster {
    /// Starts a cluster of one node; its default project has credits.
    pub async fn start() -> LocalCluster {
        LocalCluster::start_with(String::new(), Vec::new()).await
    }

    /// As [`LocalCluster::start`], with more in the settings and the environment of each node.
    pub async fn start_with(settings: String, environment: Vec<(String, String)>) -> LocalCluster {
        crate::client::choose_provider();
        let folder = tempfile::tempdir().expect("a folder for the test");
        let cluster = expect_ok(Cluster::create(program(environment), folder.path(), None).await);
        let admin_key = cluster.admin_key.clone();
        let mut cluster = LocalCluster { cluster, _folder: folder, admin_key, settings };
        cluster.append_settings("n1");
        cluster.start_node("n1").await;
        expect_ok(cluster.cluster.issue_credits(CREDITS).await);
        cluster
    }

    /// Starts a cluster of three voters.
    pub async fn start_three() -> LocalCluster {
        let mut cluster = LocalCluster::start().await;
        cluster.add_node().await;
        cluster.add_node().await;
        cluster
    }

    fn append_settings(&self, node: &str) {
        let path = format!("{}/node.toml", self.folder_of(node));
        let settings = std::fs::read_to_string(&path).expect("a node has settings");
        std::fs::write(&path, settings + &self.settings).expect("settings can be written");
    }

    /// A path that nothing uses yet.
    pub fn new_folder(&mut self) -> PathBuf {
        self.cluster.new_directory("other")
    }

    /// A client of the first node that runs, with the admin key.
    pub fn client(&self) -> Client {
        self.client_of(self.running_nodes().first().expect("a node runs"))
    }

    /// A client of one node, with the admin key.
    pub fn client_of(&self, node: &str) -> Client {
        Client::new(&expect_ok(self.cluster.node(node)).url, &self.cluster.ca_pem, &self.admin_key)
    }

    /// Ids of the nodes that run.
    pub fn running_nodes(&self) -> Vec<String> {
        self.cluster.running_nodes()
    }

    /// The data folder of a node.
    pub fn folder_of(&self, node: &str) -> &str {
        expect_ok(self.cluster.node(node)).directory.to_str().expect("temporary folders have UTF-8 names")
    }

    /// Adds a node and waits until it votes; gives its id.
    pub async fn add_node(&mut self) -> String {
        let token = self.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
        let node = self.add_node_with(&token).await;
        self.wait_for_voter(&node).await;
        node
    }

    /// Creates a node with a join token and starts it; gives its id.
    pub async fn add_node_with(&mut self, token: &str) -> String {
        let node = self.create_node(token).await;
        self.start_node(&node).await;
        node
    }

    /// Creates a node with a join token, and does not start it; gives its id.
    pub async fn create_node(&mut self, token: &str) -> String {
        let node = expect_ok(self.cluster.create_node(token).await);
        self.append_settings(&node);
        node
    }

    /// Starts a node that does not run.
    pub async fn start_node(&mut self, node: &str) {
        expect_ok(self.cluster.start_node(node).await);
    }

    /// What a node that cannot start writes to stderr. It runs in `environment`.
    pub async fn failing_start(&mut self, node: &str, environment: Vec<(String, String)>) -> String {
        let usual = std::mem::replace(&mut self.cluster.program.environment, environment);
        let started = self.cluster.start_node(node).await;
        self.cluster.program.environment = usual;
        format!("{:#}", started.expect_err("the node started"))
    }

    /// Makes a node that does not run the only one of its cluster; gives the ids of the removed nodes, or why not.
    pub async fn recover(&self, node: &str, force: bool) -> Result<Vec<String>, String> {
        let recovered = forge_hub::node::recover::recover(Path::new(self.folder_of(node)), force).await;
        recovered.map(|r| r.removed.iter().map(ToString::to_string).collect()).map_err(|error| error.to_string())
    }

    /// Waits for a node that ends by itself.
    pub async fn wait_for_exit(&mut self, node: &str) {
        let status = expect_ok(expect_ok(self.cluster.take_node(node)).exit().await);
        assert!(status.success(), "{node} ended with {status}");
    }

    /// Kills a node and deletes its data.
    pub async fn destroy_node(&mut self, node: &str) {
        self.kill_node(node).await;
        let node = self.cluster.nodes.remove(node).expect("there is such a node");
        std::fs::remove_dir_all(node.directory).expect("a folder can be deleted");
    }

    /// Waits until a node is a voter and has caught up.
    pub async fn wait_for_voter(&self, node: &str) {
        expect_ok(self.cluster.wait_for_voter(node).await);
    }

    /// The leader, once one is known to a node that runs.
    pub async fn leader(&self) -> String {
        expect_ok(self.cluster.leader().await)
    }

    /// A running node that does not lead.
    pub async fn follower(&self) -> String {
        let leader = self.leader().await;
        self.running_nodes().into_iter().find(|node| *node != leader).expect("the cluster has followers")
    }

    /// Kills a node with SIGKILL.
    pub async fn kill_node(&mut self, node: &str) {
        expect_ok(self.cluster.kill_node(node).await);
    }

    /// Pauses every reduction of a node when its document is made and not yet recorded, until the node is killed.
    pub fn pause_reductions(&self, node: &str) {
        std::fs::create_dir(Path::new(self.folder_of(node)).join(PAUSED)).expect("a folder can be made");
    }

    /// The reductions of a node that are paused.
    pub fn paused_reductions(&self, node: &str) -> Vec<String> {
        let paused = std::fs::read_dir(Path::new(self.folder_of(node)).join(PAUSED)).expect("the node pauses");
        paused.map(|file| file.expect("it can be listed").file_name().to_string_lossy().into_owned()).collect()
    }

    /// Lets a node finish its work and end.
    pub async fn drain_node(&mut self, node: &str) {
        let status = drain(expect_ok(self.cluster.take_node(node))).await;
        assert!(status.success(), "{node} ended with {status}");
    }

    /// Creates a provider; gives its id.
    pub async fn provider(&self) -> String {
        expect_ok(self.cluster.create_provider().await)
    }

    /// A one-time token for an agent.
    pub async fn agent_token(&self, provider: &str) -> String {
        expect_ok(self.cluster.agent_token(provider, false).await)
    }

    /// A token for an agent that the operator trusts, so that none of its results is computed again.
    pub async fn anchor_token(&self, provider: &str) -> String {
        expect_ok(self.cluster.agent_token(provider, true).await)
    }

    /// Tries to enrol an agent into a new folder, which is given too.
    pub async fn enrol(&mut self, token: &str) -> (Result<Enrolled, EnrolError>, PathBuf) {
        let folder = self.new_folder();
        (forge_agent::Fleet::default().enrol(token, &folder).await, folder)
    }

    /// Enrols and starts agents; gives their ids.
    pub async fn start_agents(&mut self, count: usize, slots: u32) -> Vec<String> {
        expect_ok(self.cluster.start_agents(count, slots).await)
    }

    /// Kills an agent with SIGKILL.
    pub async fn kill_agent(&mut self, agent: &str) {
        expect_ok(self.cluster.agents.remove(agent).expect("the agent runs").kill().await);
    }

    /// Lets an agent finish its work and end.
    pub async fn drain_agent(&mut self, agent: &str) {
        let status = drain(self.cluster.agents.remove(agent).expect("the agent runs")).await;
        assert!(status.success(), "{agent} ended with {status}");
    }

    /// A key with these scopes for a project.
    pub async fn key(&self, project: &str, scopes: &[&str]) -> String {
        let body = json!({"project": project, "label": "test", "scopes": scopes});
        self.client().post("/v1/keys", body).await.is(201).text("key")
    }

    /// A new project without credits.
    pub async fn project(&self, name: &str) -> String {
        self.client().post("/v1/projects", json!({"name": name})).await.is(201).text("id")
    }

    /// The whole log in the archive format.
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
