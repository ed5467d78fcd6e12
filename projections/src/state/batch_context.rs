//! What the facts of a turn leave for the decisions of the same turn.

use super::accounting::Entry;
use super::jobs::Failure;
use super::verification::DueSpotCheck;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::*;

/// Leases that ended without a result. Their shards must be requeued.
#[derive(Clone, Debug)]
pub(crate) struct EndedLease {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub reason: RequeueReason,
    pub reported: Option<ReportedFailure>,
    /// The event that ended the leases.
    pub ended: EventIndex,
}

/// An agent's words on why it could not do a shard.
#[derive(Clone, Debug)]
pub(crate) struct ReportedFailure {
    pub code: String,
    /// Log of the attempt. Empty in turns from before 2026-12-18.
    pub log: String,
}

/// A running attempt at a shard whose result came from another agent.
#[derive(Clone, Debug)]
pub(crate) struct RacedAttempt {
    pub agent: AgentId,
    pub lease: LeaseId,
    /// The `result.accepted` of the other one.
    pub accepted: EventIndex,
}

/// A job that must fail.
#[derive(Clone, Debug)]
pub(crate) struct PendingFailure {
    pub job: JobId,
    pub cause: EventIndex,
    pub failure: Failure,
}

/// Accepted results that are not paid yet.
#[derive(Clone, Debug)]
pub(crate) struct UnpaidResults {
    pub accepted: EventIndex,
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// [`Purpose::Rerun`] if the job has already paid for a result of these shards.
    pub purpose: Purpose,
    /// Charge for each result.
    pub rate: Rate,
}

/// A voided result whose payment must be taken back.
#[derive(Clone, Debug)]
pub(crate) struct VoidedResult {
    pub cause: EventIndex,
    pub agent: AgentId,
    pub lease: LeaseId,
}

/// What an event's bytes do not say, but folding it shows. Exports include it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventMetadata {
    pub project: Option<ProjectId>,
    /// The event's number among the project's events.
    pub seq: u64,
    /// The last event without which this decision would not have been taken.
    pub cause: Option<EventIndex>,
    /// All such events, ascending, if there are several.
    pub causes: Vec<EventIndex>,
    /// The entries of a transfer.
    pub entries: Vec<Entry>,
}

impl EventMetadata {
    fn add_cause(&mut self, cause: EventIndex) {
        match self.cause {
            None => self.cause = Some(cause),
            Some(one) if one == cause => {}
            Some(one) => {
                if self.causes.is_empty() {
                    self.causes.push(one);
                }
                if let Err(at) = self.causes.binary_search(&cause) {
                    self.causes.insert(at, cause);
                }
                self.cause = self.causes.last().copied();
            }
        }
    }
}

/// The running turn. Invariant: a function of the state at its start and the events since.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchContext {
    pub salt: [u8; 32],
    /// Version of the rules by which the turn is decided and applied: see [`RULES_VERSION`](crate::decide::POLICY).
    pub rules_version: RulesVersion,
    /// Position of the last event.
    pub index: EventIndex,
    /// Of the last event, while it is applied.
    pub metadata: EventMetadata,
    /// Results without an outcome: agent and position in its chain, in order of arrival.
    pub undecided: VecDeque<(AgentId, u64)>,
    /// The agent of the last accepted results, and how many of its results this turn accepted so far.
    pub accepted: (AgentId, u64),
    pub ended_leases: VecDeque<EndedLease>,
    pub raced: VecDeque<RacedAttempt>,
    /// The last `attempt.logged`, until the failure that it belongs to follows.
    pub logged: Option<(LeaseId, String)>,
    pub planned: Vec<JobId>,
    /// Jobs to cancel, with the position of the request.
    pub cancels: Vec<(EventIndex, JobCancelRequested)>,
    pub pending_failures: Vec<PendingFailure>,
    /// The last job with requeued shards, and the event that had ended their leases.
    pub requeued: Option<(JobId, EventIndex)>,
    pub reduced: Vec<JobId>,
    pub unpaid: VecDeque<UnpaidResults>,
    pub voided: VecDeque<VoidedResult>,
    /// Results that others must compute again.
    pub spot_checks_due: VecDeque<DueSpotCheck>,
    /// Audits with new results.
    pub answered: VecDeque<(JobId, ShardIndex)>,
    /// Agents whose earnings are not taken back yet, with the `agent.proven_wrong` or `agent.quarantined`.
    pub forfeits: VecDeque<(EventIndex, AgentId)>,
    /// Agents whose earlier earnings may be safe by a result that was confirmed in this turn.
    pub vouched: BTreeSet<AgentId>,
    /// Agents that failed too often, with the event that proved that others can do their last shard.
    pub failing: BTreeMap<AgentId, EventIndex>,
    /// Changes of standing that operators asked for.
    pub requested: Vec<(EventIndex, TrustLevelRequested)>,
    /// The last event that said something about an agent's honesty.
    pub trust_cause: Option<EventIndex>,
    /// The last `agent.proven_wrong`, and the shard whose result was wrong.
    pub convicted: Option<(EventIndex, ShardId)>,
    /// Whether the next turn may have decisions to take at once. Not in the log: true for a state that was only folded.
    pub leftover: bool,
    /// For each event: 32 free bytes, then its canonical bytes.
    bytes: Vec<u8>,
    /// Where the canonical bytes of each event are in `bytes`.
    spans: Vec<Range<usize>>,
}

const DIGEST_BYTES: usize = 32;

impl BatchContext {
    /// The context of a state that was read from a snapshot.
    pub fn after_snapshot() -> Self {
        BatchContext { leftover: true, ..BatchContext::default() }
    }

    /// Starts a turn behind event `index`. Keeps the allocations of the last one.
    pub fn begin(&mut self, salt: [u8; 32], rules_version: RulesVersion, index: EventIndex) {
        self.salt = salt;
        self.rules_version = rules_version;
        self.index = index;
        self.undecided.clear();
        self.accepted = (AgentId(0), 0);
        self.ended_leases.clear();
        self.raced.clear();
        self.logged = None;
        self.planned.clear();
        self.cancels.clear();
        self.pending_failures.clear();
        self.requeued = None;
        self.reduced.clear();
        self.unpaid.clear();
        self.voided.clear();
        self.spot_checks_due.clear();
        self.answered.clear();
        self.forfeits.clear();
        self.vouched.clear();
        self.failing.clear();
        self.requested.clear();
        self.trust_cause = None;
        self.convicted = None;
        self.leftover = false;
        self.end();
    }

    /// Removes the bytes and hashes of the events.
    pub fn end(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Adds the next event. `encoded`: its canonical bytes, if they are known.
    pub fn add(&mut self, event: &Event, encoded: Option<&[u8]>) {
        self.index = EventIndex(self.index.0 + 1);
        self.bytes.extend_from_slice(&[0; DIGEST_BYTES]);
        let start = self.bytes.len();
        match encoded {
            Some(bytes) => self.bytes.extend_from_slice(bytes),
            None => codec::append(event, &mut self.bytes),
        }
        self.spans.push(start..self.bytes.len());
    }

    /// Notes the project that the event belongs to.
    pub fn set_project(&mut self, project: ProjectId) {
        self.metadata.project = Some(project);
    }

    /// Counts accepted results; gives how many of the agent's results this turn accepted so far. An agent's results are decided
    /// one after another.
    pub fn count_accepted(&mut self, agent: AgentId, count: u64) -> u64 {
        let before = if self.accepted.0 == agent { self.accepted.1 } else { 0 };
        self.accepted = (agent, before + count);
        self.accepted.1
    }

    /// Notes an event that caused this decision.
    pub fn because(&mut self, cause: EventIndex) {
        self.metadata.add_cause(cause);
    }

    /// Canonical bytes of the last event.
    pub fn event(&self) -> &[u8] {
        self.spans.last().map_or(&[], |span| &self.bytes[span.clone()])
    }

    /// Canonical bytes of each event so far.
    pub fn events(&self) -> impl Iterator<Item = &[u8]> {
        self.spans.iter().map(|span| &self.bytes[span.clone()])
    }

    /// BLAKE3(previous ‖ canonical bytes of the last event). Uses the free bytes in front of the event, to hash without a copy.
    pub fn digest_after(&mut self, previous: &Digest) -> Digest {
        let span = self.spans.last().expect("an event is added before it is folded");
        let start = span.start - DIGEST_BYTES;
        self.bytes[start..span.start].copy_from_slice(&previous.0);
        Digest::of(&self.bytes[start..span.end])
    }

    /// # Panics
    /// If the decisions left out something that belongs to this turn: a bug in `decide`.
    pub fn assert_settled(&self) {
        assert!(self.undecided.is_empty(), "every result is accepted or refused in the turn that received it");
        assert!(self.ended_leases.is_empty(), "every shard that lost its lease is requeued in the same turn");
        assert!(self.raced.is_empty(), "every attempt ends in the turn that accepted another one's result");
        assert!(self.forfeits.is_empty(), "an agent loses its earnings in the turn of the verdict");
        assert!(self.unpaid.is_empty(), "every accepted result is paid in the same turn");
        assert!(self.voided.is_empty(), "every voided result loses its payment in the same turn");
        assert!(self.spot_checks_due.is_empty(), "every chosen result gets its audit in the same turn");
    }
}
