//! Compares result throughput with and without packet loss.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::number;
use crate::report::{Common, median, rate, rounded};
use anyhow::{Context, Result, anyhow, bail};
use forge_event::archive::Reader;
use forge_event::{Event, LostReason};
use forge_test_support::{Counts, LossyProxy};
use serde_json::{Map, Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Minimum acceptable ratio of goodput with loss to goodput without.
const RATIO_MIN: f64 = 0.7;
/// Agents connect to the proxy at this address, on the same port as the hub, which listens on 127.0.0.1.
const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Size of the job that calibrates the shard count to this machine.
const WARM_UP_SHARDS: u64 = 2000;
/// Minimum and maximum shard count of a measured job.
const SHARDS: (u64, u64) = (200, 400_000);
/// Caps the result bytes per job, because the log stores all of them.
const JOB_BYTES_MAX: u64 = 64 << 20;

#[derive(clap::Args)]
pub struct Loss {
    #[arg(long, default_value_t = 8, value_parser = number(1..=usize::MAX))]
    agents: usize,
    /// Concurrent shards per agent
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    cpus: u32,
    /// Packet loss in each direction
    #[arg(long, default_value_t = 2.0, value_name = "PERCENT", value_parser = percent)]
    loss: f64,
    /// Delay added in each direction
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=1000))]
    delay: u64,
    /// Number of job pairs (with and without loss) per result size
    #[arg(long, default_value_t = 3, value_parser = number(1..=100))]
    rounds: usize,
    /// Approximate duration of a job without loss
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Result sizes to measure
    #[arg(long, value_delimiter = ',', default_values_t = [64, 4096, 32_768], value_name = "BYTES",
          value_parser = clap::value_parser!(u64).range(1..=65_536))]
    sizes: Vec<u64>,
    /// Random seed that selects the dropped datagrams
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn percent(text: &str) -> Result<f64, String> {
    let percent: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if percent > 0.0 && percent <= 50.0 { Ok(percent) } else { Err("must be greater than 0 and at most 50".into()) }
}

/// Job durations in seconds for one result size.
struct Measured {
    bytes: u64,
    shards: u64,
    lossless: Vec<f64>,
    lossy: Vec<f64>,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes, a job does not succeed, or log verification fails.
pub async fn run(options: &Loss, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let mut cluster = BenchCluster::start(dir, 1, Some(&PROXY.to_string())).await?;
    let (_, settings) = cluster.settings()?.pop().ok_or_else(|| anyhow!("the cluster has no nodes"))?;
    let hub = settings.listen.agents;
    let listen = SocketAddr::from((PROXY, hub.port()));
    let delay = Duration::from_millis(options.delay);
    let proxy = LossyProxy::open(listen, hub, options.seed, delay).await.context("opening the proxy")?;
    cluster.enrol_agents(options.agents, options.cpus).await?;
    cluster.join_agents().await?;
    let fsyncs = cluster.fsyncs().await?;
    let started = Instant::now();
    let mut sizes = Vec::new();
    let mut lossless = Counts::default();
    let mut lossy = Counts::default();
    for bytes in &options.sizes {
        sizes.push(measure(options, &cluster, &proxy, *bytes, &mut lossless, &mut lossy).await?);
    }
    let seconds = started.elapsed().as_secs_f64();
    let fsyncs = cluster.fsyncs().await? - fsyncs;
    if lossless.dropped > 0 || lossy.dropped == 0 {
        bail!("the proxy dropped {} datagrams with loss off and {} with loss on", lossless.dropped, lossy.dropped);
    }
    let export = cluster.client.export_log().await?;
    let report = verified(&export)?;
    let ratio = sizes.iter().map(Measured::ratio).fold(f64::INFINITY, f64::min);
    let common = Common { agents: options.agents, fsyncs, seconds, ..before.of(&cluster, &report) };
    let losses = Losses::read(&export)?;
    let mut own = Map::new();
    let head = json!({
        "bench": "loss",
        "ratio": rounded(ratio),
        "target_ratio": RATIO_MIN,
        "verdict": if ratio >= RATIO_MIN { "met" } else { "missed" },
        "loss": options.loss / 100.0,
        "delay_ms": options.delay,
        "cpus": options.cpus,
        "rounds": options.rounds,
        "seed": options.seed,
    });
    let tail = json!({
        "datagrams": lossy.forwarded + lossy.dropped,
        "dropped": lossy.dropped,
        "overflowed": lossless.overflowed + lossy.overflowed,
        "agents_lost": losses.agents,
        "leases_lost": losses.leases,
        "verified": true,
    });
    own.extend(head.as_object().cloned().unwrap_or_default());
    own.extend(sizes.iter().map(|size| (format!("results_{}", size.bytes), size.to_json())));
    own.extend(tail.as_object().cloned().unwrap_or_default());
    Ok(common.with(Value::Object(own)))
}

/// Runs jobs with one result size, with and without loss. The order alternates between rounds to cancel out drift.
async fn measure(
    options: &Loss,
    cluster: &BenchCluster,
    proxy: &LossyProxy,
    bytes: u64,
    lossless: &mut Counts,
    lossy: &mut Counts,
) -> Result<Measured> {
    proxy.set_loss(0.0);
    let shards_max = (JOB_BYTES_MAX / bytes.max(1)).clamp(SHARDS.0, SHARDS.1);
    // Warm up twice: the lease and congestion windows are still growing during the first job.
    cluster.run_null_job(WARM_UP_SHARDS.min(shards_max), 0, bytes).await?;
    let warm_up = cluster.run_null_job(WARM_UP_SHARDS.min(shards_max), 0, bytes).await?;
    let per_s = WARM_UP_SHARDS.min(shards_max) as f64 / warm_up.as_secs_f64();
    let shards = ((per_s * options.seconds) as u64).clamp(SHARDS.0, shards_max);
    let mut measured = Measured { bytes, shards, lossless: Vec::new(), lossy: Vec::new() };
    for round in 0..options.rounds {
        for with_loss in [round % 2 == 1, round % 2 == 0] {
            proxy.set_loss(if with_loss { options.loss / 100.0 } else { 0.0 });
            let before = proxy.counts();
            let seconds = cluster.run_null_job(shards, 0, bytes).await?.as_secs_f64();
            let after = proxy.counts();
            let counts = if with_loss { &mut *lossy } else { &mut *lossless };
            let times = if with_loss { &mut measured.lossy } else { &mut measured.lossless };
            counts.forwarded += after.forwarded - before.forwarded;
            counts.dropped += after.dropped - before.dropped;
            counts.overflowed += after.overflowed - before.overflowed;
            times.push(seconds);
        }
    }
    proxy.set_loss(0.0);
    Ok(measured)
}

impl Measured {
    /// Goodput with loss divided by goodput without.
    fn ratio(&self) -> f64 {
        median(&self.lossless) / median(&self.lossy)
    }

    fn to_json(&self) -> Value {
        let pairs = || self.lossless.iter().zip(&self.lossy).map(|(without, with)| without / with);
        let goodput = |times: &[f64]| rounded((self.shards * self.bytes) as f64 / median(times) / 1e6);
        json!({
            "shards": self.shards,
            "lossless_shards_per_s": rate(self.shards, median(&self.lossless)),
            "lossy_shards_per_s": rate(self.shards, median(&self.lossy)),
            "lossless_mb_per_s": goodput(&self.lossless),
            "lossy_mb_per_s": goodput(&self.lossy),
            "ratio": rounded(self.ratio()),
            "ratio_min": rounded(pairs().fold(f64::INFINITY, f64::min)),
            "ratio_max": rounded(pairs().fold(0.0, f64::max)),
        })
    }
}

/// Agents and leases lost, according to the log.
#[derive(Default)]
struct Losses {
    agents: u64,
    leases: u64,
}

impl Losses {
    fn read(export: &[u8]) -> Result<Losses> {
        let mut losses = Losses::default();
        let mut reader = Reader::new(export)?;
        while let Some(step) = reader.next() {
            for (_, event) in step?.batch.events() {
                match event {
                    Event::AgentLost(e) if e.reason != LostReason::Left => losses.agents += 1,
                    Event::LeaseExpired(e) => losses.leases += e.shards.count(),
                    Event::LeaseRevoked(e) => losses.leases += e.shards.count(),
                    _ => {}
                }
            }
        }
        Ok(losses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_even_count_averages_the_middle_values() {
        assert_eq!(median(&[3.0]), 3.0);
        assert_eq!(median(&[4.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 8.0]), 3.0);
    }
}
