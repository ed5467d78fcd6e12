//! What the current batch has to decide about attempts that have ended, or that agents have reported.
//!
//! Applying an event can leave *pending work* here, which tells the rules that a further event has to follow in the
//! same event batch. Pending work is cleared between batches, and is not part of snapshots. In a *race*, several agents
//! work on the same shard, and the first accepted result wins.

use super::Scheduler;
use crate::jobs::EndedAttempt;
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptLogged, Diagnostic, EventIndex, JobId, LeaseId, ShardIndex, ShardReportedFailed, ShardRequeued,
};

/// An agent's own account of why its attempt has no result.
#[derive(Clone, Debug)]
pub(crate) struct FailureReport {
    pub diagnostic: Diagnostic,
    /// See [`ShardReportedFailed::never_started`].
    pub never_started: bool,
}

/// Leases that ended without a result, whose shards have to be requeued.
#[derive(Clone, Debug)]
pub(crate) struct EndedLease {
    pub agent: AgentId,
    /// The `shard.requeued` decision that has to follow in the same event batch.
    pub requeue: ShardRequeued,
    pub reported: Option<FailureReport>,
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

#[derive(Clone, Debug, Default)]
pub(super) struct PendingWork {
    pub ended_leases: VecDeque<EndedLease>,
    pub lost_races: VecDeque<LostRace>,
    pub returned: Vec<(AgentId, LeaseId)>,
    /// See [`Scheduler::vacated`].
    pub vacated: Vec<(AgentId, JobId)>,
    /// The jobs that [`Scheduler::refresh_claims`] has yet to look at.
    pub changed_jobs: Vec<JobId>,
    /// The last job that had shards requeued, and the event that ended their leases.
    pub requeued: Option<(JobId, EventIndex)>,
    /// The agent whose results were accepted last, and how many of them this batch has accepted.
    accepted: (AgentId, u64),
    crashing_tasks: Vec<(AgentId, LeaseId)>,
    decided_tasks: Vec<(JobId, ShardIndex)>,
    contradicted: Vec<Arc<EndedAttempt>>,
    attempt_log: Option<(LeaseId, String)>,
}

impl PendingWork {
    /// Counts accepted results, and returns the agent's total in this batch. Each agent's results are decided together.
    pub fn count_accepted(&mut self, agent: AgentId, count: u64) -> u64 {
        let (last_agent, before) = self.accepted;
        let total = if last_agent == agent { before + count } else { count };
        self.accepted = (agent, total);
        total
    }
}

impl Scheduler {
    pub(crate) fn clear_pending_work(&mut self) {
        self.pending_work = PendingWork::default();
    }

    pub(crate) fn assert_settled(&self) {
        assert!(
            self.pending_work.ended_leases.is_empty(),
            "a shard that lost its lease must be requeued in the same batch"
        );
        assert!(
            self.pending_work.lost_races.is_empty(),
            "an attempt that lost a race must be revoked in the same batch"
        );
    }

    /// Returns the oldest ended leases of an unfinished job whose shards have yet to be requeued.
    pub(crate) fn first_ended_lease(&self) -> Option<&EndedLease> {
        self.pending_work.ended_leases.front()
    }

    /// Removes and returns the record of the ended leases that caused the requeue `e`.
    pub(crate) fn take_ended_lease(&mut self, e: &ShardRequeued) -> EndedLease {
        let index = self.pending_work.ended_leases.iter().position(|ended| ended.requeue == *e);
        index
            .and_then(|index| self.pending_work.ended_leases.remove(index))
            .expect("the shards' leases ended in this batch")
    }

    /// Returns the event that ended the leases behind this event batch's latest requeue, or `None` unless that requeue
    /// was of job `id`.
    pub(crate) fn last_requeue_cause(&self, id: JobId) -> Option<EventIndex> {
        let (job, cause) = self.pending_work.requeued?;
        if job == id { Some(cause) } else { None }
    }

    /// Returns the attempts of unfinished jobs that have yet to be revoked because another attempt's result was
    /// accepted first.
    pub(crate) fn lost_races(&self) -> &VecDeque<LostRace> {
        &self.pending_work.lost_races
    }

    /// Returns the attempts that agents which reconnected in this batch have kept working on.
    pub(crate) fn returned(&self) -> &[(AgentId, LeaseId)] {
        &self.pending_work.returned
    }

    /// Notes that a task has to be abandoned, because this attempt has crashed its agent.
    pub(crate) fn blame_for_crash(&mut self, agent: AgentId, lease: LeaseId) {
        self.pending_work.crashing_tasks.push((agent, lease));
    }

    /// Returns the attempts that this batch has blamed for a crash.
    pub(crate) fn crashing_tasks(&self) -> &[(AgentId, LeaseId)] {
        &self.pending_work.crashing_tasks
    }

    /// Records that enough agents have reported results for a task, so that this event batch can make its outcome
    /// final.
    pub(crate) fn note_decided(&mut self, job: JobId, task: ShardIndex) {
        self.pending_work.decided_tasks.push((job, task));
    }

    pub(crate) fn decided_tasks(&self) -> &[(JobId, ShardIndex)] {
        &self.pending_work.decided_tasks
    }

    /// Records a failed attempt whose task has done better on another machine, so that this event batch considers
    /// excluding the attempt's agent from the job.
    pub(crate) fn note_contradicted(&mut self, attempt: Arc<EndedAttempt>) {
        self.pending_work.contradicted.push(attempt);
    }

    pub(crate) fn contradicted(&self) -> &[Arc<EndedAttempt>] {
        &self.pending_work.contradicted
    }

    /// Keeps the log output of an attempt until the report of that attempt's failure, which follows in the same event
    /// batch.
    pub(crate) fn keep_attempt_log(&mut self, e: &AttemptLogged) {
        self.pending_work.attempt_log = Some((e.lease(), e.text.clone()));
    }

    /// Removes the log output that `keep_attempt_log` has kept, and returns it if it belongs to an attempt that `e`
    /// reports as failed.
    pub(crate) fn take_attempt_log(&mut self, e: &ShardReportedFailed) -> Option<String> {
        let (lease, log) = self.pending_work.attempt_log.take()?;
        if (lease.job, lease.attempt) == (e.job, e.attempt) && e.shards.contains(lease.shard) {
            Some(log)
        } else {
            None
        }
    }
}
