//! Measures how a node's memory, restart time and list latency grow with the number of retired jobs.

use crate::cluster::BenchCluster;
use crate::report::{Common, median, rounded};
use crate::{job_history, machine, number};
use anyhow::{Result, bail, ensure};
use forge_event::limits::SEGMENT_EVENTS;
use serde::Serialize;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

const NODE: &str = "n1";
/// The benchmark fails if memory grows by this many bytes per job.
const BYTES_PER_JOB_MAX: f64 = 100.0;
/// Minimum number of added jobs for the memory limit to apply. With fewer, the figure is mostly noise.
const JUDGED_JOBS_MIN: usize = 100_000;
/// Each figure is the median of this many restarts.
const RESTARTS: usize = 3;
/// Timeout for the node to archive the history.
const ARCHIVE_WAIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct Growth {
    /// Number of retired jobs at the first measurement
    #[arg(long, default_value_t = 100_000, value_parser = number(1..=usize::MAX))]
    from: usize,
    /// Number of retired jobs at the second measurement
    #[arg(long, default_value_t = 500_000, value_parser = number(2..=usize::MAX))]
    to: usize,
}

/// The figures at one size. Each latency is that of the first such request after a restart.
#[derive(Serialize)]
struct Measured {
    jobs: usize,
    rss_anon_kib: f64,
    restart_ms: f64,
    first_page_ms: f64,
    failed_page_ms: f64,
    summary_ms: f64,
    projection_bytes: u64,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if the node does not start, reports the wrong number of jobs, or uses too much memory per job.
pub async fn run(options: &Growth, dir: &Path) -> Result<Value> {
    ensure!(options.from < options.to, "--from must be less than --to");
    let before = Common::before(dir).await?;
    let started = Instant::now();
    let mut cluster = BenchCluster::start(dir, 1, None).await?;
    let added = options.to - options.from;
    let small = grow(&mut cluster, options.from, options.from).await?;
    let large = grow(&mut cluster, added, options.to).await?;
    let bytes_per_job = (large.rss_anon_kib - small.rss_anon_kib) * 1024.0 / added as f64;
    let events = cluster.client.get::<Value>("/v1/cluster").await?["committed"].as_u64().unwrap_or(0);
    let common = Common { nodes: 1, processes: 2, events, seconds: started.elapsed().as_secs_f64(), ..before };
    let own = json!({"bench": "growth", "rss_anon_bytes_per_job": rounded(bytes_per_job), "from": small, "to": large});
    if added >= JUDGED_JOBS_MIN && bytes_per_job >= BYTES_PER_JOB_MAX {
        bail!("memory grows by {BYTES_PER_JOB_MAX} bytes per job or more: {own}");
    }
    Ok(common.with(own))
}

/// Adds `added` retired jobs, which makes `jobs` in all, and measures the node after it has been killed and restarted.
async fn grow(cluster: &mut BenchCluster, added: usize, jobs: usize) -> Result<Measured> {
    let data = cluster.nodes.node(NODE)?.directory.clone();
    cluster.nodes.kill_node(NODE).await?;
    job_history::append(&data, added).await?;
    start(cluster).await?;
    wait_until_archived(cluster).await?;
    let mut samples = Vec::new();
    for _ in 0..RESTARTS {
        cluster.nodes.kill_node(NODE).await?;
        let restart_ms = start(cluster).await?;
        let (first_page_ms, _) = timed(cluster, "/v1/jobs").await?;
        let (failed_page_ms, _) = timed(cluster, "/v1/jobs?state=failed").await?;
        let (summary_ms, summary) = timed(cluster, "/v1/jobs/summary").await?;
        ensure!(summary["by_state"]["succeeded"] == jobs, "expected {jobs} jobs to have succeeded: {summary}");
        let rss_anon_kib = machine::rss_anon_kib(cluster.pid(NODE)?)? as f64;
        samples.push([rss_anon_kib, restart_ms, first_page_ms, failed_page_ms, summary_ms]);
    }
    let retired = cluster.metric(NODE, "forge_jobs_retired").await?;
    ensure!(retired == jobs as f64, "expected {jobs} retired jobs, found {retired}");
    let [rss_anon_kib, restart_ms, first_page_ms, failed_page_ms, summary_ms] =
        std::array::from_fn(|at| rounded(median(&samples.iter().map(|sample| sample[at]).collect::<Vec<_>>())));
    let projection_bytes = std::fs::metadata(data.join(forge_hub::retired::FILE))?.len();
    Ok(Measured { jobs, rss_anon_kib, restart_ms, first_page_ms, failed_page_ms, summary_ms, projection_bytes })
}

/// Starts the node, and returns the milliseconds until it has served a linearizable read.
async fn start(cluster: &mut BenchCluster) -> Result<f64> {
    let started = Instant::now();
    cluster.nodes.start_node(NODE).await?;
    cluster.client = cluster.nodes.client()?;
    cluster.client.get::<Value>("/v1/cluster/retention").await?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

async fn timed(cluster: &BenchCluster, path: &str) -> Result<(f64, Value)> {
    let started = Instant::now();
    let body = cluster.client.get::<Value>(path).await?;
    Ok((started.elapsed().as_secs_f64() * 1000.0, body))
}

/// Waits until the node has archived the new events, as it would have while they arrived.
async fn wait_until_archived(cluster: &BenchCluster) -> Result<()> {
    let started = Instant::now();
    loop {
        let status = cluster.client.get::<Value>("/v1/cluster").await?;
        let [committed, archived] =
            [&status["committed"], &status["members"][0]["archived_index"]].map(|index| index.as_u64().unwrap_or(0));
        // Purging the Raft log follows shortly after archiving.
        tokio::time::sleep(POLL_INTERVAL).await;
        if committed < archived + 2 * SEGMENT_EVENTS {
            return Ok(());
        }
        ensure!(started.elapsed() < ARCHIVE_WAIT, "timed out waiting for the node to archive its log");
    }
}
