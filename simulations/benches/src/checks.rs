//! Measures the overhead of standard verification by running the same job with and without it.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::number;
use crate::report::{Common, median, rate, rounded};
use anyhow::Result;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Instant;

/// Warm-up jobs, during which new agents pass probation and their lease windows grow.
const WARM_UPS: usize = 3;

#[derive(clap::Args)]
pub struct Checks {
    #[arg(long, default_value_t = 8, value_parser = number(2..=usize::MAX))]
    agents: usize,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    shards: u64,
    /// Number of job pairs to run
    #[arg(long, default_value_t = 9, value_parser = number(1..=usize::MAX))]
    rounds: usize,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes, a job does not succeed, or log verification fails.
pub async fn run(options: &Checks, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let started = Instant::now();
    let mut cluster = BenchCluster::start(dir, 1, None).await?;
    cluster.enrol_untrusted_agents(options.agents).await?;
    cluster.join_agents().await?;
    let seconds = async |verify: Value| {
        let request = json!({"kind": "null", "spec": {"shards": options.shards}, "verify": verify});
        anyhow::Ok(cluster.run_job(request).await?.as_secs_f64())
    };
    let standard = || json!({"mode": "standard"});
    for _ in 0..WARM_UPS {
        seconds(standard()).await?;
    }
    let mut with = Vec::new();
    let mut without = Vec::new();
    for round in 0..options.rounds {
        // Alternate the order to cancel out drift.
        for has_checks in [round % 2 == 0, round % 2 == 1] {
            let (times, verify) =
                if has_checks { (&mut with, standard()) } else { (&mut without, json!({"mode": "none"})) };
            times.push(seconds(verify).await?);
        }
    }
    let ratios: Vec<f64> = without.iter().zip(&with).map(|(without, with)| without / with).collect();
    let fsyncs = cluster.fsyncs().await?;
    let report = verified(&cluster.client.export_log().await?)?;
    let seconds = started.elapsed().as_secs_f64();
    let common = Common { agents: options.agents, fsyncs, seconds, ..before.of(&cluster, &report) };
    Ok(common.with(json!({
        "bench": "checks",
        "shards": options.shards,
        "rounds": options.rounds,
        "shards_per_s": rate(options.shards, median(&with)),
        "unchecked_shards_per_s": rate(options.shards, median(&without)),
        "ratio": rounded(median(&ratios)),
        "verified": true,
    })))
}
