//! What each machine says about a task that has no row yet.

use crate::jobs::EndedAttempt;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, Digest, DurationMs, RequeueReason};
use serde::{Deserialize, Serialize};

/// Maximum number of claims about one task. It exceeds the number of votes that a task can get.
const CLAIMS_MAX: usize = 24;

/// How an attempt ended, according to its machine.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Claimed {
    /// The ending says nothing about the machine, so only its time is compared.
    Excused,
    NoResult,
    /// The program failed, and the task had a retry left.
    Retried,
    /// A result that can become the task's row. Results agree if their products do.
    Vote {
        has_succeeded: bool,
        product: Digest,
    },
}

/// One machine's latest attempt at a task.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Claim {
    pub ended: Arc<EndedAttempt>,
    pub claimed: Claimed,
    /// The longest time for which the machine has charged the task.
    pub(crate) ran: DurationMs,
    /// The number of the machine's attempts that were not excused.
    pub(crate) attempt_count: u8,
}

impl Claim {
    /// Returns the machine that makes the claim.
    pub fn agent(&self) -> AgentId {
        self.ended.agent
    }

    /// Returns whether the attempt's result can become the task's row.
    pub fn is_vote(&self) -> bool {
        matches!(self.claimed, Claimed::Vote { .. })
    }

    pub(crate) fn is_success(&self) -> bool {
        matches!(self.claimed, Claimed::Vote { has_succeeded: true, .. })
    }

    /// Returns whether the program has run, and failed.
    pub fn is_failure(&self) -> bool {
        matches!(self.claimed, Claimed::Retried | Claimed::Vote { has_succeeded: false, .. })
    }
}

/// The claims about one task, oldest first and at most one for each machine.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Claims(Vec<Claim>);

impl Claims {
    pub(crate) const NONE: Claims = Claims(Vec::new());

    /// Returns the claims that are not excused.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Claim> {
        self.0.iter().filter(|claim| claim.claimed != Claimed::Excused)
    }

    pub(crate) fn including_excused(&self) -> &[Claim] {
        &self.0
    }

    /// Returns a machine's claim, unless it is excused.
    pub fn of(&self, agent: AgentId) -> Option<&Claim> {
        self.iter().find(|claim| claim.agent() == agent)
    }

    /// Returns whether the task has a result that awaits a second opinion.
    pub fn has_votes(&self) -> bool {
        self.iter().any(Claim::is_vote)
    }

    /// Returns the machine whose word is being tested: the first to vote, or else the only one to have tried.
    pub(crate) fn tested_agent(&self) -> Option<AgentId> {
        let is_only_claim = self.iter().count() == 1;
        self.iter().find(|claim| claim.is_vote() || is_only_claim).map(Claim::agent)
    }

    /// Adds a claim, which replaces any earlier one of its machine.
    pub(crate) fn add(&mut self, ended: Arc<EndedAttempt>, claimed: Claimed, ran: DurationMs) {
        let mut claim = Claim { ended, claimed, ran, attempt_count: u8::from(claimed != Claimed::Excused) };
        if let Some(position) = self.0.iter().position(|earlier| earlier.agent() == claim.agent()) {
            let earlier = self.0.remove(position);
            claim.ran = ran.max(earlier.ran);
            claim.attempt_count = claim.attempt_count.saturating_add(earlier.attempt_count);
        } else if self.0.len() == CLAIMS_MAX {
            self.0.remove(self.0.iter().position(|earlier| !earlier.is_vote()).unwrap_or(0));
        }
        if !claim.is_vote() {
            Arc::make_mut(&mut claim.ended).result = None;
        }
        self.0.push(claim);
    }

    /// Excuses the attempts that ran out of memory, because the next ones get more.
    pub(crate) fn excuse_lack_of_memory(&mut self) {
        for claim in self.0.iter_mut().filter(|claim| claim.ended.reason == RequeueReason::OutOfMemory) {
            claim.claimed = Claimed::Excused;
        }
    }
}
