//! Each agent's hash chain of results, and the results that are waiting for the agent's signature.
//!
//! An audit must be able to prove which agent delivered a result, so agents sign their results. A signature per result
//! would be too expensive for shards that take milliseconds. Instead, the agent and the hub both number the agent's
//! results from 1, across all jobs, and hash each result into a chain. The new *head* of the chain is the hash of the
//! previous head, the lease, the result's digest and the digest of the assignment. One signature of the head at some
//! position therefore covers all results up to that position.
//!
//! The hub accepts and pays for a result without waiting for the signature, so that the agent's lease ends at once. The
//! result then stays here as an [`UnsignedResult`] until a signature covers it:
//!
//! 1. [`ResultChains::append`] adds the result at the next position. The same event batch gives it an [`Outcome`]. A
//!    rejected result keeps its position, because the agent has already hashed the result into its own chain.
//! 2. The agent signs a position and the head at that position. The dispatcher verifies the signature, and admission
//!    checks that the position is unsigned and that the hub has the same head there.
//! 3. [`ResultChains::sign`] removes the covered results. The pay for the accepted ones moves into the holdback, and
//!    those of built-in kinds are folded into their accumulators, unless they are spot checks or the job has finished.
//!
//! An accepted result that is not signed in time is *voided*: its payment is reversed and, if its job is unfinished,
//! its shard runs again. The time allowed is [`SIGNATURE_WAIT`] (20 s) from the result's arrival or, if that is longer,
//! the time that the lease would survive a disconnect (at most 10 minutes). It runs on the lease clock, which stops
//! during outages of the hub. A voided task or spot check is not requeued. A task's outcome is final once it is
//! accepted, so the task only loses its payment, whereas a spot check's answer counts only once it is signed.
//!
//! # Example
//!
//! Agent A has signed its chain up to position 10, and works on short shards of a built-in kind.
//!
//! 1. At 0 s, A delivers shards 4 and 5, which get positions 11 and 12. Both are accepted, with a deadline of 20 s.
//! 2. At 3 s, A delivers shard 6, whose lease has ended, and shard 7. Position 13 is rejected, and has no deadline to
//!    meet. Position 14 is accepted, with a deadline of 23 s.
//! 3. At 5 s, A signs position 12. Shards 4 and 5 are folded, and A's earliest deadline is now 23 s.
//! 4. At 23 s, A has signed nothing more. Position 14 is voided, its payment is reversed, and shard 7 is requeued.
//! 5. At 30 s, A signs position 14. The signature is admitted and removes positions 13 and 14, but revives neither.
//!
//! # Invariants
//!
//! * Positions are consecutive, and the head covers every received result, whatever its outcome.
//! * Results are decided in order of arrival, each exactly once, in the batch that received them.
//! * An agent has at most [`UNSIGNED_COUNT_MAX`] (4,096) unsigned results, including rejected and voided ones. A
//!   delivery that would exceed the limit is not admitted, and does not enter the chain.
//! * A result's bytes are kept only while the result may still be folded.
//! * The deadline index lists exactly the agents with accepted, unsigned results, each by its earliest deadline.

use crate::adapter::TaskAdapter;
use crate::cluster::{Deadline, Now};
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Index;
use forge_event::{
    AgentId, Checks, Digest, DurationMs, EventIndex, JobId, LeaseId, PaidResults, ResultOutcome, ResultReceived,
    ResultRejection, ResultsSigned, TransferId, signing,
};
use serde::{Deserialize, Serialize};

/// How long an accepted result may remain unsigned before it is voided, unless its lease had a longer grace period.
///
/// The grace period is how long a disconnected agent keeps a lease. It starts only once the hub has noticed the silent
/// connection, whereas this wait starts when the result arrives. For short shards, this wait is longer than noticing
/// the silence and the grace period together. That gives the hub time to notice an outage of its own, and to pause all
/// deadlines, before any result is voided.
pub const SIGNATURE_WAIT: DurationMs = DurationMs(20_000);
/// Maximum number of unsigned results per agent.
pub const UNSIGNED_COUNT_MAX: u64 = 4096;

/// The decision about a received result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Outcome {
    /// The result has been received, but not yet accepted or rejected. This state lasts only until the decisions of the
    /// same event batch have been made.
    Undecided,
    Accepted,
    /// Accepted as a spot check of another agent's result. The agent is paid, but the result is not merged into the
    /// job's aggregate.
    AcceptedSpotCheck,
    /// Accepted as the outcome of tasks, which is final immediately. Only the payment depends on the signature.
    AcceptedTasks,
    Rejected(ResultRejection),
    /// Accepted, but then not signed in time.
    Voided,
}

impl Outcome {
    /// Returns whether the result was accepted, as work or as a spot check.
    pub fn is_accepted(self) -> bool {
        matches!(self, Outcome::Accepted | Outcome::AcceptedSpotCheck | Outcome::AcceptedTasks)
    }

    /// Returns the outcome as it is reported to the agent.
    pub fn reported(self) -> ResultOutcome {
        match self {
            Outcome::Accepted | Outcome::AcceptedSpotCheck | Outcome::AcceptedTasks | Outcome::Undecided => {
                ResultOutcome::Accepted
            }
            Outcome::Rejected(code) => ResultOutcome::Rejected(code),
            Outcome::Voided => ResultOutcome::Voided,
        }
    }
}

/// A result that its agent has not signed yet.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct UnsignedResult {
    pub lease: LeaseId,
    pub digest: Digest,
    /// The bytes of the result, kept only while the result may still be merged into the job's aggregate. If the result
    /// has an attachment (small logs and files), the bytes include where the attachment is stored.
    #[serde(serialize_with = "forge_event::byte_string::optional")]
    pub inline: Option<Arc<[u8]>>,
    pub checks: Checks,
    /// The `result.received` event.
    pub received: EventIndex,
    /// The time by which the agent must sign the result. Otherwise the result is voided, and its payment is reversed.
    pub deadline: Deadline,
    /// The value of the agent's hash chain after this result was hashed into it. The agent signs this value.
    pub chain: [u8; 32],
    pub outcome: Outcome,
    /// The `credit.accrued` transfer that pays for the result.
    pub accrual: Option<TransferId>,
}

/// The hash chain over all results of one agent, which are numbered from 1, and the results that the agent has not
/// signed yet.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ResultChain {
    /// The position of the last signed result.
    pub signed: u64,
    /// The current value of the hash chain, which covers all of the agent's results so far.
    pub head: [u8; 32],
    unsigned: VecDeque<UnsignedResult>,
    /// The earliest deadline of an accepted result in `unsigned`.
    deadline: Option<Deadline>,
}

impl ResultChain {
    /// Returns the position of the last result.
    pub fn position(&self) -> u64 {
        self.signed + self.unsigned_count()
    }

    /// Returns the number of results that the agent has not signed yet.
    pub fn unsigned_count(&self) -> u64 {
        self.unsigned.len() as u64
    }

    /// Returns the unsigned result at a position.
    pub fn get(&self, position: u64) -> Option<&UnsignedResult> {
        self.unsigned.get(self.offset(position)?)
    }

    /// Returns the unsigned results with their positions, oldest first.
    pub fn unsigned(&self) -> impl Iterator<Item = (u64, &UnsignedResult)> {
        (self.signed + 1..).zip(&self.unsigned)
    }

    /// Returns the unsigned results starting at a position.
    pub(crate) fn unsigned_from(&self, position: u64) -> impl Iterator<Item = &UnsignedResult> {
        self.unsigned.range(self.offset(position).unwrap_or(0)..)
    }

    /// Returns the unsigned results that were accepted, with their positions, oldest first.
    pub(crate) fn accepted(&self) -> impl Iterator<Item = (u64, &UnsignedResult)> {
        self.unsigned().filter(|(_, result)| result.outcome.is_accepted())
    }

    /// Converts a position in the chain to an index into `unsigned`. Returns `None` for a signed result.
    fn offset(&self, position: u64) -> Option<usize> {
        usize::try_from(position.checked_sub(self.signed + 1)?).ok()
    }

    fn result_mut(&mut self, position: u64) -> &mut UnsignedResult {
        self.offset(position).and_then(|index| self.unsigned.get_mut(index)).expect("the result is unsigned")
    }
}

/// The result chains of all agents.
///
/// There is one queue per agent. A single map keyed by agent and position would move whole chunks on every delivery.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct ResultChains {
    chains: CowMap<AgentId, Arc<ResultChain>>,
    /// Agents by [`ResultChain::deadline`].
    deadlines: CowSet<(Deadline, AgentId)>,
    #[serde(skip)]
    pending_work: PendingWork,
}

impl_root!(ResultChains { chains, deadlines } except pending_work);

/// What the current batch has to decide about results.
#[derive(Clone, Debug, Default)]
struct PendingWork {
    undecided: VecDeque<(AgentId, u64)>,
    /// Voided results whose payment has to be reversed, with the events that voided them.
    voided: BTreeMap<(AgentId, LeaseId), EventIndex>,
}

static EMPTY: ResultChain = ResultChain { signed: 0, head: signing::START, unsigned: VecDeque::new(), deadline: None };

impl Index<AgentId> for ResultChains {
    type Output = ResultChain;

    fn index(&self, agent: AgentId) -> &ResultChain {
        self.chains.get(&agent).map_or(&EMPTY, |chain| chain)
    }
}

impl ResultChains {
    /// Returns the agents that have accepted results to sign, most urgent first.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = (Deadline, AgentId)> {
        self.deadlines.iter().copied()
    }

    /// Returns a job's accepted results that their agents have not signed yet. Results of spot checks and of tasks are
    /// left out.
    pub fn awaiting_signature(&self, job: JobId) -> impl Iterator<Item = &UnsignedResult> {
        let results = self.deadlines().flat_map(|(_, agent)| &self[agent].unsigned);
        results.filter(move |result| result.lease.job == job && result.outcome == Outcome::Accepted)
    }

    /// Returns the results that have no outcome yet, as agent and chain position, in order of arrival.
    pub(crate) fn undecided(&self) -> &VecDeque<(AgentId, u64)> {
        &self.pending_work.undecided
    }

    pub(crate) fn clear_pending_work(&mut self) {
        // The queue keeps its buffer, which nearly every batch needs.
        self.pending_work.undecided.clear();
        self.pending_work.voided.clear();
    }

    pub(crate) fn assert_settled(&self) {
        assert!(self.pending_work.undecided.is_empty(), "a result must be decided in the batch that received it");
        assert!(self.pending_work.voided.is_empty(), "a voided result must lose its payment in the same batch");
    }

    fn chain_mut(&mut self, agent: AgentId) -> &mut ResultChain {
        Arc::make_mut(self.chains.get_or_insert_with(agent, || Arc::new(EMPTY.clone())))
    }

    /// Adds one undecided result per shard to the agent's chain. The agent has until `deadline` to sign them.
    ///
    /// `tasks` is the adapter of the job, if the job runs the client's own programs.
    pub(crate) fn append(&mut self, e: &ResultReceived, tasks: Option<&dyn TaskAdapter>, deadline: Deadline, now: Now) {
        // The decisions of this batch take the results from this queue, and accept or reject each.
        self.pending_work
            .undecided
            .extend((e.position..e.position + e.shards.count()).map(|position| (e.agent, position)));
        let chain = self.chain_mut(e.agent);
        // A run is one result that the next `run.count` shards all have.
        let mut shards = e.shards.iter();
        for run in &e.results {
            // A task's result can have an attachment (small logs and files), which is stored in a blob. Write the
            // attachment's `place` into the bytes that are kept.
            let inline: Option<Arc<[u8]>> = match (run.inline.as_deref(), run.place.zip(tasks)) {
                (Some(result), Some((place, tasks))) => Some(tasks.place(result, place).into()),
                (result, _) => result.map(Into::into),
            };
            for shard in shards.by_ref().take(run.count as usize) {
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                // `run.question` is the digest of the assignment.
                chain.head = signing::extend(&chain.head, lease, &run.digest, run.question);
                chain.unsigned.push_back(UnsignedResult {
                    lease,
                    digest: run.digest,
                    inline: inline.clone(),
                    checks: e.checks,
                    received: now.index,
                    deadline,
                    chain: chain.head,
                    outcome: Outcome::Undecided,
                    accrual: None,
                });
            }
        }
    }

    /// Sets the outcome of the `count` oldest undecided results, and returns the event that received them.
    ///
    /// The results must all come from one delivery by `agent`, and so have the same deadline. `first_lease` is the
    /// lease of the oldest one, and serves only to check that the caller has the right results.
    pub(crate) fn decide(&mut self, agent: AgentId, first_lease: LeaseId, count: u64, outcome: Outcome) -> EventIndex {
        // The drain removes all `count` entries, although only the first is read.
        let (sender, first) =
            self.pending_work.undecided.drain(..count as usize).next().expect("only results of this batch are decided");
        let chain = self.chain_mut(agent);
        let is_next = sender == agent && chain.get(first).is_some_and(|result| result.lease == first_lease);
        assert!(is_next, "results must be decided in order of arrival");
        for position in first..first + count {
            let result = chain.result_mut(position);
            assert!(result.outcome == Outcome::Undecided, "a result must be decided only once");
            result.outcome = outcome;
            // Only a plain `Accepted` result is folded later, so the bytes of any other can be dropped.
            if outcome != Outcome::Accepted {
                result.inline = None;
            }
        }
        let UnsignedResult { received, deadline, .. } = *chain.result_mut(first);
        // The agent's deadline for signing is the earliest one among its accepted results.
        if outcome.is_accepted() && chain.deadline.is_none_or(|earliest| deadline < earliest) {
            if let Some(later) = chain.deadline.replace(deadline) {
                self.deadlines.remove(&(later, agent));
            }
            self.deadlines.insert((deadline, agent));
        }
        received
    }

    /// Links results that were accepted in the current batch to `accrual`, the transfer of credits that pays for them.
    /// Signing or voiding a result later finds the payment through that link.
    pub(crate) fn mark_paid(&mut self, job: JobId, paid: &PaidResults, accrual: TransferId) {
        // The results have just arrived, so they are near the end of the queue.
        let newest_first = self.chain_mut(paid.agent).unsigned.iter_mut().rev();
        let unpaid = newest_first.filter(|result| {
            result.lease.job == job
                && result.lease.attempt == paid.attempt
                && paid.shards.contains(result.lease.shard)
                && result.outcome.is_accepted()
                && result.accrual.is_none()
        });
        for result in unpaid.take(paid.shards.count() as usize) {
            result.accrual = Some(accrual);
        }
    }

    /// Keeps a job's unsigned results from being merged once they are signed. They are still paid for, like the answers
    /// to spot checks that have been closed.
    pub(crate) fn disregard(&mut self, job: JobId) {
        for agent in Vec::from_iter(self.deadlines().map(|(_, agent)| agent)) {
            let is_due = |result: &UnsignedResult| result.lease.job == job && result.outcome == Outcome::Accepted;
            if self[agent].unsigned.iter().any(is_due) {
                let results = self.chain_mut(agent).unsigned.iter_mut().filter(|result| is_due(result));
                results.for_each(|result| result.outcome = Outcome::AcceptedSpotCheck);
            }
        }
    }

    /// Voids an accepted result, and returns the event that received it.
    pub(crate) fn void(&mut self, agent: AgentId, position: u64) -> EventIndex {
        let result = self.chain_mut(agent).result_mut(position);
        // Clear the link to the payment. Voiding already removes the result from the payment's count of unsigned
        // results, and a late signature must not remove it again.
        result.outcome = Outcome::Voided;
        result.inline = None;
        result.accrual = None;
        result.received
    }

    /// Voids a result like [`ResultChains::void`], when the event `requeued` puts its shard back into the queue. Also
    /// remembers the result, so that a later event of the same batch reverses its payment.
    pub(crate) fn void_requeued(&mut self, agent: AgentId, position: u64, requeued: EventIndex) -> EventIndex {
        let lease = self.chain_mut(agent).result_mut(position).lease;
        self.pending_work.voided.insert((agent, lease), requeued);
        self.void(agent, position)
    }

    /// Records that the payment for a voided result has been reversed. Returns the event that requeued the result's
    /// shard, or `None` if the shard was not requeued.
    pub(crate) fn take_voided(&mut self, agent: AgentId, lease: LeaseId) -> Option<EventIndex> {
        self.pending_work.voided.remove(&(agent, lease))
    }

    /// Removes and returns the results that a signature covers, oldest first.
    ///
    /// A signature covers all unsigned results up to and including position `e.upto`.
    pub(crate) fn sign(&mut self, e: &ResultsSigned) -> Vec<UnsignedResult> {
        let chain = self.chain_mut(e.agent);
        let count = (e.upto - chain.signed) as usize;
        chain.signed = e.upto;
        // Taking the whole queue frees its allocation, which matters because most agents are idle most of the time.
        let signed = if count == chain.unsigned.len() {
            core::mem::take(&mut chain.unsigned).into()
        } else {
            chain.unsigned.drain(..count).collect()
        };
        // The earliest deadline may have been that of a result which is now signed.
        self.refresh_deadline(e.agent);
        signed
    }

    /// Drops the chain of an agent that has no accepted results left to sign.
    pub(crate) fn forget(&mut self, agent: AgentId) {
        self.chains.remove(&agent);
    }

    /// Recomputes when an agent must have signed its accepted results. Call it after voiding results.
    pub(crate) fn refresh_deadline(&mut self, agent: AgentId) {
        let deadline = self[agent].accepted().map(|(_, result)| result.deadline).min();
        if let Some(old) = core::mem::replace(&mut self.chain_mut(agent).deadline, deadline) {
            self.deadlines.remove(&(old, agent));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, agent));
        }
    }
}
