//! What a job of tasks keeps about the verification of their results.
//!
//! A *row* is the record of a task's final outcome. A verified job *withholds* its rows until it has ended with its
//! verification complete, because until then a row can be *recalled*: dropped, so that its task runs again.

use super::{Job, Jobs, RowOutcome, TaskRow};
use crate::adapter::{Adapters, Product};
use crate::collections::ShardSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptNumber, Digest, Failure, JobId, Run, Runs, ShardIndex, Verify};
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

/// A task whose results have disagreed.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Dispute {
    pub task: ShardIndex,
    /// The results, starting with the most frequent. Each is on disk as an ended attempt.
    pub results: Vec<DisputedResult>,
}

/// One agent's result in a [`Dispute`].
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct DisputedResult {
    pub agent: AgentId,
    /// The agent's host name, or empty if the agent had been forgotten.
    pub host: String,
    #[serde(default)]
    pub cpu_class: String,
    pub attempt: AttemptNumber,
    /// See [`TaskAdapter::product`](crate::adapter::TaskAdapter::product).
    pub product: Digest,
    /// Whether a majority had another result.
    pub is_outvoted: bool,
    /// Whether that majority needed other classes of CPU or models of GPU. The agent then leaves the job, and nothing
    /// else follows.
    #[serde(default)]
    pub is_blameless: bool,
}

/// What became of the check of a result that stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Check {
    NotDue,
    Passed,
    /// Too few independent machines could run the task.
    Skipped,
    /// The agents agree, but have produced nothing that is compared.
    Empty,
}

/// The number of a job's tasks by the outcome of their checks, not counting reused ones.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct CheckCounts {
    pub confirmed: u64,
    pub disputed: u64,
    /// Checks that were due, but that too few independent machines could carry out.
    pub skipped: u64,
    /// Tasks whose attempts have produced nothing that is compared.
    pub empty: u64,
}

/// The state of a job of tasks that is verified.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TaskVerification {
    pub independence: Independence,
    pub counts: CheckCounts,
    /// Whether any task's results were compared across classes of CPU or models of GPU.
    pub has_mixed_classes: bool,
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
    /// The computed tasks behind `counts`.
    confirmed: ShardSet,
    skipped: ShardSet,
    empty: ShardSet,
}

impl Job {
    /// Returns the state of verification, if the job has tasks whose results are checked.
    pub fn task_verification(&self) -> Option<&TaskVerification> {
        self.tasks()?.verification.as_deref()
    }

    /// Returns who can confirm the outcome of one of the job's tasks.
    pub fn independence(&self) -> Independence {
        self.task_verification().map_or(Independence::Machine, |verification| verification.independence)
    }

    /// Returns how many independent machines have to agree for that.
    pub(crate) fn agreeing_min(&self) -> usize {
        if let Some(Verify::Quorum { agree }) = self.submitted.verify { agree.into() } else { 2 }
    }

    /// Returns what is compared of a task's result, if the job is verified.
    pub(crate) fn product(&self, task: ShardIndex, result: &Arc<[u8]>, adapters: &dyn Adapters) -> Option<Product> {
        self.task_verification()?;
        Some(self.adapter(adapters).tasks()?.product(&self.tasks()?.policy, task, result))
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
        // `end_verification` empties `failed` unless those failures have stopped the job, so the set needs no further
        // test.
        let is_shown_failure = match row.outcome {
            RowOutcome::Result(_) => self.task_verification().is_some_and(|state| state.failed.contains(row.task)),
            RowOutcome::Abandoned(_) | RowOutcome::Cancelled => self.shows_failures(),
        };
        // A row with an `origin` was reused from an earlier job.
        self.ended.is_some() && (row.origin.is_some() || is_shown_failure)
    }

    fn shows_failures(&self) -> bool {
        match self.error {
            Some(Failure::Tasks { .. } | Failure::TasksNotStarted { .. }) => true,
            Some(Failure::NotReproducible(_)) => self.task_counts().failed > 0,
            _ => false,
        }
    }

    fn verification_mut(&mut self) -> &mut TaskVerification {
        Arc::make_mut(self.tasks_mut().verification.as_mut().expect("the job's tasks are verified"))
    }
}

impl Jobs {
    pub(crate) fn update_verification(&mut self, id: JobId, change: impl FnOnce(&mut TaskVerification)) {
        self.update(id, |job| change(job.verification_mut()));
    }

    /// Notes that a task's row has a result from this job.
    pub(crate) fn add_computed(&mut self, id: JobId, task: Run, has_succeeded: bool, check: Check) {
        self.update_verification(id, |state| {
            state.computed.insert(task);
            if !has_succeeded {
                state.failed.insert(task);
            }
            // `insert` returns the number of tasks that were not in the set yet.
            match check {
                Check::NotDue => {}
                Check::Passed => state.counts.confirmed += state.confirmed.insert(task),
                Check::Skipped => state.counts.skipped += state.skipped.insert(task),
                Check::Empty => state.counts.empty += state.empty.insert(task),
            }
        });
    }

    /// Stops counting the rows of recalled tasks, which their next results replace.
    pub(crate) fn recall_rows(&mut self, id: JobId, tasks: &Runs) {
        // The failures that were about to end the job may be among the recalled rows.
        self.with_failed_tasks.remove(&id);
        self.update(id, |job| {
            let state = job.verification_mut();
            state.counts.confirmed -= state.confirmed.remove_all(tasks);
            state.counts.skipped -= state.skipped.remove_all(tasks);
            state.counts.empty -= state.empty.remove_all(tasks);
            let count = state.computed.remove_all(tasks);
            let failed_count = state.failed.remove_all(tasks);
            job.tasks_mut().counts.failed -= failed_count;
            job.tasks_mut().counts.succeeded -= count - failed_count;
        });
    }

    /// Records a dispute, and bars the agents that have lost it from the rest of the job.
    pub(crate) fn add_dispute(&mut self, id: JobId, dispute: Dispute) {
        self.update_verification(id, |verification| {
            for result in dispute.results.iter().filter(|result| result.is_outvoted) {
                if !verification.outvoted.contains(&result.agent) {
                    verification.outvoted.push(result.agent);
                }
            }
            // A full list loses its newest entry, so that the job keeps its first disputes and its latest one.
            verification.disputes.truncate(DISPUTES_MAX - 1);
            verification.disputes.push(Arc::new(dispute));
        });
    }

    /// Settles which rows a job that has just ended [shows](Job::shows), and counts only those.
    ///
    /// `is_complete` says that all of the job's tasks have finished and all of its checks are done.
    pub(crate) fn end_verification(&mut self, id: JobId, is_complete: bool) {
        self.update(id, |job| {
            let verification = job.verification_mut();
            verification.is_complete = is_complete;
            // These sets serve only to recall rows, which cannot happen any more.
            verification.computed = ShardSet::default();
            verification.confirmed = ShardSet::default();
            verification.skipped = ShardSet::default();
            verification.empty = ShardSet::default();
            // `shows` reads `failed` to find the failures that have stopped the job early. No other job needs the set.
            if is_complete || !job.shows_failures() {
                job.verification_mut().failed = ShardSet::default();
            }
            // The job's own successes stay hidden for good, so its counts must not include them.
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
