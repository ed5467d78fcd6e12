//! Records the checkpoints from which the tasks of a retry start.
//!
//! If the leader changes meanwhile, the new leader records only the tasks after the last one that was recorded.

use super::effect::Context;
use super::reuse::commit_part;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::StoredTasks;
use forge_event::{EffectFailure, FailureCode, JobId, ShardIndex, TaskCheckpoint, TasksResumed};
use forge_projections::adapter::Fault;
use forge_projections::jobs::{Job, Lineage};

/// Records the checkpoints from which the tasks of a retried job resume. Does nothing unless the job resumes an earlier
/// job.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub fn record(context: Context<'_>, id: JobId, lineage: &mut Lineage) -> Result<(), EffectFailure> {
    let resumed = context.hub.read(|world| {
        let job = world.jobs.get(id)?;
        Some((job.resumed_dependency()?, job.reused.checkpoints.last().map(|last| last.task)))
    });
    let Some((from, last_recorded)) = resumed else { return Ok(()) };
    let earlier = FinishedJob::read(context.hub, from)?.ok_or(EffectFailure::DependencyDeleted(from))?.job;
    let (mut checkpoints, undelivered_count) =
        StoredTasks::read(context.hub, from, |stored| find_all(context, stored, from, &earlier))?;
    if !checkpoints.is_empty() {
        super::lineage::add_source(lineage, from, &earlier);
    }
    // Skip the checkpoints that an earlier try of this effect has already recorded.
    checkpoints.retain(|checkpoint| last_recorded.is_none_or(|last| checkpoint.task > last));
    // Commit at least one part, even an empty one, because it also records `undelivered_count`.
    loop {
        let part = checkpoints.drain(..checkpoints.len().min(TasksResumed::PART_MAX)).collect();
        commit_part(context, TasksResumed { job: id, checkpoints: part, undelivered_count }.into())?;
        if checkpoints.is_empty() {
            return Ok(());
        }
    }
}

/// Returns the last checkpoints of the tasks that did not succeed, and the number of tasks whose newest checkpoint
/// never arrived.
fn find_all(
    context: Context<'_>,
    stored: StoredTasks<'_>,
    id: JobId,
    job: &Job,
) -> Result<(Vec<TaskCheckpoint>, u32), Fault> {
    let mut checkpoints = Vec::new();
    let mut undelivered_count = 0;
    for task in 0..job.shard_count as ShardIndex {
        context.blobs.ensure_wanted()?;
        let row = stored.row(id, job, task)?;
        if row.as_ref().is_some_and(|row| row.has_succeeded) {
            continue;
        }
        let last = stored.checkpoint(id, job, task, row.as_ref())?;
        checkpoints.extend(last.delivered);
        undelivered_count += u32::from(last.has_undelivered);
        if checkpoints.len() > TasksResumed::TASKS_MAX {
            let limit = TasksResumed::TASKS_MAX;
            let detail = format!("cannot resume more than {limit} tasks of {id}; retry it with `from_start`");
            return Err(Fault::new(FailureCode::BadInput, detail));
        }
    }
    Ok((checkpoints, undelivered_count))
}
