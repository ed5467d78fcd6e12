//! The hub in memory as a leader, a follower that checks each of its batches, and the facts of the fake adapter.

#![allow(dead_code)]

pub mod cluster;
pub mod fake;
mod payment_rules;
mod rows;

use fake::ADAPTERS;
use forge_api::event::LogEntry;
use forge_event::{
    Addresses, AgentId, AgentJoined, AttemptNumber, Capabilities, Category, CheckpointReceived, Checks, ClockRead,
    Clocks, Credits, Digest, DurationMs, Elapsed, Epoch, Event, EventBatch, EventIndex, Fact, JobChange, JobChanged,
    JobId, JobSubmitted, KeyCreated, KeyId, LeaseId, NodeAdmitted, NodeId, PricesChanged, ProjectCreated, ProjectId,
    ProviderId, Rate, ResultReceived, ResultsSigned, Runs, Scope, ShardIndex, TasksReused, Timestamp, UserRole, codec,
    limits,
};
use forge_memory_hub::{MemoryHub, facts};
use forge_projections::adapter::Adapter;
use forge_projections::export::{EventPlace, Exported, render};
use forge_projections::{RecordedBatch, Rejection, World, leader_started};
use payment_rules::PaymentRules;
use serde_json::json;
use std::fs::File;
use std::io::Write;

/// Log time of the first batch.
pub const START: Timestamp = Timestamp(1_000_000);

pub struct Hub {
    pub leader: MemoryHub,
    pub follower: World,
    pub now: Timestamp,
    /// The sum of all jumps of `now`.
    jumped_ms: i64,
    /// How much of the leader's log the follower has folded.
    followed_bytes: usize,
    /// The events of the most recent batch.
    pub exported: Vec<Exported>,
    pub key: KeyId,
    pub rows: rows::Rows,
    payment_rules: PaymentRules,
}

impl Hub {
    /// Creates a hub with node n1 as its leader. Each result of kind `fake` costs 1 credit.
    pub fn new() -> Hub {
        let mut hub = Hub {
            leader: MemoryHub::new(&ADAPTERS, START),
            follower: World::default(),
            now: START,
            jumped_ms: 0,
            followed_bytes: 0,
            exported: Vec::new(),
            key: KeyId(5),
            rows: rows::Rows::default(),
            payment_rules: PaymentRules::default(),
        };
        let node = |number: u8| NodeAdmitted {
            node: NodeId(u64::from(number)),
            invite: None,
            addresses: Addresses::default(),
            public_key: [number; 32],
        };
        let share = |num| Rate { num, den: 100 };
        let prices = PricesChanged {
            version: 1,
            prices: vec![("fake".into(), Rate { num: 1_000_000, den: 1 })],
            payout: share(80),
            fee: share(15),
            verification: share(5),
            gpu_weight: 8,
        };
        let genesis: Vec<Fact> = vec![
            node(1).into(),
            leader_started(NodeId(1), 1).into(),
            prices.into(),
            ProjectCreated { name: "default".into(), quota: None, weight: 1 }.into(),
            KeyCreated {
                label: "admin".into(),
                user: None,
                role: UserRole::Admin,
                is_invitation: false,
                scopes: Scope::ALL.into(),
                project: Some(ProjectId(4)),
                provider: None,
                expires_at: None,
                digest: Digest::default(),
            }
            .into(),
        ];
        hub.batch(genesis).expect("the genesis batch should be admitted");
        hub
    }

    pub fn clocks(&self) -> Clocks {
        Clocks { at: self.now, elapsed: Elapsed(self.now.0.strict_sub_signed(self.jumped_ms)) }
    }

    /// Sets the date without any time passing.
    pub fn jump(&mut self, ms: i64) {
        self.jumped_ms += ms;
        self.now.0 = self.now.0.strict_add_signed(ms);
        self.batch(vec![ClockRead { node: NodeId(1) }.into()]).unwrap();
    }

    /// Wraps an event in a fact that originates from an API request.
    pub fn api_fact(&self, event: impl Into<Event>) -> Fact {
        facts::request_with(self.key, event)
    }

    /// Commits a batch, folds it on the follower, and returns the index of its first event.
    ///
    /// # Errors
    /// Returns the first rejection and leaves the state unchanged.
    pub fn batch(&mut self, facts: Vec<Fact>) -> Result<EventIndex, Rejection> {
        let before = self.leader.world.clone();
        match self.lead(|leader| leader.commit(facts)) {
            Ok(commit) => Ok(commit.first),
            Err(rejection) => {
                self.leader.world = before;
                Err(rejection)
            }
        }
    }

    /// Lets the leader act at the current time, and has the follower check whatever it commits.
    fn lead<T>(&mut self, action: impl FnOnce(&mut MemoryHub) -> T) -> T {
        self.leader.now = self.clocks();
        let output = action(&mut self.leader);
        let batches = self.leader.take_batches();
        if batches.is_empty() {
            self.exported.clear();
            return output;
        }
        for batch in &batches {
            self.follow(batch);
        }
        assert_eq!(self.follower.head, self.leader.world.head, "leader and follower logs diverged");
        assert_eq!(self.follower.roots(), self.leader.world.roots(), "leader and follower states diverged");
        output
    }

    /// Folds the next frame of the leader's log, which should hold `batch`, and checks the invariants after each event.
    fn follow(&mut self, batch: &EventBatch) {
        let unread = &self.leader.frames()[self.followed_bytes..];
        let (decoded, length) = codec::decode_batch(unread).expect("the frame should decode");
        assert_eq!(&decoded, batch, "the batch should round-trip");
        assert!(length <= limits::BATCH_BYTES_MAX, "a batch of {length} bytes exceeds the size limit");
        let frame = &unread[..length];
        self.followed_bytes += length;

        self.exported.clear();
        self.follower
            .fold_observed(RecordedBatch::new(batch, frame), &ADAPTERS, |index, by, event, meta, world| {
                assert_eq!(world.ledger.sum(), 0, "the ledger is unbalanced after {} at {index}", event.name());
                assert_eq!(meta.entries.iter().map(|e| e.amount).sum::<i128>(), 0);
                self.payment_rules.check(event, meta, world);
                if event.category() == Category::Decision && event.name() != "state.rooted" {
                    let cause = meta.cause.unwrap_or_else(|| panic!("{} at {index} has no cause", event.name()));
                    assert!(cause < index, "{} at {index} does not follow its cause {cause}", event.name());
                }
                self.exported.push(render(EventPlace::of(index, batch), by, event, Some(meta), world));
            })
            .expect("the follower should accept the leader's batch");
        self.rows.record(&self.follower);
        // `tests/description/events.py` takes its examples of rare events from these tests.
        if let Some(path) = std::env::var_os("EVENTS_FILE") {
            let lines = self.exported.iter().map(|event| format!("{}\n", json!(LogEntry::for_auditor(event))));
            let mut file = File::options().append(true).create(true).open(path).expect("EVENTS_FILE is writable");
            file.write_all(String::from_iter(lines).as_bytes()).expect("EVENTS_FILE is writable");
        }
    }

    /// Commits a batch of only those facts that are admitted, renumbering result positions to match.
    pub fn batch_of_admitted(&mut self, facts: Vec<Fact>) {
        self.lead(|leader| leader.commit_admitted(facts));
    }

    /// Advances the clock by `ms`, committing a batch whenever a decision is due and calling `on_batch` after each.
    pub fn advance(&mut self, ms: u64, mut on_batch: impl FnMut(&mut Hub)) {
        let until = self.now.after(DurationMs(ms));
        let mut idle = 0;
        while let Some(due) = self.leader.next_decision_time().filter(|due| *due <= until) {
            let before = self.leader.world.head.events;
            self.now = due.max(self.now);
            self.batch(Vec::new()).expect("a batch without facts cannot be rejected");
            on_batch(self);
            idle = if self.leader.world.head.events == before { idle + 1 } else { 0 };
            assert!(idle < 1000, "an idle hub should not spin");
            let next = self.leader.next_decision_time();
            assert!(
                idle == 0 || next.is_none_or(|next| next > self.now),
                "after an empty batch, the next decision time should be in the future"
            );
        }
        self.now = until;
    }

    /// Recalls an agent's results from a job, as an event would, and commits the resulting decisions.
    pub fn recall_results(&mut self, agent: AgentId, job: JobId) {
        for world in [&mut self.leader.world, &mut self.follower] {
            forge_projections::rules::recall_results(world, agent, job, &ADAPTERS);
        }
        self.batch(Vec::new()).expect("a batch without facts cannot be rejected");
    }

    pub fn project(&mut self, weight: u16, quota: Option<Credits>) -> ProjectId {
        self.lead(|leader| leader.project("p", weight, quota))
    }

    pub fn issue(&mut self, project: ProjectId, credits: u128) {
        self.lead(|leader| leader.issue(project, Credits(credits)));
    }

    pub fn provider(&mut self) -> ProviderId {
        self.lead(|leader| leader.provider("v"))
    }

    /// Enrols an anchor, which is trusted from the start.
    pub fn agent(&mut self, provider: ProviderId) -> AgentId {
        self.lead(|leader| leader.enrol(provider, true))
    }

    /// Enrols an agent that starts on probation.
    pub fn untrusted_agent(&mut self, provider: ProviderId) -> AgentId {
        self.lead(|leader| leader.enrol(provider, false))
    }

    /// Creates a hub with a funded project and an anchor that has not joined yet.
    pub fn with_project_and_agent() -> (Hub, ProjectId, AgentId) {
        let mut hub = Hub::new();
        let project = hub.project(1, None);
        hub.issue(project, 50_000_000);
        let provider = hub.provider();
        let agent = hub.agent(provider);
        (hub, project, agent)
    }

    pub fn capabilities() -> Capabilities {
        Capabilities { cpu_class: "avx2".into(), memory_bytes: 8 << 30, region: "eu".into(), ..Capabilities::default() }
    }

    pub fn joined(&self, agent: AgentId, node: NodeId, cpus: u32, capabilities: Capabilities) -> Fact {
        AgentJoined { node, ..facts::joined(agent, self.epoch(agent) + 1, cpus, capabilities) }.into()
    }

    pub fn epoch(&self, agent: AgentId) -> Epoch {
        self.leader.world.agents.get(agent).map_or(0, |a| a.epoch)
    }

    pub fn changed(&self, job: JobId, changes: Vec<JobChange>, reason: Option<String>) -> Fact {
        let project = self.leader.world.jobs.get(job).map(|job| job.project()).unwrap_or_default();
        self.api_fact(JobChanged { project, job, changes, reason })
    }

    pub fn submission(project: ProjectId, shards: u64) -> JobSubmitted {
        let spec = format!("{{\"shards\":{shards}}}").into_bytes();
        JobSubmitted { project, ..facts::submission("fake", 1, spec, None) }
    }

    /// Returns the fact in which a retry takes over the tasks that succeeded in its original.
    pub fn reused(&self, job: JobId) -> Option<Fact> {
        let (earlier, _) = self.leader.world.jobs.get(job)?.reused_dependency()?;
        Some(TasksReused { job, ranges: self.rows.succeeded(earlier), changes: Vec::new() }.into())
    }

    /// Runs the job's pending effect, if any, in two batches.
    pub fn run_effect(&mut self, job: JobId) -> Result<(), Rejection> {
        let Some((started, outcome)) = self.leader.effect(job) else { return Ok(()) };
        self.batch(vec![started.into()])?;
        self.batch(vec![outcome.into()]).map(|_| ())
    }

    /// Builds a fact that reports the same result for each of `shards`.
    pub fn received(&self, agent: AgentId, job: JobId, attempt: AttemptNumber, shards: Runs, bytes: Vec<u8>) -> Fact {
        let position = self.leader.position(agent) + 1;
        self.received_at(position, agent, job, attempt, shards, bytes)
    }

    pub fn received_at(
        &self,
        position: u64,
        agent: AgentId,
        job: JobId,
        attempt: AttemptNumber,
        shards: Runs,
        bytes: Vec<u8>,
    ) -> Fact {
        let bits = self.check(job, shards.0[0].first, &bytes);
        let received = facts::received_alike((agent, self.epoch(agent)), (job, attempt), shards, bytes);
        ResultReceived { position, checks: Checks { bits }, ..received }.into()
    }

    /// Validates a result. For a resumed shard, only the remaining cells are expected.
    fn check(&self, id: JobId, shard: ShardIndex, bytes: &[u8]) -> u32 {
        let job = self.leader.world.jobs.get(id);
        let stage = job.and_then(|job| job.stage_of(shard));
        let spec = job.map_or(&[][..], |job| &job.submitted.spec);
        let rest = self.leader.world.remaining_part(id, shard, &ADAPTERS).map(|part| part.plan);
        let plan = rest.or(stage.map(|stage| stage.plan_body.to_vec())).unwrap_or_default();
        ADAPTERS.check_result(spec, &plan, 0, bytes)
    }

    /// Builds a checkpoint for a running attempt.
    pub fn checkpoint(&self, agent: AgentId, lease: LeaseId, cells: u64, inline: Vec<u8>) -> Fact {
        let LeaseId { job, shard, attempt } = lease;
        let checks = self
            .leader
            .world
            .checkpoint_part(lease, cells, &ADAPTERS)
            .map(|part| part.check(&inline))
            .unwrap_or_default();
        let digest = Digest::of(&inline);
        let epoch = self.epoch(agent);
        let signature = [[0; 32]; 2];
        CheckpointReceived {
            job,
            agent,
            epoch,
            attempt,
            shard,
            cells,
            digest,
            inline,
            checks,
            question: None,
            signature,
        }
        .into()
    }

    /// Builds an agent's signature over its results up to position `upto`.
    pub fn signed(&self, agent: AgentId, upto: u64) -> Fact {
        let head = self.leader.world.aggregation.chains()[agent].get(upto).map_or([0; 32], |p| p.chain);
        ResultsSigned { agent, upto, head, signature: [[0; 32]; 2] }.into()
    }

    /// Returns and signs a result for one of an agent's leases, in two batches.
    pub fn deliver(&mut self, agent: AgentId, lease: LeaseId, bytes: Vec<u8>) {
        self.batch(vec![self.received(agent, lease.job, lease.attempt, Runs::one(lease.shard), bytes)]).unwrap();
        let earlier = std::mem::take(&mut self.exported);
        self.batch(vec![self.signed(agent, self.leader.position(agent))]).unwrap();
        self.exported.splice(..0, earlier);
    }

    pub fn leases(&self, agent: AgentId) -> Vec<LeaseId> {
        let mut leases: Vec<LeaseId> =
            self.leader.world.scheduler.leases().of(agent).iter().flat_map(|grant| grant.leases()).collect();
        leases.sort_unstable();
        leases
    }

    /// Has agents report that their tasks are running, until the hub assigns them no more.
    pub fn start_all_tasks(&mut self, agents: &[AgentId]) {
        use forge_event::{AttemptStatus, AttemptsObserved, DurationMs, Phase, limits::LISTED_ATTEMPTS_MAX};
        let running = |lease| AttemptStatus {
            lease,
            phase: Phase::Running,
            ran: DurationMs(0),
            batch_size: None,
            transferred_bytes: 0,
        };
        loop {
            let mut reports = Vec::new();
            for &agent in agents {
                let mut leases = self.leases(agent);
                leases.retain(|lease| self.leader.world.scheduler.attempts().observed(*lease).is_none());
                let attempts = Vec::from_iter(leases.into_iter().take(LISTED_ATTEMPTS_MAX).map(running));
                if !attempts.is_empty() {
                    reports.push(AttemptsObserved { agent, epoch: self.epoch(agent), attempts }.into());
                }
            }
            if reports.is_empty() {
                return;
            }
            self.batch(reports).unwrap();
        }
    }
}

/// Returns the parts of the state that mention a job.
pub fn traces(world: &World, job: JobId) -> Vec<&'static str> {
    // Begin another batch, which clears the subsystems' notes on the last one.
    let mut world = world.clone();
    world.begin_batch(world.clocks(), [0; 32]);
    let parts: [(_, &dyn std::fmt::Debug); 8] = [
        ("tenants", &world.tenants),
        ("jobs", &world.jobs),
        ("scheduler", &world.scheduler),
        ("result chains", world.aggregation.chains()),
        ("accumulators", world.aggregation.accumulators()),
        ("checkpoints", world.aggregation.partial_shards()),
        ("ledger", &world.ledger),
        ("verification", &world.verification),
    ];
    let id = job.to_string();
    let high_water_mark = format!("retired_max: Some({id})");
    let mentions = |text: String| {
        // Ignore the job IDs in a worker's `last_job` and `jobs` fields. Like `retired_max`, they may name a retired
        // job, because they are only compared with other IDs and never looked up.
        let text = text.replace(" last_job: Some(", " jobs: Some((");
        let mut parts = text.split(" jobs: Some((");
        let head = parts.next().unwrap_or_default().to_owned();
        let text = parts.fold(head, |text, part| text + part.trim_start_matches(|c| c != ')'));
        // Also ignore other jobs' dependencies: a retry names the job that it reuses, which may have retired.
        let text = text.replace(&format!("Dependency {{ job: {id},"), "");
        // An agent stays outvoted after the end of the job in which that happened.
        let text = text.replace(&format!("Outvoted {{ job: {id},"), "");
        text.replace(&high_water_mark, "").split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == id)
    };
    parts.into_iter().filter(|(_, part)| mentions(format!("{part:?}"))).map(|(name, _)| name).collect()
}
