//! Measures end-to-end throughput with no-op shards: submission, planning, assignment, delivery and commit.

use crate::cluster::BenchCluster;
use crate::limits::quic_streams;
use crate::number;
use crate::report::{Common, rate, rounded};
use anyhow::{Context, Result, bail};
use forge_adapters::Registry;
use forge_api::histogram::Histogram;
use forge_projections::replay::{Options, Report, verify};
use serde_json::{Value, json};
use std::path::Path;

#[derive(clap::Args)]
pub struct Dispatch {
    #[arg(long, default_value_t = 1, value_parser = number(1..=7))]
    nodes: usize,
    #[arg(long, default_value_t = 8, value_parser = number(1..=usize::MAX))]
    agents: usize,
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u64).range(1..))]
    shards: u64,
    /// Concurrent shards per agent
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    cpus: u32,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes, the job does not succeed, or log verification fails.
pub async fn run(options: &Dispatch, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let bare_quic = quic_streams(dir, options.agents).await?;
    let mut cluster = BenchCluster::start(dir, options.nodes, None).await?;
    cluster.enrol_agents(options.agents, options.cpus).await?;
    cluster.join_agents().await?;
    let fsyncs = cluster.fsyncs().await?;
    let cpu_us = cluster.node_cpu_us()?;
    let seconds = cluster.run_null_job(options.shards, 0, 0).await?.as_secs_f64();
    let cpu_us = cluster.node_cpu_us()? - cpu_us;
    let fsyncs = cluster.fsyncs().await? - fsyncs;
    let [latency_ms_p50, latency_ms_p99] = latency_ms(&cluster, [0.5, 0.99]).await?;
    let export = cluster.client.export_log().await?;
    std::fs::write(dir.join("dispatch.forge"), &export).context("writing the export")?;
    let report = verified(&export)?;
    let common = Common { agents: options.agents, fsyncs, seconds, ..before.of(&cluster, &report) };
    let shards = options.shards as f64;
    Ok(common.with(json!({
        "bench": "dispatch",
        "shards": options.shards,
        "cpus": options.cpus,
        "shards_per_s": rate(options.shards, seconds),
        "cpu_us_per_shard": rounded(cpu_us as f64 / shards),
        "latency_ms_p50": latency_ms_p50,
        "latency_ms_p99": latency_ms_p99,
        "log_bytes_per_shard": rounded(export.len() as f64 / shards),
        "bare_quic_per_s": bare_quic,
        "of_bare_quic": rounded(rate(options.shards, seconds) / bare_quic.max(1) as f64),
        "verified": true,
        "decisions_rederived": report.rederived,
    })))
}

/// Returns quantiles of the latency from assignment to acceptance, across all nodes.
async fn latency_ms(cluster: &BenchCluster, quantiles: [f64; 2]) -> Result<[f64; 2]> {
    let mut texts = String::new();
    for node in cluster.nodes.nodes.keys() {
        texts += &cluster.metrics(node).await?;
    }
    let measured = Histogram::read(&texts, "forge_shard_run_seconds");
    Ok(quantiles.map(|quantile| rounded(measured.quantile(quantile).unwrap_or(0.0) * 1000.0)))
}

/// Verifies a log as `forge audit verify` does.
///
/// # Errors
/// Fails if verification fails.
pub fn verified(export: &[u8]) -> Result<Report> {
    let options = Options { until: None, recheck: true, signature_check: Some(&forge_network::verify) };
    let report = verify(export, &Registry, options);
    if !report.is_ok() {
        bail!("log verification failed: {}", report.verify_json());
    }
    Ok(report)
}
