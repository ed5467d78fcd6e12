//! Runs a single job with a huge shard count against the replicated state alone.

use crate::rng::SimRng;
use crate::setup;
use forge_adapters::Registry;
use forge_event::{AgentId, DurationMs, Event, Fact, JobId, LeaseId, Runs};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{received_alike, submission};
use forge_projections::World;
use forge_projections::adapter::Adapters;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Instant;

/// Total number of shards in the job.
pub const SHARDS: u64 = 100_000_000;
/// Number of shards to finish.
pub const FINISHED: u64 = 1_000_000;
/// Number of agents, each holding as many leases as it can.
const AGENTS: u64 = 512;
/// Results per event batch.
const BATCH: u64 = 2_048;

struct ScaleModel {
    hub: MemoryHub,
    /// The committed state, which shares memory with the leader's working state.
    committed: World,
    live: Vec<(AgentId, LeaseId)>,
}

impl ScaleModel {
    fn new() -> ScaleModel {
        ScaleModel { hub: setup::hub(1, &Registry).without_log(), committed: World::default(), live: Vec::new() }
    }

    /// Records the leases granted since the last call.
    fn follow(&mut self) {
        for event in self.hub.take_decisions() {
            if let Event::ShardAssigned(e) = event {
                let lease = |shard| (e.agent, LeaseId { job: e.job, shard, attempt: e.attempt });
                self.live.extend(e.shards.iter().map(lease));
            }
        }
        self.committed = self.hub.world.clone();
    }

    fn batch(&mut self, facts: Vec<Fact>) {
        let at = self.hub.world.at.after(DurationMs(1));
        let count = facts.len();
        let admitted = self.hub.step(at, facts).fact_count;
        assert_eq!(admitted, count, "a fact was rejected");
        self.follow();
    }

    fn agents(&mut self) {
        let provider = self.hub.provider("provider");
        for _ in 0..AGENTS {
            self.hub.agent(provider, true, 64);
        }
    }

    /// Submits, plans and admits the job.
    fn submit(&mut self, shards: u64) {
        let adapter = Registry.newest("null").expect("the null adapter is built in");
        let checked = adapter.check_spec(&json!({ "shards": shards }), None).expect("the spec is valid");
        let job = JobId::from_event(self.hub.request(submission("null", adapter.version(), checked.spec, None).into()));
        self.hub.run_effect(job);
        self.follow();
    }

    /// Delivers and signs results for `count` random leases.
    fn finish(&mut self, count: u64, rng: &mut SimRng) {
        let mut by_agent: BTreeMap<AgentId, Vec<LeaseId>> = BTreeMap::new();
        for _ in 0..count {
            let picked = rng.below(self.live.len() as u64) as usize;
            let (agent, lease) = self.live.swap_remove(picked);
            by_agent.entry(agent).or_default().push(lease);
        }
        let mut facts = Vec::new();
        for (agent, leases) in &mut by_agent {
            leases.sort_unstable();
            let LeaseId { job, attempt, .. } = leases[0];
            let shards = Runs::ascending(leases.iter().map(|lease| lease.shard));
            facts.push(received_alike((*agent, 1), (job, attempt), shards, Vec::new()).into());
        }
        self.batch(facts);
        self.batch(by_agent.keys().map(|agent| self.hub.signature(*agent)).collect());
    }
}

/// Submits a job of `shards` shards, finishes `finished` of them in random order, and returns the measurements.
pub fn measure(shards: u64, finished: u64) -> Value {
    let mut model = ScaleModel::new();
    model.agents();
    let before_kib = resident_kib();
    let started = Instant::now();
    model.submit(shards);
    let admitted_s = started.elapsed().as_secs_f64();
    let admitted_kib = resident_kib();
    let mut rng = SimRng::of(1, "scale order");
    let started = Instant::now();
    let mut left = finished.min(shards);
    while left > 0 {
        let count = left.min(BATCH).min(model.live.len() as u64);
        assert!(count > 0, "agents with free capacity get work");
        model.finish(count, &mut rng);
        left -= count;
    }
    let finished_s = started.elapsed().as_secs_f64();
    let accepted: u64 = model.hub.world.jobs.iter().map(|(_, job)| job.accepted_count).sum();
    assert_eq!(accepted, finished.min(shards), "every delivered shard is accepted");
    assert_eq!(model.hub.world.ledger.sum(), 0, "the accounts sum to zero");
    json!({
        "shards": shards,
        "finished": accepted,
        "admitted_s": admitted_s,
        "grown_at_admission_kib": admitted_kib.saturating_sub(before_kib),
        "grown_after_finishes_kib": resident_kib().saturating_sub(before_kib),
        "finishes_per_s": accepted as f64 / finished_s,
        "in_flight": model.live.len(),
        "events": model.hub.world.head.events,
    })
}

/// Returns the resident memory of this process, or 0 if it is unavailable.
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
