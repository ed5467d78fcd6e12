//! Recording a job's progress, and failing a job.

use super::decider::Decider;
use super::payments::release_escrow;
use crate::jobs::{Job, Progress};
use crate::rejection::Rejection;
use crate::world::World;
use forge_event::{Failure, JobFailed, JobId, ProjectId, RequestOrigin};

/// Returns the job that a client wants to act on, if it is unfinished. `action` describes the request in the error.
///
/// # Errors
/// If the request cannot see the job, or the job has finished.
pub fn unfinished_job<'w>(
    world: &'w World,
    by: Option<&RequestOrigin>,
    id: JobId,
    action: &str,
) -> Result<&'w Job, Rejection> {
    let job = world.jobs.get(id).filter(|job| world.tenants.require_access(by, job.project()).is_ok());
    let job = job.ok_or_else(|| Rejection::not_found(id))?;
    job.require_unfinished(action)?;
    Ok(job)
}

/// Records the progress of a job's shards, and keeps its project within its quota of running shards.
pub fn advance(world: &mut World, id: JobId, progress: Progress, count: u64) {
    world.jobs.advance(id, progress, count);
    enforce_shard_quota(world, world.jobs[id].project());
}

/// Throttles a project while it is at its quota of running shards.
pub fn enforce_shard_quota(world: &mut World, project: ProjectId) {
    world.scheduler.set_throttled(project, startable_shards(world, project) == 0);
}

/// Returns how many more shards a project's quota lets it start.
pub fn startable_shards(world: &World, project: ProjectId) -> u64 {
    let Some(max) = world.tenants[project].quota.shards else { return u64::MAX };
    max.saturating_sub(world.jobs.load(project).started_count)
}

/// Hashes the current event into the job's `evidence`, a running digest of the events that have accepted or taken back
/// its results.
pub fn add_evidence(world: &mut World, id: JobId) {
    let evidence = world.batch.digest_after(&world.jobs[id].evidence);
    world.jobs.set_evidence(id, evidence);
}

/// Fails a job unless it has already finished.
pub fn fail(d: &mut Decider<'_>, job: JobId, failure: Failure) {
    if d.world.jobs.unfinished(job).is_some() {
        d.emit(JobFailed { job, failure: failure.into() });
        release_escrow(d, job);
    }
}
