//! The attempts at shards and tasks, as users see them.
//!
//! A task's attempts come from its records on disk and its current leases (module `tasks`). A shard of a built-in kind
//! has no such records, so its attempts are reconstructed from its job's events (module `log`).

pub mod log;
pub mod tasks;

use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::task::one_line;
use forge_event::{
    AgentId, AttemptNumber, Blame, Digest, Ending, FailureCode, RequeueReason, Role, ShardId, Timestamp,
};
use forge_projections::jobs::AttemptStart;
use forge_tasks::command::Slice;

/// What is known about one lease of a shard or task, from which the API's `Attempt` is built.
#[derive(Clone, Default)]
struct Lease {
    /// The attempt number that users see.
    number: AttemptNumber,
    agent: AgentId,
    /// When and in which role the lease began. `None` if the lease has ended and its record lacks that information.
    start: Option<AttemptStart>,
    queued_at: Option<Timestamp>,
    ended_at: Option<Timestamp>,
    /// Why the lease ended, unless its result was accepted and still stands.
    reason: Option<RequeueReason>,
    code: Option<FailureCode>,
    log: Option<String>,
    /// How a task's program failed, according to its result.
    failure: Option<String>,
    /// Where the message of a task's exception is stored, which `failure` lacks until it has been read.
    exception: Option<Slice>,
    has_logs: bool,
    /// The digest of a built-in shard's result, once it has been received.
    result: Option<Digest>,
    /// Whether other agents have shown the result to be wrong.
    is_refuted: bool,
}

impl Lease {
    fn role(&self) -> Role {
        self.start.map_or(Role::Work, |start| start.role)
    }

    /// Returns the lease as users see it, or `None` if it does not count as an attempt.
    fn attempt(&self, shard: ShardId) -> Option<Attempt> {
        let outcome = match self.reason {
            Some(reason) => outcome_of(reason)?,
            None => AttemptOutcome::Accepted,
        };
        let started_at = self.start.map(|start| start.at);
        let queued_at = if self.role() == Role::Work { self.queued_at } else { None };
        Some(Attempt {
            id: format!("{shard}.{}", self.number),
            n: self.number,
            role: self.role(),
            agent: self.agent.to_string(),
            queued_at: queued_at.map(|at| at.to_string()),
            started_at: started_at.or(self.ended_at)?.to_string(),
            finished_at: self.ended_at.map(|at| at.to_string()),
            outcome: if self.ended_at.is_some() { Some(outcome) } else { None },
            failed: self.reason.is_some_and(|reason| reason.is_failure() || reason.ending().blame == Blame::Program),
            wrong: self.is_refuted || self.reason == Some(RequeueReason::Rejected),
            detail: self.reason.map(|reason| self.detail(reason.ending())),
            code: self.code.map(|code| code.to_string()),
            log: self.log.clone(),
            has_logs: self.has_logs,
            queue_ms: ms_between(queued_at, started_at),
            run_ms: ms_between(started_at, self.ended_at),
            assigned_index: self.start.map_or(0, |start| start.index.0),
        })
    }

    /// Explains why the lease ended, with the message from its agent or its result, or else a standard description.
    fn detail(&self, ending: Ending) -> String {
        match (&self.log, &self.failure) {
            (Some(log), _) if !log.trim().is_empty() => one_line(log),
            (_, Some(failure)) if ending.blame == Blame::Program => failure.clone(),
            _ => {
                let (initial, rest) = ending.meaning.trim_end_matches('.').split_at(1);
                initial.to_lowercase() + rest
            }
        }
    }
}

fn ms_between(start: Option<Timestamp>, end: Option<Timestamp>) -> Option<u64> {
    Some(end?.since(start?).0)
}

/// Maps a requeue reason to the API's outcome, or to `None` if such a lease does not count as an attempt.
///
/// The match has no wildcard, so that a new reason reaches the API only when someone gives it an outcome.
fn outcome_of(reason: RequeueReason) -> Option<AttemptOutcome> {
    Some(match reason {
        RequeueReason::HandedBack | RequeueReason::HeldBack | RequeueReason::Moved => return None,
        RequeueReason::TaskFailed | RequeueReason::Probed => AttemptOutcome::TaskFailed,
        RequeueReason::OutOfMemory => AttemptOutcome::OutOfMemory,
        RequeueReason::Failed => AttemptOutcome::Failed,
        RequeueReason::Rejected => AttemptOutcome::Rejected,
        RequeueReason::Expired => AttemptOutcome::Expired,
        RequeueReason::PreemptedTooOften => AttemptOutcome::PreemptedTooOften,
        RequeueReason::DiskFull => AttemptOutcome::DiskFull,
        RequeueReason::Shortage => AttemptOutcome::Shortage,
        RequeueReason::Voided => AttemptOutcome::Voided,
        RequeueReason::Recalled => AttemptOutcome::Recalled,
        RequeueReason::Underestimated => AttemptOutcome::Underestimated,
        RequeueReason::Unbatched => AttemptOutcome::Unbatched,
        RequeueReason::Raced => AttemptOutcome::Raced,
        RequeueReason::Crashed => AttemptOutcome::Crashed,
        RequeueReason::Revoked => AttemptOutcome::Revoked,
        RequeueReason::Preempted => AttemptOutcome::Preempted,
        RequeueReason::PreemptedForShare => AttemptOutcome::PreemptedForShare,
        RequeueReason::Checkpointed => AttemptOutcome::Checkpointed,
        RequeueReason::Disallowed => AttemptOutcome::Disallowed,
        RequeueReason::OverQuota => AttemptOutcome::OverQuota,
        RequeueReason::Unfunded => AttemptOutcome::Unfunded,
        RequeueReason::Cancelled => AttemptOutcome::Cancelled,
        RequeueReason::Compared => AttemptOutcome::Compared,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_have_the_names_that_the_manual_lists() {
        for reason in RequeueReason::ALL {
            let expected = match reason {
                RequeueReason::Probed => Some("task_failed"),
                _ if reason.is_attempt() => Some(reason.name()),
                _ => None,
            };
            assert_eq!(outcome_of(reason).map(AttemptOutcome::name), expected);
        }
    }
}
