//! Jobs that take over results from an earlier job, which is one of their dependencies.
//!
//! The rules cannot read rows, so the planner chooses the results and records them as ranges. The job then shares the
//! rows and the blobs of the jobs that ran those tasks, and keeps them when those jobs are deleted.
//!
//! A *row* is the record of a task's final outcome, and is kept on disk. A job's *lineage* names the agents behind what
//! it takes from earlier jobs.

use crate::adapter::TaskAdapter;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::{RetiredChange, World};
use forge_event::{EffectId, LineageRecorded, Reuse, TasksReused};

/// Returns whether a kind of job supports the given mode of reusing an earlier job's results.
pub fn is_supported(adapter: &dyn TaskAdapter, reuse: Reuse) -> bool {
    reuse == Reuse::Succeeded || adapter.accepts_files()
}

/// Checks a list of results that a job takes over before it is planned.
pub fn admit_part(world: &World, e: &TasksReused) -> Admitted {
    // The list belongs to the job's planning, so it is stale unless the job is due to be planned.
    let stale = || Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 });
    let job = world.jobs.unfinished(e.job).ok_or_else(stale)?;
    ensure(job.stages.is_empty() && job.awaited.is_empty(), stale)?;
    // The list arrives in parts, each of which must continue after what is already recorded.
    let recorded = &job.reused.tasks.0;
    if let (Some(run), Some(next)) = (recorded.last(), e.ranges.first()) {
        ensure(run.last < next.tasks.first, stale)?;
    }
    let is_ascending = e.ranges.iter().all(|range| range.tasks.first <= range.tasks.last)
        && e.ranges.is_sorted_by(|a, b| a.tasks.last < b.tasks.first);
    let is_bounded = e.ranges.len() <= TasksReused::RANGES_MAX && recorded.len() <= TasksReused::RUNS_MAX;
    ensure(job.reused_dependency().is_some() && is_ascending && is_bounded, || {
        Rejection::internal(
            "invalid list of reused tasks: the job must reuse another, and the ranges must be in ascending order and \
             within the size limit",
        )
    })
}

/// Checks one part of a job's lineage, the list of agents behind the results that it takes from earlier jobs. The job
/// must be about to be planned, or be open for more tasks.
pub fn admit_lineage(world: &World, e: &LineageRecorded) -> Admitted {
    let is_due = world.jobs.unfinished(e.job).is_some_and(|job| job.stages.is_empty() || job.submitted.is_open);
    ensure(is_due, || Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 }))?;
    ensure(e.reused.len().max(e.inputs.len()) <= LineageRecorded::PART_MAX, || {
        Rejection::internal("one event lists too many of the agents behind a job's inputs or reused results")
    })
}

/// Records some of the results that a job reuses. The dependency cannot be deleted while the job is unfinished, so it
/// still has all the rows and blobs that the ranges name.
pub fn apply_part(world: &mut World, e: &TasksReused) {
    let (earlier, _) = world.jobs[e.job].reused_dependency().expect("admitted with this dependency");
    for range in &e.ranges {
        world.tenants.blobs_mut().share_task_uploads(range.origin.job, earlier, e.job);
    }
    let rows = world.jobs.reuse_tasks(e, world.batch.index);
    world.batch.retired_changes.push(RetiredChange::AddRows(rows.into()));
}
