//! Lifecycle of the nodes and agents of a local cluster.

use crate::{Executable, Process, WAIT, wait_until};
use anyhow::{Context, Result, anyhow};
use forge_api::agent::{Enrolment, NodeInvite, Provider};
use forge_api::cluster::{Cluster, MemberRole, MemberState};
use forge_api::ledger::Transfer;
use forge_api::page::Page;
use forge_api::project::Project;
use forge_api::requests::{CreditsRequest, EnrolmentRequest, InviteRequest, ProviderRequest};
use forge_client::{Client, Request};
use forge_hub::node::config::Listen;
use forge_hub::node::init::{self, Settings};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum replication lag, in Raft entries, at which a member counts as caught up.
const LAG_MAX: u64 = 200;
const DEFAULT_PROVIDER: &str = "local";

/// A cluster of nodes and agents on free loopback ports. Dropping it kills their processes.
///
/// # Examples
///
/// ```no_run
/// use forge_local_cluster::{LocalCluster, Executable, WAIT, wait_for_success};
/// use serde_json::json;
///
/// # async fn example() -> anyhow::Result<()> {
/// let forge = Executable { path: "target/debug/forge".into(), environment: Vec::new() };
/// let mut cluster = LocalCluster::start(forge, "cluster-data".as_ref(), 3, None).await?;
/// cluster.issue_credits("1000").await?;
/// cluster.start_agents(2, 1).await?;
///
/// let client = cluster.client()?;
/// let job = client.submit(json!({"kind": "null", "spec": {"shards": 100}})).await?;
/// cluster.kill_node(&cluster.leader().await?).await?;
/// wait_for_success(&client, &job, WAIT).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct LocalCluster {
    pub program: Executable,
    directory: PathBuf,
    pub nodes: BTreeMap<String, LocalNode>,
    pub agents: BTreeMap<String, Process>,
    directory_count: usize,
    /// The initial API key, which has every scope.
    pub admin_key: String,
    /// Certificate of the cluster's own CA.
    pub ca_pem: String,
}

/// A node of the cluster.
#[derive(Debug)]
pub struct LocalNode {
    pub directory: PathBuf,
    /// Base URL of the REST API. Empty until the node first starts.
    pub url: String,
    /// The node's process, or `None` while it is stopped.
    pub process: Option<Process>,
}

/// Returns the settings of a node that listens on free loopback ports.
fn settings(advertise: Option<&str>) -> Settings {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listen = Listen { rest: any, agents: any, peers: any };
    Settings { listen, advertise: advertise.map(str::to_owned), ..Settings::default() }
}

fn utf8(path: &Path) -> Result<&str> {
    path.to_str().ok_or_else(|| anyhow!("{} is not valid UTF-8", path.display()))
}

/// Options for starting an agent.
#[derive(Clone, Copy, Debug)]
pub struct AgentOptions {
    /// Number of shards that the agent runs concurrently.
    pub cpus: u32,
    /// Whether the agent is an anchor, whose results are trusted and settle disputes.
    pub is_anchor: bool,
    /// Whether the agent returns plausible but wrong results.
    pub is_dishonest: bool,
    /// Whether the agent runs the default project's commands, with the network and even if it cannot confine them.
    pub runs_commands: bool,
    /// How the agent appears to the hub. By default it is `machineN`, of a provider called `local`, in no region.
    pub identity: Option<AgentIdentity>,
}

impl AgentOptions {
    /// Returns the options of an ordinary agent, which runs only the built-in kinds.
    fn honest(cpus: u32) -> AgentOptions {
        AgentOptions { cpus, is_anchor: false, is_dishonest: false, runs_commands: false, identity: None }
    }
}

/// The names under which an agent appears.
#[derive(Clone, Copy, Debug)]
pub struct AgentIdentity {
    pub host: &'static str,
    pub region: &'static str,
    pub provider: &'static str,
}

/// The line that a node prints once it is ready.
#[derive(Deserialize)]
struct Ready {
    url: String,
}

impl LocalCluster {
    /// Initializes the first node, `n1`, under `directory` without starting it. If `advertise` is set, agents are told
    /// to connect to that host.
    ///
    /// # Errors
    /// Fails if the directory cannot be initialized.
    pub async fn create(program: Executable, directory: &Path, advertise: Option<&str>) -> Result<LocalCluster> {
        let data = directory.join("node1");
        let founded = init::found(&data, "local", settings(advertise)).await?;
        let node = LocalNode { directory: data, url: String::new(), process: None };
        Ok(LocalCluster {
            program,
            directory: directory.to_owned(),
            nodes: BTreeMap::from([(founded.node.to_string(), node)]),
            agents: BTreeMap::new(),
            directory_count: 1,
            admin_key: founded.admin_key,
            ca_pem: founded.ca_pem,
        })
    }

    /// Creates and starts a cluster of `nodes` nodes.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start(
        program: Executable,
        directory: &Path,
        nodes: usize,
        advertise: Option<&str>,
    ) -> Result<LocalCluster> {
        let mut cluster = LocalCluster::create(program, directory, advertise).await?;
        cluster.start_node("n1").await?;
        for _ in 1..nodes {
            cluster.add_node().await?;
        }
        Ok(cluster)
    }

    /// Issues credits to the default project and returns the project's ID.
    ///
    /// # Errors
    /// Fails if the hub rejects the request.
    pub async fn issue_credits(&self, amount: &str) -> Result<String> {
        let client = self.client()?;
        let project = self.default_project().await?;
        let request = CreditsRequest { amount: amount.into(), reference: Some("local cluster".into()) };
        let _: Transfer = client.post(&format!("/v1/projects/{project}/credits"), &request).await?;
        Ok(project)
    }

    async fn default_project(&self) -> Result<String> {
        let projects: Page<Project> = self.client()?.get("/v1/projects").await?;
        Ok(projects.data.into_iter().next().context("the cluster has no projects")?.id)
    }

    /// Returns an unused path under the cluster's directory.
    pub fn new_directory(&mut self, name: &str) -> PathBuf {
        self.directory_count += 1;
        self.directory.join(format!("{name}{}", self.directory_count))
    }

    /// Looks up a node by its ID.
    ///
    /// # Errors
    /// Fails if the node is unknown.
    pub fn node(&self, node: &str) -> Result<&LocalNode> {
        self.nodes.get(node).ok_or_else(|| anyhow!("unknown node {node}"))
    }

    /// Returns the IDs of the running nodes.
    pub fn running_nodes(&self) -> Vec<String> {
        self.nodes.iter().filter(|(_, n)| n.process.is_some()).map(|(id, _)| id.clone()).collect()
    }

    /// Starts a stopped node.
    ///
    /// # Errors
    /// Fails if the node does not become ready. The error includes its stderr.
    pub async fn start_node(&mut self, node: &str) -> Result<()> {
        let directory = self.node(node)?.directory.clone();
        let arguments = ["hub", "start", "--no-create", "-o", "json", "--data", utf8(&directory)?];
        let mut process = Process::start(&self.program, &arguments, &directory)?;
        let Ready { url } =
            serde_json::from_value(process.read(WAIT).await.with_context(|| format!("starting {node}"))?)?;
        self.nodes.insert(node.to_owned(), LocalNode { directory, url, process: Some(process) });
        Ok(())
    }

    /// Kills a node's process with SIGKILL.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn kill_node(&mut self, node: &str) -> Result<()> {
        self.take_node(node)?.kill().await
    }

    /// Kills all agents and nodes. Unlike dropping the cluster, it waits until they are gone, so that their directories
    /// can be deleted.
    pub async fn stop(self) {
        let nodes = self.nodes.into_values().filter_map(|node| node.process);
        for process in self.agents.into_values().chain(nodes) {
            // This fails only if the process has already exited.
            let _ = process.kill().await;
        }
    }

    /// Takes ownership of a node's process.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn take_node(&mut self, node: &str) -> Result<Process> {
        self.nodes.get_mut(node).and_then(|node| node.process.take()).ok_or_else(|| anyhow!("{node} is not running"))
    }

    /// Adds and starts a node, waits for it to catch up, and returns its ID.
    ///
    /// # Errors
    /// Fails if the node cannot join or start.
    pub async fn add_node(&mut self) -> Result<String> {
        let invite: NodeInvite = self.client()?.post("/v1/cluster/members", &InviteRequest { ttl: None }).await?;
        let node = self.create_node(&invite.token.context("the hub returned no token")?).await?;
        self.start_node(&node).await?;
        self.wait_for_voter(&node).await?;
        Ok(node)
    }

    /// Initializes a node from a join token without starting it, and returns its ID.
    ///
    /// # Errors
    /// Fails if the token is rejected.
    pub async fn create_node(&mut self, token: &str) -> Result<String> {
        let directory = self.new_directory("node");
        let token = token.parse().map_err(|error| anyhow!("invalid token: {error}"))?;
        let node = init::join(&directory, &token, settings(None)).await?.to_string();
        self.nodes.insert(node.clone(), LocalNode { directory, url: String::new(), process: None });
        Ok(node)
    }

    /// Waits until a node is healthy, is no longer a learner, and has caught up with the leader.
    ///
    /// # Errors
    /// Fails after [`WAIT`].
    pub async fn wait_for_voter(&self, node: &str) -> Result<()> {
        wait_until(&format!("{node} has caught up"), async || {
            let leader = self.leader().await.ok()?;
            let cluster = self.status(&leader, "/v1/cluster").await?;
            let member = cluster.members.iter().find(|member| member.id == node)?;
            let is_caught_up = member.lag.unwrap_or(0) < LAG_MAX;
            let is_promoted = member.role != MemberRole::Learner && !cluster.changing;
            if is_promoted && is_caught_up && member.state == MemberState::Healthy { Some(()) } else { None }
        })
        .await
    }

    /// Waits until a running node reports a running leader, and returns the leader's ID.
    ///
    /// # Errors
    /// Fails after [`WAIT`].
    pub async fn leader(&self) -> Result<String> {
        wait_until("the cluster has a leader", async || {
            let running = self.running_nodes();
            for node in &running {
                let Some(cluster) = self.status(node, "/v1/cluster?consistency=local").await else { continue };
                if let Some(leader) = cluster.leader.filter(|leader| running.contains(leader)) {
                    return Some(leader);
                }
            }
            None
        })
        .await
    }

    /// Asks one node for the cluster's status, without retrying.
    async fn status(&self, node: &str, path: &str) -> Option<Cluster> {
        self.client_of(node).ok()?.json(Request { retry_for: Duration::ZERO, ..Request::get(path) }).await.ok()
    }

    /// Returns an admin client for all running nodes.
    ///
    /// # Errors
    /// Fails if no node is running.
    pub fn client(&self) -> Result<Client> {
        let running = self.nodes.values().filter(|n| n.process.is_some());
        let urls: Vec<String> = running.map(|n| n.url.clone()).collect();
        anyhow::ensure!(!urls.is_empty(), "no node is running");
        crate::client(urls, &self.ca_pem, &self.admin_key)
    }

    /// Returns an admin client for one node.
    ///
    /// # Errors
    /// Fails if the node is unknown.
    pub fn client_of(&self, node: &str) -> Result<Client> {
        crate::client(vec![self.node(node)?.url.clone()], &self.ca_pem, &self.admin_key)
    }

    /// Creates a provider and returns its ID.
    ///
    /// # Errors
    /// Fails if the hub rejects the request.
    pub async fn create_provider(&self) -> Result<String> {
        self.create_provider_named(DEFAULT_PROVIDER).await
    }

    async fn create_provider_named(&self, name: &str) -> Result<String> {
        Ok(self.client()?.post::<Provider>("/v1/providers", &ProviderRequest { name: name.into() }).await?.id)
    }

    /// Creates a one-time enrolment token for an agent.
    ///
    /// # Errors
    /// Fails if the hub rejects the request.
    pub async fn agent_token(&self, provider: &str, is_anchor: bool) -> Result<String> {
        let request = EnrolmentRequest {
            provider: provider.into(),
            ttl: Some("1h".into()),
            anchor: Some(is_anchor),
            ..Default::default()
        };
        let enrolment: Enrolment = self.client()?.post("/v1/agents/enrolments", &request).await?;
        enrolment.token.context("the hub returned no token")
    }

    /// Enrols and starts `count` agents with `cpus` CPUs each, and returns their IDs.
    ///
    /// The cluster's first agent is an anchor. Each agent has its own provider, so that they can spot-check each other.
    ///
    /// # Errors
    /// Fails if an agent does not connect.
    pub async fn start_agents(&mut self, count: usize, cpus: u32) -> Result<Vec<String>> {
        self.start_several(count, AgentOptions::honest(cpus)).await
    }

    /// Like [`LocalCluster::start_agents`], but the agents may also run the default project's own programs: each agent
    /// allows the project, and the project allows each agent's provider.
    ///
    /// # Errors
    /// Fails if an agent does not connect.
    pub async fn start_command_agents(&mut self, count: usize, cpus: u32) -> Result<Vec<String>> {
        self.start_several(count, AgentOptions { runs_commands: true, ..AgentOptions::honest(cpus) }).await
    }

    /// Starts `count` agents, and returns their IDs. The cluster's first agent is an anchor.
    async fn start_several(&mut self, count: usize, options: AgentOptions) -> Result<Vec<String>> {
        let mut started = Vec::new();
        for _ in 0..count {
            let is_anchor = self.agents.is_empty();
            started.push(self.start_agent(AgentOptions { is_anchor, ..options }).await?);
        }
        Ok(started)
    }

    /// Enrols and starts an agent under a new provider, and returns its ID.
    ///
    /// # Errors
    /// Fails if the agent does not connect.
    pub async fn start_agent(&mut self, options: AgentOptions) -> Result<String> {
        let provider_name = options.identity.map_or(DEFAULT_PROVIDER, |identity| identity.provider);
        let provider = self.create_provider_named(provider_name).await?;
        let token = self.agent_token(&provider, options.is_anchor).await?;
        let directory = self.new_directory("agent");
        let agent = forge_agent::Fleet::default().enrol(&token, &directory).await?.agent.to_string();
        let cpus = options.cpus.to_string();
        let project = self.default_project().await?;
        self.client()?.allow_provider(&project, &provider).await?;
        // Agents are shown by their host names, which would all be the same.
        let numbered_host = format!("machine{}", self.agents.len() + 1);
        let mut arguments = vec!["agent", "run", "--cpus", &cpus];
        match options.identity {
            Some(AgentIdentity { host, region, .. }) => arguments.extend(["--hostname", host, "--region", region]),
            None => arguments.extend(["--hostname", &numbered_host]),
        }
        if options.runs_commands {
            arguments.extend(["--allow-project", &project, "--allow-network", "--sandbox=auto"]);
        }
        arguments.extend(["--data", utf8(&directory)?]);
        if options.is_dishonest {
            arguments.push("--lie");
        }
        let mut process = Process::start(&self.program, &arguments, &directory)?;
        // The agent prints its first line once it has connected.
        process.read(WAIT).await.with_context(|| format!("starting {agent}"))?;
        self.agents.insert(agent.clone(), process);
        Ok(agent)
    }
}
