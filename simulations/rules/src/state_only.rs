//! A hub reduced to its replicated state, with no Raft log, network or disk.

use crate::START_MS;
use crate::rng::SimRng;
use forge_event::archive::{Header, Trailer, encode_header, encode_trailer};
use forge_event::{
    Addresses, AgentEnrolled, AgentId, AgentJoined, AttemptNumber, Capabilities, Checks, Clocks, CreditIssued, Credits,
    Digest, EffectId, EffectStarted, EnrolmentCreated, Epoch, Event, EventBatch, EventIndex, Fact, Head, JobId,
    JobReduced, JobSubmitted, KeyCreated, KeyId, NodeId, ProjectCreated, ProjectId, ProviderCreated, ProviderId,
    RequestOrigin, ResultReceived, ResultRun, ResultsSigned, Run, Runs, Scope, ShardIndex, StagePlanned, Timestamp,
    Verify, codec,
};
use forge_projections::adapter::{Accumulator, Adapters, Blobs, Fault, FinishedStage, JobProgress, NoBlobs, PlanHints};
use forge_projections::genesis::{ADMIN_KEY, Genesis, PROJECT, first_batch};
use forge_projections::replay::{Options, verify};
use forge_projections::{RULES_VERSION, RecordedBatch, World};

/// The only node.
pub const NODE: NodeId = NodeId(1);

#[derive(Debug)]
pub struct StateOnly<F: 'static> {
    pub world: World,
    adapters: &'static F,
    rng: SimRng,
    request_count: u64,
    decisions: Vec<Event>,
    /// An archive of all batches, without the trailer. `None` unless the log is kept for replay.
    log: Option<Vec<u8>>,
}

impl<F: Adapters> StateOnly<F> {
    /// Creates a hub with one well-funded project.
    pub fn new(seed: u64, adapters: &'static F) -> Self {
        StateOnly { log: None, ..Self::with_log(seed, adapters) }
    }

    /// Like [`StateOnly::new`], but keeps the log for [`StateOnly::replay`].
    pub fn with_log(seed: u64, adapters: &'static F) -> Self {
        let genesis = Genesis { addresses: Addresses::default(), public_key: [1; 32], admin_key: Digest::of(b"admin") };
        let mut rng = SimRng::of(seed, "salts");
        let batch = first_batch(&genesis, Timestamp(START_MS), rng.bytes(), adapters).expect("genesis is valid");
        let mut world = World::default();
        let frame = codec::encode_batch(&batch);
        world.fold(RecordedBatch::new(&batch, &frame), adapters).expect("the genesis batch applies");
        let header = Header { magic: *b"FORGELOG", cluster: world.genesis, before: Head::default() };
        let log = Some([encode_header(&header), frame].concat());
        let mut hub = StateOnly { world, adapters, rng, request_count: 0, decisions: Vec::new(), log };
        let credits = CreditIssued { project: PROJECT, amount: Credits(1 << 90), reference: "start".into() };
        hub.request(credits.into());
        hub
    }

    /// Re-derives every decision from the log, like `forge audit verify`, and returns the decision count.
    ///
    /// # Panics
    /// Panics if a decision differs, or the log was not kept.
    pub fn replay(self) -> u64 {
        let mut log = self.log.expect("the hub kept its log");
        let head = self.world.head;
        log.extend(encode_trailer(&Trailer { batches: head.batches, events: head.events, head }));
        let report = verify(&log, self.adapters, Options::default());
        assert_eq!(report.fault, None, "every decision follows from the log");
        report.rederived
    }

    /// Returns the decisions made since the last call, in order.
    pub fn take_decisions(&mut self) -> Vec<Event> {
        core::mem::take(&mut self.decisions)
    }

    /// Commits a batch at `at`, dropping rejected facts. Returns its first index and the admitted fact count.
    pub fn batch(&mut self, at: Timestamp, facts: Vec<Fact>) -> (EventIndex, usize) {
        let salt = self.rng.bytes();
        let world = &mut self.world;
        world.begin_batch(Clocks::steady(at), salt);
        let admitted = facts.into_iter().filter_map(|mut fact| {
            if let Event::ResultReceived(e) = &mut fact.event {
                e.position = world.aggregation.chains()[e.agent].position() + 1;
            }
            world.admit(&fact, at, self.adapters).ok()?;
            world.apply(fact.origin.as_ref(), &fact.event, self.adapters);
            Some(fact)
        });
        let facts = admitted.collect();
        let decisions = world.decide(self.adapters);
        let batch = EventBatch {
            version: forge_event::Version::CURRENT,
            expected: world.head,
            at,
            elapsed: world.elapsed(),
            salt,
            rules_version: RULES_VERSION,
            facts,
            decisions,
        };
        if !batch.is_empty() {
            let frame = world.finish_batch(&batch);
            self.log.iter_mut().for_each(|log| log.extend_from_slice(&frame));
        }
        let first = (batch.first(), batch.facts.len());
        self.decisions.extend(batch.decisions);
        first
    }

    /// Commits an admin request and returns its event index.
    ///
    /// # Panics
    /// Panics if the request is rejected.
    pub fn request(&mut self, event: Event) -> EventIndex {
        self.request_count += 1;
        self.accepted(Fact { origin: Some(origin(&self.request_count.to_string())), event })
    }

    /// Sends a request with a new API key of a person.
    pub fn request_as(&mut self, person: &str, event: Event) -> EventIndex {
        let label = person.into();
        let user = self.world.tenants.users().named(Some(PROJECT), person);
        let scopes = vec![Scope::JobsWrite];
        let digest = Digest(self.rng.bytes());
        let key = self.request(
            KeyCreated { label, scopes, project: Some(PROJECT), user, digest, ..KeyCreated::default() }.into(),
        );
        self.accepted(Fact {
            origin: Some(RequestOrigin {
                key: Some(KeyId::from_event(key)),
                ..origin(&format!("{person} {}", self.request_count))
            }),
            event,
        })
    }

    /// Commits a fact and returns its event index.
    ///
    /// # Panics
    /// Panics if the fact is rejected.
    pub fn accepted(&mut self, fact: Fact) -> EventIndex {
        let name = fact.event.name();
        let (index, count) = self.batch(self.world.at, vec![fact]);
        assert_eq!(count, 1, "{name} was rejected");
        index
    }

    pub fn provider(&mut self) -> ProviderId {
        ProviderId::from_event(self.request(ProviderCreated { name: format!("p{}", self.request_count) }.into()))
    }

    /// Creates a project with plenty of credits.
    pub fn project(&mut self, weight: u16) -> ProjectId {
        let created = ProjectCreated { name: format!("project {}", self.request_count), quota: None, weight };
        let project = ProjectId::from_event(self.request(created.into()));
        self.request(CreditIssued { project, amount: Credits(1 << 90), reference: "start".into() }.into());
        project
    }

    /// Enrols an agent and opens its first session.
    pub fn agent(&mut self, provider: ProviderId, anchor: bool, cpus: u32) -> AgentId {
        let agent = self.enrol(provider, anchor);
        self.accepted(joined(agent, 1, cpus).into());
        agent
    }

    pub fn enrol(&mut self, provider: ProviderId, anchor: bool) -> AgentId {
        let public_key = self.rng.bytes();
        let token_digest = Digest::of(&public_key);
        let expires_at = Timestamp(u64::MAX >> 1);
        let enrolment = self.request(EnrolmentCreated::single_use(provider, anchor, expires_at, token_digest).into());
        let enrolled = AgentEnrolled { provider, anchor, public_key, enrolment };
        AgentId::from_event(self.accepted(enrolled.into()))
    }

    /// Returns an agent's signature over all its results so far.
    pub fn signature(&self, agent: AgentId) -> Fact {
        let chain = &self.world.aggregation.chains()[agent];
        ResultsSigned { agent, upto: chain.position(), head: chain.head, signature: [[0; 32]; 2] }.into()
    }

    /// Runs the job's plan or reduce effect, if one is due.
    pub fn run_effect(&mut self, job: JobId) {
        let Some((effect, try_number)) = self.world.jobs.effect_due(job, &self.world.cluster) else { return };
        let started = EffectStarted { effect, try_number, node: NODE };
        let outcome = match effect {
            EffectId::Plan { stage, .. } => self.plan(job, stage, try_number),
            EffectId::Reduce { .. } => self.reduce(job, try_number),
            EffectId::List { .. } => unreachable!("no simulated job has a manifest"),
            EffectId::Check { .. } => unreachable!("result checks are never due"),
        };
        self.batch(self.world.at, vec![started.into(), outcome.into()]);
    }

    fn plan(&self, id: JobId, stage: u16, try_number: u8) -> Event {
        let job = self.world.jobs.get(id).expect("an effect's job exists");
        let JobSubmitted { kind, adapter_version, spec, .. } = &*job.submitted;
        let adapter = self.adapters.adapter(kind, *adapter_version).expect("the job was admitted with this adapter");
        let results: Vec<Box<dyn Accumulator>> =
            self.world.jobs[id].valid_stages().map(|(done, _)| self.results(id, done)).collect();
        let stages = self.world.jobs[id].valid_stages().zip(&results).map(|((_, stage), results)| FinishedStage {
            plan: &stage.plan_body,
            shard_count: stage.shards.count(),
            accumulator: results.as_ref(),
        });
        let stages: Vec<_> = stages.collect();
        let past = JobProgress { spec, stages: &stages };
        let plan = adapter.plan(&past, PlanHints::default(), &DiscardedBlobs).expect("planning reads no blobs");
        let first = job.shard_count as u32;
        let shards = Run { first, last: first + (plan.shard_count - 1) as u32 };
        let last = plan.last;
        let plan_body = plan.body;
        StagePlanned { job: id, stage, try_number, shards, last, plan_body }.into()
    }

    fn reduce(&self, job: JobId, try_number: u8) -> Event {
        let stages = self.world.jobs.get(job).map_or(0, |job| job.stages.len()) as u16;
        let document = self.results(job, stages - 1).finish().expect("all shards are done");
        let digest = Digest::of(&document);
        let bytes = document.len() as u64;
        let document = Some(document);
        JobReduced { job, try_number, digest, bytes, document, summary: None }.into()
    }

    /// Returns the merged results of a stage.
    fn results(&self, id: JobId, stage: u16) -> Box<dyn Accumulator> {
        let job = self.world.jobs.get(id).expect("the job exists");
        let JobSubmitted { kind, adapter_version, spec, .. } = &*job.submitted;
        let adapter = self.adapters.adapter(kind, *adapter_version).expect("the job was admitted with this adapter");
        let plan = &job.stages[usize::from(stage)].plan_body;
        let accumulators =
            self.world.aggregation.accumulators().of_stage(id, stage).expect("an unfinished job keeps its results");
        accumulators
            .merged(|bytes| adapter.reducer()?.decode_accumulator(spec, plan, bytes))
            .expect("accumulators can be decoded")
    }
}

/// Discards what a plan writes, which only real agents would read.
struct DiscardedBlobs;

impl Blobs for DiscardedBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        NoBlobs.bytes(digest)
    }

    fn read(&self, digest: &Digest, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        NoBlobs.read(digest, offset, into)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let bytes = parts.collect::<Result<Vec<_>, _>>()?.concat();
        Ok((Digest::of(&bytes), bytes.len() as u64))
    }
}

/// Returns the origin of an admin request, with an idempotency key derived from `what`.
pub fn origin(what: &str) -> RequestOrigin {
    let digest = Digest::of(what.as_bytes());
    RequestOrigin { key: Some(ADMIN_KEY), idempotency: Some(digest), request: Some(digest) }
}

/// Returns the event that opens an agent session.
pub fn joined(agent: AgentId, epoch: Epoch, cpus: u32) -> Event {
    let capabilities = Capabilities { cpu_class: "avx2".into(), ..Capabilities::default() };
    AgentJoined { agent, node: NODE, epoch, cpus, capabilities, crashed: Vec::new(), held: Vec::new() }.into()
}

/// Builds the event for one agent's results for one job and attempt number. `results` must be sorted by shard;
/// [`StateOnly::batch`] fills in the chain position.
pub fn received(
    (agent, epoch): (AgentId, Epoch),
    (job, attempt): (JobId, AttemptNumber),
    results: &[(ShardIndex, Vec<u8>)],
) -> Event {
    let shards = Runs::ascending(results.iter().map(|(shard, _)| *shard));
    let runs = results.chunk_by(|(_, a), (_, b)| a == b).map(|equal| {
        let bytes = equal[0].1.clone();
        let count = equal.len() as u32;
        let digest = Digest::of(&bytes);
        ResultRun { count, digest, bytes: bytes.len() as u64, inline: Some(bytes) }
    });
    let results = runs.collect();
    let checks = Checks { bits: 0 };
    ResultReceived { job, agent, epoch, attempt, shards, position: 0, results, checks }.into()
}

/// Returns a job submission with default settings.
pub fn submission(kind: &str, adapter_version: u16, spec: Vec<u8>, verify: Option<Verify>) -> JobSubmitted {
    JobSubmitted {
        project: PROJECT,
        kind: kind.into(),
        adapter_version,
        spec,
        priority: 5,
        verify,
        ..JobSubmitted::default()
    }
}
