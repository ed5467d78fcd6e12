//! What each agent says about a task that has no row yet.
//!
//! A *row* is the record of a task's final outcome. A *report* is how one agent says that its attempt has ended, and a
//! *vote* is a report whose result can become the row.

use super::thresholds::{CRITICAL_REQUESTS_MAX, REQUESTS_MAX};
use crate::jobs::EndedAttempt;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, Digest, DurationMs, RequeueReason};
use serde::{Deserialize, Serialize};

/// Maximum number of reports about one task. It exceeds the number of votes that a task can get.
const REPORTS_MAX: usize = 24;

/// How an attempt ended, according to its agent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum OutcomeKind {
    /// The ending says nothing about the agent, so only its time is compared.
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

/// One agent's latest attempt at a task.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ReportedOutcome {
    pub ended: Arc<EndedAttempt>,
    #[serde(rename = "claimed")]
    pub kind: OutcomeKind,
    /// The longest time for which the agent has charged the task.
    pub(crate) ran: DurationMs,
    /// The number of the agent's attempts that were not excused.
    pub(crate) attempt_count: u8,
}

impl ReportedOutcome {
    /// Returns the agent that makes the report.
    pub fn agent(&self) -> AgentId {
        self.ended.agent
    }

    /// Returns whether the attempt's result can become the task's row.
    pub fn is_vote(&self) -> bool {
        matches!(self.kind, OutcomeKind::Vote { .. })
    }

    pub(crate) fn is_success(&self) -> bool {
        matches!(self.kind, OutcomeKind::Vote { has_succeeded: true, .. })
    }

    /// Returns whether the agent has been asked often enough without voting. A critical job asks for longer.
    pub(crate) fn has_given_up(&self, is_critical: bool) -> bool {
        let requests_max = if is_critical { CRITICAL_REQUESTS_MAX } else { REQUESTS_MAX };
        !self.is_vote() && self.attempt_count >= requests_max
    }

    /// Returns whether the program has run, and failed.
    pub fn is_failure(&self) -> bool {
        matches!(self.kind, OutcomeKind::Retried | OutcomeKind::Vote { has_succeeded: false, .. })
    }
}

/// The reports about one task, oldest first and at most one for each agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct ReportedOutcomes(Vec<ReportedOutcome>);

impl ReportedOutcomes {
    pub(crate) const NONE: ReportedOutcomes = ReportedOutcomes(Vec::new());

    /// Returns the reports that are not excused.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &ReportedOutcome> {
        self.0.iter().filter(|report| report.kind != OutcomeKind::Excused)
    }

    pub(crate) fn including_excused(&self) -> &[ReportedOutcome] {
        &self.0
    }

    /// Returns an agent's report, unless it is excused.
    pub fn of(&self, agent: AgentId) -> Option<&ReportedOutcome> {
        self.iter().find(|report| report.agent() == agent)
    }

    /// Returns whether the task has a result that awaits a verdict.
    pub fn has_votes(&self) -> bool {
        self.iter().any(ReportedOutcome::is_vote)
    }

    /// Returns the agent whose word is being tested: the first to vote, or else the only one to have tried.
    pub(crate) fn tested_agent(&self) -> Option<AgentId> {
        let is_only_report = self.iter().count() == 1;
        self.iter().find(|report| report.is_vote() || is_only_report).map(ReportedOutcome::agent)
    }

    /// Adds a report, which replaces any earlier one of its agent.
    ///
    /// `ran` is the time that the attempt has charged. The new report keeps the longer of the two times, and adds to
    /// the count of attempts. If the list is full, the oldest report that is not a vote makes room.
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

    /// Excuses the attempts that ran out of memory, because the next ones get more.
    pub(crate) fn excuse_lack_of_memory(&mut self) {
        for report in self.0.iter_mut().filter(|report| report.ended.reason == RequeueReason::OutOfMemory) {
            report.kind = OutcomeKind::Excused;
        }
    }
}
