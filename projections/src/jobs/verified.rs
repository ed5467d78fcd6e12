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

/// Maximum number of disputes (tasks for which agents returned different results) that a job keeps on record.
const DISPUTES_MAX: usize = 200;

/// Which other agents count as independent enough to confirm the result of one of a job's tasks.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub enum Independence {
    /// An agent of another provider, or an anchor (an agent that the operator trusts).
    #[default]
    Provider,
    /// Any other agent, because the job has only one provider.
    Machine,
    /// A second run on the same agent. This occurs only in a job that reruns a sample of another job's tasks, and that
    /// was converted from an earlier format of the state.
    Run,
}

/// A task for which agents have returned different results.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Dispute {
    pub task: ShardIndex,
    /// The agents' results, starting with the most frequent. The full results are on disk, in the records of the
    /// attempts.
    pub results: Vec<DisputedResult>,
}

/// One agent's result in a [`Dispute`].
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct DisputedResult {
    pub agent: AgentId,
    /// The agent's host name, or empty if the agent had already been removed from the state.
    pub host: String,
    #[serde(default)]
    pub cpu_class: String,
    pub attempt: AttemptNumber,
    /// The digest of the task's outputs, by which results are compared. See
    /// [`TaskAdapter::product`](crate::adapter::TaskAdapter::product).
    pub product: Digest,
    /// Whether a majority had another result.
    pub is_outvoted: bool,
    /// Whether the majority against this result was reached only by counting agents with another CPU class or GPU
    /// model, whose results may legitimately differ. The agent then gets no more of the job's tasks, but has no other
    /// penalty.
    #[serde(default)]
    pub is_blameless: bool,
}

/// Whether a task's final result was checked by a second run, and with what outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Check {
    NotDue,
    Passed,
    /// Too few independent machines could run the task.
    Skipped,
    /// The agents agree, but the task produced no output that could be compared.
    Empty,
}

/// The number of a job's tasks by the outcome of their checks, not counting reused ones.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct CheckCounts {
    pub confirmed: u64,
    pub disputed: u64,
    /// Checks that were due, but that too few independent machines could carry out.
    pub skipped: u64,
    /// Tasks that ran more than once, but produced no output that could be compared.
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
    /// The agents whose result for some task was outvoted by other agents. They get no more of the job's tasks.
    pub outvoted: Vec<AgentId>,
    /// The tasks for which agents returned different results. If there are too many, only the earliest ones and the
    /// latest one are kept.
    pub disputes: Vec<Arc<Dispute>>,
    /// Whether the job has ended with all of its tasks finished and all of its checks done.
    pub is_complete: bool,
    /// The finished tasks whose results this job has computed itself, rather than reused. It is emptied when the job
    /// ends.
    pub(crate) computed: ShardSet,
    /// The tasks in `computed` that have failed. A finished job keeps this set only if these failures have stopped it
    /// early.
    pub(crate) failed: ShardSet,
    /// The tasks that `counts.confirmed` counts. `skipped` and `empty` do the same for their counters.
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

    /// Returns how many independent machines have to return the same result for a task before the result is confirmed.
    pub(crate) fn agreeing_min(&self) -> usize {
        if let Some(Verify::Quorum { agree }) = self.submitted.verify { agree.into() } else { 2 }
    }

    /// Returns the part of a task's result that is compared between agents, or `None` if the job is not verified.
    pub(crate) fn product(&self, task: ShardIndex, result: &Arc<[u8]>, adapters: &dyn Adapters) -> Option<Product> {
        self.task_verification()?;
        Some(self.adapter(adapters).tasks()?.product(&self.tasks()?.policy, task, result))
    }

    /// Returns whether other agents have outvoted `agent`'s result for one of the job's tasks.
    pub fn has_outvoted(&self, agent: AgentId) -> bool {
        self.task_verification().is_some_and(|verification| verification.outvoted.contains(&agent))
    }

    /// Returns whether the results of the job's tasks are hidden from users. A job that asks for verification hides
    /// them until it has ended with all of its checks done.
    pub fn withholds_results(&self) -> bool {
        self.submitted.recheck.is_none()
            && self.task_verification().is_some_and(|verification| !verification.is_complete)
    }

    /// Returns whether anyone may see or use `row`, the record of a task's outcome. A row that is still hidden can be
    /// replaced, if its result turns out to be wrong.
    ///
    /// A job that stops before its verification is complete shows only the results that it has reused, and the failures
    /// that have stopped it.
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

    /// Records that a verified job has itself computed the final result of `task`, whether the task succeeded, and the
    /// outcome of its check.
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

    /// Takes tasks whose results were discarded as possibly wrong out of the job's counts of finished and checked
    /// tasks. These tasks run again.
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

    /// Records a task for which agents returned different results, and bars the agents that were outvoted from the rest
    /// of the job.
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

    /// Fixes which task outcomes a verified job that has just ended [shows](Job::shows) to users, and reduces its task
    /// counts to those outcomes.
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
