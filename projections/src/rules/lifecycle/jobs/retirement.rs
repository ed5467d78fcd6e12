//! Retirement: a finished job leaves the state, so that memory follows live work rather than history.
//!
//! Each node keeps the job's record on disk instead, and updates those records from the batch's `retired_changes`.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::decider::Decider;
use crate::world::{RetiredChange, RetiredJob, World};
use alloc::sync::Arc;
use forge_event::{JobId, JobRetired, RetentionChanged};

/// Maximum number of jobs that one batch retires.
const RETIRED_JOBS_MAX: usize = 1024;

/// Checks the delay after which finished jobs retire.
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

/// Retires the jobs that this batch has deleted, which cannot wait.
pub fn retire_deleted(d: &mut Decider<'_>) {
    while let Some(job) = d.world.jobs.deleted().keys().next().copied() {
        d.emit(JobRetired { job });
    }
}

/// Retires the settled jobs that are due. Jobs that do not fit into this batch remain due, which wakes the leader
/// again.
pub fn retire_due(d: &mut Decider<'_>) {
    for _ in 0..RETIRED_JOBS_MAX {
        match d.world.jobs.next_retirement() {
            Some((due, job)) if due <= d.world.at && !d.is_full() => d.emit(JobRetired { job }),
            _ => return,
        }
    }
}

/// Removes a settled job from the state, and hands its record to the projection of retired jobs unless it was deleted.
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
