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

/// Maximum number of runs of recalled shards that one event requeues.
const REQUEUED_RUNS_MAX: usize = 1024;

/// Returns whether results can be taken out of a job: it has been admitted, and has neither ended nor been reduced.
pub fn is_recallable(world: &World, id: JobId) -> bool {
    world.jobs.unfinished(id).is_some_and(|job| job.result.is_none() && job.funding.is_some())
}

/// Notes that shards have to be requeued.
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

/// Requeues recalled shards. A job gets the next portion once it has few unassigned runs left.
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

/// Puts recalled shards back into the queue.
pub fn requeued(world: &mut World, e: &ShardRequeued) {
    world.batch.record_cause(world.verification.recalls_mut().mark_queued(e.job, &e.shards));
    world.scheduler.recall(e.job, &world.jobs[e.job], &e.shards, world.batch.index);
    world.jobs.advance(e.job, Progress::Requeued, e.shards.count());
    // The job's evidence digest covers the events that accepted these results, so it has to cover their recall too.
    add_evidence(world, e.job);
}
