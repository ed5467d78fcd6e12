//! Measures commit throughput and latency of the replicated log. Each writer has one event in flight.

use crate::cluster::BenchCluster;
use crate::forward_links::ForwardLinks;
use crate::number;
use crate::report::{Common, rate, rounded};
use crate::writers::{self, EVENT_BYTES, WriteReport, WriteRequest};
use anyhow::{Result, anyhow, bail};
use forge_event::NodeId;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Links shared by out-of-process writers. In a real cluster, each follower has one link to the leader.
const LINKS_MAX: usize = 2;
/// Duration of the unmeasured writes at the start.
const WARM_UP: Duration = Duration::from_secs(1);
/// Time to wait for the nodes to refresh their counters.
const METRICS_INTERVAL: Duration = Duration::from_millis(700);
/// Grace period for the writers to finish after their deadline.
const OVERTIME_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct LogBench {
    #[arg(long, default_value_t = 3, value_parser = number(1..=7))]
    nodes: usize,
    #[arg(long, default_value_t = 512, value_parser = number(1..=4096))]
    writers: usize,
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Run the writers in a separate process that forwards to the leader, as a follower would
    #[arg(long)]
    separate_process: bool,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes or an event is not committed.
pub async fn run(options: &LogBench, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let cluster = BenchCluster::start(dir, options.nodes, None).await?;
    let leader = cluster.nodes.leader().await?;
    let links = if options.separate_process {
        Some(Arc::new(ForwardLinks::new(&cluster, LINKS_MAX.min(options.writers))?))
    } else {
        None
    };
    let mut writing = Writing { cluster, leader, links, writers: options.writers, next: 0 };
    writing.write_for(WARM_UP).await?;
    tokio::time::sleep(METRICS_INTERVAL).await;
    let (fsyncs, events, batches) = writing.counters().await?;
    let report = writing.write_for(Duration::from_secs_f64(options.seconds)).await?;
    tokio::time::sleep(METRICS_INTERVAL).await;
    let after = writing.counters().await?;
    let fsyncs = after.0 - fsyncs;
    let events = after.1 - events;
    let batches = after.2 - batches;
    // The log may grow by more than the acknowledged events, because the hub appends some of its own, but never by
    // less.
    if events < report.events {
        bail!("{} events were acknowledged, but the log grew by only {events}", report.events);
    }
    let common = Common {
        nodes: options.nodes,
        processes: writing.cluster.process_count(),
        fsyncs,
        events: report.events,
        batches,
        seconds: report.seconds,
        ..before
    };
    let ms = |us: u64| rounded(us as f64 / 1000.0);
    Ok(common.with(json!({
        "bench": "log",
        "writers": options.writers,
        "writers_in": if options.separate_process {
            "a separate process that forwards to the leader"
        } else {
            "the leader's process"
        },
        "event_bytes": EVENT_BYTES,
        "events_per_s": rate(report.events, report.seconds),
        "batches_per_s": rate(batches, report.seconds),
        "append_ms_p50": ms(report.p50_us),
        "append_ms_p99": ms(report.p99_us),
        "append_ms_max": ms(report.max_us),
    })))
}

struct Writing {
    cluster: BenchCluster,
    leader: String,
    /// Set if the writers run outside the leader's process.
    links: Option<Arc<ForwardLinks>>,
    writers: usize,
    /// Next unused sequence number.
    next: u64,
}

impl Writing {
    async fn write_for(&mut self, span: Duration) -> Result<WriteReport> {
        let project = self.cluster.project.0;
        let key = self.cluster.key.0;
        let span_ms = span.as_millis() as u64;
        let request = WriteRequest { project, key, writers: self.writers, span_ms, first: self.next };
        let report: WriteReport = match self.links.clone() {
            Some(links) => {
                let leader: NodeId = self.leader.parse().map_err(|error| anyhow!("invalid leader ID: {error}"))?;
                let send = move |writer, command| {
                    let link = links.link(leader, writer).expect("there are links to every node").clone();
                    async move { link.forward(leader, command).await }
                };
                writers::write(request, send).await?
            }
            None => {
                let process = self.cluster.nodes.nodes.get_mut(&self.leader).and_then(|node| node.process.as_mut());
                let process = process.ok_or_else(|| anyhow!("the leader is not running"))?;
                process.write(&serde_json::to_string(&request)?).await?;
                serde_json::from_value(process.read(span + OVERTIME_MAX).await?)?
            }
        };
        self.next = report.next;
        Ok(report)
    }

    /// Returns the fsyncs of all nodes, and the events and batches applied by the leader.
    async fn counters(&self) -> Result<(u64, u64, u64)> {
        let events = self.cluster.metric(&self.leader, "forge_events_total").await?;
        let batches = self.cluster.metric(&self.leader, "forge_batches_total").await?;
        Ok((self.cluster.fsyncs().await?, events as u64, batches as u64))
    }
}
