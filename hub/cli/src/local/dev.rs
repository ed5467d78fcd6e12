//! `forge dev`: a hub cluster and agents in one process.

use super::hub::{ListenFlags, storage_failed};
use super::ready::Ready;
use crate::fail::Failure;
use anyhow::{Context, Result, anyhow};
use forge_agent::{AgentConfig, AgentHandle, Fleet};
use forge_event::Scope;
use forge_hub::Hub;
use forge_hub::node::Node;
use forge_hub::node::config::{Listen, NodeFile, write_private};
use forge_hub::node::data_folder::holds_a_node;
use forge_hub::node::init::{self, ADMIN_KEY_FILE, Settings};
use forge_local_cluster::{Client, field};
use forge_log::files::private_folder;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Credits of the dev project.
const DEV_CREDITS: &str = "1000000.000000";
/// The nodes form a cluster, and an agent joins, within this time.
const START_WAIT: Duration = Duration::from_secs(20);
/// Distance between the ports of two nodes.
const PORT_STEP: u16 = 10;
const STATE_FILE: &str = "dev.json";

/// The options of `forge dev`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge dev
  forge dev --nodes 3 --agents 8 --listen 127.0.0.1:0 -o json")]
pub struct DevOptions {
    /// Number of hub nodes: 1, 3 or 5
    #[arg(long, default_value_t = 1, value_parser = node_count)]
    pub nodes: usize,
    /// Number of agents; the first one is an anchor: it belongs to the operator, and others are compared with it
    #[arg(long, default_value_t = 4)]
    pub agents: usize,
    /// Shards that each agent computes at once
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub slots: u32,
    /// Folder with the hub's data; a later start continues with it
    #[arg(long, default_value = "./.forge-dev")]
    pub data: PathBuf,
    #[command(flatten)]
    pub flags: ListenFlags,
}

fn node_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("a cluster has 1, 3 or 5 nodes".into()),
    }
}

/// The project and key of a dev folder.
#[derive(Serialize, Deserialize)]
struct DevState {
    project: String,
    key: String,
}

/// A running dev cluster.
pub struct Dev {
    pub nodes: Vec<Node>,
    pub agents: Vec<AgentHandle>,
    pub ready: Ready,
}

impl Dev {
    /// Starts the cluster of a folder, or creates it. `context` is the name under which its URL and key are saved.
    ///
    /// # Errors
    /// If a node or an agent does not start.
    pub async fn start(options: &DevOptions, context: &str) -> Result<Dev> {
        private_folder(&options.data).with_context(|| format!("making {}", options.data.display()))?;
        let mut nodes = vec![start_node(options, 0, None).await?];
        let key = options.data.join("n1").join(ADMIN_KEY_FILE);
        let key = std::fs::read_to_string(&key).with_context(|| format!("reading {}", key.display()))?;
        let client = Client::new(vec![nodes[0].url()], "", key.trim())?;
        for number in 1..options.nodes {
            nodes.push(start_node(options, number, Some(&client)).await?);
        }
        // The hub answers once it has a leader.
        client.get("/v1/cluster").await?;
        wait_for_voters(&nodes[0].hub, options.nodes).await?;
        let state = dev_state(&options.data, &client).await?;
        let agents = start_agents(options, &client).await?;
        let ready = Ready {
            context: context.into(),
            urls: nodes.iter().map(Node::url).collect(),
            agents: nodes.iter().map(|n| n.listen.agents.to_string()).collect(),
            project: Some(state.project),
            dashboard: Some(format!("{}{}", nodes[0].url(), nodes[0].hub.login_link(&state.key))),
            key: Some(state.key),
            data: options.data.display().to_string(),
            ..Ready::default()
        };
        Ok(Dev { nodes, agents, ready })
    }

    /// Resolves if the storage of a node fails.
    pub async fn failed(&self) -> Failure {
        let fatal = self.nodes.iter().map(|node| Box::pin(async { (node.fatal().await, node.recovery_advice()) }));
        let ((fault, advice), ..) = futures::future::select_all(fatal).await;
        storage_failed(&fault.to_string(), &advice)
    }

    /// Stops the agents, then the nodes, the leader last.
    pub async fn stop(self) {
        let drains = self.agents.iter().map(AgentHandle::drain);
        let _ = tokio::time::timeout(Duration::from_secs(5), futures::future::join_all(drains)).await;
        let (leaders, others): (Vec<_>, Vec<_>) = self.nodes.into_iter().partition(|n| n.hub.is_leader());
        for node in others.into_iter().chain(leaders) {
            node.drain().await;
        }
    }
}

fn listen_of(options: &DevOptions, number: usize) -> Listen {
    let base = options.flags.apply_to(Listen::default());
    let shift = PORT_STEP * number as u16;
    let moved = |at: SocketAddr| SocketAddr::new(at.ip(), if at.port() == 0 { 0 } else { at.port() + shift });
    Listen { rest: moved(base.rest), agents: moved(base.agents), peers: moved(base.peers) }
}

/// Starts the node with this number. If its folder is empty, it is created: the first one with a new cluster, others join.
async fn start_node(options: &DevOptions, number: usize, cluster: Option<&Client>) -> Result<Node> {
    let folder = options.data.join(format!("n{}", number + 1));
    let listen = listen_of(options, number);
    if !holds_a_node(&folder) {
        let settings = Settings { listen, advertise: None, plain_rest: true };
        match cluster {
            None => drop(init::found(&folder, "dev", settings).await?),
            Some(client) => {
                let token = field(&client.post("/v1/cluster/members", json!({})).await?, "token")?;
                init::join(&folder, &token.parse()?, settings).await?;
            }
        }
    }
    let mut file = NodeFile::load(&folder)?;
    if options.flags.listen.is_some() && listen.rest.port() != 0 {
        file.listen = listen;
    }
    Ok(Node::start(&folder, file).await?)
}

async fn wait_for_voters(hub: &Hub, nodes: usize) -> Result<()> {
    let votes = async {
        while hub.log().status().members.iter().filter(|m| m.voter).count() < nodes {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(START_WAIT, votes)
        .await
        .map_err(|_| anyhow!("the {nodes} nodes did not form a cluster in time"))
}

/// The project and key of a dev folder. They are created at the first start.
async fn dev_state(data: &Path, client: &Client) -> Result<DevState> {
    let path = data.join(STATE_FILE);
    if let Ok(text) = std::fs::read(&path) {
        return serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display()));
    }
    let project = field(&client.post("/v1/projects", json!({"name": "demo"})).await?, "id")?;
    let credits = json!({"amount": DEV_CREDITS, "reference": "forge dev"});
    client.post(&format!("/v1/projects/{project}/credits"), credits).await?;
    let key = json!({"label": "dev", "scopes": Scope::ALL.map(Scope::name), "project": project});
    let key = field(&client.post("/v1/keys", key).await?, "key")?;
    let state = DevState { project, key };
    write_private(&path, &serde_json::to_vec(&state)?).with_context(|| format!("writing {}", path.display()))?;
    Ok(state)
}

async fn start_agents(options: &DevOptions, client: &Client) -> Result<Vec<AgentHandle>> {
    let fleet = Fleet::default();
    let mut agents = Vec::new();
    for number in 1..=options.agents {
        let folder = options.data.join(format!("a{number}"));
        if !folder.join("agent.toml").exists() {
            // The first agent is the judge if others disagree. Each has a provider of its own, so that they can check each other.
            let provider = client.post("/v1/providers", json!({"name": format!("dev {number}")})).await?;
            let enrolment = json!({"provider": field(&provider, "id")?, "anchor": number == 1});
            let token = client.post("/v1/agents/enrolments", enrolment).await?;
            fleet.enrol(&field(&token, "token")?, &folder).await?;
        }
        let mut config = AgentConfig::new(folder);
        config.slots = options.slots;
        agents.push(fleet.start(config).await?);
    }
    for agent in &agents {
        tokio::time::timeout(START_WAIT, agent.ready()).await.context("an agent did not join in time")??;
    }
    Ok(agents)
}
