//! The outcomes that agents have reported for a task whose final outcome is not decided yet.
//!
//! A *row* is the record of a task's final outcome. A *report* is how one agent says that its attempt has ended, and a
//! *vote* is a report whose result can become the row.

use super::thresholds::{CRITICAL_REQUESTS_MAX, REQUESTS_MAX};
use crate::jobs::EndedAttempt;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, Digest, DurationMs, RequeueReason};
use serde::{Deserialize, Serialize};

/// Maximum number of agents whose outcomes are kept for one task. It is higher than the number of results that a task
/// can collect, so no result has to be dropped.
const REPORTS_MAX: usize = 24;

/// How an attempt ended, according to its agent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum OutcomeKind {
    /// The attempt ended for a reason that does not count against the agent. Only its run time is compared with that of
    /// other attempts.
    Excused,
    NoResult,
    /// The program failed, and the task had a retry left.
    Retried,
    /// The attempt delivered a result that can become the task's final outcome. Two results agree if they have the same
    /// `has_succeeded` and the same `product`, which is the digest of their outputs.
    Vote {
        has_succeeded: bool,
        product: Digest,
    },
}

/// One agent's latest attempt at a task.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ReportedOutcome {
    pub ended: Arc<EndedAttempt>,
    #[serde(rename = "claimed")]
    pub kind: OutcomeKind,
    /// The longest run time that this agent has billed for any of its attempts at the task.
    pub(crate) ran: DurationMs,
    /// The number of the agent's attempts at the task, except those that ended for a reason that does not count against
    /// the agent.
    pub(crate) attempt_count: u8,
}

impl ReportedOutcome {
    /// Returns the agent that makes the report.
    pub fn agent(&self) -> AgentId {
        self.ended.agent
    }

    /// Returns whether the attempt delivered a result that can become the task's final outcome.
    pub fn is_vote(&self) -> bool {
        matches!(self.kind, OutcomeKind::Vote { .. })
    }

    pub(crate) fn is_success(&self) -> bool {
        matches!(self.kind, OutcomeKind::Vote { has_succeeded: true, .. })
    }

    /// Returns whether the agent has had so many attempts at the task without delivering a result that it is not asked
    /// again. The limit is higher if `is_critical`, which means that the job must have every result confirmed.
    pub(crate) fn has_given_up(&self, is_critical: bool) -> bool {
        let requests_max = if is_critical { CRITICAL_REQUESTS_MAX } else { REQUESTS_MAX };
        !self.is_vote() && self.attempt_count >= requests_max
    }

    /// Returns whether the program has run, and failed.
    pub fn is_failure(&self) -> bool {
        matches!(self.kind, OutcomeKind::Retried | OutcomeKind::Vote { has_succeeded: false, .. })
    }
}

/// The outcomes that agents have reported for one task, oldest first. Only the latest outcome of each agent is kept.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct ReportedOutcomes(Vec<ReportedOutcome>);

impl ReportedOutcomes {
    pub(crate) const NONE: ReportedOutcomes = ReportedOutcomes(Vec::new());

    /// Returns the reported outcomes, except for attempts that ended for a reason that does not count against their
    /// agent.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &ReportedOutcome> {
        self.0.iter().filter(|report| report.kind != OutcomeKind::Excused)
    }

    pub(crate) fn including_excused(&self) -> &[ReportedOutcome] {
        &self.0
    }

    /// Returns the outcome that `agent` has reported, unless its attempt ended for a reason that does not count against
    /// the agent.
    pub fn of(&self, agent: AgentId) -> Option<&ReportedOutcome> {
        self.iter().find(|report| report.agent() == agent)
    }

    /// Returns whether some agent has delivered a result for the task, which has yet to be confirmed or rejected.
    pub fn has_votes(&self) -> bool {
        self.iter().any(ReportedOutcome::is_vote)
    }

    /// Returns the agent whose outcome the other attempts are checking: the first agent to deliver a result, or else
    /// the only agent that has tried the task.
    pub(crate) fn tested_agent(&self) -> Option<AgentId> {
        let is_only_report = self.iter().count() == 1;
        self.iter().find(|report| report.is_vote() || is_only_report).map(ReportedOutcome::agent)
    }

    /// Adds the outcome of an attempt, which replaces any earlier outcome from the same agent.
    ///
    /// `ran` is the run time that the attempt has billed. The new entry keeps the longer of the old and the new time,
    /// and continues the count of attempts. If the list is full, the oldest entry without a usable result is dropped.
    pub(crate) fn add(&mut self, ended: Arc<EndedAttempt>, kind: OutcomeKind, ran: DurationMs) {
        let mut report = ReportedOutcome { ended, kind, ran, attempt_count: u8::from(kind != OutcomeKind::Excused) };
        if let Some(position) = self.0.iter().position(|earlier| earlier.agent() == report.agent()) {
            let earlier = self.0.remove(position);
            report.ran = ran.max(earlier.ran);
            report.attempt_count = report.attempt_count.saturating_add(earlier.attempt_count);
        } else if self.0.len() == REPORTS_MAX {
            self.0.remove(self.0.iter().position(|earlier| !earlier.is_vote()).unwrap_or(0));
        }
        // Only a vote can become the row, so no other report needs its result in the state.
        if !report.is_vote() {
            Arc::make_mut(&mut report.ended).result = None;
        }
        self.0.push(report);
    }

    /// Stops counting the attempts that ran out of memory against their agents, because the task's next attempts get
    /// more memory.
    pub(crate) fn excuse_lack_of_memory(&mut self) {
        for report in self.0.iter_mut().filter(|report| report.ended.reason == RequeueReason::OutOfMemory) {
            report.kind = OutcomeKind::Excused;
        }
    }
}
