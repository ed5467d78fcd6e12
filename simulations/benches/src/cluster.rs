//! The cluster of a bench: nodes, and agents that share few processes.

use crate::{agent_processes, machine};
use anyhow::{Context, Result, anyhow};
use forge_event::{KeyId, NodeId, ProjectId};
use forge_hub::node::config::NodeFile;
use forge_local_cluster::{Client, LocalCluster, Process, Program};
use futures::stream::{self, StreamExt, TryStreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// All agents enrol, and join, within this time.
const AGENTS_WAIT: Duration = Duration::from_secs(600);
/// Up to this many agents have a process each.
const SINGLE_AGENTS_MAX: usize = 16;
/// More agents share this many processes.
const AGENT_PROCESSES: usize = 4;
/// Tokens requested at once.
const TOKENS_AT_ONCE: usize = 16;
const CREDITS: &str = "1000000000.000000";

/// Nodes and agents as processes of this program.
pub struct BenchCluster {
    pub nodes: LocalCluster,
    agents: Vec<Process>,
    /// A client of all nodes.
    pub client: Client,
    pub project: ProjectId,
    pub key: KeyId,
}

impl BenchCluster {
    /// Starts `nodes` nodes. Agents are told to find them at the host `advertise`, if given.
    ///
    /// # Errors
    /// If a node does not start.
    pub async fn start(folder: &Path, nodes: usize, advertise: Option<&str>) -> Result<BenchCluster> {
        let cluster = LocalCluster::start(Program::current()?, folder, nodes, advertise).await?;
        let project = cluster.issue_credits(CREDITS).await?;
        let project = project.parse().map_err(|error| anyhow!("the project's id: {error}"))?;
        let key = forge_api::key::parse(&cluster.admin_key).map_err(|error| anyhow!("the admin key: {error:?}"))?.id;
        Ok(BenchCluster { client: cluster.client()?, nodes: cluster, agents: Vec::new(), project, key })
    }

    pub fn node_count(&self) -> usize {
        self.nodes.nodes.len()
    }

    /// Id and settings of every node.
    ///
    /// # Errors
    /// If a node's settings cannot be read.
    pub fn settings(&self) -> Result<Vec<(NodeId, NodeFile)>> {
        let read = |(id, node): (&String, &forge_local_cluster::LocalNode)| {
            let id = id.parse().map_err(|error| anyhow!("a node's id: {error}"))?;
            Ok((id, NodeFile::load(&node.directory)?))
        };
        self.nodes.nodes.iter().map(read).collect()
    }

    /// Enrols agents of the operator, each with a key and a folder of its own. They wait for [`BenchCluster::join_agents`].
    ///
    /// # Errors
    /// If one is not enrolled.
    pub async fn enrol_agents(&mut self, count: usize, slots: u32) -> Result<()> {
        let provider = self.nodes.create_provider().await?;
        let tokens = stream::iter(0..count).map(|_| self.nodes.agent_token(&provider, true));
        let tokens: Vec<String> = tokens.buffer_unordered(TOKENS_AT_ONCE).try_collect().await?;
        self.enrol(&tokens, slots).await
    }

    /// As [`BenchCluster::enrol_agents`], but nothing is known of the agents, and each has a provider of its own.
    ///
    /// # Errors
    /// If one is not enrolled.
    pub async fn enrol_strangers(&mut self, count: usize) -> Result<()> {
        let mut tokens = Vec::new();
        for _ in 0..count {
            let provider = self.nodes.create_provider().await?;
            tokens.push(self.nodes.agent_token(&provider, false).await?);
        }
        self.enrol(&tokens, 1).await
    }

    async fn enrol(&mut self, tokens: &[String], slots: u32) -> Result<()> {
        let shared = if tokens.len() <= SINGLE_AGENTS_MAX { 1 } else { tokens.len().div_ceil(AGENT_PROCESSES) };
        for tokens in tokens.chunks(shared) {
            let folder = self.nodes.new_directory("agents");
            std::fs::create_dir_all(&folder).context("making a folder")?;
            std::fs::write(folder.join(agent_processes::TOKENS_FILE), tokens.join("\n")).context("writing tokens")?;
            let path = folder.to_str().ok_or_else(|| anyhow!("the folder's name is not UTF-8"))?;
            let arguments = ["run-agents", &slots.to_string(), path];
            self.agents.push(Process::start(&Program::current()?, &arguments, &folder)?);
        }
        self.wait_for_agents().await.context("enrolling agents")
    }

    /// Lets the enrolled agents join; gives the time until each had a session.
    ///
    /// # Errors
    /// If one does not join in time.
    pub async fn join_agents(&mut self) -> Result<Duration> {
        let started = Instant::now();
        for process in &mut self.agents {
            process.write("join").await?;
        }
        self.wait_for_agents().await.context("joining agents")?;
        Ok(started.elapsed())
    }

    async fn wait_for_agents(&mut self) -> Result<()> {
        for process in &mut self.agents {
            process.read(AGENTS_WAIT).await?;
        }
        Ok(())
    }

    /// Processes of this bench, with this one.
    pub fn process_count(&self) -> usize {
        self.node_count() + self.agents.len() + 1
    }

    /// CPU time of all nodes so far. Units: microseconds.
    ///
    /// # Errors
    /// If a node does not run.
    pub fn node_cpu_us(&self) -> Result<u64> {
        self.nodes.nodes.keys().map(|node| machine::cpu_us(self.pid(node)?)).sum()
    }

    /// # Errors
    /// If the node does not run.
    pub fn pid(&self, node: &str) -> Result<u32> {
        let process = self.nodes.node(node)?.process.as_ref();
        process.and_then(Process::pid).ok_or_else(|| anyhow!("{node} does not run"))
    }

    /// The text of a node's metrics.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn metrics(&self, node: &str) -> Result<String> {
        let client = self.nodes.client_of(node)?;
        let response = client.retry(|| client.request(Method::GET, "/metrics")).await?;
        Ok(String::from_utf8_lossy(&response.bytes).into_owned())
    }

    /// A counter or gauge of a node; 0 where it is absent.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn metric(&self, node: &str, name: &str) -> Result<f64> {
        let text = self.metrics(node).await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok());
        Ok(value.unwrap_or(0.0))
    }

    /// Fsyncs of a node's Raft log since it started.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn fsyncs_of(&self, node: &str) -> Result<u64> {
        Ok(self.metric(node, "forge_log_fsyncs_total").await? as u64)
    }

    /// Fsyncs of all nodes' Raft logs since they started.
    ///
    /// # Errors
    /// If a node does not answer.
    pub async fn fsyncs(&self) -> Result<u64> {
        let mut sum = 0;
        for node in self.nodes.nodes.keys() {
            sum += self.fsyncs_of(node).await?;
        }
        Ok(sum)
    }

    /// Runs a job of shards that wait for `sleep_us` and return `result_bytes`; gives how long it took.
    ///
    /// # Errors
    /// If it does not succeed.
    pub async fn run_null_job(&self, shards: u64, sleep_us: u64, result_bytes: u64) -> Result<Duration> {
        self.run_job(null_job(shards, sleep_us, result_bytes)).await
    }

    /// Runs the job of a `POST /v1/jobs`; gives how long it took.
    ///
    /// # Errors
    /// If it does not succeed.
    pub async fn run_job(&self, request: Value) -> Result<Duration> {
        let started = Instant::now();
        let job = self.client.submit(request).await?;
        self.client.wait_for_success(&job, JOB_WAIT).await?;
        Ok(started.elapsed())
    }

    /// Submits such a job; gives its id.
    ///
    /// # Errors
    /// The hub's problem.
    pub async fn submit_null_job(&self, shards: u64, sleep_us: u64, result_bytes: u64) -> Result<String> {
        self.client.submit(null_job(shards, sleep_us, result_bytes)).await
    }
}

fn null_job(shards: u64, sleep_us: u64, result_bytes: u64) -> Value {
    json!({"kind": "null", "spec": {"shards": shards, "sleep_us": sleep_us, "payload_bytes": result_bytes}})
}

/// A job of a bench ends within this time.
const JOB_WAIT: Duration = Duration::from_secs(1800);
