//! The cluster under test: one process per node, and agents packed into a few processes.

use crate::{agent_processes, machine};
use anyhow::{Context, Result, anyhow};
use forge_client::{Client, Request};
use forge_event::{KeyId, NodeId, ProjectId};
use forge_hub::node::config::NodeFile;
use forge_local_cluster::{Executable, LocalCluster, Process, wait_for_success};
use futures::stream::{self, StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// Timeout for all agents to enrol, and again for all of them to join.
const AGENTS_WAIT: Duration = Duration::from_secs(600);
/// Up to this many agents, each runs in its own process.
const SINGLE_AGENTS_MAX: usize = 16;
/// Number of processes that larger fleets are spread over.
const AGENT_PROCESSES: usize = 4;
/// Maximum number of concurrent token requests.
const CONCURRENT_TOKEN_REQUESTS: usize = 16;
const CREDITS: &str = "1000000000.000000";

/// Nodes and agents running as child processes of this binary.
pub struct BenchCluster {
    pub nodes: LocalCluster,
    agents: Vec<Process>,
    /// A client that can reach every node.
    pub client: Client,
    pub project: ProjectId,
    pub key: KeyId,
}

impl BenchCluster {
    /// Starts `nodes` nodes, which advertise the host `advertise` to agents if it is set.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start(dir: &Path, nodes: usize, advertise: Option<&str>) -> Result<BenchCluster> {
        BenchCluster::start_with(Executable::current()?, dir, nodes, advertise).await
    }

    /// Like [`BenchCluster::start`], with another binary for the nodes.
    ///
    /// # Errors
    /// Fails if a node does not start.
    pub async fn start_with(
        program: Executable,
        dir: &Path,
        nodes: usize,
        advertise: Option<&str>,
    ) -> Result<BenchCluster> {
        let cluster = LocalCluster::start(program, dir, nodes, advertise).await?;
        let project = cluster.issue_credits(CREDITS).await?;
        let project = project.parse().map_err(|error| anyhow!("invalid project ID: {error}"))?;
        let key =
            forge_api::key::parse(&cluster.admin_key).map_err(|error| anyhow!("invalid admin key: {error:?}"))?.id;
        Ok(BenchCluster { client: cluster.client()?, nodes: cluster, agents: Vec::new(), project, key })
    }

    pub fn node_count(&self) -> usize {
        self.nodes.nodes.len()
    }

    /// Returns the ID and configuration of every node.
    ///
    /// # Errors
    /// Fails if a configuration file cannot be read.
    pub fn settings(&self) -> Result<Vec<(NodeId, NodeFile)>> {
        let read = |(id, node): (&String, &forge_local_cluster::LocalNode)| {
            let id = id.parse().map_err(|error| anyhow!("invalid node ID: {error}"))?;
            Ok((id, NodeFile::load(&node.directory)?))
        };
        self.nodes.nodes.iter().map(read).collect()
    }

    /// Enrols `count` anchors. They do not connect until [`BenchCluster::join_agents`] is called.
    ///
    /// # Errors
    /// Fails if an agent cannot enrol.
    pub async fn enrol_agents(&mut self, count: usize, cpus: u32) -> Result<()> {
        let provider = self.nodes.create_provider().await?;
        let tokens = stream::iter(0..count).map(|_| self.nodes.agent_token(&provider, true));
        let tokens: Vec<String> = tokens.buffer_unordered(CONCURRENT_TOKEN_REQUESTS).try_collect().await?;
        self.enrol(&tokens, cpus).await
    }

    /// Like [`BenchCluster::enrol_agents`], but the agents start on probation, each under its own provider.
    ///
    /// # Errors
    /// Fails if an agent cannot enrol.
    pub async fn enrol_untrusted_agents(&mut self, count: usize) -> Result<()> {
        let mut tokens = Vec::new();
        for _ in 0..count {
            let provider = self.nodes.create_provider().await?;
            tokens.push(self.nodes.agent_token(&provider, false).await?);
        }
        self.enrol(&tokens, 1).await
    }

    async fn enrol(&mut self, tokens: &[String], cpus: u32) -> Result<()> {
        let shared = if tokens.len() <= SINGLE_AGENTS_MAX { 1 } else { tokens.len().div_ceil(AGENT_PROCESSES) };
        for tokens in tokens.chunks(shared) {
            let dir = self.nodes.new_directory("agents");
            std::fs::create_dir_all(&dir).context("creating the agents' directory")?;
            std::fs::write(dir.join(agent_processes::TOKENS_FILE), tokens.join("\n")).context("writing tokens")?;
            let path = dir.to_str().ok_or_else(|| anyhow!("directory path is not valid UTF-8"))?;
            let arguments = ["run-agents", &cpus.to_string(), path];
            self.agents.push(Process::start(&Executable::current()?, &arguments, &dir)?);
        }
        self.wait_for_agents().await.context("enrolling agents")
    }

    /// Connects the enrolled agents and returns how long it took until all had a session.
    ///
    /// # Errors
    /// Fails if an agent does not join in time.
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

    /// Returns the number of processes in the benchmark, including this one.
    pub fn process_count(&self) -> usize {
        self.node_count() + self.agents.len() + 1
    }

    /// Returns the total CPU time used by all nodes, in microseconds.
    ///
    /// # Errors
    /// Fails if a node is not running.
    pub fn node_cpu_us(&self) -> Result<u64> {
        self.nodes.nodes.keys().map(|node| machine::cpu_us(self.pid(node)?)).sum()
    }

    /// Returns the process ID of a node.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn pid(&self, node: &str) -> Result<u32> {
        let process = self.nodes.node(node)?.process.as_ref();
        process.and_then(Process::pid).ok_or_else(|| anyhow!("{node} is not running"))
    }

    /// Fetches a node's metrics in Prometheus text format.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn metrics(&self, node: &str) -> Result<String> {
        let client = self.nodes.client_of(node)?;
        let response = client.send(Request::get("/metrics")).await?;
        Ok(String::from_utf8_lossy(&response.bytes).into_owned())
    }

    /// Returns the value of a node's counter or gauge, or 0 if it is absent.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn metric(&self, node: &str, name: &str) -> Result<f64> {
        let text = self.metrics(node).await?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok());
        Ok(value.unwrap_or(0.0))
    }

    /// Returns how often a node has fsynced its Raft log since it started.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub async fn fsyncs_of(&self, node: &str) -> Result<u64> {
        Ok(self.metric(node, "forge_log_fsyncs_total").await? as u64)
    }

    /// Returns the sum of [`BenchCluster::fsyncs_of`] over all nodes.
    ///
    /// # Errors
    /// Fails if a node does not respond.
    pub async fn fsyncs(&self) -> Result<u64> {
        let mut sum = 0;
        for node in self.nodes.nodes.keys() {
            sum += self.fsyncs_of(node).await?;
        }
        Ok(sum)
    }

    /// Runs a job whose shards sleep for `sleep_us` and return `result_bytes` bytes, and returns its duration.
    ///
    /// # Errors
    /// Fails if the job does not succeed.
    pub async fn run_null_job(&self, shards: u64, sleep_us: u64, result_bytes: u64) -> Result<Duration> {
        self.run_job(null_job(shards, sleep_us, result_bytes)).await
    }

    /// Submits `request` to `POST /v1/jobs` and returns how long the job took.
    ///
    /// # Errors
    /// Fails if the job does not succeed.
    pub async fn run_job(&self, request: Value) -> Result<Duration> {
        let started = Instant::now();
        let job = self.client.submit(request).await?;
        wait_for_success(&self.client, &job, JOB_WAIT).await?;
        Ok(started.elapsed())
    }

    /// Submits a null job and returns its ID without waiting for it.
    ///
    /// # Errors
    /// Fails if the hub rejects the job.
    pub async fn submit_null_job(&self, shards: u64, sleep_us: u64, result_bytes: u64) -> Result<String> {
        Ok(self.client.submit(null_job(shards, sleep_us, result_bytes)).await?)
    }
}

fn null_job(shards: u64, sleep_us: u64, result_bytes: u64) -> Value {
    json!({"kind": "null", "spec": {"shards": shards, "sleep_us": sleep_us, "payload_bytes": result_bytes}})
}

/// Timeout for a benchmark job.
const JOB_WAIT: Duration = Duration::from_secs(1800);
