//! The hub's side of an agent session, as a sans-I/O state machine.
//!
//! [`HubSession::handle_live`] reconciles the open streams with the agent's full set of live leases. Individual events
//! are only a fast path: if any are missed, the next reconciliation corrects for them.

use crate::Now;
use crate::close::CloseCode;
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_DELIVERIES_MAX, BATCHES_IN_FLIGHT_MAX, HELD_BYTES_MAX, RETRY_MS_MAX, RETRY_MS_MIN,
};
use crate::message::{CancelReason, Signature};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Checks, Digest, EventIndex, FailureCode, LeaseId, LostReason, Place, RecordedResult, ResultOutcome};

/// A result and the outcome of the hub's structural checks on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery {
    pub lease: LeaseId,
    pub digest: Digest,
    pub bytes: Vec<u8>,
    pub checks: Checks,
    /// Where the node has stored the small logs and files that arrived with the result. `None` if there were none.
    pub place: Option<Place>,
    /// The digest of the assignment that the agent says it has computed. The node has already compared it with the
    /// digest of the assignment that it sent.
    pub question: Option<Digest>,
}

/// Correlates a submission with the leader's reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SubmissionId(pub u64);

/// A request to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Submission {
    Deliver(Vec<Delivery>),
    ReportFailed {
        lease: LeaseId,
        code: FailureCode,
        /// See [`crate::AgentToHub::Failed`].
        never_started: bool,
        /// The agent's error output, or the problem that the hub detected.
        log: String,
    },
    /// The final upload of a stopped task, which says where its logs and checkpoint are. It has not been validated yet.
    Salvaged {
        lease: LeaseId,
        result: Vec<u8>,
    },
    /// A signature that has already been verified.
    SignResults(Signature),
    Draining,
    AgentLost(LostReason),
}

/// The leader's reply to a submission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderReply {
    /// The reply to [`Submission::Deliver`], with one entry per result in the same order.
    Recorded(Vec<RecordedResult>),
    Committed,
    /// The submission was not applied or its outcome is unknown, so it must be resubmitted.
    Retry,
    /// The agent has a newer session.
    Stale,
    /// The agent was removed.
    AgentUnknown,
    /// The submission is invalid, and retrying will not help.
    Rejected,
}

/// An action that the caller must perform on the streams or the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Open a stream and send the assignment.
    Open(LeaseId),
    /// Send `Cancel` and finish the stream.
    Cancel { lease: LeaseId, reason: CancelReason },
    /// Send `Ack` and finish the stream.
    Ack { lease: LeaseId, position: u64, outcome: ResultOutcome },
    /// Send `FailureRecorded` and finish the stream.
    FailureRecorded { lease: LeaseId },
    /// Send `SalvageAck` on the control stream.
    SalvageAck { lease: LeaseId },
    /// Send `SignatureRejected` on the control stream.
    SignatureRejected { position: u64 },
    /// Close the connection. This is always the last action.
    Close(CloseCode),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The stream is open or being opened.
    Open,
    /// A result or failure has arrived and is waiting for the leader's reply.
    Submitted,
}

/// An agent session on the node that the agent is connected to.
///
/// Invariant: a lease has at most one stream. Once its result has arrived, the lease is never cancelled: either the
/// result is acknowledged or the session closes.
#[derive(Clone, Debug)]
pub struct HubSession {
    /// The last event covered by the most recent [`HubSession::handle_live`].
    as_of: EventIndex,
    attempts: BTreeMap<LeaseId, Phase>,
    actions: VecDeque<Action>,
    deliveries: VecDeque<Delivery>,
    /// Total size of the results waiting for the leader.
    held_bytes: usize,
    others: VecDeque<Submission>,
    /// The leases of the stopped tasks whose final uploads are waiting for the leader's reply.
    salvages: BTreeSet<LeaseId>,
    signature: Option<Signature>,
    /// The agent has asked to drain. Repeated requests are ignored.
    draining: bool,
    leaving: bool,
    in_flight: BTreeMap<SubmissionId, Submission>,
    batches_in_flight: usize,
    signature_in_flight: bool,
    next: u64,
    retry_at: Now,
    retry_ms: u64,
    closed: bool,
}

impl HubSession {
    /// Creates a session with no leases. Call [`HubSession::handle_live`] next.
    #[allow(clippy::new_without_default, reason = "a session is never a default of anything")]
    pub fn new() -> Self {
        HubSession {
            as_of: EventIndex(0),
            attempts: BTreeMap::new(),
            actions: VecDeque::new(),
            deliveries: VecDeque::new(),
            held_bytes: 0,
            others: VecDeque::new(),
            salvages: BTreeSet::new(),
            signature: None,
            draining: false,
            leaving: false,
            in_flight: BTreeMap::new(),
            batches_in_flight: 0,
            signature_in_flight: false,
            next: 0,
            retry_at: Now(0),
            retry_ms: RETRY_MS_MIN,
            closed: false,
        }
    }

    /// Opens and cancels streams to match the leases that are live as of event `as_of`.
    pub fn handle_live(&mut self, as_of: EventIndex, live: impl IntoIterator<Item = LeaseId>) {
        if as_of < self.as_of {
            return;
        }
        self.as_of = as_of;
        let live: BTreeSet<LeaseId> = live.into_iter().collect();
        let open = self.attempts.iter().filter(|(_, phase)| **phase == Phase::Open).map(|(lease, _)| *lease);
        let gone: Vec<LeaseId> = open.filter(|lease| !live.contains(lease)).collect();
        for lease in gone {
            self.cancel(lease, CancelReason::Ended);
        }
        // `open` skips the leases that already have an attempt.
        for lease in live {
            self.open(lease);
        }
    }

    /// Handles the `shard.assigned` event at `index`.
    pub fn handle_assigned(&mut self, index: EventIndex, lease: LeaseId) {
        if index > self.as_of {
            self.open(lease);
        }
    }

    /// Handles the `lease.expired` or `lease.revoked` event at `index`.
    pub fn handle_ended(&mut self, index: EventIndex, lease: LeaseId, reason: CancelReason) {
        if index > self.as_of {
            self.cancel(lease, reason);
        }
    }

    /// Handles a result. Returns `false` if the lease is no longer live.
    pub fn handle_result(&mut self, delivery: Delivery) -> bool {
        match self.attempts.get_mut(&delivery.lease) {
            Some(phase @ Phase::Open) => {
                *phase = Phase::Submitted;
                self.held_bytes += delivery.bytes.len();
                self.deliveries.push_back(delivery);
                true
            }
            Some(Phase::Submitted) | None => false,
        }
    }

    /// Handles a failure report or a broken stream. `log` is the agent's error output or the problem that the hub
    /// detected. Returns `false` if the lease is no longer live.
    pub fn handle_failed(&mut self, lease: LeaseId, code: FailureCode, never_started: bool, log: String) -> bool {
        match self.attempts.get_mut(&lease) {
            Some(phase @ Phase::Open) => {
                *phase = Phase::Submitted;
                self.others.push_back(Submission::ReportFailed { lease, code, never_started, log });
                true
            }
            Some(Phase::Submitted) | None => false,
        }
    }

    /// Handles the final upload of a stopped task, which the hub must still be expecting. Repetitions are ignored until
    /// the leader has replied.
    pub fn handle_salvaged(&mut self, lease: LeaseId, result: Vec<u8>) {
        if self.salvages.insert(lease) {
            self.others.push_back(Submission::Salvaged { lease, result });
        }
    }

    /// Handles a verified signature, which supersedes any queued one for an earlier position.
    pub fn handle_signature(&mut self, signature: Signature) {
        if self.signature.as_ref().is_none_or(|waiting| waiting.upto < signature.upto) {
            self.signature = Some(signature);
        }
    }

    /// Handles the agent's request to receive no more work.
    pub fn handle_draining(&mut self) {
        if !self.draining {
            self.draining = true;
            self.others.push_back(Submission::Draining);
        }
    }

    /// Handles the agent's departure, which takes effect once everything it sent is committed.
    pub fn handle_leaving(&mut self) {
        self.leaving = true;
    }

    /// Handles a lost connection. Unsubmitted results are dropped, because the agent will resend them.
    pub fn handle_disconnected(&mut self, reason: LostReason) {
        self.attempts.clear();
        self.actions.clear();
        self.deliveries.clear();
        self.others.clear();
        self.salvages.clear();
        self.signature = None;
        self.leaving = false;
        // Reopen the session: a closed one submits nothing, but the leader still has to learn that the agent is lost.
        self.closed = false;
        self.retry_at = Now(0);
        self.others.push_back(Submission::AgentLost(reason));
    }

    /// Whether more results may be read. Applies backpressure while too many bytes are waiting for the leader.
    pub fn has_room(&self) -> bool {
        self.held_bytes < HELD_BYTES_MAX
    }

    /// Whether the attempt is neither cancelled nor acknowledged.
    pub fn holds(&self, lease: LeaseId) -> bool {
        self.attempts.contains_key(&lease)
    }

    /// Whether nothing is waiting for the leader.
    pub fn has_no_pending_submissions(&self) -> bool {
        self.in_flight.is_empty() && self.deliveries.is_empty() && self.others.is_empty() && self.signature.is_none()
    }

    /// Returns the next action for the caller to perform.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When to call [`HubSession::poll_submission`] next, unless another event arrives first.
    pub fn retry_time(&self) -> Option<Now> {
        let has_queued = !self.deliveries.is_empty() || !self.others.is_empty() || self.signature.is_some();
        if has_queued && !self.closed && self.retry_at > Now(0) { Some(self.retry_at) } else { None }
    }

    /// Whether the session has no live leases and no pending work.
    pub fn is_idle(&self) -> bool {
        self.attempts.is_empty() && self.actions.is_empty() && self.has_no_pending_submissions()
    }

    /// Frees the buffers of an idle session.
    pub fn release_memory(&mut self) {
        // An empty `BTreeMap` may still hold an allocated node.
        self.attempts = BTreeMap::new();
        self.in_flight = BTreeMap::new();
        self.actions = VecDeque::new();
        self.deliveries = VecDeque::new();
        self.others = VecDeque::new();
    }

    /// Returns the next request to send to the leader.
    pub fn poll_submission(&mut self, now: Now) -> Option<(SubmissionId, Submission)> {
        if self.closed || now < self.retry_at {
            return None;
        }
        // Clear the timer so that it does not fire again immediately.
        self.retry_at = Now(0);
        let submission = self.next_submission()?;
        match &submission {
            Submission::Deliver(_) => self.batches_in_flight += 1,
            Submission::SignResults(_) => self.signature_in_flight = true,
            _ => {}
        }
        let id = SubmissionId(self.next);
        self.next += 1;
        self.in_flight.insert(id, submission.clone());
        Some((id, submission))
    }

    /// Takes the most urgent submission: a signature, then other requests, then results, and last the agent's
    /// departure.
    fn next_submission(&mut self) -> Option<Submission> {
        if !self.signature_in_flight
            && let Some(signature) = self.signature.take()
        {
            return Some(Submission::SignResults(signature));
        }
        if let Some(other) = self.others.pop_front() {
            return Some(other);
        }
        if !self.deliveries.is_empty() && self.batches_in_flight < BATCHES_IN_FLIGHT_MAX {
            return Some(Submission::Deliver(self.next_batch()));
        }
        if self.leaving && self.has_no_pending_submissions() {
            self.leaving = false;
            return Some(Submission::AgentLost(LostReason::Left));
        }
        None
    }

    /// Takes as many waiting results as fit in one request. The first is taken whatever its size.
    fn next_batch(&mut self) -> Vec<Delivery> {
        let mut batch = Vec::with_capacity(self.deliveries.len().min(BATCH_DELIVERIES_MAX));
        let mut bytes = 0;
        while let Some(next) = self.deliveries.front() {
            bytes += next.bytes.len();
            if batch.len() == BATCH_DELIVERIES_MAX || (!batch.is_empty() && bytes > BATCH_BYTES_MAX) {
                break;
            }
            batch.extend(self.deliveries.pop_front());
        }
        batch
    }

    /// Handles the leader's reply. Pass [`LeaderReply::Retry`] if none arrived.
    ///
    /// # Panics
    /// If the submission is not in flight, or the reply does not match it.
    pub fn handle_reply(&mut self, id: SubmissionId, reply: LeaderReply, now: Now) {
        let submission = self.in_flight.remove(&id).expect("reply to an unknown submission");
        match &submission {
            Submission::Deliver(_) => self.batches_in_flight -= 1,
            Submission::SignResults(_) => self.signature_in_flight = false,
            _ => {}
        }
        if !matches!(reply, LeaderReply::Retry) {
            self.retry_at = Now(0);
            self.retry_ms = RETRY_MS_MIN;
        }
        match reply {
            LeaderReply::Retry => self.submit_again(submission, now),
            LeaderReply::Stale if matches!(submission, Submission::AgentLost(_)) => self.close(CloseCode::Done),
            LeaderReply::Stale => self.close(CloseCode::Rejoin),
            LeaderReply::AgentUnknown => self.close(CloseCode::Unknown),
            LeaderReply::Recorded(recorded) => {
                let Submission::Deliver(batch) = submission else { panic!("`Recorded` in reply to a non-delivery") };
                self.acknowledge(&batch, &recorded);
            }
            LeaderReply::Committed => match submission {
                Submission::Salvaged { lease, .. } => self.acknowledge_salvage(lease),
                Submission::ReportFailed { lease, .. } => self.acknowledge_failure(lease),
                Submission::AgentLost(_) => self.close(CloseCode::Done),
                Submission::SignResults(_) | Submission::Draining => {}
                Submission::Deliver(_) => panic!("`Committed` in reply to a delivery"),
            },
            LeaderReply::Rejected => match submission {
                // The leader rejected the failure report because the lease has already ended. Acknowledge the report
                // anyway, so that the agent forgets the attempt.
                Submission::ReportFailed { lease, .. } => self.acknowledge_failure(lease),
                Submission::Salvaged { lease, .. } => self.acknowledge_salvage(lease),
                Submission::SignResults(signature) => {
                    self.actions.push_back(Action::SignatureRejected { position: signature.upto })
                }
                Submission::Draining => {}
                Submission::AgentLost(_) => self.close(CloseCode::Done),
                Submission::Deliver(_) => self.close(CloseCode::Protocol),
            },
        }
    }

    /// Queues an `Ack` for each result that the leader has recorded, if the session still has its attempt.
    fn acknowledge(&mut self, batch: &[Delivery], recorded: &[RecordedResult]) {
        assert_eq!(batch.len(), recorded.len(), "every delivery must be recorded");
        for (delivery, recorded) in batch.iter().zip(recorded) {
            assert_eq!(delivery.lease, recorded.lease, "deliveries must be recorded in order");
            self.held_bytes = self.held_bytes.saturating_sub(delivery.bytes.len());
            if self.attempts.remove(&recorded.lease).is_some() {
                let RecordedResult { lease, position, outcome } = *recorded;
                self.actions.push_back(Action::Ack { lease, position, outcome });
            }
        }
    }

    fn acknowledge_failure(&mut self, lease: LeaseId) {
        if self.attempts.remove(&lease).is_some() {
            self.actions.push_back(Action::FailureRecorded { lease });
        }
    }

    fn acknowledge_salvage(&mut self, lease: LeaseId) {
        if self.salvages.remove(&lease) {
            self.actions.push_back(Action::SalvageAck { lease });
        }
    }

    /// Puts a submission back at the front of its queue, and doubles the backoff.
    fn submit_again(&mut self, submission: Submission, now: Now) {
        // `Now(0)` would mean that no retry is scheduled.
        self.retry_at = now.plus(self.retry_ms).max(Now(1));
        self.retry_ms = (self.retry_ms * 2).min(RETRY_MS_MAX);
        match submission {
            Submission::Deliver(batch) => {
                for delivery in
                    batch.into_iter().rev().filter(|undelivered| self.attempts.contains_key(&undelivered.lease))
                {
                    self.deliveries.push_front(delivery);
                }
            }
            Submission::SignResults(signature) => self.handle_signature(signature),
            other => self.others.push_front(other),
        }
    }

    /// Queues the opening of a lease's stream, unless it has one or the session is closed.
    fn open(&mut self, lease: LeaseId) {
        if !self.closed && !self.attempts.contains_key(&lease) {
            self.attempts.insert(lease, Phase::Open);
            self.actions.push_back(Action::Open(lease));
        }
    }

    /// Cancels an attempt, unless its result or failure has already arrived.
    fn cancel(&mut self, lease: LeaseId, reason: CancelReason) {
        if self.attempts.get(&lease) == Some(&Phase::Open) {
            self.attempts.remove(&lease);
            self.actions.push_back(Action::Cancel { lease, reason });
        }
    }

    fn close(&mut self, code: CloseCode) {
        if !self.closed {
            self.closed = true;
            self.actions.push_back(Action::Close(code));
        }
    }
}

#[cfg(test)]
mod tests;
