//! What the usual checks cost: the same job with and without them, in turns.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::number;
use crate::report::{Common, median, rate, rounded};
use anyhow::Result;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Instant;

/// Jobs in which new agents prove themselves, and their windows open.
const WARM_UPS: usize = 3;

#[derive(clap::Args)]
pub struct Checks {
    #[arg(long, default_value_t = 8, value_parser = number(2..=usize::MAX))]
    agents: usize,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    shards: u64,
    /// Pairs of jobs
    #[arg(long, default_value_t = 9, value_parser = number(1..=usize::MAX))]
    rounds: usize,
}

/// # Errors
/// If a process fails, a job does not succeed, or the log does not verify.
pub async fn run(options: &Checks, folder: &Path) -> Result<Value> {
    let before = Common::before(folder).await?;
    let started = Instant::now();
    let mut cluster = BenchCluster::start(folder, 1, None).await?;
    cluster.enrol_strangers(options.agents).await?;
    cluster.join_agents().await?;
    let seconds = async |verify: Value| {
        let request = json!({"kind": "null", "spec": {"shards": options.shards}, "verify": verify});
        anyhow::Ok(cluster.run_job(request).await?.as_secs_f64())
    };
    let usual = || json!({"mode": "adaptive", "assurance": "standard"});
    for _ in 0..WARM_UPS {
        seconds(usual()).await?;
    }
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for round in 0..options.rounds {
        // Every round begins with the other kind.
        for has_checks in [round % 2 == 0, round % 2 == 1] {
            let (times, verify) =
                if has_checks { (&mut with, usual()) } else { (&mut without, json!({"mode": "none"})) };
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
