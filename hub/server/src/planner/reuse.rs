//! Chooses the results that a job takes over from an earlier one, and records them as ranges.
//!
//! A retry reuses the results of all tasks that succeeded. Any other job reuses the results of the tasks that a
//! [`Comparison`] finds unchanged. Neither takes a result that has been recalled, or that was verified less strictly
//! than the new job asks. If the leader changes meanwhile, the new leader records only the tasks after the last one
//! that was recorded.

use super::comparison::Comparison;
use super::effect::Context;
use super::inputs::commit;
use crate::blocking::block_on;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::{StoredTasks, unreadable_job};
use forge_event::{
    ChangedTasks, EffectFailure, Fact, FailureCode, JobId, Reuse, ReusedRange, RowOrigin, Run, Runs, ShardIndex,
    TaskChange, TasksReused, Verify,
};
use forge_projections::adapter::{Fault, Plan};
use forge_projections::jobs::{Job, Lineage};
use forge_projections::verification::Verification;
use forge_projections::{Rejection, TaskRow};
use forge_tasks::command::comparison::Change;
use std::collections::BTreeSet;

/// Maximum number of tasks that the new job and the earlier job may each have when they are compared for reuse. The
/// comparison has to end within the time limit for planning a job.
const COMPARED_TASKS_MAX: u64 = 1_000_000;
/// Maximum number of earlier jobs whose results one job can reuse. The state has an entry for each.
const SOURCES_MAX: usize = 1024;

/// Records which task results a job reuses from an earlier job. Does nothing unless the job was submitted to reuse
/// results.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub(super) fn record(context: Context<'_>, id: JobId, plan: &Plan, lineage: &mut Lineage) -> Result<(), EffectFailure> {
    let found =
        context.hub.read(|world| world.jobs.get(id).and_then(|job| Some((job.reused_dependency()?, job.clone()))));
    let Some(((from, reuse), job)) = found else { return Ok(()) };
    let earlier = FinishedJob::read(context.hub, from)?.ok_or(EffectFailure::DependencyDeleted(from))?.job;
    if job.submitted.kind != earlier.submitted.kind
        || job.submitted.adapter_version != earlier.submitted.adapter_version
    {
        return Err(cannot_reuse(from, "both jobs must have the same kind and version").into());
    }
    let verification = context.hub.read(|world| world.verification.clone());
    // A retry does not compare inputs, and checkpoints are never compared. In those cases, the reused results still
    // depend on the earlier job's inputs.
    let inherits_inputs = reuse == Reuse::Succeeded || earlier.resumed_dependency().is_some();
    let is_recalled =
        |lineage: &Lineage| verification.recalled_source(job.project(), lineage.inputs.as_slice()).is_some();
    let replaces_recalled_input = inherits_inputs && is_recalled(&earlier.lineage) && !is_recalled(lineage);
    let mut selection = Selection {
        context,
        id,
        job: &job,
        from,
        earlier: &earlier,
        verification,
        replaces_recalled_input,
        lineage,
        tasks: Runs::default(),
        sources: BTreeSet::new(),
        ranges: Vec::new(),
        changes: Vec::new(),
    };
    StoredTasks::read(context.hub, from, |stored| match reuse {
        Reuse::Succeeded => selection.take_succeeded(plan, stored),
        Reuse::Unchanged | Reuse::AssumedUnchanged => selection.take_unchanged(plan, stored),
    })?;
    if inherits_inputs && !selection.sources.is_empty() {
        selection.lineage.inputs.extend(earlier.input_contributions().iter().copied());
    }
    let changes = std::mem::take(&mut selection.changes);
    Ok(selection.commit(changes)?)
}

fn cannot_reuse(from: JobId, reason: &str) -> Fault {
    Fault::new(FailureCode::BadInput, format!("cannot reuse {from}: {reason}"))
}

/// Returns how many providers have to agree on each result.
fn agreeing_providers(verify: Option<Verify>) -> u8 {
    match verify {
        Some(Verify::Quorum { agree }) => agree,
        Some(Verify::Critical) => 2,
        _ => 1,
    }
}

/// The results that the job `id` has taken from the job `from` so far.
struct Selection<'a> {
    context: Context<'a>,
    id: JobId,
    /// The new job as it was when the selection began. It may already have reused results, if an earlier try was
    /// interrupted.
    job: &'a Job,
    from: JobId,
    earlier: &'a Job,
    verification: Verification,
    replaces_recalled_input: bool,
    lineage: &'a mut Lineage,
    tasks: Runs,
    /// The jobs that ran `tasks`.
    sources: BTreeSet<JobId>,
    /// The ranges that have not been committed yet.
    ranges: Vec<ReusedRange>,
    /// Why the other tasks have to run.
    changes: Vec<ChangedTasks>,
}

impl Selection<'_> {
    /// Returns why the earlier result in `row` is not trustworthy enough to be reused for `task`: it has been recalled,
    /// or it was verified less strictly than the new job asks. Returns `None` if it is, or if an interrupted try has
    /// already reused it.
    fn distrust(&self, task: ShardIndex, row: &TaskRow) -> Option<Change> {
        if self.job.reused.tasks.contains(task) {
            return None;
        }
        if self.replaces_recalled_input || self.verification.is_marked(self.job.project(), row) {
            return Some((TaskChange::Marked, None));
        }
        let given = self.earlier.submitted.verify;
        let wanted = self.job.submitted.verify;
        let is_as_strict = self.earlier.is_verifiable()
            && self.verification.checks_percent(given) >= self.verification.checks_percent(wanted)
            && agreeing_providers(given) >= agreeing_providers(wanted);
        if self.job.is_verifiable() && !is_as_strict { Some((TaskChange::Unverified, None)) } else { None }
    }

    /// Reuses the result of every task that succeeded in the earlier job, as a retry does.
    fn take_succeeded(&mut self, plan: &Plan, stored: StoredTasks<'_>) -> Result<(), Fault> {
        let from = self.from;
        if plan.shard_count != self.earlier.shard_count {
            return Err(cannot_reuse(from, "a retry must have the same tasks"));
        }
        let mut succeeded = Runs::default();
        for row in stored.rows(from, self.earlier)? {
            self.context.blobs.ensure_wanted()?;
            let row = row?;
            if !row.has_succeeded {
                continue;
            }
            succeeded.push(row.task);
            if let Some(change) = self.distrust(row.task, &row) {
                count(&mut self.changes, row.task, change);
                continue;
            }
            // The client expects successful tasks not to run again, so the job fails if a result cannot be reused.
            if !self.take(row.task, &row, row.described_by())? {
                let reason = format!(
                    "the tasks that succeeded form more than {} separate ranges, or ran in more than {SOURCES_MAX} \
                     jobs; submit the remaining tasks as a new job, or retry the whole job",
                    TasksReused::RUNS_MAX
                );
                return Err(cannot_reuse(from, &reason));
            }
        }
        if succeeded.count() != self.earlier.task_counts().succeeded {
            return Err(unreadable_job(from, &std::io::Error::other("the records of some tasks are missing")));
        }
        let all = Run { first: 0, last: (plan.shard_count - 1) as ShardIndex };
        for task in succeeded.complement(all).iter() {
            count(&mut self.changes, task, (TaskChange::NotSucceeded, None));
        }
        Ok(())
    }

    /// Reuses the result of every task that a [`Comparison`] finds unchanged, and notes why the others must run.
    fn take_unchanged(&mut self, plan: &Plan, stored: StoredTasks<'_>) -> Result<(), Fault> {
        if plan.shard_count.max(self.earlier.shard_count) > COMPARED_TASKS_MAX {
            return Err(cannot_reuse(
                self.from,
                &format!("the earlier job and the new one can each have at most {COMPARED_TASKS_MAX} tasks"),
            ));
        }
        let mut comparison = Comparison::new(self.context, stored, self.id, self.job, &plan.body, self.from)?;
        for task in 0..plan.shard_count as ShardIndex {
            self.context.blobs.ensure_wanted()?;
            match comparison.compare(task, self.earlier)? {
                Ok(row) if let Some(change) = self.distrust(task, &row) => count(&mut self.changes, task, change),
                // `take` records the reuse, so nothing is left to do if it succeeds.
                Ok(row) if self.take(task, &row, self.id)? => {}
                // An earlier try of this effect already reused the task, by comparing it with a job that has since been
                // deleted.
                _ if self.job.reused.tasks.contains(task) => self.tasks.push(task),
                // The task is unchanged, but reusing it would exceed the limit on ranges or source jobs.
                Ok(_) => count(&mut self.changes, task, (TaskChange::Scattered, None)),
                Err(change) => count(&mut self.changes, task, change),
            }
        }
        Ok(())
    }

    /// Reuses the earlier result in `row` for `task`. Returns `false` if that would exceed the limit on separate ranges
    /// of reused tasks, or on the jobs that they come from.
    fn take(&mut self, task: ShardIndex, row: &TaskRow, described_by: JobId) -> Result<bool, Fault> {
        let (source, number) = row.ran_as();
        // A task that directly follows a reused one extends that run, and needs no new one.
        let has_too_many_runs = self.tasks.0.len() >= TasksReused::RUNS_MAX && !self.tasks.contains(task - 1);
        let has_too_many_sources = self.sources.len() >= SOURCES_MAX && !self.sources.contains(&source);
        if has_too_many_runs || has_too_many_sources {
            return Ok(false);
        }
        self.tasks.push(task);
        self.sources.insert(source);
        super::lineage::add_row(self.lineage, self.id, row);
        // An earlier try of this effect has already recorded the tasks up to here.
        if self.job.reused.tasks.0.last().is_some_and(|recorded| task <= recorded.last) {
            return Ok(true);
        }

        let origin = RowOrigin { job: source, task: number, described_by };
        if let Some(range) = self.ranges.last_mut()
            && range.tasks.last + 1 == task
            && range.origin.advanced_by(task - range.tasks.first) == origin
        {
            range.tasks.last = task;
            return Ok(true);
        }
        // Commit only between ranges, so that the calls of a batch, which share one row, are never split across events.
        if self.ranges.len() == TasksReused::RANGES_MAX {
            self.commit(Vec::new())?;
        }
        self.ranges.push(ReusedRange { tasks: Run { first: task, last: task }, origin });
        Ok(true)
    }

    fn commit(&mut self, changes: Vec<ChangedTasks>) -> Result<(), Fault> {
        let fact = TasksReused { job: self.id, ranges: std::mem::take(&mut self.ranges), changes };
        commit_part(self.context, fact.into())
    }
}

/// Commits one of the facts that record what a job takes from earlier jobs: reused results, checkpoints, or the agents
/// that computed them. Blocks the thread.
pub(super) fn commit_part(context: Context<'_>, fact: Fact) -> Result<(), Fault> {
    let Context { hub, meter, runtime, blobs, .. } = context;
    match block_on(runtime, meter.stop().run_until_cancelled(commit(hub, fact))) {
        // The part has been committed before, or the job has ended.
        None | Some(Ok(_) | Err(Rejection::EffectNotCurrent(_))) => blobs.ensure_wanted(),
        Some(Err(rejection)) => Err(Fault::new(FailureCode::JobUnreadable, rejection.to_string())),
    }
}

/// Counts a task under the change that prevents its reuse. Once the list of changes is half full, new input paths are
/// no longer listed separately, so that there is still room for the other kinds of change.
fn count(changes: &mut Vec<ChangedTasks>, task: ShardIndex, (change, mut path): Change) {
    if changes.len() >= TasksReused::CHANGES_MAX / 2 && changes.iter().all(|group| group.path != path) {
        path = None;
    }
    let Some(group) = changes.iter_mut().find(|group| (group.change, &group.path) == (change, &path)) else {
        return changes.push(ChangedTasks { change, path, count: 1, tasks: Runs::one(task) });
    };
    group.count += 1;
    if group.tasks.0.len() < TasksReused::CHANGES_MAX {
        group.tasks.push(task);
    }
}
