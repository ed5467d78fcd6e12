//! Each agent's hash chain of results.
//!
//! An agent signs the head of its chain, which covers all results up to that point. Only signed results count: an
//! accepted result that is not signed in time is voided, and its shard is run again.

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
/// A grace period starts only once the hub has noticed a silent connection, but this time starts with the result. For
/// short shards it exceeds the two together, which gives the hub time to notice its own outage and pause the clock.
pub const SIGNATURE_WAIT: DurationMs = DurationMs(20_000);
/// Maximum number of unsigned results per agent.
pub const UNSIGNED_COUNT_MAX: u64 = 4096;

/// The decision about a received result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Outcome {
    /// Seen only within a batch, between its facts and its decisions.
    Undecided,
    Accepted,
    /// Accepted as a spot check of another agent's result. It is paid for but not folded.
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
    /// The result itself, kept only while it may still be folded. It names the place of its attachment.
    #[serde(serialize_with = "forge_event::byte_string::optional")]
    pub inline: Option<Arc<[u8]>>,
    pub checks: Checks,
    /// The `result.received` event.
    pub received: EventIndex,
    /// When the result is voided unless its agent has signed it.
    pub deadline: Deadline,
    /// The head of the chain after this result.
    pub chain: [u8; 32],
    pub outcome: Outcome,
    /// The `credit.accrued` transfer that pays for the result.
    pub accrual: Option<TransferId>,
}

/// One agent's results, numbered from 1.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ResultChain {
    /// The position of the last signed result.
    pub signed: u64,
    /// The hash over all results.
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
    notes: Notes,
}

impl_root!(ResultChains { chains, deadlines } except notes);

/// What the current batch has to decide about results.
#[derive(Clone, Debug, Default)]
struct Notes {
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

    /// Returns all unsigned results of a job that were accepted as work.
    pub fn awaiting_signature(&self, job: JobId) -> impl Iterator<Item = &UnsignedResult> {
        let results = self.deadlines().flat_map(|(_, agent)| &self[agent].unsigned);
        results.filter(move |result| result.lease.job == job && result.outcome == Outcome::Accepted)
    }

    /// Returns the results that have no outcome yet, as agent and chain position, in order of arrival.
    pub(crate) fn undecided(&self) -> &VecDeque<(AgentId, u64)> {
        &self.notes.undecided
    }

    pub(crate) fn clear_notes(&mut self) {
        // The queue keeps its buffer, which nearly every batch needs.
        self.notes.undecided.clear();
        self.notes.voided.clear();
    }

    pub(crate) fn assert_settled(&self) {
        assert!(self.notes.undecided.is_empty(), "a result must be decided in the batch that received it");
        assert!(self.notes.voided.is_empty(), "a voided result must lose its payment in the same batch");
    }

    fn chain_mut(&mut self, agent: AgentId) -> &mut ResultChain {
        Arc::make_mut(self.chains.get_or_insert_with(agent, || Arc::new(EMPTY.clone())))
    }

    /// Adds one undecided result per shard to the agent's chain. The agent has until `deadline` to sign them.
    ///
    /// `tasks` is the adapter of the job, if that has tasks.
    pub(crate) fn append(&mut self, e: &ResultReceived, tasks: Option<&dyn TaskAdapter>, deadline: Deadline, now: Now) {
        self.notes.undecided.extend((e.position..e.position + e.shards.count()).map(|position| (e.agent, position)));
        let chain = self.chain_mut(e.agent);
        // A run is one result that the next `run.count` shards all have.
        let mut shards = e.shards.iter();
        for run in &e.results {
            let inline: Option<Arc<[u8]>> = match (run.inline.as_deref(), run.place.zip(tasks)) {
                (Some(result), Some((place, tasks))) => Some(tasks.place(result, place).into()),
                (result, _) => result.map(Into::into),
            };
            for shard in shards.by_ref().take(run.count as usize) {
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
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
    pub(crate) fn decide(&mut self, agent: AgentId, first_lease: LeaseId, count: u64, outcome: Outcome) -> EventIndex {
        // The drain removes all `count` entries, although only the first is read.
        let (sender, first) =
            self.notes.undecided.drain(..count as usize).next().expect("only results of this batch are decided");
        let chain = self.chain_mut(agent);
        let is_next = sender == agent && chain.get(first).is_some_and(|result| result.lease == first_lease);
        assert!(is_next, "results must be decided in order of arrival");
        for position in first..first + count {
            let result = chain.result_mut(position);
            assert!(result.outcome == Outcome::Undecided, "a result must be decided only once");
            result.outcome = outcome;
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

    /// Records which accrual pays for some results that were accepted in the current batch.
    pub(crate) fn mark_paid(&mut self, job: JobId, paid: &PaidResults, accrual: TransferId) {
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

    /// Like [`ResultChains::void`], for the event `requeued`, which leaves the payment for a later one to reverse.
    pub(crate) fn void_requeued(&mut self, agent: AgentId, position: u64, requeued: EventIndex) -> EventIndex {
        let lease = self.chain_mut(agent).result_mut(position).lease;
        self.notes.voided.insert((agent, lease), requeued);
        self.void(agent, position)
    }

    /// Notes that a result has lost its payment. Returns the event that requeued its shard, if one did.
    pub(crate) fn take_voided(&mut self, agent: AgentId, lease: LeaseId) -> Option<EventIndex> {
        self.notes.voided.remove(&(agent, lease))
    }

    /// Removes and returns the results that a signature covers, oldest first.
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
