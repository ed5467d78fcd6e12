//! What a job of tasks keeps about the verification of their results.

use super::{Job, Jobs, RowOutcome, TaskRow};
use crate::collections::ShardSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptNumber, Digest, Failure, JobId, Run, Runs, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of disputes that a job keeps.
const DISPUTES_MAX: usize = 200;

/// Who can confirm a result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub enum Independence {
    /// An anchor, or an agent of another provider.
    #[default]
    Provider,
    /// Any other agent, because the job has only one provider.
    Machine,
    /// A second run on the same agent. Only an imported recheck has this.
    Run,
}

/// A task whose copies have disagreed.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Dispute {
    pub task: ShardIndex,
    /// The result that was checked, followed by its copies. Each is on disk as an ended attempt.
    pub results: Vec<DisputedResult>,
}

/// One agent's result in a [`Dispute`].
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct DisputedResult {
    pub agent: AgentId,
    /// The agent's host name, or empty if the agent had been forgotten.
    pub host: String,
    pub attempt: AttemptNumber,
    /// See [`TaskAdapter::product`](crate::adapter::TaskAdapter::product).
    pub product: Digest,
    /// Whether a majority had another result.
    pub is_outvoted: bool,
}

/// The state of a job of tasks that is verified.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct TaskVerification {
    pub independence: Independence,
    /// The agents that have lost a dispute. They take no further part in the job.
    pub outvoted: Vec<AgentId>,
    /// The first disputes, and the last one.
    pub disputes: Vec<Arc<Dispute>>,
    /// Whether the job has ended with all of its tasks finished and all of its checks done.
    pub is_complete: bool,
    /// While the job is unfinished, the tasks whose rows have a result from it.
    pub(crate) computed: ShardSet,
    /// The computed tasks that have failed. A finished job keeps only those that have stopped it early.
    pub(crate) failed: ShardSet,
}

impl Job {
    /// Returns the state of verification, if the job has tasks whose results are checked.
    pub fn task_verification(&self) -> Option<&TaskVerification> {
        self.tasks()?.verification.as_deref()
    }

    /// Returns who can confirm the job's results.
    pub fn independence(&self) -> Independence {
        self.task_verification().map(|verification| verification.independence).unwrap_or_default()
    }

    /// Returns whether an agent has lost a dispute about one of the job's tasks.
    pub fn has_outvoted(&self, agent: AgentId) -> bool {
        self.task_verification().is_some_and(|verification| verification.outvoted.contains(&agent))
    }

    /// Returns whether the job is verified, and has not ended with its verification complete.
    pub fn withholds_results(&self) -> bool {
        self.submitted.recheck.is_none()
            && self.task_verification().is_some_and(|verification| !verification.is_complete)
    }

    /// Returns whether anyone may see or use one of the job's rows. A row that is not shown can still be replaced.
    ///
    /// A job that stops before its verification is complete shows only what it has reused, and the failures that have
    /// stopped it.
    pub fn shows(&self, row: &TaskRow) -> bool {
        if !self.withholds_results() {
            return true;
        }
        let is_shown_failure = match row.outcome {
            RowOutcome::Result(_) => self.task_verification().is_some_and(|state| state.failed.contains(row.task)),
            RowOutcome::Abandoned(_) | RowOutcome::Cancelled => self.shows_failures(),
        };
        self.ended.is_some() && (row.origin.is_some() || is_shown_failure)
    }

    fn shows_failures(&self) -> bool {
        matches!(self.error, Some(Failure::Tasks { .. } | Failure::TasksNotStarted { .. }))
    }

    fn verification_mut(&mut self) -> &mut TaskVerification {
        Arc::make_mut(self.tasks_mut().verification.as_mut().expect("the job's tasks are verified"))
    }
}

impl Jobs {
    pub(crate) fn set_independence(&mut self, id: JobId, independence: Independence) {
        self.update(id, |job| job.verification_mut().independence = independence);
    }

    /// Notes that a task's row has a result from this job.
    pub(crate) fn add_computed(&mut self, id: JobId, task: ShardIndex, has_succeeded: bool) {
        let task = Run { first: task, last: task };
        self.update(id, |job| {
            job.verification_mut().computed.insert(task);
            if !has_succeeded {
                job.verification_mut().failed.insert(task);
            }
        });
    }

    /// Stops counting the rows of recalled tasks, which their next results replace.
    pub(crate) fn recall_rows(&mut self, id: JobId, tasks: &Runs) {
        self.with_failed_tasks.remove(&id);
        self.update(id, |job| {
            let count = job.verification_mut().computed.remove_all(tasks);
            let failed_count = job.verification_mut().failed.remove_all(tasks);
            job.tasks_mut().counts.failed -= failed_count;
            job.tasks_mut().counts.succeeded -= count - failed_count;
        });
    }

    pub(crate) fn add_dispute(&mut self, id: JobId, dispute: Dispute) {
        self.update(id, |job| {
            let verification = job.verification_mut();
            for result in dispute.results.iter().filter(|result| result.is_outvoted) {
                if !verification.outvoted.contains(&result.agent) {
                    verification.outvoted.push(result.agent);
                }
            }
            verification.disputes.truncate(DISPUTES_MAX - 1);
            verification.disputes.push(Arc::new(dispute));
        });
    }

    /// Settles which rows a job that has just ended [shows](Job::shows), and counts only those.
    pub(crate) fn end_verification(&mut self, id: JobId, is_complete: bool) {
        self.update(id, |job| {
            let verification = job.verification_mut();
            verification.is_complete = is_complete;
            verification.computed = ShardSet::default();
            if is_complete || !job.shows_failures() {
                job.verification_mut().failed = ShardSet::default();
            }
            if job.withholds_results() {
                let mut counts = if job.shows_failures() { job.task_counts() } else { Default::default() };
                counts.succeeded = job.reused_task_count();
                job.tasks_mut().counts = counts;
                job.folded_count = counts.succeeded + counts.failed + counts.cancelled;
                job.accepted_count = job.folded_count;
            }
        });
    }
}
