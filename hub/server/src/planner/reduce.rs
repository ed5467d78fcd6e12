//! Builds a job's result document from the aggregated results of its stages, or from the results of its tasks.

use super::effect::{Context, with_adapter};
use super::outputs::{Published, publish};
use crate::records::tasks::{StoredTasks, unreadable_job};
use forge_event::{EffectFailure, EffectId, Fact, JobId, JobReduced};
use forge_projections::RowOutcome;
use forge_projections::adapter::{Fault, TaskAdapter};
use std::io;

/// Builds and publishes a job's result document, and returns the fact that records it.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub fn run(context: Context<'_>, job: JobId, try_number: u8) -> Result<Fact, EffectFailure> {
    let Published { digest, bytes, document, summary } = with_adapter(context, job, |adapter, progress, blobs| {
        let succeeded_count = context.hub.read(|world| Some(world.jobs.get(job)?.task_counts().succeeded));
        let document = match (adapter.reducer(), adapter.tasks().zip(succeeded_count)) {
            (Some(reducer), _) => reducer.reduce(progress, blobs)?,
            (None, Some((tasks, count))) => document_of_tasks(context, job, tasks, count)?,
            (None, None) => return Err(EffectFailure::JobUnreadable),
        };
        Ok(publish(context.hub, job, adapter.kind(), document, blobs)?)
    })?;
    tracing::debug!(effect = %EffectId::Reduce { job }, %digest, "reduction finished");
    Ok(JobReduced { job, try_number, digest, bytes, document, summary }.into())
}

/// Builds the result document from the stored results of a job's successful tasks, of which there must be `task_count`.
fn document_of_tasks(
    context: Context<'_>,
    job: JobId,
    adapter: &dyn TaskAdapter,
    task_count: u64,
) -> Result<Vec<u8>, Fault> {
    let mut read_count = 0;
    let scanned = StoredTasks::read(context.hub, job, |stored| -> Result<Vec<u8>, Fault> {
        // The adapter takes plain results, so a read error ends the iteration and is reported afterwards.
        let mut failure = None;
        let mut results = stored
            .rows_to_reduce(job)?
            .map_while(|row| row.map_err(|error| failure = Some(error)).ok())
            .filter(|row| row.has_succeeded)
            .inspect(|_| read_count += 1)
            .filter_map(|row| match row.outcome {
                // The calls of a batch share one result, so pass it on only once.
                RowOutcome::Result(result) if row.task == row.batch.first => Some((row.task, result)),
                _ => None,
            })
            .take_while(|_| context.blobs.ensure_wanted().is_ok());
        let document = adapter.document(task_count, &mut results);
        drop(results);
        failure.map_or(Ok(document), Err)
    });
    // The tasks have succeeded, so a disk error must not fail the job. Interrupt the effect instead, so that it runs
    // again.
    let document = scanned.inspect_err(|fault| context.meter.interrupt(fault.detail.clone()))?;
    context.blobs.ensure_wanted()?;
    if read_count != task_count {
        return Err(unreadable_job(job, &io::Error::other("the records of some tasks are missing")));
    }
    Ok(document)
}
