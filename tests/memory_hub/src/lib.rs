//! A hub reduced to its state machine, with no Raft log, network or disk, for tests, simulations and benchmarks.

mod effects;
pub mod facts;

use forge_event::archive::{Header, MAGIC, Trailer, encode_header, encode_trailer};
use forge_event::{
    AgentEnrolled, AgentId, Clocks, CreditIssued, Credits, Digest, DurationMs, EnrolmentCreated, Event, EventBatch,
    EventIndex, Fact, Head, NodeId, ProjectCreated, ProjectId, ProviderCreated, ProviderId, ResultsSigned, Timestamp,
    Version,
};
use forge_projections::replay::{Options, verify};
use forge_projections::{Adapters, Agenda, RULES_VERSION, Rejection, World};
use std::fmt;

/// The first node of the cluster, which runs all effects.
pub const NODE: NodeId = NodeId(1);
const TOKEN_LIFETIME: DurationMs = DurationMs(60_000);

/// Returns random bytes for a batch's salt or an agent's key, given the number of batches so far.
type Random = Box<dyn FnMut(u64) -> [u8; 32] + Send + Sync>;

/// A leader whose batches are committed as soon as they are derived.
///
/// Methods that return no `Result` panic if a fact is rejected, unless they say otherwise.
pub struct MemoryHub {
    pub world: World,
    agenda: Agenda,
    /// The time of the next batch. It stands still until the caller sets it.
    pub now: Clocks,
    adapters: &'static dyn Adapters,
    random: Random,
    /// The frames of all batches, or `None` if the log is not kept.
    frames: Option<Vec<u8>>,
    /// The batches that the caller has not taken yet.
    new_batches: Vec<EventBatch>,
}

/// What a commit has added to the log. A batch with neither facts nor decisions adds nothing.
#[derive(Clone, Copy, Debug)]
pub struct Commit {
    /// The index of the first event, which is also the id of whatever that event creates.
    pub first: EventIndex,
    pub fact_count: usize,
    pub frame_bytes: usize,
}

impl MemoryHub {
    /// Creates a hub with an empty log. Its first batch has to found the cluster, as [`facts::genesis`] does.
    pub fn new(adapters: &'static dyn Adapters, start: Timestamp) -> MemoryHub {
        MemoryHub {
            now: Clocks::steady(start),
            frames: Some(Vec::new()),
            ..MemoryHub::resume(adapters, World::default())
        }
    }

    /// Creates a hub that continues from an existing state, and keeps no log.
    pub fn resume(adapters: &'static dyn Adapters, world: World) -> MemoryHub {
        let random = Box::new(|batch_count: u64| Digest::of(&batch_count.to_le_bytes()).0);
        MemoryHub {
            now: world.clocks(),
            world,
            agenda: Agenda::default(),
            adapters,
            random,
            frames: None,
            new_batches: Vec::new(),
        }
    }

    /// Draws salts and agents' keys from `random`. By default, they are the same in every run.
    pub fn with_random(self, mut random: impl FnMut() -> [u8; 32] + Send + Sync + 'static) -> MemoryHub {
        MemoryHub { random: Box::new(move |_| random()), ..self }
    }

    /// Stops keeping the log, to save memory in a long run.
    pub fn without_log(self) -> MemoryHub {
        MemoryHub { frames: None, ..self }
    }

    /// Continues as a new leader would, which knows nothing but `world`.
    pub fn fail_over(&mut self, world: World) {
        self.world = world;
        self.agenda = Agenda::default();
    }

    /// Returns when a batch is due even without facts.
    pub fn next_decision_time(&self) -> Option<Timestamp> {
        self.world.next_decision_time(&self.agenda)
    }

    pub fn random_bytes(&mut self) -> [u8; 32] {
        (self.random)(self.world.head.batches)
    }

    /// Commits facts and the decisions that follow from them as one batch.
    ///
    /// # Errors
    /// The first rejection. The facts before it have been applied, so `world` must then be restored or discarded.
    pub fn commit(&mut self, facts: Vec<Fact>) -> Result<Commit, Rejection> {
        let salt = self.random_bytes();
        self.world.begin_batch(self.now, salt);
        for fact in &facts {
            self.world.admit(fact, self.now.at, self.adapters)?;
            self.world.apply(fact.origin.as_ref(), &fact.event, self.adapters);
        }
        Ok(self.decide(salt, facts))
    }

    /// Like [`MemoryHub::commit`], but drops rejected facts, and gives each result its position in its agent's chain.
    pub fn commit_admitted(&mut self, mut facts: Vec<Fact>) -> Commit {
        let salt = self.random_bytes();
        self.world.begin_batch(self.now, salt);
        facts.retain_mut(|fact| {
            if let Event::ResultReceived(e) = &mut fact.event {
                e.position = self.position(e.agent) + 1;
            }
            let is_admitted = self.world.admit(fact, self.now.at, self.adapters).is_ok();
            if is_admitted {
                self.world.apply(fact.origin.as_ref(), &fact.event, self.adapters);
            }
            is_admitted
        });
        self.decide(salt, facts)
    }

    /// Completes a batch whose facts have been applied.
    fn decide(&mut self, salt: [u8; 32], facts: Vec<Fact>) -> Commit {
        let Clocks { at, elapsed } = self.now;
        let decisions = self.world.decide(&mut self.agenda, self.adapters);
        let version = Version::with_format(self.world.cluster.versions().format());
        let expected = self.world.head;
        self.append(EventBatch { version, expected, at, elapsed, salt, rules_version: RULES_VERSION, facts, decisions })
    }

    /// Advances the clocks to `at`, and then calls [`MemoryHub::commit_admitted`].
    pub fn step(&mut self, at: Timestamp, facts: Vec<Fact>) -> Commit {
        self.now = Clocks::steady(at);
        self.commit_admitted(facts)
    }

    /// Commits a single fact, and returns its index.
    pub fn commit_one(&mut self, fact: Fact) -> EventIndex {
        let name = fact.event.name();
        self.commit(vec![fact]).unwrap_or_else(|rejection| panic!("{name} was rejected: {rejection}")).first
    }

    /// Commits a request by the administrator, and returns its index.
    pub fn request(&mut self, event: Event) -> EventIndex {
        self.commit_one(facts::request(event))
    }

    fn append(&mut self, batch: EventBatch) -> Commit {
        let mut commit = Commit { first: batch.first(), fact_count: batch.facts.len(), frame_bytes: 0 };
        if !batch.is_empty() {
            let frame = self.world.finish_batch(&batch);
            commit.frame_bytes = frame.len();
            if let Some(frames) = &mut self.frames {
                frames.extend(frame);
            }
            self.new_batches.push(batch);
        }
        commit
    }

    /// Returns the batches that have been committed since the last call.
    pub fn take_batches(&mut self) -> Vec<EventBatch> {
        std::mem::take(&mut self.new_batches)
    }

    /// Like [`MemoryHub::take_batches`], but returns only the decisions.
    pub fn take_decisions(&mut self) -> Vec<Event> {
        self.take_batches().into_iter().flat_map(|batch| batch.decisions).collect()
    }

    /// Returns the frames of all batches.
    ///
    /// # Panics
    /// If the log is not kept.
    pub fn frames(&self) -> &[u8] {
        self.frames.as_ref().expect("the hub keeps its log")
    }

    /// Encodes the whole log as an archive.
    pub fn archive(&self) -> Vec<u8> {
        let before = Head::default();
        let header = encode_header(&Header { magic: MAGIC, cluster: self.world.genesis, before });
        let trailer = encode_trailer(&Trailer::between(&before, self.world.head));
        [&header[..], self.frames(), &trailer[..]].concat()
    }

    /// Derives every decision again from the log, like `forge audit verify`, and returns their number.
    ///
    /// # Panics
    /// If a decision differs.
    pub fn replay(&self) -> u64 {
        let report = verify(&self.archive(), self.adapters, Options::default());
        assert_eq!(report.fault, None, "every decision follows from the log");
        report.rederived
    }

    /// Creates a project without credits.
    pub fn project(&mut self, name: &str, weight: u16, quota: Option<Credits>) -> ProjectId {
        ProjectId::from_event(self.request(ProjectCreated { name: name.into(), quota, weight }.into()))
    }

    pub fn issue(&mut self, project: ProjectId, amount: Credits) {
        self.request(CreditIssued { project, amount, reference: "test".into() }.into());
    }

    pub fn provider(&mut self, name: &str) -> ProviderId {
        ProviderId::from_event(self.request(ProviderCreated { name: name.into() }.into()))
    }

    /// Enrols an agent and opens its first session.
    pub fn agent(&mut self, provider: ProviderId, anchor: bool, cpus: u32) -> AgentId {
        let agent = self.enrol(provider, anchor);
        self.commit_one(facts::joined(agent, 1, cpus, facts::capabilities()).into());
        agent
    }

    /// Enrols an agent, which has yet to join.
    pub fn enrol(&mut self, provider: ProviderId, anchor: bool) -> AgentId {
        let public_key = self.random_bytes();
        self.enrol_with_key(provider, anchor, public_key)
    }

    pub fn enrol_with_key(&mut self, provider: ProviderId, anchor: bool, public_key: [u8; 32]) -> AgentId {
        let expires_at = self.now.at.after(TOKEN_LIFETIME);
        let token = EnrolmentCreated::single_use(provider, anchor, expires_at, Digest::of(&public_key));
        let enrolment = self.request(token.into());
        AgentId::from_event(self.commit_one(AgentEnrolled { provider, anchor, public_key, enrolment }.into()))
    }

    /// Returns the position of an agent's last result in its chain.
    pub fn position(&self, agent: AgentId) -> u64 {
        self.world.aggregation.chains()[agent].position()
    }

    /// Returns the fact that an agent has signed all its results. The signature is blank: the rules do not check it.
    pub fn signature(&self, agent: AgentId) -> Fact {
        let chain = &self.world.aggregation.chains()[agent];
        ResultsSigned { agent, upto: chain.position(), head: chain.head, signature: [[0; 32]; 2] }.into()
    }
}

impl fmt::Debug for MemoryHub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryHub").field("world", &self.world).finish_non_exhaustive()
    }
}
