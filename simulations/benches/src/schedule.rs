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
    Addresses, AgentEnrolled, AgentId, AgentJoined, AttemptNumber, Capabilities, Checks, Clocks, CreditIssued, Credits,
    Digest, DurationMs, EffectStarted, EnrolmentCreated, Event, EventIndex, Fact, FailureCode, JobId, JobSubmitted,
    KeyId, NodeId, ProjectCreated, ProjectId, ProviderCreated, ProviderId, RequestOrigin, Requirements, ResultReceived,
    ResultRun, ResultsSigned, Run, Runs, ShardReportedFailed, StagePlanned, TrustLevel, TrustLevelRequested, codec,
    limits,
};
use forge_hub::Clock;
use forge_projections::adapter::{JobProgress, NoBlobs, PlanHints};
use forge_projections::genesis::{Genesis, first_batch};
use forge_projections::{RecordedBatch, World};
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

const NODE: NodeId = NodeId(1);
const PROJECT: ProjectId = ProjectId(4);
const KEY: KeyId = KeyId(5);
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
    let mut hub = Hub::bootstrap(options.agents)?;
    hub.enrol(options.agents, capabilities)?;
    hub.submit()?;
    hub.fill()?;
    let filled = (hub.world.head, hub.tally);
    hub.spent = Duration::ZERO;
    while hub.spent.as_secs_f64() < options.seconds {
        hub.deliver_batch(DELIVERING_MAX)?;
    }
    let seconds = hub.spent.as_secs_f64();
    let head = hub.world.head;
    if hub.world.ledger.sum() != 0 {
        bail!("account balances do not sum to zero");
    }
    let tally = hub.tally.since(filled.1);
    let common = Common {
        nodes: 1,
        agents: options.agents,
        processes: 1,
        events: head.events - filled.0.events,
        batches: head.batches - filled.0.batches,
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
        "classes": hub.world.scheduler.workers().classes().count(),
        "shapes": hub.world.scheduler.shape_count(),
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

impl Tally {
    fn since(self, before: Tally) -> Tally {
        Tally {
            assigned: self.assigned - before.assigned,
            assigned_events: self.assigned_events - before.assigned_events,
            accepted: self.accepted - before.accepted,
            failed: self.failed - before.failed,
            expired: self.expired - before.expired,
            bytes: self.bytes - before.bytes,
        }
    }
}

/// The leases granted by one decision.
struct Grant {
    job: JobId,
    attempt: AttemptNumber,
    shards: Runs,
}

/// A leader that keeps no log.
struct Hub {
    world: World,
    agents: Vec<AgentId>,
    /// Leases of each agent, in the order of `agents`.
    held: Vec<Vec<Grant>>,
    first_agent: std::collections::BTreeMap<AgentId, usize>,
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

fn origin() -> Option<RequestOrigin> {
    Some(RequestOrigin { key: Some(KEY), ..RequestOrigin::default() })
}

fn fact_of(event: impl Into<Event>) -> Fact {
    Fact { origin: origin(), event: event.into() }
}

fn capabilities(number: usize) -> Capabilities {
    let digest = Digest::of(&number.to_le_bytes()).0;
    let pick = |at: usize, count: usize| usize::from(digest[at]) % count;
    Capabilities {
        cpu_class: ["sse2", "avx2", "avx512"][pick(0, 3)].into(),
        gpu: (pick(1, 4) == 0).then(|| "a100".into()),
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

impl Hub {
    fn bootstrap(agents: usize) -> Result<Hub> {
        let first = Genesis { addresses: Addresses::default(), public_key: [1; 32], admin_key: Digest::of(b"key") };
        let clock = Clock::system();
        let batch = first_batch(&first, clock.now(), clock.random(), &Registry);
        let batch = batch.map_err(|r| anyhow!("genesis was rejected: {r}"))?;
        let mut world = World::default();
        world.fold(RecordedBatch::new(&batch, &codec::encode_batch(&batch)), &Registry)?;
        Ok(Hub {
            world,
            agents: Vec::new(),
            held: Vec::new(),
            first_agent: std::collections::BTreeMap::new(),
            unsigned: Vec::new(),
            next: 0,
            delivery_count: 0,
            tally: Tally::default(),
            batch_ms: DurationMs((ROUND_MS_MAX / agents.div_ceil(DELIVERING_MAX) as u64).clamp(1, BATCH_MS_MAX)),
            spent: Duration::ZERO,
        })
    }

    /// Commits a batch of facts as a leader would, and returns the index of the first.
    fn batch(&mut self, facts: Vec<Fact>) -> Result<EventIndex> {
        let batches = self.world.head.batches;
        let at = self.world.at.after(self.batch_ms);
        let salt = Digest::of(&batches.to_le_bytes()).0;
        let started = Instant::now();
        let batch = self
            .world
            .derive_batch(Clocks::steady(at), salt, facts, &Registry)
            .map_err(|r| anyhow!("a fact was rejected: {r}"))?;
        let frame = self.world.finish_batch(&batch);
        self.spent += started.elapsed();
        if frame.len() > limits::BATCH_BYTES_MAX {
            bail!("batch of {} bytes exceeds the size limit", frame.len());
        }
        self.tally.bytes += frame.len() as u64;
        batch.decisions.iter().for_each(|event| self.observe(event));
        Ok(batch.first())
    }

    fn observe(&mut self, event: &Event) {
        match event {
            Event::ShardAssigned(e) => {
                self.tally.assigned += e.shards.count();
                self.tally.assigned_events += 1;
                let place = self.first_agent[&e.agent];
                self.held[place].push(Grant { job: e.job, attempt: e.attempt, shards: e.shards.clone() });
            }
            Event::ResultAccepted(e) => self.tally.accepted += e.shards.count(),
            Event::LeaseExpired(e) => {
                self.tally.expired += e.shards.count();
                // The agent cannot report results for an expired lease.
                let place = self.first_agent[&e.agent];
                for held in self.held[place].iter_mut().filter(|h| (h.job, h.attempt) == (e.job, e.attempt)) {
                    held.shards.subtract(&e.shards);
                }
                self.held[place].retain(|held| !held.shards.is_empty());
            }
            _ => {}
        }
    }

    fn enrol(&mut self, count: usize, capabilities: fn(usize) -> Capabilities) -> Result<()> {
        let provider = ProviderId::from_event(self.batch(vec![fact_of(ProviderCreated { name: "bench".into() })])?);
        for batch in (0..count).collect::<Vec<_>>().chunks(ENROLLED_MAX) {
            let mut facts = Vec::new();
            let first = self.world.head.events + 1;
            for number in batch {
                let token_digest = Digest::of(&(*number as u64).to_be_bytes());
                let expires_at = self.world.at.after(DurationMs(600_000));
                let enrolment = EventIndex(first + facts.len() as u64);
                facts.push(fact_of(EnrolmentCreated::single_use(provider, false, expires_at, token_digest)));
                let agent = AgentId::from_event(EventIndex(first + facts.len() as u64));
                facts.push(AgentEnrolled { provider, anchor: false, public_key: token_digest.0, enrolment }.into());
                let capabilities = capabilities(*number);
                facts.push(
                    AgentJoined {
                        agent,
                        node: NODE,
                        epoch: 1,
                        cpus: CPUS,
                        capabilities,
                        crashed: Vec::new(),
                        held: Vec::new(),
                    }
                    .into(),
                );
                self.first_agent.insert(agent, self.agents.len());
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
            let requests = last.iter().map(|agent| TrustLevelRequested { agent: *agent, to, reason: "bench".into() });
            self.batch(requests.map(fact_of).collect())?;
        }
        Ok(())
    }

    fn submit(&mut self) -> Result<()> {
        let amount = Credits(u128::from(JOB_SHARDS) * 1_000_000);
        let mut projects = vec![PROJECT];
        for weight in WEIGHTS {
            let created = fact_of(ProjectCreated { name: "bench".into(), quota: None, weight });
            projects.push(ProjectId::from_event(self.batch(vec![created])?));
        }
        for project in &projects {
            self.batch(vec![fact_of(CreditIssued { project: *project, amount, reference: "bench".into() })])?;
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
        let job = JobId::from_event(self.batch(vec![fact_of(submitted.clone())])?);
        let due = self.world.jobs.effect_due(job, &self.world.cluster);
        let (effect, try_number) = due.ok_or_else(|| anyhow!("new job is not due for planning"))?;
        self.batch(vec![EffectStarted { effect, try_number, node: NODE }.into()])?;
        let adapter = forge_projections::Adapters::adapter(&Registry, "null", 1);
        let adapter = adapter.ok_or_else(|| anyhow!("the null adapter is missing"))?;
        let plan = adapter
            .plan(&JobProgress::new(&submitted.spec), PlanHints::default(), &NoBlobs)
            .expect("this adapter plans without blobs");
        let shards = Run { first: 0, last: (plan.shard_count - 1) as u32 };
        let planned = StagePlanned { job, stage: 0, try_number, shards, last: plan.last, plan_body: plan.body };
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
        let mut facts: Vec<Fact> =
            std::mem::take(&mut self.unsigned).into_iter().map(|a| self.sign(a)).collect::<Result<_>>()?;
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

    fn sign(&self, agent: AgentId) -> Result<Fact> {
        let chain = &self.world.aggregation.chains()[agent];
        Ok(ResultsSigned { agent, upto: chain.position(), head: chain.head, signature: [[0; 32]; 2] }.into())
    }

    fn deliver(&mut self, agent: AgentId, held: Vec<Grant>, facts: &mut Vec<Fact>) {
        let mut position = self.world.aggregation.chains()[agent].position() + 1;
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
                    ShardReportedFailed { job, agent, epoch: 1, attempt, shards, code: FailureCode::Killed }.into(),
                );
                continue;
            }
            let count = shards.count();
            let run = ResultRun { count: count as u32, digest: Digest::of(b""), inline: Some(Vec::new()), bytes: 0 };
            let results = vec![run];
            let checks = Checks { bits: 0 };
            let received = ResultReceived { job, agent, epoch: 1, attempt, shards, position, results, checks };
            facts.push(received.into());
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
        let mut hub = Hub::bootstrap(agents).expect("genesis succeeds");
        hub.enrol(agents, capabilities).expect("agents enrol");
        hub.submit().expect("jobs are submitted");
        // Advance the clock by 100 s per batch, so that leases expire before it is their agent's turn to deliver
        // results.
        hub.batch_ms = DurationMs(100_000);
        for _ in 0..16 {
            hub.deliver_batch(DELIVERING_MAX).expect("every fact is admitted");
        }
        assert!(hub.tally.expired > 0);
    }
}
