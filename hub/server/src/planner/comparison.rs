//! Pairs the commands of a job with those of an earlier job, and finds out which of them have changed.

use super::earlier_results::EarlierResults;
use super::effect::Context;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::StoredTasks;
use crate::storage::blobs::{Owner, View};
use forge_event::{Digest, JobId, KeyId, ShardIndex, TaskChange};
use forge_projections::TaskRow;
use forge_projections::adapter::{Fault, MemoryCause};
use forge_projections::jobs::{Job, Reused};
use forge_tasks::command::comparison::{Change, Planned};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An upper bound on the memory that a comparison needs for each task of the earlier job, in bytes.
const TASK_BYTES: u64 = 80;
const REUSE: MemoryCause = MemoryCause { pointer: "/after", fix: "split the job, or run all of its tasks" };

/// Matches a new job's tasks with an earlier job's, to find the results that can be reused.
pub struct Comparison<'a> {
    context: Context<'a>,
    stored: StoredTasks<'a>,
    /// The API key that submitted the new job.
    submitter: Option<KeyId>,
    from: JobId,
    new: Planned,
    /// The plans of the earlier job, and of the jobs from which it took results or checkpoints. Each plan comes with
    /// the difference from the new job that affects all of its tasks, or `None` if there is no such difference.
    earlier: BTreeMap<JobId, Vec<(Planned, Option<Change>)>>,
    /// The results and checkpoints that each job in `earlier` has reused from other jobs.
    taken_over: BTreeMap<JobId, Arc<Reused>>,
    /// The earlier job's tasks that no new task has matched yet, as a digest that identifies the task and the task's
    /// number. Each matches only once, so that identical tasks keep separate results.
    unpaired: BTreeSet<(Digest, ShardIndex)>,
    results: EarlierResults,
}

impl<'a> Comparison<'a> {
    /// Prepares to compare the tasks in a job's `plan` with those of the job `from`.
    pub fn new(
        context: Context<'a>,
        stored: StoredTasks<'a>,
        id: JobId,
        job: &Job,
        plan: &[u8],
        from: JobId,
    ) -> Result<Comparison<'a>, Fault> {
        context.meter.hold(Planned::memory_bytes(plan), REUSE)?;
        let new = load(context, id, job, plan)?;
        let mut comparison = Comparison {
            context,
            stored,
            submitter: job.by.key,
            from,
            new,
            earlier: BTreeMap::new(),
            taken_over: BTreeMap::new(),
            unpaired: BTreeSet::new(),
            results: EarlierResults::starting_at(from),
        };
        comparison.load_earlier(from)?;

        // Index the earlier job's tasks by identity, so that `compare` can pair each new task with one of them.
        let plans = &comparison.earlier[&from];
        let task_count = plans.last().map_or(0, |(planned, _)| planned.tasks.end);
        context.meter.hold(u64::from(task_count) * TASK_BYTES, REUSE)?;
        for (planned, _) in plans {
            for task in planned.tasks.clone() {
                context.blobs.ensure_wanted()?;
                comparison.unpaired.insert((planned.identity(task, context.blobs)?, task));
            }
        }
        Ok(comparison)
    }

    /// Loads the plans of an earlier job into `self.earlier`. If the job has been deleted, it gets an empty list.
    fn load_earlier(&mut self, id: JobId) -> Result<(), Fault> {
        let mut plans = Vec::new();
        if let Some(FinishedJob { job, .. }) = FinishedJob::read(self.context.hub, id)? {
            self.taken_over.insert(id, job.reused.clone());
            // Reserve all the memory up front, because the effect restarts whenever it outgrows its reservation.
            let mut bytes = 0;
            self.visit_plans(id, &job, |plan, _| {
                bytes += Planned::memory_bytes(plan);
                Ok(())
            })?;
            self.context.meter.hold(bytes, REUSE)?;
            self.visit_plans(id, &job, |plan, submitter| {
                let planned = load(self.context, id, &job, plan)?;
                // Do not compare another submitter's environment variables: a match would confirm a guess at their
                // private values.
                let is_private = planned.has_variables() && submitter != self.submitter;
                let change_to_all_tasks =
                    if is_private { Some((TaskChange::Unknown, None)) } else { self.new.shared_change(&planned) };
                plans.push((planned, change_to_all_tasks));
                Ok(())
            })?;
        }
        for (planned, change) in plans.iter_mut().filter(|(_, change)| change.is_none()) {
            *change = self.changed_input(planned)?;
        }
        self.earlier.insert(id, plans);
        Ok(())
    }

    /// Finds the first input file, among those that all tasks share, that differs from the `earlier` plan's. Files that
    /// earlier runs of the same command have written do not count. Returns `None` if nothing has changed.
    fn changed_input(&mut self, earlier: &Planned) -> Result<Option<Change>, Fault> {
        for file in self.new.changed_inputs(earlier) {
            if !self.results.contains(self.context, self.stored, file)? {
                return Ok(Some((TaskChange::Input, Some(file.path.clone()))));
            }
        }
        Ok(None)
    }

    /// Calls `visit` with a job's plan and the API key that submitted it, and then does the same for each set of tasks
    /// that was added to the job later.
    fn visit_plans(
        &self,
        id: JobId,
        job: &Job,
        mut visit: impl FnMut(&[u8], Option<KeyId>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(stage) = job.stages.first() else { return Ok(()) };
        visit(&stage.plan_body, stage.submitter)?;
        let mut last = stage.shards.last;
        while let Some(addition) = self.stored.addition(id, last + 1)? {
            self.context.blobs.ensure_wanted()?;
            visit(&addition.plan_body, addition.by.key)?;
            last = addition.tasks.last;
        }
        Ok(())
    }

    /// Returns the result of the `earlier` job that a task can reuse, or the change that prevents it. Call it once for
    /// each task, in order.
    ///
    /// # Errors
    /// If the task rows or the blobs that they refer to cannot be read.
    pub fn compare(&mut self, task: ShardIndex, earlier: &Job) -> Result<Result<TaskRow, Change>, Fault> {
        let blobs = self.context.blobs;
        let must_run = |change| Ok(Err((change, None)));
        let identity = self.new.identity(task, blobs)?;
        // Pair the task with the first earlier task that has the same identity and is not paired yet.
        let Some(&(_, paired)) = self.unpaired.range((identity, 0)..=(identity, ShardIndex::MAX)).next() else {
            return must_run(TaskChange::New);
        };
        self.unpaired.remove(&(identity, paired));
        let row = self.stored.row(self.from, earlier, paired)?;
        let Some(row) = row.filter(|row| row.has_succeeded) else { return must_run(TaskChange::NotSucceeded) };

        // A retry reuses the original job's results even if it has other inputs, so compare with the job that defined
        // the task.
        let mut job_to_compare = Some(row.described_by());
        while let Some(described_by) = job_to_compare {
            if !self.earlier.contains_key(&described_by) {
                self.load_earlier(described_by)?;
            }
            let plans = &self.earlier[&described_by];
            // Find the plan that contains the earlier task. Compare the two tasks only if the plan has no change that
            // affects all of its tasks.
            let change = match plans.get(plans.partition_point(|(planned, _)| planned.tasks.end <= paired)) {
                None => return must_run(TaskChange::Unknown),
                Some((planned, None)) => self.new.task_change(task, planned, paired, blobs)?,
                Some((_, shared)) => shared.clone(),
            };
            if let Some(change) = change {
                return Ok(Err(change));
            }
            // A task that has resumed did part of its work with the inputs of the job that saved its checkpoint.
            // Compare with that job next, because the result can be reused only if those inputs match too.
            job_to_compare = self.taken_over[&described_by].checkpoint(paired).map(|checkpoint| checkpoint.source);
        }
        Ok(Ok(row))
    }
}

/// Loads a plan of the job `id`, with access to the blobs that its tasks may read.
fn load(context: Context<'_>, id: JobId, job: &Job, plan: &[u8]) -> Result<Planned, Fault> {
    let mut view = View::new(context.store, context.runtime.clone(), context.meter, job.project(), Some(id));
    view.owner = Owner::TasksOf(job.project(), id);
    Planned::load(plan, &job.submitted.requirements, &view)
}
