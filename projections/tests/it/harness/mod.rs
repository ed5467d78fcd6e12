//! An in-memory hub: a leader that makes decisions, a follower that folds the log, and builders for common facts.

#![allow(dead_code)]

mod books;
pub mod cluster;
pub mod fake;
mod rows;

use books::Books;
use fake::ADAPTERS;
use forge_event::archive::{Header, Trailer, encode_header, encode_trailer};
use forge_event::{
    Addresses, AgentEnrolled, AgentId, AgentJoined, AttemptNumber, Capabilities, Category, CheckpointReceived, Checks,
    ClockRead, Clocks, CreditIssued, Credits, Digest, DurationMs, EffectId, EffectStarted, Elapsed, EnrolmentCreated,
    Epoch, Event, EventBatch, EventIndex, Fact, Head, JobChange, JobChanged, JobId, JobInputsListed, JobReduced,
    JobSubmitted, KeyCreated, KeyId, LeaseId, NodeAdmitted, NodeId, PricesChanged, ProjectCreated, ProjectId,
    ProviderCreated, ProviderId, Rate, RequestOrigin, ResultReceived, ResultRun, ResultsSigned, Run, Runs, Scope,
    ShardIndex, StagePlanned, TasksReused, Timestamp, UserRole, codec, limits,
};
use forge_projections::adapter::{
    Accumulator, Adapter, FinishedStage, JobProgress, NoBlobs, PlanHints, Reducer, TaskAdapter,
};
use forge_projections::export::{EventPlace, Exported, render};
use forge_projections::{RecordedBatch, Rejection, World, leader_started};

/// Log time of the first batch.
pub const START: Timestamp = Timestamp(1_000_000);

pub struct Hub {
    pub leader: World,
    pub follower: World,
    pub now: Timestamp,
    /// The sum of all jumps of `now`.
    jumped_ms: i64,
    pub frames: Vec<u8>,
    /// The events of the most recent batch.
    pub exported: Vec<Exported>,
    pub key: KeyId,
    pub batches: u64,
    pub rows: rows::Rows,
    books: Books,
}

impl Hub {
    /// Creates a hub with node n1 as its leader. Each result of kind `fake` costs 1 credit.
    pub fn new() -> Hub {
        let mut hub = Hub {
            leader: World::default(),
            follower: World::default(),
            now: START,
            jumped_ms: 0,
            frames: Vec::new(),
            exported: Vec::new(),
            key: KeyId(5),
            batches: 0,
            rows: rows::Rows::default(),
            books: Books::default(),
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

    pub fn origin(&self) -> Option<RequestOrigin> {
        Some(RequestOrigin { key: Some(self.key), ..RequestOrigin::default() })
    }

    /// Wraps an event in a fact that originates from an API request.
    pub fn api_fact(&self, event: impl Into<Event>) -> Fact {
        Fact { origin: self.origin(), event: event.into() }
    }

    /// Commits a batch, folds it on the follower, and returns the index of its first event.
    ///
    /// # Errors
    /// Returns the first rejection and leaves the state unchanged.
    pub fn batch(&mut self, facts: Vec<Fact>) -> Result<EventIndex, Rejection> {
        let before = self.leader.clone();
        let salt = Digest::of(&self.batches.to_le_bytes()).0;
        let batch = match self.leader.derive_batch(self.clocks(), salt, facts, &ADAPTERS) {
            Ok(batch) => batch,
            Err(rejection) => {
                self.leader = before;
                return Err(rejection);
            }
        };
        if batch.is_empty() {
            self.exported.clear();
            return Ok(EventIndex(0));
        }
        let frame = self.leader.finish_batch(&batch);
        assert!(frame.len() <= limits::BATCH_BYTES_MAX, "a batch of {} bytes exceeds the size limit", frame.len());
        self.frames.extend_from_slice(&frame);
        self.batches += 1;
        self.follow(&batch, &frame);
        Ok(batch.first())
    }

    fn follow(&mut self, batch: &EventBatch, frame: &[u8]) {
        let (read, length) = codec::decode_batch(frame).expect("the frame should decode");
        assert_eq!((&read, length), (batch, frame.len()), "the batch should round-trip");
        self.exported.clear();
        self.follower
            .fold_observed(RecordedBatch::new(batch, frame), &ADAPTERS, |index, by, event, meta, world| {
                assert_eq!(world.ledger.sum(), 0, "the ledger is unbalanced after {} at {index}", event.name());
                assert_eq!(meta.entries.iter().map(|e| e.amount).sum::<i128>(), 0);
                self.books.check(event, meta, world);
                if event.category() == Category::Decision && event.name() != "state.rooted" {
                    let cause = meta.cause.unwrap_or_else(|| panic!("{} at {index} has no cause", event.name()));
                    assert!(cause < index, "{} at {index} does not follow its cause {cause}", event.name());
                }
                self.exported.push(render(EventPlace::of(index, batch), by, event, Some(meta), world));
            })
            .expect("the follower should accept the leader's batch");
        self.rows.record(&self.follower);
        assert_eq!(self.follower.head, self.leader.head, "leader and follower logs diverged");
        assert_eq!(self.follower.roots(), self.leader.roots(), "leader and follower states diverged");
    }

    /// Commits a batch of only those facts that are admitted, renumbering result positions to match.
    pub fn batch_of_admitted(&mut self, facts: Vec<Fact>) {
        let mut trial = self.leader.clone();
        trial.begin_batch(self.clocks(), [0; 32]);
        let mut admitted = Vec::new();
        for mut fact in facts {
            if let Event::ResultReceived(e) = &mut fact.event {
                e.position = trial.aggregation.chains()[e.agent].position() + 1;
            }
            if trial.admit(&fact, self.now, &ADAPTERS).is_ok() {
                trial.apply(fact.origin.as_ref(), &fact.event, &ADAPTERS);
                admitted.push(fact);
            }
        }
        self.batch(admitted).expect("every fact passed the trial run");
    }

    /// Advances the clock by `ms`, committing a batch whenever a decision is due and calling `on_batch` after each.
    pub fn advance(&mut self, ms: u64, mut on_batch: impl FnMut(&mut Hub)) {
        let until = self.now.after(DurationMs(ms));
        let mut idle = 0;
        while let Some(due) = self.leader.next_decision_time().filter(|due| *due <= until) {
            let before = self.leader.head.events;
            self.now = due.max(self.now);
            self.batch(Vec::new()).expect("a batch without facts cannot be rejected");
            on_batch(self);
            idle = if self.leader.head.events == before { idle + 1 } else { 0 };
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
        for world in [&mut self.leader, &mut self.follower] {
            forge_projections::rules::recall_results(world, agent, job, &ADAPTERS);
        }
        self.batch(Vec::new()).expect("a batch without facts cannot be rejected");
    }

    /// Encodes the whole log as an archive.
    pub fn archive(&self) -> Vec<u8> {
        let header = Header { magic: *b"FORGELOG", cluster: self.leader.genesis, before: Head::default() };
        let head = self.leader.head;
        let trailer = Trailer { batches: head.batches, events: head.events, head };
        [encode_header(&header), self.frames.clone(), encode_trailer(&trailer)].concat()
    }

    pub fn project(&mut self, weight: u16, quota: Option<Credits>) -> ProjectId {
        let fact = self.api_fact(ProjectCreated { name: "p".into(), quota, weight });
        ProjectId::from_event(self.batch(vec![fact]).expect("the fact should be admitted"))
    }

    pub fn issue(&mut self, project: ProjectId, credits: u128) {
        let fact = self.api_fact(CreditIssued { project, amount: Credits(credits), reference: "test".into() });
        self.batch(vec![fact]).expect("the fact should be admitted");
    }

    pub fn provider(&mut self) -> ProviderId {
        let fact = self.api_fact(ProviderCreated { name: "v".into() });
        ProviderId::from_event(self.batch(vec![fact]).expect("the fact should be admitted"))
    }

    /// Enrols an anchor, which is trusted from the start.
    pub fn agent(&mut self, provider: ProviderId) -> AgentId {
        self.enrol(provider, true)
    }

    /// Enrols an agent that starts on probation.
    pub fn untrusted_agent(&mut self, provider: ProviderId) -> AgentId {
        self.enrol(provider, false)
    }

    fn enrol(&mut self, provider: ProviderId, anchor: bool) -> AgentId {
        let token_digest = Digest::of(&self.batches.to_le_bytes());
        let expires_at = self.now.after(DurationMs(60_000));
        let fact = self.api_fact(EnrolmentCreated::single_use(provider, anchor, expires_at, token_digest));
        let enrolment = self.batch(vec![fact]).expect("the fact should be admitted");
        let public_key = Digest::of(&self.batches.to_le_bytes()).0;
        let fact = AgentEnrolled { provider, anchor, public_key, enrolment };
        AgentId::from_event(self.batch(vec![fact.into()]).expect("the fact should be admitted"))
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
        let epoch = self.leader.agents.get(agent).map_or(0, |a| a.epoch) + 1;
        AgentJoined { agent, node, epoch, cpus, capabilities, crashed: Vec::new(), held: Vec::new() }.into()
    }

    /// Returns the position of an agent's last result.
    pub fn position(&self, agent: AgentId) -> u64 {
        self.leader.aggregation.chains()[agent].position()
    }

    pub fn epoch(&self, agent: AgentId) -> Epoch {
        self.leader.agents.get(agent).map_or(0, |a| a.epoch)
    }

    pub fn changed(&self, job: JobId, changes: Vec<JobChange>, reason: Option<String>) -> Fact {
        let project = self.leader.jobs.get(job).map(|job| job.project()).unwrap_or_default();
        self.api_fact(JobChanged { project, job, changes, reason })
    }

    pub fn submission(project: ProjectId, shards: u64) -> JobSubmitted {
        JobSubmitted {
            project,
            kind: "fake".into(),
            adapter_version: 1,
            spec: format!("{{\"shards\":{shards}}}").into_bytes(),
            priority: 5,
            ..JobSubmitted::default()
        }
    }

    /// Returns the start event and the outcome of the job's pending effect, if it has one.
    pub fn effect(&self, job: JobId) -> Option<(EffectStarted, Event)> {
        let (effect, try_number) = self.leader.jobs.effect_due(job, &self.leader.cluster)?;
        let started = EffectStarted { effect, try_number, node: NodeId(1) };
        Some((started, self.outcome(effect, try_number)))
    }

    /// Returns the fact in which a retry takes over the tasks that succeeded in its original.
    pub fn reused(&self, job: JobId) -> Option<Fact> {
        let (earlier, _) = self.leader.jobs.get(job)?.reused_dependency()?;
        Some(TasksReused { job, ranges: self.rows.succeeded(earlier), changes: Vec::new() }.into())
    }

    /// Returns the successful outcome of an effect.
    pub fn outcome(&self, effect: EffectId, try_number: u8) -> Event {
        let job = self.leader.jobs.get(effect.job()).expect("the effect's job should exist");
        match effect {
            EffectId::Plan { job: id, stage } => {
                let accumulators: Vec<_> =
                    self.leader.jobs[id].valid_stages().map(|(done, _)| self.accumulator(id, done)).collect();
                let done: Vec<_> = self.leader.jobs[id]
                    .valid_stages()
                    .zip(&accumulators)
                    .map(|((_, s), accumulator)| FinishedStage {
                        plan: &s.plan_body,
                        shard_count: s.shards.count(),
                        accumulator: accumulator.as_ref(),
                    })
                    .collect();
                let past = JobProgress { spec: &job.submitted.spec, stages: &done };
                let plan =
                    ADAPTERS.plan(&past, PlanHints::default(), &NoBlobs).expect("the fake adapter needs no blobs");
                let first = job.shard_count as u32;
                let shards = Run { first, last: first + (plan.shard_count - 1) as u32 };
                StagePlanned { job: id, stage, try_number, shards, last: plan.last, plan_body: plan.body }.into()
            }
            EffectId::List { job } => JobInputsListed { job, digests: Vec::new(), is_complete: true }.into(),
            EffectId::Check { .. } => unreachable!("result checks are never due"),
            EffectId::Reduce { job: id } => {
                let last = job.stages.len() as u16 - 1;
                let document = match job.tasks() {
                    Some(_) => fake::TASKS.document(job.shard_count, &mut std::iter::empty()),
                    None => {
                        self.accumulator(id, last).finish().expect("the fake accumulator always produces a document")
                    }
                };
                let digest = Digest::of(&document);
                let bytes = document.len() as u64;
                JobReduced { job: id, try_number, digest, bytes, document: Some(document), summary: None }.into()
            }
        }
    }

    /// Returns the merged accumulator of a stage.
    pub fn accumulator(&self, job: JobId, stage: u16) -> Box<dyn Accumulator> {
        let accumulator = self
            .leader
            .aggregation
            .accumulators()
            .of_stage(job, stage)
            .expect("an unfinished job should have an accumulator for each stage");
        accumulator.merged(|bytes| ADAPTERS.decode_accumulator(&[], &[], bytes)).expect("the accumulator should decode")
    }

    /// Runs the job's pending effect, if any, in two batches.
    pub fn run_effect(&mut self, job: JobId) -> Result<(), Rejection> {
        let Some((started, outcome)) = self.effect(job) else { return Ok(()) };
        self.batch(vec![started.into()])?;
        self.batch(vec![outcome.into()]).map(|_| ())
    }

    /// Builds a fact that reports the same result for each of `shards`.
    pub fn received(&self, agent: AgentId, job: JobId, attempt: AttemptNumber, shards: Runs, bytes: Vec<u8>) -> Fact {
        let position = self.position(agent) + 1;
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
        let run = ResultRun {
            count: shards.count() as u32,
            digest: Digest::of(&bytes),
            bytes: bytes.len() as u64,
            inline: Some(bytes),
        };
        let checks = Checks { bits };
        ResultReceived { job, agent, epoch: self.epoch(agent), attempt, shards, position, results: vec![run], checks }
            .into()
    }

    /// Validates a result. For a resumed shard, only the remaining cells are expected.
    fn check(&self, id: JobId, shard: ShardIndex, bytes: &[u8]) -> u32 {
        let job = self.leader.jobs.get(id);
        let stage = job.and_then(|job| job.stage_of(shard));
        let spec = job.map_or(&[][..], |job| &job.submitted.spec);
        let rest = self.leader.remaining_part(id, shard, &ADAPTERS).map(|part| part.plan);
        let plan = rest.or(stage.map(|stage| stage.plan_body.to_vec())).unwrap_or_default();
        ADAPTERS.check_result(spec, &plan, 0, bytes)
    }

    /// Builds a checkpoint for a running attempt.
    pub fn checkpoint(&self, agent: AgentId, lease: LeaseId, cells: u64, inline: Vec<u8>) -> Fact {
        let LeaseId { job, shard, attempt } = lease;
        let checks =
            self.leader.checkpoint_part(lease, cells, &ADAPTERS).map(|part| part.check(&inline)).unwrap_or_default();
        let digest = Digest::of(&inline);
        let epoch = self.epoch(agent);
        let signature = [[0; 32]; 2];
        CheckpointReceived { job, agent, epoch, attempt, shard, cells, digest, inline, checks, signature }.into()
    }

    /// Builds an agent's signature over its results up to position `upto`.
    pub fn signed(&self, agent: AgentId, upto: u64) -> Fact {
        let head = self.leader.aggregation.chains()[agent].get(upto).map_or([0; 32], |p| p.chain);
        ResultsSigned { agent, upto, head, signature: [[0; 32]; 2] }.into()
    }

    pub fn leases(&self, agent: AgentId) -> Vec<LeaseId> {
        let mut leases: Vec<LeaseId> =
            self.leader.scheduler.leases().of(agent).iter().flat_map(|grant| grant.leases()).collect();
        leases.sort_unstable();
        leases
    }
}

/// Returns the parts of the state that mention a job.
pub fn traces(world: &World, job: JobId) -> Vec<&'static str> {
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
        text.replace(&high_water_mark, "").split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == id)
    };
    parts.into_iter().filter(|(_, part)| mentions(format!("{part:?}"))).map(|(name, _)| name).collect()
}
