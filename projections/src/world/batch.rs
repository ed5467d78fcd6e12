//! Scratch state of the batch that is being applied: the follow-ups that its events leave for its decisions.

use super::RetiredChange;
use crate::ledger::Entry;
use crate::random::Random;
use crate::verification::Candidate;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::{
    AgentId, Diagnostic, Digest, Event, EventIndex, Failure, JobCancelRequested, JobId, LeaseId, PaidResults,
    PoolPolled, ProjectId, Purpose, Rate, ShardId, ShardIndex, ShardRequeued, Timestamp, TrustLevelRequested,
    TrustReason, codec,
};

/// Leases that ended without a result, whose shards have to be requeued.
#[derive(Clone, Debug)]
pub(crate) struct EndedLease {
    pub agent: AgentId,
    /// The decision that has to follow.
    pub requeue: ShardRequeued,
    pub reported: Option<Diagnostic>,
    /// The event that ended the leases.
    pub cause: EventIndex,
}

/// A running attempt at a shard for which another agent's result has been accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostRace {
    pub agent: AgentId,
    pub lease: LeaseId,
    /// The winner's `result.accepted` event.
    pub cause: EventIndex,
}

/// A job that has to fail.
#[derive(Clone, Debug)]
pub(crate) struct PendingFailure {
    pub job: JobId,
    pub failure: Failure,
    pub cause: EventIndex,
}

/// Accepted results that have to be paid for.
#[derive(Clone, Debug)]
pub(crate) struct UnpaidResults {
    pub job: JobId,
    pub results: PaidResults,
    pub purpose: Purpose,
    /// The charge per result. For tasks, it is their total over their number.
    pub rate: Rate,
    /// For spot checks and reruns, the agents that were paid for the same work, with at most one entry per result.
    pub partners: Vec<AgentId>,
    /// The `result.accepted` event.
    pub cause: EventIndex,
}

/// What applying an event reveals beyond its bytes. Exports include it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventMetadata {
    pub project: Option<ProjectId>,
    /// The event's sequence number within its project.
    pub seq: u64,
    /// The last event without which this decision would not have been made.
    pub cause: Option<EventIndex>,
    /// All events that caused the decision, in ascending order, if there are several.
    pub causes: Vec<EventIndex>,
    /// The ledger entries that the event posted.
    pub entries: Vec<Entry>,
}

/// Scratch state of the batch being applied. Invariant: it is a function of the state at the start of the batch and of
/// its events so far, except for `has_backlog`, `current_job` and `wait_ends_at`.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchContext {
    salt: [u8; 32],
    /// The position of the current event.
    pub index: EventIndex,
    pub metadata: EventMetadata,
    /// The job that the rules worked on last, which is the suspect if they panic. No rule reads it.
    pub current_job: Option<JobId>,
    /// Whether decisions may have been left for the next batch. The log does not record this, so it is set after a
    /// fold.
    pub has_backlog: bool,
    /// When a scheduling search of the last batch should be repeated. Like `has_backlog`, this only wakes the leader.
    pub wait_ends_at: Option<Timestamp>,

    /// Results that have no outcome yet, as agent and chain position, in order of arrival.
    pub undecided: VecDeque<(AgentId, u64)>,
    /// The agent whose results were accepted last, and how many of them this batch has accepted.
    accepted: (AgentId, u64),
    pub unpaid: VecDeque<UnpaidResults>,
    /// Voided results whose payment has to be reversed, with the events that voided them.
    pub voided: BTreeMap<(AgentId, LeaseId), EventIndex>,

    pub ended_leases: VecDeque<EndedLease>,
    pub lost_races: VecDeque<LostRace>,
    /// Tasks that have to be abandoned, each with the attempt and the agent that it crashed last.
    pub crashing_tasks: Vec<(AgentId, LeaseId)>,
    /// The last `attempt.logged` event, until the failure that it belongs to arrives.
    pub attempt_log: Option<(LeaseId, String)>,
    /// The last job that had shards requeued, and the event that ended their leases.
    pub requeued: Option<(JobId, EventIndex)>,

    /// The tasks that agents have kept working on while they were away.
    pub returned: Vec<(AgentId, LeaseId)>,
    /// The last poll of each pool that has polled in this batch.
    pub polls: BTreeMap<EventIndex, Arc<PoolPolled>>,
    pub planned: Vec<JobId>,
    pub reduced: Vec<JobId>,
    /// Admitted jobs with tasks whose escrow may have to be adjusted.
    pub metered: BTreeSet<JobId>,
    /// Jobs that have to retire without leaving a record, with their `job.deleted` events.
    pub deleted: BTreeMap<JobId, EventIndex>,
    pub cancel_requests: VecDeque<(EventIndex, JobCancelRequested)>,
    pub pending_failures: Vec<PendingFailure>,
    /// What the batch changes in the projection of retired jobs. The rules never read it.
    pub retired_changes: Vec<RetiredChange>,

    /// Results that have been chosen for a spot check.
    pub chosen: VecDeque<Candidate>,
    /// Spot checks that have a new answer.
    pub answered: VecDeque<(JobId, ShardIndex)>,
    /// Agents that had a result confirmed independently, which may release some of their holdback.
    pub confirmed: BTreeSet<AgentId>,
    /// Agents that forfeit their holdback, with the verdicts.
    pub forfeits: VecDeque<(AgentId, EventIndex)>,
    /// Agents that have failed a shard which then succeeded elsewhere, each with the event that showed the success and
    /// the reason to quarantine it.
    pub failing: BTreeMap<AgentId, (EventIndex, TrustReason)>,
    /// Agents of suspended providers that have just connected, with their `agent.joined` events.
    pub arrivals: BTreeMap<AgentId, EventIndex>,
    pub trust_requests: Vec<(EventIndex, TrustLevelRequested)>,
    /// The last event that bears on any agent's trust level.
    pub trust_cause: Option<EventIndex>,
    /// The last `agent.proven_wrong` event and its shard.
    pub proof: Option<(EventIndex, ShardId)>,

    /// The events so far, each encoded after 32 spare bytes.
    bytes: Vec<u8>,
    /// Where each event is in `bytes`.
    spans: Vec<Range<usize>>,
}

const DIGEST_BYTES: usize = 32;

impl BatchContext {
    /// Returns the context after a snapshot is loaded, which assumes that decisions may still be pending.
    pub fn after_snapshot() -> Self {
        BatchContext { has_backlog: true, ..BatchContext::default() }
    }

    /// Starts a new batch after event `index`, reusing the buffers that every batch needs.
    pub fn begin(&mut self, salt: [u8; 32], index: EventIndex) {
        self.end();
        let BatchContext { bytes, spans, mut undecided, mut unpaid, .. } = core::mem::take(self);
        undecided.clear();
        unpaid.clear();
        *self = BatchContext { salt, index, bytes, spans, undecided, unpaid, ..BatchContext::default() };
    }

    /// Drops the encoded events, so that clones of the state do not copy them.
    pub fn end(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Moves on to the next event. `encoded` is its canonical encoding, if the caller has it.
    pub fn push(&mut self, event: &Event, encoded: Option<&[u8]>) {
        self.index = EventIndex(self.index.0 + 1);
        // Leave room for a digest in front of the event, so that the two can be hashed without copying.
        self.bytes.extend_from_slice(&[0; DIGEST_BYTES]);
        let start = self.bytes.len();
        match encoded {
            Some(bytes) => self.bytes.extend_from_slice(bytes),
            None => codec::append(event, &mut self.bytes),
        }
        self.spans.push(start..self.bytes.len());
    }

    /// Returns the encoding of each event so far.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.spans.iter().map(|span| &self.bytes[span.clone()])
    }

    /// Returns BLAKE3(`previous` ‖ the current event). The spare bytes before the event avoid a copy.
    pub fn digest_after(&mut self, previous: &Digest) -> Digest {
        let span = self.spans.last().expect("an event is pushed before it is applied");
        let start = span.start - DIGEST_BYTES;
        self.bytes[start..span.start].copy_from_slice(&previous.0);
        Digest::of(&self.bytes[start..span.end])
    }

    /// Returns a random number that is fixed for the batch.
    pub fn seed(&self) -> u64 {
        u64::from_le_bytes(*self.salt.first_chunk().expect("the salt has 32 bytes"))
    }

    /// Returns random numbers for the current event. They derive from the leader's salt, which no agent knows when it
    /// signs.
    pub fn random(&self) -> Random {
        let seed = blake3::keyed_hash(&self.salt, &self.index.0.to_le_bytes());
        Random(u64::from_le_bytes(*seed.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }

    /// Counts accepted results, and returns the agent's total in this batch. Each agent's results are decided together.
    pub fn count_accepted(&mut self, agent: AgentId, count: u64) -> u64 {
        let (last_agent, before) = self.accepted;
        let total = if last_agent == agent { before + count } else { count };
        self.accepted = (agent, total);
        total
    }

    /// Records a cause of the current decision.
    pub fn because(&mut self, cause: impl Into<Option<EventIndex>>) {
        let Some(new_cause) = cause.into() else { return };
        // `cause` is the latest one. `causes` lists them all in order, but stays empty until there are two.
        let EventMetadata { cause, causes, .. } = &mut self.metadata;
        if let Some(first) = *cause
            && first != new_cause
            && causes.is_empty()
        {
            causes.push(first);
        }
        if !causes.is_empty()
            && let Err(position) = causes.binary_search(&new_cause)
        {
            causes.insert(position, new_cause);
        }
        *cause = (*cause).max(Some(new_cause));
    }

    /// Asserts that the batch's decisions have handled every urgent follow-up.
    ///
    /// # Panics
    /// If the decisions left a follow-up undone that cannot wait for the next batch.
    pub fn assert_settled(&self) {
        assert!(self.undecided.is_empty(), "a result must be decided in the batch that received it");
        assert!(self.unpaid.is_empty(), "an accepted result must be paid in the same batch");
        assert!(self.voided.is_empty(), "a voided result must lose its payment in the same batch");
        assert!(self.ended_leases.is_empty(), "a shard that lost its lease must be requeued in the same batch");
        assert!(self.lost_races.is_empty(), "an attempt that lost a race must be revoked in the same batch");
        assert!(self.chosen.is_empty(), "a chosen result must get its spot check in the same batch");
        assert!(self.forfeits.is_empty(), "an agent must forfeit its holdback in the batch of the verdict");
    }
}
