//! The cluster and its agents.

use crate::{Client, Process, Program, WAIT, wait_until};
use anyhow::{Context, Result, anyhow};
use forge_hub::node::config::Listen;
use forge_hub::node::init::{self, Settings};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// A member that is further behind its leader may not be counted on yet. Units: Raft entries.
const LAG_MAX: u64 = 200;

/// Nodes and agents of one cluster, on free ports of loopback. Their processes are killed when it is dropped.
#[derive(Debug)]
pub struct LocalCluster {
    pub program: Program,
    folder: PathBuf,
    pub nodes: BTreeMap<String, LocalNode>,
    pub agents: BTreeMap<String, Process>,
    folder_count: usize,
    /// The key that a new cluster has, with every scope.
    pub admin_key: String,
    /// Certificate of the cluster's own CA.
    pub ca_pem: String,
}

/// A node of the cluster.
#[derive(Debug)]
pub struct LocalNode {
    pub folder: PathBuf,
    /// Base URL of its REST API; empty before its first start.
    pub url: String,
    /// `None` while it does not run.
    pub process: Option<Process>,
}

fn settings(advertise: Option<&str>) -> Settings {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listen = Listen { rest: any, agents: any, peers: any };
    Settings { listen, advertise: advertise.map(str::to_owned), plain_rest: false }
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().ok_or_else(|| anyhow!("{} is not UTF-8", path.display()))
}

/// How an agent starts.
#[derive(Clone, Copy, Debug)]
pub struct AgentOptions {
    /// Shards that it computes at once.
    pub slots: u32,
    /// The operator trusts it, and others are compared with it.
    pub is_anchor: bool,
    /// It gives wrong results that look right.
    pub is_liar: bool,
}

/// The text in a field of a response.
///
/// # Errors
/// If there is none.
pub fn field(value: &Value, name: &str) -> Result<String> {
    value[name].as_str().map(str::to_owned).ok_or_else(|| anyhow!("no {name} in {value}"))
}

impl LocalCluster {
    /// Creates the data of the first node, `n1`, below `folder`. It is not started yet.
    /// Agents are told to find it at the host `advertise`, if given.
    ///
    /// # Errors
    /// If the folder cannot be used.
    pub async fn create(program: Program, folder: &Path, advertise: Option<&str>) -> Result<LocalCluster> {
        let data = folder.join("node1");
        let founded = init::found(&data, "local", settings(advertise)).await?;
        let node = LocalNode { folder: data, url: String::new(), process: None };
        Ok(LocalCluster {
            program,
            folder: folder.to_owned(),
            nodes: BTreeMap::from([(founded.node.to_string(), node)]),
            agents: BTreeMap::new(),
            folder_count: 1,
            admin_key: founded.admin_key,
            ca_pem: founded.ca_pem,
        })
    }

    /// Creates and starts a cluster of `nodes` nodes.
    ///
    /// # Errors
    /// If a node does not start.
    pub async fn start(program: Program, folder: &Path, nodes: usize, advertise: Option<&str>) -> Result<LocalCluster> {
        let mut cluster = LocalCluster::create(program, folder, advertise).await?;
        cluster.start_node("n1").await?;
        for _ in 1..nodes {
            cluster.add_node().await?;
        }
        Ok(cluster)
    }

    /// Gives credits to the project that a new cluster has; gives its id.
    ///
    /// # Errors
    /// The hub's problem.
    pub async fn issue_credits(&self, amount: &str) -> Result<String> {
        let client = self.client()?;
        let project = field(&client.get("/v1/projects").await?["data"][0], "id")?;
        let credits = json!({"amount": amount, "reference": "local cluster"});
        client.post(&format!("/v1/projects/{project}/credits"), credits).await?;
        Ok(project)
    }

    /// A path below the cluster's folder that nothing uses yet.
    pub fn new_folder(&mut self, name: &str) -> PathBuf {
        self.folder_count += 1;
        self.folder.join(format!("{name}{}", self.folder_count))
    }

    /// # Errors
    /// If the cluster never had this node.
    pub fn node(&self, node: &str) -> Result<&LocalNode> {
        self.nodes.get(node).ok_or_else(|| anyhow!("there is no node {node}"))
    }

    /// Ids of the nodes that run.
    pub fn running_nodes(&self) -> Vec<String> {
        self.nodes.iter().filter(|(_, n)| n.process.is_some()).map(|(id, _)| id.clone()).collect()
    }

    /// Starts a node that does not run.
    ///
    /// # Errors
    /// If it does not become ready; the error holds its stderr.
    pub async fn start_node(&mut self, node: &str) -> Result<()> {
        let folder = self.node(node)?.folder.clone();
        let arguments = ["hub", "run", "-o", "json", "--data", text(&folder)?];
        let mut process = Process::start(&self.program, &arguments, &folder)?;
        let url = field(&process.read(WAIT).await.with_context(|| format!("starting {node}"))?, "url")?;
        self.nodes.insert(node.to_owned(), LocalNode { folder, url, process: Some(process) });
        Ok(())
    }

    /// Kills a node's process with SIGKILL.
    ///
    /// # Errors
    /// If it does not run.
    pub async fn kill_node(&mut self, node: &str) -> Result<()> {
        self.take_node(node)?.kill().await
    }

    /// The process of a node, which the caller ends.
    ///
    /// # Errors
    /// If it does not run.
    pub fn take_node(&mut self, node: &str) -> Result<Process> {
        self.nodes.get_mut(node).and_then(|node| node.process.take()).ok_or_else(|| anyhow!("{node} does not run"))
    }

    /// Adds a node, starts it, and waits until it votes; gives its id.
    ///
    /// # Errors
    /// If the cluster does not admit it, or it does not start.
    pub async fn add_node(&mut self) -> Result<String> {
        let token = field(&self.client()?.post("/v1/cluster/members", json!({})).await?, "token")?;
        let node = self.create_node(&token).await?;
        self.start_node(&node).await?;
        self.wait_for_voter(&node).await?;
        Ok(node)
    }

    /// Creates the data of another node with a token of the cluster; gives its id. It is not started yet.
    ///
    /// # Errors
    /// If the token is refused.
    pub async fn create_node(&mut self, token: &str) -> Result<String> {
        let folder = self.new_folder("node");
        let token = token.parse().map_err(|error| anyhow!("the token: {error}"))?;
        let node = init::join(&folder, &token, settings(None)).await?.to_string();
        self.nodes.insert(node.clone(), LocalNode { folder, url: String::new(), process: None });
        Ok(node)
    }

    /// Waits until a node votes and has nearly all of the leader's log.
    ///
    /// # Errors
    /// If that takes too long.
    pub async fn wait_for_voter(&self, node: &str) -> Result<()> {
        wait_until(&format!("{node} votes"), async || {
            let leader = self.leader().await.ok()?;
            let request = self.client_of(&leader).ok()?.request(Method::GET, "/v1/cluster");
            let cluster: Value = serde_json::from_slice(&Client::send(request).await.ok()?.bytes).ok()?;
            let member = cluster["members"].as_array()?.iter().find(|m| m["id"] == node)?;
            let is_near = member["lag"].as_u64().unwrap_or(0) < LAG_MAX;
            let votes = member["role"] != "learner" && member["state"] == "healthy" && cluster["changing"] != true;
            (votes && is_near).then_some(())
        })
        .await
    }

    /// The leader, once a running node knows of one that runs.
    ///
    /// # Errors
    /// If there is none in time.
    pub async fn leader(&self) -> Result<String> {
        wait_until("the cluster has a leader", async || {
            let running = self.running_nodes();
            for node in &running {
                let request = self.client_of(node).ok()?.request(Method::GET, "/v1/cluster?consistency=local");
                let Ok(response) = Client::send(request).await else { continue };
                let cluster: Value = serde_json::from_slice(&response.bytes).unwrap_or_default();
                if let Some(leader) = running.iter().find(|running| cluster["leader"] == running.as_str()) {
                    return Some(leader.clone());
                }
            }
            None
        })
        .await
    }

    /// A client of all nodes that run, with the admin key.
    ///
    /// # Errors
    /// If none runs.
    pub fn client(&self) -> Result<Client> {
        let running = self.nodes.values().filter(|n| n.process.is_some());
        let urls: Vec<String> = running.map(|n| n.url.clone()).collect();
        anyhow::ensure!(!urls.is_empty(), "no node runs");
        Client::new(urls, &self.ca_pem, &self.admin_key)
    }

    /// A client of one node, with the admin key.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn client_of(&self, node: &str) -> Result<Client> {
        Client::new(vec![self.node(node)?.url.clone()], &self.ca_pem, &self.admin_key)
    }

    /// Creates a provider for agents; gives its id.
    ///
    /// # Errors
    /// The hub's problem.
    pub async fn create_provider(&self) -> Result<String> {
        field(&self.client()?.post("/v1/providers", json!({"name": "local"})).await?, "id")
    }

    /// A one-time token that enrols one agent. An anchor is trusted from the start.
    ///
    /// # Errors
    /// The hub's problem.
    pub async fn agent_token(&self, provider: &str, is_anchor: bool) -> Result<String> {
        let body = json!({"provider": provider, "anchor": is_anchor, "ttl": "1h"});
        field(&self.client()?.post("/v1/agents/enrolments", body).await?, "token")
    }

    /// Enrols and starts agents that compute `slots` shards at once each; gives their ids. The cluster's first agent is an anchor.
    /// Each has a provider of its own, so that they can check each other's results.
    ///
    /// # Errors
    /// If one does not get a session.
    pub async fn start_agents(&mut self, count: usize, slots: u32) -> Result<Vec<String>> {
        let mut started = Vec::new();
        for _ in 0..count {
            let is_anchor = self.agents.is_empty();
            started.push(self.start_agent(AgentOptions { slots, is_anchor, is_liar: false }).await?);
        }
        Ok(started)
    }

    /// Enrols and starts an agent of a new provider; gives its id.
    ///
    /// # Errors
    /// If it does not get a session.
    pub async fn start_agent(&mut self, options: AgentOptions) -> Result<String> {
        let provider = self.create_provider().await?;
        let token = self.agent_token(&provider, options.is_anchor).await?;
        let folder = self.new_folder("agent");
        let agent = forge_agent::Fleet::default().enrol(&token, &folder).await?.agent.to_string();
        let slots = options.slots.to_string();
        let mut arguments = vec!["agent", "run", "--slots", &slots, "--data", text(&folder)?];
        arguments.extend(options.is_liar.then_some("--lie"));
        let mut process = Process::start(&self.program, &arguments, &folder)?;
        process.read(WAIT).await.with_context(|| format!("starting {agent}"))?;
        self.agents.insert(agent.clone(), process);
        Ok(agent)
    }
}
