//! Retirement: a finished job moves from the in-memory state to disk, so that memory use depends on the current work
//! and not on the number of past jobs.
//!
//! Each node keeps the job's record on disk instead, and updates those records from the batch's `retired_changes`.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::decider::Decider;
use crate::world::{RetiredChange, RetiredJob, World};
use alloc::sync::Arc;
use forge_event::{JobId, JobRetired, RetentionChanged};

/// Maximum number of finished jobs that one event batch moves from the state to disk.
const RETIRED_JOBS_MAX: usize = 1024;

/// Checks a new setting for how long finished jobs stay in memory before they are moved to disk.
pub fn admit_settings(e: &RetentionChanged) -> Admitted {
    ensure(e.retire_after.is_none_or(|delay| delay <= RetentionChanged::RETIRE_AFTER_MAX), || {
        Rejection::out_of_range("/retire_after", "must be at most 30d")
    })
}

/// Re-evaluates whether a job is *settled*: it has finished, and no rule can change it any more, because it has no
/// lease left to revoke and no payment left to void. Call it whenever one of those ends.
pub fn refresh(world: &mut World, id: JobId) {
    if world.jobs[id].ended.is_some() {
        let has_leases = world.scheduler.leases().of_job(id).next().is_some();
        world.jobs.set_settled(id, !has_leases && !world.ledger.has_unsigned_results(id));
    }
}

/// Removes the jobs that this event batch has deleted from the state. Unlike other finished jobs, they cannot be left
/// for a later batch.
pub fn retire_deleted(d: &mut Decider<'_>) {
    while let Some(job) = d.world.jobs.deleted().keys().next().copied() {
        d.emit(JobRetired { job });
    }
}

/// Moves finished jobs from the state to disk once their time has come. Jobs that do not fit into this event batch
/// remain due, which makes the leader start another batch.
pub fn retire_due(d: &mut Decider<'_>) {
    for _ in 0..RETIRED_JOBS_MAX {
        match d.world.jobs.next_retirement() {
            Some((due, job)) if due <= d.world.at && !d.is_full() => d.emit(JobRetired { job }),
            _ => return,
        }
    }
}

/// Removes a finished job from the state. Unless the job was deleted, its record is passed on to be stored on each
/// node's disk.
pub fn retired(world: &mut World, id: JobId) {
    // The event that deleted the job, if it has been deleted.
    let deletion = world.jobs.deleted().get(&id).copied();
    let job = world.jobs.retire(id);
    // The summary of the job's spot checks goes to disk with the job, so it is copied before it leaves the state.
    let checks = world.verification.of_job(id);
    world.verification.remove_job(id);
    world.cluster.forget_job(id);
    world.scheduler.attempts_mut().forget_job(id);
    world.tenants.blobs_mut().forget_all_uploads(id);
    if let Some(deleted) = deletion {
        // A job with tasks already has rows on disk, which have to be removed.
        if job.tasks().is_some() {
            world.batch.retired_changes.push(RetiredChange::RemoveJob(id));
        }
        return world.batch.record_cause(deleted);
    }
    world.batch.record_cause(job.ended);
    let record = RetiredJob { id, retired: world.batch.index, job, checks };
    world.batch.retired_changes.push(RetiredChange::Add(Arc::new(record)));
}
