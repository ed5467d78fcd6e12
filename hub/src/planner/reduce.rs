//! Combines a job's finished stages into its result document.

use super::effect::{Context, with_adapter};
use super::outputs::{Published, publish};
use forge_event::*;

/// # Errors
/// A failure that becomes the job's `error`.
pub fn run(context: Context<'_>, job: JobId, version: u32, try_number: u8) -> Result<Fact, EffectFailure> {
    let Published { digest, bytes, document, summary } = with_adapter(context, job, |adapter, past, blobs| {
        let document = match (
            adapter.reducer(),
            adapter.tasks().zip(context.hub.read(|world| Some(world.jobs.get(job)?.shard_count))),
        ) {
            (Some(reducer), _) => reducer.reduce(past, blobs)?,
            (None, Some((tasks, count))) => tasks.document(count),
            (None, None) => return Err(EffectFailure::JobUnreadable),
        };
        Ok(publish(context.hub, job, adapter.kind(), document, blobs)?)
    })?;
    tracing::debug!(effect = %EffectId::Reduce { job, version }, %digest, "reduction finished");
    Ok(JobReduced { job, version, try_number, digest, bytes, document, summary }.into())
}
