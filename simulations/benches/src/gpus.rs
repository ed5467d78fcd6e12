//! Measures how busy one node keeps a fleet of GPUs with one Monte Carlo job, from its submission to its result.
//!
//! Each emulated agent runs the session code of a real one, belongs to a provider of its own, and is spot-checked as
//! usual. Its GPU takes one shard after another, waits as long as a real one would compute, and makes up a result.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::fleet::agent::enrol;
use crate::report::{rate, rounded};
use crate::{machine, number};
use anyhow::{Result, anyhow};
use forge_adapters::exact_sum::{SquareSum, Sum};
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::summary::{FloatBits, ShardResult, Summary};
use forge_agent::session::{self, AgentState, Host, Order, ShardEvent};
use forge_agent::{Fleet, Identity, Registry};
use forge_event::{Capabilities, GpuUse, LeaseId, signing};
use forge_protocol::{ALPN_AGENT, AgentSession, Assign, AttemptOutcome, HubAddress, Token};
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// The speed of an NVIDIA H200 on the job's model, in path steps per second.
const STEPS_PER_S: f64 = 128e9;
const STEPS: u32 = 252;

#[derive(clap::Args)]
pub struct GpuFleet {
    #[arg(long, default_value_t = 100, value_parser = number(2..=1000))]
    gpus: usize,
    /// CPUs of each agent
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    cpus: u32,
    /// How long the job would take if every GPU were always busy, without its spot checks
    #[arg(long, default_value_t = 20, value_parser = number(1..=1000))]
    seconds: usize,
}

/// Counters that all emulated GPUs share.
#[derive(Default)]
struct Totals {
    joined_count: AtomicU64,
    shard_count: AtomicU64,
    busy_us: AtomicU64,
}

struct EmulatedGpu {
    totals: Arc<Totals>,
    /// The shards in the order in which the GPU computes them.
    line: VecDeque<(LeaseId, Payload)>,
    /// When the GPU started on the first of those.
    started: Instant,
}

/// Returns a result that passes the hub's checks, and depends only on the shard: about half of its samples are 1, and
/// the others are 0.
fn made_up_result(payload: &Payload) -> Vec<u8> {
    let scatter = payload.first.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let ones = payload.count / 2 + scatter % payload.count.isqrt();
    let mut sum = Sum::default();
    sum.add(ones as f64);
    let mut squares = SquareSum::default();
    squares.add_product(ones as f64, 1.0);
    let moments = Summary {
        count: payload.count,
        sum: sum.canonical(),
        squares: squares.canonical(),
        min: FloatBits::new(0.0),
        max: FloatBits::new(1.0),
        ..Summary::default()
    };
    forge_spec::encoding::encode(&ShardResult { moments, distribution: None })
}

impl Host for EmulatedGpu {
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        if self.line.is_empty() {
            self.started = Instant::now();
        }
        self.line.push_back((assign.lease, Payload::decode(&assign.payload).expect("the job is a Monte Carlo job")));
        None
    }

    fn hand_back(&mut self, _: LeaseId) {}

    fn cancel(&mut self, lease: LeaseId) {
        if self.line.front().is_some_and(|(first, _)| *first == lease) {
            self.started = Instant::now();
        }
        self.line.retain(|(waiting, _)| *waiting != lease);
    }

    async fn next(&mut self) -> ShardEvent {
        let Some((lease, payload)) = self.line.front() else { return std::future::pending().await };
        let time = Duration::from_secs_f64(payload.count as f64 * f64::from(STEPS) / STEPS_PER_S);
        sleep_until(self.started + time).await;
        let ended = ShardEvent::Ended(*lease, AttemptOutcome::of(made_up_result(payload)));
        self.line.pop_front();
        self.started += time;
        self.totals.shard_count.fetch_add(1, Relaxed);
        self.totals.busy_us.fetch_add(time.as_micros() as u64, Relaxed);
        ended
    }

    fn load_permille(&self) -> u16 {
        if self.line.is_empty() { 0 } else { 1000 }
    }

    fn progress_permille(&self, _: LeaseId) -> u16 {
        0
    }

    fn connected(&mut self, _: &[HubAddress]) {
        self.totals.joined_count.fetch_add(1, Relaxed);
    }

    fn hubs_changed(&mut self, _: &[HubAddress]) {}

    fn save_chain(&mut self, _: (u64, [u8; 32])) {}
}

/// Runs an agent with one GPU, and returns why its session has ended.
async fn run_agent(token: Token, cpus: u32, totals: Arc<Totals>) -> Result<session::End> {
    let fleet = Fleet::default();
    let key = Identity::generate();
    let id = enrol(&fleet, &key, &token).await?;
    let mut features = Registry::standard().features();
    features.extend([GpuUse::Used.feature()]);
    let offers = watch::Sender::new(Capabilities {
        cpu_class: "emulated".into(),
        gpu: Some("h200:1:141GiB".into()),
        memory_bytes: 128 << 30,
        features: Some(features),
        ..Capabilities::default()
    });
    let gpu = EmulatedGpu { totals, line: VecDeque::new(), started: Instant::now() };
    let machine = AgentSession::new(id, 0, signing::START);
    let mut agent = AgentState::new(machine, gpu, key.clone(), token.cluster, cpus, offers.subscribe());
    let connection = fleet.connect(&key, ALPN_AGENT, &token.hubs[0]).await.map_err(|error| anyhow!("{error:?}"))?;
    let (_orders, mut order) = watch::channel(Order::Run);
    Ok(session::run(&connection, &mut agent, &mut order).await)
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if an agent loses its session, a job does not succeed, or log verification fails.
pub async fn run(options: &GpuFleet, dir: &Path) -> Result<Value> {
    let load_before = machine::load();
    let cluster = BenchCluster::start(dir, 1, None).await?;
    let totals = Arc::new(Totals::default());
    let mut agents = JoinSet::new();
    for _ in 0..options.gpus {
        let provider = cluster.nodes.create_provider().await?;
        let token = cluster.nodes.agent_token(&provider, false).await?.parse()?;
        agents.spawn(run_agent(token, options.cpus, totals.clone()));
    }
    let job = |seconds: usize| {
        let samples = (seconds * options.gpus) as f64 * STEPS_PER_S / f64::from(STEPS);
        let params = json!({"spot": 100, "strike": 100, "rate": 0.05, "volatility": 0.2, "maturity": 1, "option": "call",
            "steps": STEPS});
        json!({"kind": "monte_carlo", "spec": {"model": "asian", "params": params, "samples": samples as u64}})
    };
    let measure = async {
        while totals.joined_count.load(Relaxed) < options.gpus as u64 {
            sleep(Duration::from_millis(100)).await;
        }
        // New agents pass their probation in this job.
        cluster.run_job(job(options.seconds / 2 + 1)).await?;
        totals.shard_count.store(0, Relaxed);
        totals.busy_us.store(0, Relaxed);
        let hub_us_before = cluster.node_cpu_us()?;
        let seconds = cluster.run_job(job(options.seconds)).await?.as_secs_f64();
        anyhow::Ok((seconds, cluster.node_cpu_us()? - hub_us_before))
    };
    let (seconds, hub_us) = tokio::select! { biased;
        Some(ended) = agents.join_next() => return Err(anyhow!("an agent's session has ended: {}", ended??)),
        measured = measure => measured?,
    };
    agents.shutdown().await;
    verified(&cluster.client.export_log().await?)?;
    Ok(json!({
        "bench": "gpus",
        "load_before": load_before,
        "gpus": options.gpus,
        "seconds": rounded(seconds),
        "busy_percent": rounded(totals.busy_us.load(Relaxed) as f64 / 1e4 / seconds / options.gpus as f64),
        "shards_per_s": rate(totals.shard_count.load(Relaxed), seconds),
        "node_cpus": rounded(hub_us as f64 / 1e6 / seconds),
        "verified": true,
    }))
}
