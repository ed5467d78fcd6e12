//! Measures write downtime when the leader is killed, and checks that no acknowledged event is lost.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::forward_links::{CreditFacts, ForwardLinks};
use crate::number;
use crate::report::{Common, rounded};
use anyhow::{Context, Result, anyhow, bail};
use forge_client::Client;
use forge_event::archive::Reader;
use forge_event::{Event, KeyId, LostReason, NodeId, ProjectId};
use forge_projections::Command;
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const AGENTS: usize = 4;
const CPUS: u32 = 2;
/// Enough shards to keep the agents busy, so that there are always live leases.
const SHARDS: u64 = 4_000_000;
const SHARD_US: u64 = 20_000;
/// Interval between write requests.
const WRITE_INTERVAL: Duration = Duration::from_millis(1);
/// After this long without an acknowledgement, the writer also probes the other nodes.
const PROBE_AFTER: Duration = Duration::from_millis(50);
/// Request timeout. A request that times out may still be committed.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of outstanding requests to an unresponsive node.
const PROBES_MAX: usize = 32;
/// A trial is complete after this many acknowledgements from surviving nodes.
const ACKS_AFTER: usize = 500;
const TRIAL_WAIT: Duration = Duration::from_secs(60);
/// Period of steady writes before each kill.
const STEADY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const EVENT_BYTES: usize = 256;

#[derive(clap::Args)]
pub struct Failover {
    #[arg(long, default_value_t = 3, value_parser = number(3..=7))]
    nodes: usize,
    /// Number of times to kill the leader
    #[arg(long, default_value_t = 20, value_parser = number(1..=usize::MAX))]
    trials: usize,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes on its own, the cluster does not recover, or log verification fails.
pub async fn run(options: &Failover, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let mut cluster = BenchCluster::start(dir, options.nodes, None).await?;
    cluster.enrol_agents(AGENTS, CPUS).await?;
    cluster.join_agents().await?;
    cluster.submit_null_job(SHARDS, SHARD_US, 0).await?;
    let leader = cluster.nodes.leader().await?.parse().map_err(|error| anyhow!("invalid leader ID: {error}"))?;
    let writer = Writer::start(&cluster, leader)?;
    let mut gaps: Histogram<u64> = Histogram::new(3)?;
    let mut fsyncs_of_killed = 0;
    let started = Instant::now();
    let fsyncs_before = cluster.fsyncs().await?;
    for trial in 1..=options.trials {
        wait_for_agents(&cluster.client).await?;
        tokio::time::sleep(STEADY).await;
        let leader = writer.acknowledging_node();
        let name = leader.to_string();
        fsyncs_of_killed += cluster.fsyncs_of(&name).await?;
        let killed = Instant::now();
        cluster.nodes.kill_node(&name).await?;
        writer.wait_for_other_node(leader, killed).await.with_context(|| format!("trial {trial}"))?;
        gaps.record(writer.gap(killed)?.as_micros() as u64)?;
        cluster.nodes.start_node(&name).await?;
        cluster.nodes.wait_for_voter(&name).await?;
    }
    wait_for_agents(&cluster.client).await?;
    let seconds = started.elapsed().as_secs_f64();
    let written = writer.stop().await?;
    let fsyncs = (cluster.fsyncs().await? + fsyncs_of_killed).saturating_sub(fsyncs_before);
    let export = cluster.client.export_log().await?;
    let report = verified(&export)?;
    let found = LogTotals::read(&export)?;
    let lost = written.acknowledged.iter().filter(|n| !found.references.contains(n)).count();
    let common = Common { agents: AGENTS, fsyncs, seconds, ..before.of(&cluster, &report) };
    let ms = |us: u64| rounded(us as f64 / 1000.0);
    Ok(common.with(json!({
        "bench": "failover",
        "trials": options.trials,
        "gap_ms_p50": ms(gaps.value_at_quantile(0.5)),
        "gap_ms_max": ms(gaps.max()),
        "gap_ms_all": gaps.iter_recorded().flat_map(|v| vec![ms(v.value_iterated_to()); v.count_at_value() as usize]).collect::<Vec<_>>(),
        "requests": written.requests,
        "acknowledged": written.acknowledged.len(),
        "acknowledged_lost": lost,
        "healthy_agents_lost": found.agents_lost,
        "healthy_leases_expired": found.leases_expired,
        "healthy_leases_revoked": found.leases_revoked,
    })))
}

/// Waits until all agents have reconnected after a node was killed.
async fn wait_for_agents(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let page = client.get::<Value>("/v1/agents").await?;
        let agents = page["data"].as_array().cloned().unwrap_or_default();
        let live = agents.iter().filter(|a| matches!(a["state"].as_str(), Some("ready" | "busy"))).count();
        if live == AGENTS {
            return Ok(());
        }
        if started.elapsed() > TRIAL_WAIT {
            bail!("only {live} of {AGENTS} agents reconnected");
        }
        tokio::time::sleep(POLL_INTERVAL * 10).await;
    }
}

/// Totals read from the log. All agents are healthy, so any lost agent or lease was caused by a failover.
struct LogTotals {
    references: BTreeSet<u64>,
    agents_lost: u64,
    leases_expired: u64,
    leases_revoked: u64,
}

impl LogTotals {
    fn read(export: &[u8]) -> Result<LogTotals> {
        let mut found = LogTotals { references: BTreeSet::new(), agents_lost: 0, leases_expired: 0, leases_revoked: 0 };
        let mut reader = Reader::new(export)?;
        while let Some(step) = reader.next() {
            for (_, event) in step?.batch.events() {
                match event {
                    // Skips the cluster's initial credits, whose reference is not numeric.
                    Event::CreditIssued(e) => found.references.extend(e.reference.parse::<u64>().ok()),
                    Event::AgentLost(e) if e.reason != LostReason::Left => found.agents_lost += 1,
                    Event::LeaseExpired(e) => found.leases_expired += e.shards.count(),
                    Event::LeaseRevoked(e) => found.leases_revoked += e.shards.count(),
                    _ => {}
                }
            }
        }
        Ok(found)
    }
}

/// An acknowledged request.
#[derive(Clone, Copy)]
struct Ack {
    at: Instant,
    number: u64,
    node: NodeId,
}

struct Shared {
    links: ForwardLinks,
    nodes: Vec<NodeId>,
    project: ProjectId,
    key: KeyId,
    acks: Mutex<Vec<Ack>>,
    /// Index into `nodes` of the node that sent the latest acknowledgement.
    current: AtomicUsize,
    /// Outstanding requests per node.
    open_requests: Vec<AtomicUsize>,
    stop: AtomicBool,
}

/// An open-loop writer: sends requests at a fixed rate without waiting for responses.
struct Writer {
    shared: Arc<Shared>,
    task: JoinHandle<u64>,
}

struct Written {
    requests: u64,
    acknowledged: Vec<u64>,
}

impl Writer {
    fn start(cluster: &BenchCluster, leader: NodeId) -> Result<Writer> {
        let nodes: Vec<NodeId> = cluster.settings()?.into_iter().map(|(node, _)| node).collect();
        let current = nodes.iter().position(|n| *n == leader).unwrap_or(0);
        let shared = Arc::new(Shared {
            links: ForwardLinks::new(cluster, 1)?,
            open_requests: nodes.iter().map(|_| AtomicUsize::new(0)).collect(),
            nodes,
            project: cluster.project,
            key: cluster.key,
            acks: Mutex::default(),
            current: AtomicUsize::new(current),
            stop: AtomicBool::new(false),
        });
        let task = tokio::spawn(send_requests(shared.clone()));
        Ok(Writer { shared, task })
    }

    /// Returns the node that sent the latest acknowledgement. This is the leader; the nodes' own view may be stale.
    fn acknowledging_node(&self) -> NodeId {
        self.shared.nodes[self.shared.current.load(Ordering::Relaxed)]
    }

    /// Waits until a node other than `dead` acknowledges requests.
    async fn wait_for_other_node(&self, dead: NodeId, killed: Instant) -> Result<()> {
        while killed.elapsed() < TRIAL_WAIT {
            let count = {
                let acks = self.shared.acks.lock().unwrap_or_else(PoisonError::into_inner);
                acks.iter().rev().take_while(|a| a.at > killed).filter(|a| a.node != dead).count()
            };
            if count >= ACKS_AFTER {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("writes did not resume after {dead} was killed")
    }

    /// Returns the longest gap between acknowledgements that ended after the kill. This is usually the time from the
    /// old leader's last acknowledgement to the new leader's first.
    fn gap(&self, killed: Instant) -> Result<Duration> {
        let mut acks = self.shared.acks.lock().unwrap_or_else(PoisonError::into_inner).clone();
        acks.sort_by_key(|a| a.at);
        let after_kill = acks.partition_point(|a| a.at <= killed);
        let around = acks.get(after_kill.saturating_sub(1)..).unwrap_or_default();
        let gaps = around.windows(2).map(|w| w[1].at.duration_since(w[0].at));
        gaps.max().ok_or_else(|| anyhow!("no acknowledgements around the time of the kill"))
    }

    async fn stop(self) -> Result<Written> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let requests = self.task.await?;
        // Wait for requests that are still in flight.
        tokio::time::sleep(REQUEST_WAIT).await;
        let acks = self.shared.acks.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(Written { requests, acknowledged: acks.iter().map(|a| a.number).collect() })
    }
}

/// Sends requests until stopped, and returns the request count.
async fn send_requests(shared: Arc<Shared>) -> u64 {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    let mut number = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        if let Some(at) = target(&shared, number) {
            shared.open_requests[at].fetch_add(1, Ordering::Relaxed);
            tokio::spawn(write(shared.clone(), at, number));
        }
        number += 1;
    }
    number
}

/// Picks the node for the next request: the last one to acknowledge, or round robin if it has stopped responding.
fn target(shared: &Shared, number: u64) -> Option<usize> {
    let last = shared.acks.lock().unwrap_or_else(PoisonError::into_inner).last().map(|a| a.at);
    let current = shared.current.load(Ordering::Relaxed);
    if last.is_none_or(|at| at.elapsed() < PROBE_AFTER) {
        return Some(current);
    }
    let count = shared.nodes.len();
    let order = (0..count).map(|step| (number as usize + step) % count);
    order.into_iter().find(|at| shared.open_requests[*at].load(Ordering::Relaxed) < PROBES_MAX)
}

async fn write(shared: Arc<Shared>, at: usize, number: u64) {
    let node = shared.nodes[at];
    let command = Command::Fact(CreditFacts::new(shared.project, shared.key, EVENT_BYTES, false).fact(number));
    if let Some(link) = shared.links.link(node, 0)
        && let Ok(Ok(_)) = tokio::time::timeout(REQUEST_WAIT, link.forward(node, command)).await
    {
        shared.current.store(at, Ordering::Relaxed);
        let ack = Ack { at: Instant::now(), number, node };
        shared.acks.lock().unwrap_or_else(PoisonError::into_inner).push(ack);
    }
    shared.open_requests[at].fetch_sub(1, Ordering::Relaxed);
}
