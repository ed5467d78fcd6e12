//! Measures the scheduler in isolation: event batches pass through `admit`, `decide`, `apply` and the encoder, with no
//! network or disk.
//!
//! The fleet is heterogeneous and most jobs have requirements. Leases end with a result, a failure or a timeout.

mod backlog;

use crate::number;
use crate::report::{Common, rate, rounded};
use anyhow::{Result, anyhow, bail};
use forge_adapters::Registry;
use forge_event::{
    AgentEnrolled, AgentId, AttemptNumber, Capabilities, Clocks, Credits, Digest, DurationMs, EnrolmentCreated, Event,
    EventIndex, Fact, FailureCode, JobId, JobSubmitted, ProjectId, Requirements, ResultReceived, Runs,
    ShardReportedFailed, TrustLevel, TrustLevelRequested, limits,
};
use forge_hub::Clock;
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{genesis, joined, received_alike, request};
use forge_projections::genesis::PROJECT;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

const CPUS: u32 = 4;
/// Maximum log time between two batches.
const BATCH_MS_MAX: u64 = 200;
/// Every agent delivers results within this much log time, which is far shorter than a lease.
const ROUND_MS_MAX: u64 = 20_000;
/// Maximum number of agents that deliver results in one batch.
const DELIVERING_MAX: usize = 256;
/// Maximum number of agents enrolled in one batch.
const ENROLLED_MAX: usize = 200;
/// One in this many deliveries reports a failure (`FAILS_ONE_IN`) or never arrives (`SILENT_ONE_IN`).
const FAILS_ONE_IN: u64 = 64;
const SILENT_ONE_IN: u64 = 128;
/// Number of jobs per set of requirements.
const JOBS_EACH: u64 = 4;
const JOB_SHARDS: u64 = 50_000_000;
/// Weights of the projects that share the agents.
const WEIGHTS: [u16; 3] = [100, 50, 10];

#[derive(clap::Args)]
pub struct Schedule {
    #[arg(long, default_value_t = 1000, value_parser = number(1..=usize::MAX))]
    agents: usize,
    /// Scheduler time to measure
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Compare the cost of an assignment with this many distinct requests waiting, and with one
    #[arg(long, value_parser = number(1..=100_000usize))]
    requests: Option<usize>,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a fact is rejected, which indicates a bug in the benchmark.
pub async fn run(options: &Schedule, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    if let Some(request_count) = options.requests {
        return backlog::compare(options, request_count, before);
    }
    let mut fleet = Fleet::bootstrap(options.agents)?;
    fleet.enrol(options.agents, capabilities)?;
    fleet.submit()?;
    fleet.fill()?;
    let start = fleet.hub.world.head;
    fleet.tally = Tally::default();
    fleet.spent = Duration::ZERO;
    while fleet.spent.as_secs_f64() < options.seconds {
        fleet.deliver_batch(DELIVERING_MAX)?;
    }
    let seconds = fleet.spent.as_secs_f64();
    let head = fleet.hub.world.head;
    if fleet.hub.world.ledger.sum() != 0 {
        bail!("account balances do not sum to zero");
    }
    let tally = fleet.tally;
    let common = Common {
        nodes: 1,
        agents: options.agents,
        processes: 1,
        events: head.events - start.events,
        batches: head.batches - start.batches,
        seconds,
        ..before
    };
    Ok(common.with(json!({
        "bench": "schedule",
        "assignments": tally.assigned,
        "assignments_per_s": rate(tally.assigned, seconds),
        "assignments_per_event": rounded(tally.assigned as f64 / tally.assigned_events.max(1) as f64),
        "accepted": tally.accepted,
        "failed": tally.failed,
        "expired": tally.expired,
        "classes": fleet.hub.world.scheduler.fleet().classes().count(),
        "shapes": fleet.hub.world.scheduler.requirement_class_count(),
        "batch_bytes": tally.bytes,
    })))
}

/// Shard counts by outcome.
#[derive(Clone, Copy, Default)]
struct Tally {
    assigned: u64,
    assigned_events: u64,
    accepted: u64,
    failed: u64,
    expired: u64,
    bytes: u64,
}

/// The leases granted by one decision.
struct Grant {
    job: JobId,
    attempt: AttemptNumber,
    shards: Runs,
}

/// A hub and its emulated agents.
struct Fleet {
    hub: MemoryHub,
    agents: Vec<AgentId>,
    /// Leases of each agent, in the order of `agents`.
    held: Vec<Vec<Grant>>,
    /// The position of each agent in `agents`.
    places: std::collections::BTreeMap<AgentId, usize>,
    /// Agents with unsigned results.
    unsigned: Vec<AgentId>,
    next: usize,
    delivery_count: u64,
    tally: Tally,
    /// Log time between two batches.
    batch_ms: DurationMs,
    /// Time spent in the scheduler and the encoder.
    spent: Duration,
}

fn capabilities(number: usize) -> Capabilities {
    let digest = Digest::of(&number.to_le_bytes()).0;
    let pick = |at: usize, count: usize| usize::from(digest[at]) % count;
    Capabilities {
        cpu_class: ["sse2", "avx2", "avx512"][pick(0, 3)].into(),
        gpu: if pick(1, 4) == 0 { Some("a100".into()) } else { None },
        memory_bytes: [8u64, 32, 128][pick(2, 3)] << 30,
        region: ["eu", "us", "ap"][pick(3, 3)].into(),
        software: if pick(4, 2) == 0 { vec!["ffmpeg-5.1".into()] } else { Vec::new() },
        ..Capabilities::default()
    }
}

/// Returns the job requirements. About one agent in fifty meets the strictest.
fn shapes() -> Vec<Requirements> {
    let any = Requirements::default();
    vec![
        any.clone(),
        Requirements { cpu_class: Some("avx2".into()), ..any.clone() },
        Requirements { cpu_class: Some("avx512".into()), regions: vec!["eu".into()], ..any.clone() },
        Requirements { gpu: Some("a100".into()), ..any.clone() },
        Requirements { memory_bytes: 64 << 30, regions: vec!["ap".into(), "us".into()], ..any.clone() },
        Requirements { gpu: Some("a100".into()), software: vec!["ffmpeg-5.1".into()], memory_bytes: 100 << 30, ..any },
    ]
}

fn null_job(project: ProjectId, shard_count: u64, requirements: Requirements) -> JobSubmitted {
    JobSubmitted {
        project,
        kind: "null".into(),
        adapter_version: 1,
        spec: format!(r#"{{"shards":{shard_count},"sleep_us":0,"payload_bytes":0}}"#).into_bytes(),
        requirements,
        allow_wait: true,
        ..JobSubmitted::default()
    }
}

impl Fleet {
    fn bootstrap(agents: usize) -> Result<Fleet> {
        let mut hub = MemoryHub::new(&Registry, Clock::system().now()).without_log();
        hub.commit(genesis(&Registry))?;
        Ok(Fleet {
            hub,
            agents: Vec::new(),
            held: Vec::new(),
            places: std::collections::BTreeMap::new(),
            unsigned: Vec::new(),
            next: 0,
            delivery_count: 0,
            tally: Tally::default(),
            batch_ms: DurationMs((ROUND_MS_MAX / agents.div_ceil(DELIVERING_MAX) as u64).clamp(1, BATCH_MS_MAX)),
            spent: Duration::ZERO,
        })
    }

    /// Commits a batch, measures it and follows its decisions. Returns the index of its first event.
    fn batch(&mut self, facts: Vec<Fact>) -> Result<EventIndex> {
        self.hub.now = Clocks::steady(self.hub.world.at.after(self.batch_ms));
        let started = Instant::now();
        let commit = self.hub.commit(facts).map_err(|rejection| anyhow!("a fact was rejected: {rejection}"))?;
        self.spent += started.elapsed();
        if commit.frame_bytes > limits::BATCH_BYTES_MAX {
            bail!("batch of {} bytes exceeds the size limit", commit.frame_bytes);
        }
        self.tally.bytes += commit.frame_bytes as u64;
        for decision in self.hub.take_decisions() {
            self.observe(&decision);
        }
        Ok(commit.first)
    }

    fn observe(&mut self, event: &Event) {
        match event {
            Event::ShardAssigned(e) => {
                self.tally.assigned += e.shards.count();
                self.tally.assigned_events += 1;
                let place = self.places[&e.agent];
                self.held[place].push(Grant { job: e.job, attempt: e.attempt, shards: e.shards.clone() });
            }
            Event::ResultAccepted(e) => self.tally.accepted += e.shards.count(),
            Event::LeaseExpired(e) => {
                self.tally.expired += e.shards.count();
                // The agent cannot report results for an expired lease.
                let place = self.places[&e.agent];
                for held in self.held[place].iter_mut().filter(|h| (h.job, h.attempt) == (e.job, e.attempt)) {
                    held.shards.subtract(&e.shards);
                }
                self.held[place].retain(|held| !held.shards.is_empty());
            }
            _ => {}
        }
    }

    fn enrol(&mut self, count: usize, capabilities: fn(usize) -> Capabilities) -> Result<()> {
        let provider = self.hub.provider("bench");
        for batch in (0..count).collect::<Vec<_>>().chunks(ENROLLED_MAX) {
            let mut facts = Vec::new();
            let first = self.hub.world.head.events + 1;
            for number in batch {
                let token_digest = Digest::of(&(*number as u64).to_be_bytes());
                let expires_at = self.hub.world.at.after(DurationMs(600_000));
                let enrolment = EventIndex(first + facts.len() as u64);
                facts.push(request(EnrolmentCreated::single_use(provider, false, expires_at, token_digest)));
                let agent = AgentId::from_event(EventIndex(first + facts.len() as u64));
                facts.push(AgentEnrolled { provider, anchor: false, public_key: token_digest.0, enrolment }.into());
                facts.push(joined(agent, 1, CPUS, capabilities(*number)).into());
                self.places.insert(agent, self.agents.len());
                self.agents.push(agent);
                self.held.push(Vec::new());
            }
            self.batch(facts)?;
            self.trust(batch.len())?;
        }
        Ok(())
    }

    /// Ends probation for the last `count` agents by having an operator quarantine and then release them.
    fn trust(&mut self, count: usize) -> Result<()> {
        for to in [TrustLevel::Quarantined, TrustLevel::Trusted] {
            let last = &self.agents[self.agents.len() - count..];
            let requests = last.iter().map(|agent| TrustLevelRequested {
                agent: *agent,
                to,
                reason: "bench".into(),
                dishonest: false,
                refund: false,
            });
            self.batch(requests.map(request).collect())?;
        }
        Ok(())
    }

    fn submit(&mut self) -> Result<()> {
        let amount = Credits(u128::from(JOB_SHARDS) * 1_000_000);
        let mut projects = vec![PROJECT];
        for weight in WEIGHTS {
            projects.push(self.hub.project("bench", weight, None));
        }
        for project in &projects {
            self.hub.issue(*project, amount);
        }
        for (number, requirements) in shapes().into_iter().enumerate() {
            for copy in 0..JOBS_EACH {
                let project = projects[(number + copy as usize) % projects.len()];
                let priority = copy as u8 + 3;
                self.submit_one(JobSubmitted { priority, ..null_job(project, JOB_SHARDS, requirements.clone()) })?;
            }
        }
        Ok(())
    }

    fn submit_one(&mut self, submitted: JobSubmitted) -> Result<()> {
        let job = JobId::from_event(self.batch(vec![request(submitted)])?);
        let (started, planned) = self.hub.effect(job).ok_or_else(|| anyhow!("new job is not due for planning"))?;
        self.batch(vec![started.into()])?;
        self.batch(vec![planned.into()])?;
        Ok(())
    }

    /// Runs the scheduler until all suitable agents are busy.
    fn fill(&mut self) -> Result<()> {
        loop {
            let before = self.tally.assigned;
            self.batch(Vec::new())?;
            if self.tally.assigned == before {
                return if before > 0 { Ok(()) } else { Err(anyhow!("nothing was assigned")) };
            }
        }
    }

    /// Commits signatures for the previous results, and results from the next `agent_count` agents.
    fn deliver_batch(&mut self, agent_count: usize) -> Result<()> {
        let mut facts: Vec<Fact> = self.unsigned.drain(..).map(|agent| self.hub.signature(agent)).collect();
        for _ in 0..self.agents.len().min(agent_count) {
            let place = self.next;
            self.next = (self.next + 1) % self.agents.len();
            let held = std::mem::take(&mut self.held[place]);
            if !held.is_empty() {
                self.deliver(self.agents[place], held, &mut facts);
            }
        }
        self.batch(facts).map(drop)
    }

    fn deliver(&mut self, agent: AgentId, held: Vec<Grant>, facts: &mut Vec<Fact>) {
        let mut position = self.hub.position(agent) + 1;
        let mut delivered = false;
        for Grant { job, attempt, shards } in held {
            self.delivery_count += 1;
            if self.delivery_count.is_multiple_of(SILENT_ONE_IN) {
                // The agent does not respond, so the lease expires.
                continue;
            }
            if self.delivery_count.is_multiple_of(FAILS_ONE_IN) {
                self.tally.failed += shards.count();
                facts.push(
                    ShardReportedFailed {
                        job,
                        agent,
                        epoch: 1,
                        attempt,
                        shards,
                        code: FailureCode::Killed,
                        never_started: false,
                    }
                    .into(),
                );
                continue;
            }
            let count = shards.count();
            let received = received_alike((agent, 1), (job, attempt), shards, Vec::new());
            facts.push(ResultReceived { position, ..received }.into());
            position += count;
            delivered = true;
        }
        if delivered {
            self.unsigned.push(agent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_agents_report_nothing_for_expired_leases() {
        let agents = 4 * DELIVERING_MAX;
        let mut fleet = Fleet::bootstrap(agents).expect("genesis succeeds");
        fleet.enrol(agents, capabilities).expect("agents enrol");
        fleet.submit().expect("jobs are submitted");
        // Advance the clock by 100 s per batch, so that leases expire before it is their agent's turn to deliver
        // results.
        fleet.batch_ms = DurationMs(100_000);
        for _ in 0..16 {
            fleet.deliver_batch(DELIVERING_MAX).expect("every fact is admitted");
        }
        assert!(fleet.tally.expired > 0);
    }
}
