//! Measures the hub's memory use per connected agent, and the rate at which agents join.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::report::{Common, rate, rounded};
use crate::{machine, number};
use anyhow::{Result, bail};
use forge_client::Client;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// Shard duration: long enough that most agents get a shard before the first one is idle again.
const SHARD_US: u64 = 200_000;
/// Maximum number of jobs that are run to give every agent work. The hub prefers fast agents, so some may remain
/// unused.
const JOBS_MAX: usize = 5;
/// Memory use is considered stable when it changes by less than 1% over this interval.
const SETTLE_INTERVAL: Duration = Duration::from_secs(3);
const SETTLE_WAIT: Duration = Duration::from_secs(60);
const PAGE: usize = 100;

#[derive(clap::Args)]
pub struct Agents {
    #[arg(long, default_value_t = 5000, value_parser = number(1..=usize::MAX))]
    count: usize,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes, or an agent is disconnected at the end of the run.
pub async fn run(options: &Agents, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let started = Instant::now();
    let mut cluster = BenchCluster::start(dir, 1, None).await?;
    let pid = cluster.pid("n1")?;
    let rss_before = settled_rss(pid).await?;
    cluster.enrol_agents(options.count, 1).await?;
    let joined = cluster.join_agents().await?;
    let rss_joined = settled_rss(pid).await?;
    let mut unused = options.count;
    for _ in 0..JOBS_MAX {
        cluster.run_null_job(options.count as u64, SHARD_US, 0).await?;
        unused = agents_without_result(&cluster.client).await?;
        if unused == 0 {
            break;
        }
    }
    let rss_after = settled_rss(pid).await?;
    let sessions = cluster.metric("n1", "forge_agent_sessions").await? as usize;
    if sessions != options.count {
        bail!("only {sessions} of {} agents are connected", options.count);
    }
    let fsyncs = cluster.fsyncs().await?;
    let report = verified(&cluster.client.export_log().await?)?;
    let common = Common {
        agents: options.count,
        fsyncs,
        seconds: started.elapsed().as_secs_f64(),
        ..before.of(&cluster, &report)
    };
    let per_agent = |rss: u64| rounded(rss.saturating_sub(rss_before) as f64 / options.count as f64);
    Ok(common.with(json!({
        "bench": "agents",
        "sessions": sessions,
        "unused": unused,
        "rss_kib_before": rss_before,
        "rss_kib_after": rss_after,
        "rss_kib_per_joined_agent": per_agent(rss_joined),
        "rss_kib_per_agent": per_agent(rss_after),
        "joins_per_s": rate(options.count as u64, joined.as_secs_f64()),
    })))
}

/// Counts the agents that have no accepted result.
async fn agents_without_result(client: &Client) -> Result<usize> {
    let mut idle = 0;
    let mut next: Option<String> = None;
    loop {
        let token = next.map(|t| format!("&page_token={t}")).unwrap_or_default();
        let page = client.get::<Value>(&format!("/v1/agents?limit={PAGE}{token}")).await?;
        let agents = page["data"].as_array().cloned().unwrap_or_default();
        idle += agents.iter().filter(|a| a["accepted"].as_u64().unwrap_or(0) == 0).count();
        next = page["next_page_token"].as_str().map(str::to_owned);
        if next.is_none() {
            return Ok(idle);
        }
    }
}

/// Returns the resident memory of a process in KiB, once it has stabilised.
async fn settled_rss(pid: u32) -> Result<u64> {
    let started = Instant::now();
    let mut last = machine::rss_kib(pid)?;
    loop {
        tokio::time::sleep(SETTLE_INTERVAL).await;
        let now = machine::rss_kib(pid)?;
        if now.abs_diff(last) * 100 <= last || started.elapsed() > SETTLE_WAIT {
            return Ok(now);
        }
        last = now;
    }
}
