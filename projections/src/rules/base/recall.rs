//! Running shards again whose results have been recalled, because the agent that delivered them is discredited.
//!
//! Each execution model decides which shards those are. This module queues them, a bounded number at a time.
//!
//! A *run* is a range of consecutive shards. Recalled shards go back among their job's *untouched* shards, which are
//! those that wait for a first attempt.

use super::decider::Decider;
use super::jobs::{add_evidence, fail};
use super::retries::LAST_ATTEMPT;
use crate::jobs::Progress;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Failure, JobId, RequeueReason, Runs, ShardRequeued};

/// Maximum number of ranges of consecutive shards that one event requeues after their results have been discarded as
/// possibly wrong.
const REQUEUED_RUNS_MAX: usize = 1024;

/// Returns whether a job's results can still be discarded and recomputed: the job has been admitted, has not ended, and
/// has no result document yet.
pub fn is_recallable(world: &World, id: JobId) -> bool {
    world.jobs.unfinished(id).is_some_and(|job| job.result.is_none() && job.funding.is_some())
}

/// Records that the results of `shards` have been discarded as possibly wrong, so that a later decision requeues those
/// shards.
pub fn mark_recalled(world: &mut World, id: JobId, shards: &Runs) {
    let last_attempt = world.scheduler.work(id).expect("the job is unfinished and admitted").last_attempt;
    world.verification.recalls_mut().add(id, shards, last_attempt, world.batch.index);
}

/// Takes finished shards out of their job's progress. A plan or a reduction that is under way is given up, because it
/// may have read their results.
pub fn undo_progress(world: &mut World, id: JobId, shards: &Runs) {
    world.jobs.end_effect(id);
    world.jobs.advance(id, Progress::Unfolded, shards.count());
}

/// Requeues the shards whose results were discarded as possibly wrong. This happens in portions, and a job gets its
/// next portion only once few ranges of its shards are left unassigned, which bounds the size of the queue.
pub fn requeue_recalled(d: &mut Decider<'_>) {
    for job in d.world.verification.recalls().jobs_with_unqueued_shards().collect::<Vec<_>>() {
        d.working_on(job);
        while !d.is_full()
            && d.world.scheduler.work(job).is_some_and(|work| work.untouched().run_count() < REQUEUED_RUNS_MAX)
            && let Some(recall) =
                d.world.verification.recalls().of_job(job).filter(|recall| recall.unqueued().next().is_some())
        {
            let shards = Runs(recall.unqueued().take(REQUEUED_RUNS_MAX).collect());
            // This is the job's highest attempt number at the last recall. Reruns are numbered after it, so repeated
            // recalls can use up the attempt numbers.
            let attempt = recall.attempt;
            d.emit(ShardRequeued { job, shards, reason: RequeueReason::Recalled, attempt });
            if attempt >= LAST_ATTEMPT {
                fail(d, job, Failure::TooManyRecalls);
            }
        }
    }
}

/// Applies the event that puts shards back into the queue after their results were discarded as possibly wrong.
pub fn requeued(world: &mut World, e: &ShardRequeued) {
    world.batch.record_cause(world.verification.recalls_mut().mark_queued(e.job, &e.shards));
    world.scheduler.recall(e.job, &world.jobs[e.job], &e.shards, world.batch.index);
    world.jobs.advance(e.job, Progress::Requeued, e.shards.count());
    // The job's evidence digest covers the events that accepted these results, so it has to cover their recall too.
    add_evidence(world, e.job);
}
