//! Shards that do nothing: submission, planning, assignment, one stream each attempt, commit, result.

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
    /// Shards that each agent computes at once
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    slots: u32,
}

/// # Errors
/// If a process fails, the job does not succeed, or the log does not verify.
pub async fn run(options: &Dispatch, folder: &Path) -> Result<Value> {
    let before = Common::before(folder).await?;
    let bare_quic = quic_streams(folder, options.agents).await?;
    let mut cluster = BenchCluster::start(folder, options.nodes, None).await?;
    cluster.enrol_agents(options.agents, options.slots).await?;
    cluster.join_agents().await?;
    let (fsyncs, cpu_us) = (cluster.fsyncs().await?, cluster.node_cpu_us()?);
    let seconds = cluster.run_null_job(options.shards, 0, 0).await?.as_secs_f64();
    let cpu_us = cluster.node_cpu_us()? - cpu_us;
    let fsyncs = cluster.fsyncs().await? - fsyncs;
    let [latency_ms_p50, latency_ms_p99] = latency_ms(&cluster, [0.5, 0.99]).await?;
    let export = cluster.client.export_log().await?;
    std::fs::write(folder.join("dispatch.forge"), &export).context("writing the export")?;
    let report = verified(&export)?;
    let common = Common { agents: options.agents, fsyncs, seconds, ..before.of(&cluster, &report) };
    let shards = options.shards as f64;
    Ok(common.with(json!({
        "bench": "dispatch",
        "shards": options.shards,
        "slots": options.slots,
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

/// From assignment to acceptance, over the agents of all nodes.
async fn latency_ms(cluster: &BenchCluster, quantiles: [f64; 2]) -> Result<[f64; 2]> {
    let mut texts = String::new();
    for node in cluster.nodes.nodes.keys() {
        texts += &cluster.metrics(node).await?;
    }
    let measured = Histogram::read(&texts, "forge_shard_run_seconds");
    Ok(quantiles.map(|quantile| rounded(measured.quantile(quantile).unwrap_or(0.0) * 1000.0)))
}

/// Verifies a log as `forge log verify` does.
///
/// # Errors
/// If it does not verify.
pub fn verified(export: &[u8]) -> Result<Report> {
    let options = Options { until: None, recheck: true, signature_check: Some(&forge_network::verify) };
    let report = verify(export, &Registry, options);
    if !report.is_ok() {
        bail!("the log of this bench does not verify: {}", report.verify_json());
    }
    Ok(report)
}
