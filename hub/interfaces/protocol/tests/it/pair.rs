//! Runs both state machines against each other over a flaky link, with a leader that drops replies.

use forge_event::{
    AgentId, Capabilities, Checks, Digest, EventIndex, JobId, LeaseId, ProjectId, RecordedResult, ResultOutcome,
    signing,
};
use forge_protocol::{
    Action, AgentSession, AgentToHub, Assign, AssignAction, AttemptOutcome, Delivery, EndReason, Hello, HubSession,
    HubToAgent, LeaderReply, LeaseState, Now, Signature, Submission, SubmissionId, Welcome,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const AGENT: AgentId = AgentId(37);
const SHARDS: u32 = 2_000;
const WINDOW: usize = 24;

/// A small PRNG, so that a run depends only on its seed.
struct Rng(u64);

impl Rng {
    fn next(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % below
    }
}

/// A minimal model of the leader's state.
#[derive(Default)]
struct Leader {
    index: u64,
    epoch: u64,
    next_shard: u32,
    live: BTreeMap<LeaseId, ()>,
    position: u64,
    chain: [u8; 32],
    signed: u64,
    heads: BTreeMap<u64, [u8; 32]>,
    recorded: BTreeMap<LeaseId, (u64, Digest)>,
    signatures: u64,
}

impl Leader {
    fn assign(&mut self) -> Vec<LeaseId> {
        let mut given = Vec::new();
        while self.live.len() < WINDOW && self.next_shard < SHARDS {
            let lease = LeaseId { job: JobId(5), shard: self.next_shard, attempt: 1 };
            self.next_shard += 1;
            self.live.insert(lease, ());
            given.push(lease);
        }
        self.index += 1;
        given
    }

    fn deliver(&mut self, epoch: u64, batch: &[Delivery]) -> LeaderReply {
        if epoch != self.epoch {
            return LeaderReply::Stale;
        }
        let recorded = batch.iter().map(|d| {
            let (position, _) = *self.recorded.entry(d.lease).or_insert_with(|| {
                assert!(self.live.remove(&d.lease).is_some(), "{} was delivered without a lease", d.lease);
                self.position += 1;
                self.chain = signing::extend(&self.chain, d.lease, &d.digest, d.question);
                self.heads.insert(self.position, self.chain);
                (self.position, d.digest)
            });
            RecordedResult { lease: d.lease, position, outcome: ResultOutcome::Accepted }
        });
        LeaderReply::Recorded(recorded.collect())
    }

    fn judge(&mut self, epoch: u64, submission: &Submission) -> LeaderReply {
        self.index += 1;
        match submission {
            Submission::Deliver(batch) => self.deliver(epoch, batch),
            Submission::SignResults(signature) if signature.upto <= self.signed => LeaderReply::Committed,
            Submission::SignResults(signature) => {
                assert_eq!(
                    self.heads.get(&signature.upto),
                    Some(&signature.head),
                    "the agent's chain differs from the log's"
                );
                self.signed = signature.upto;
                self.signatures += 1;
                LeaderReply::Committed
            }
            Submission::ReportFailed { .. }
            | Submission::Salvaged { .. }
            | Submission::Draining
            | Submission::AgentLost(_) => LeaderReply::Committed,
        }
    }

    fn join(&mut self, hello: &Hello) -> Welcome {
        self.epoch += 1;
        self.index += 1;
        let presented = hello.held.iter().chain(hello.unacknowledged.iter().map(|(l, _)| l));
        let leases = presented.map(|lease| {
            let outcome = match self.recorded.get(lease) {
                Some((position, _)) => LeaseState::Recorded { position: *position, outcome: ResultOutcome::Accepted },
                None if self.live.contains_key(lease) => LeaseState::Live,
                None => LeaseState::Ended(EndReason::LeaseEnded),
            };
            (*lease, outcome)
        });
        Welcome {
            epoch: self.epoch,
            position: self.position,
            chain: self.chain,
            signed: self.signed,
            leases: leases.collect(),
            hubs: vec![],
            incarnation: EventIndex(0),
        }
    }
}

struct Rig {
    rng: Rng,
    now: Now,
    leader: Leader,
    agent: AgentSession,
    hub: Option<HubSession>,
    running: Vec<LeaseId>,
    /// Streams that the agent accepted.
    streams: BTreeSet<LeaseId>,
    to_agent: VecDeque<(LeaseId, HubToAgent)>,
    to_hub: VecDeque<(LeaseId, AgentToHub)>,
    waiting: Vec<(SubmissionId, Submission)>,
    computed: BTreeMap<LeaseId, u32>,
}

impl Rig {
    fn new(seed: u64) -> Rig {
        Rig {
            rng: Rng(seed),
            now: Now(1),
            leader: Leader::default(),
            agent: AgentSession::new(AGENT, 0, signing::START),
            hub: None,
            running: vec![],
            streams: BTreeSet::new(),
            to_agent: VecDeque::new(),
            to_hub: VecDeque::new(),
            waiting: vec![],
            computed: BTreeMap::new(),
        }
    }

    fn connect(&mut self) {
        let welcome = self.leader.join(&self.agent.hello(1, Capabilities::default()));
        let stopped = self.agent.handle_welcome(&welcome, self.now).expect("the chains agree");
        self.running.retain(|l| !stopped.contains(l));
        let mut hub = HubSession::new();
        hub.handle_live(EventIndex(self.leader.index), self.leader.live.keys().copied());
        self.hub = Some(hub);
    }

    fn disconnect(&mut self) {
        self.hub = None;
        self.agent.handle_disconnected();
        self.streams.clear();
        (self.to_agent, self.to_hub) = Default::default();
        // Requests that were in flight may still reach the leader after the disconnection. Deliver about half of them,
        // and drop their replies.
        for (_, submission) in std::mem::take(&mut self.waiting) {
            if self.rng.next(2) == 0 {
                self.leader.judge(self.leader.epoch, &submission);
            }
        }
    }

    fn response(&mut self, lease: LeaseId) {
        if let Some(answer @ AgentToHub::Answer { .. }) = self.agent.outcome_message(lease) {
            self.to_hub.push_back((lease, answer));
        }
    }

    fn step_agent(&mut self) {
        if let Some((lease, message)) = self.to_agent.pop_front() {
            match message {
                HubToAgent::Question { spec, assign } => {
                    assert!(self.streams.insert(lease), "duplicate stream for an attempt");
                    match self.agent.handle_assign(lease, assign.question(Digest::default(), spec)) {
                        AssignAction::Run => {
                            *self.computed.entry(lease).or_default() += 1;
                            self.running.push(lease);
                        }
                        AssignAction::AlreadyRunning => self.to_hub.push_back((lease, AgentToHub::AlreadyRunning)),
                        AssignAction::SendOutcome => self.response(lease),
                    }
                }
                HubToAgent::Ack { position, .. } => {
                    self.agent.handle_ack(lease, position, self.now).expect("the position is valid");
                }
                other => panic!("{other:?} was not expected here"),
            }
        }
        if !self.running.is_empty() && self.rng.next(2) == 0 {
            let lease = self.running.swap_remove(self.rng.next(self.running.len() as u64) as usize);
            let outcome = AttemptOutcome::of(lease.shard.to_le_bytes().to_vec());
            if self.agent.handle_finished(lease, outcome) && self.streams.contains(&lease) {
                self.response(lease);
            }
        }
        if let Some(due) = self.agent.poll_signature(self.now) {
            let hub = self.hub.as_mut().expect("signatures are due only in a session");
            hub.handle_signature(Signature { upto: due.upto, head: due.head, signature: [[0; 32]; 2] });
        }
    }

    fn step_hub(&mut self) {
        let Some(hub) = self.hub.as_mut() else { return };
        if let Some((lease, AgentToHub::Answer { question, bytes, .. })) = self.to_hub.pop_front() {
            let digest = Digest::of(&bytes);
            let question = Some(question);
            assert!(hub.handle_result(Delivery {
                lease,
                digest,
                bytes,
                checks: Checks::default(),
                place: None,
                question
            }));
        }
        if self.rng.next(4) == 0 {
            for lease in self.leader.assign() {
                hub.handle_assigned(EventIndex(self.leader.index), lease);
            }
        }
        if self.rng.next(16) == 0 {
            hub.handle_live(EventIndex(self.leader.index), self.leader.live.keys().copied());
        }
        if let Some(submission) = hub.poll_submission(self.now) {
            self.waiting.push(submission);
        }
        if !self.waiting.is_empty() && self.rng.next(2) == 0 {
            let (id, submission) = self.waiting.swap_remove(self.rng.next(self.waiting.len() as u64) as usize);
            // Randomly drop the request or the reply.
            let reply = match self.rng.next(8) {
                0 => LeaderReply::Retry,
                1 => {
                    self.leader.judge(self.leader.epoch, &submission);
                    LeaderReply::Retry
                }
                _ => self.leader.judge(self.leader.epoch, &submission),
            };
            hub.handle_reply(id, reply, self.now);
        }
        while let Some(action) = hub.poll_action() {
            match action {
                Action::Open(lease) => {
                    let assign = Assign {
                        hand_back_after: None,
                        project: ProjectId(1),
                        lease,
                        kind: "null".into(),
                        adapter_version: 1,
                        resources: forge_event::Resources::one_cpu(0),
                        payload: vec![],
                        blobs: None,
                        task: None,
                    };
                    self.to_agent.push_back((lease, HubToAgent::Question { spec: Digest([1; 32]), assign }));
                }
                Action::Ack { lease, position, outcome } => {
                    self.to_agent.push_back((lease, HubToAgent::Ack { position, outcome }));
                }
                other => panic!("{other:?} was not expected here"),
            }
        }
    }

    fn is_done(&self) -> bool {
        self.leader.recorded.len() == SHARDS as usize
            && self.agent.is_idle()
            && self.leader.signed == self.leader.position
    }

    fn run(mut self) {
        let mut disconnects = 0;
        for _ in 0..2_000_000 {
            self.now = self.now.plus(self.rng.next(2));
            if self.hub.is_none() {
                self.connect();
            } else if self.rng.next(300) == 0 {
                self.disconnect();
                disconnects += 1;
            }
            self.step_agent();
            self.step_hub();
            if self.is_done() {
                assert!(disconnects > 3, "too few disconnects for a meaningful run");
                assert!(self.computed.values().all(|n| *n == 1), "a shard was computed twice");
                assert_eq!(self.computed.len(), SHARDS as usize);
                assert!(self.leader.signatures > 5);
                assert_eq!(self.agent.chain(), (self.leader.position, self.leader.chain));
                return;
            }
        }
        panic!("only {} of {SHARDS} shards arrived", self.leader.recorded.len());
    }
}

#[test]
fn shards_are_computed_once_despite_broken_links_and_lost_replies() {
    for seed in 1..=20 {
        Rig::new(seed).run();
    }
}
