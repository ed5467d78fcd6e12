//! Cancelling single tasks.
//!
//! A request stays pending until its task can be stopped without stopping another task. A task in a batch can be
//! stopped only once the agent has said which of the batch's tasks is running, and the task may well finish before
//! then.
//!
//! A *batch* is several short tasks under one lease, and a *row* is the record of a task's final outcome.

use super::rows;
use crate::jobs::Progress;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::{advance, unfinished_job};
use crate::scheduler::ShardState;
use crate::world::{RowOutcome, World};
use alloc::format;
use alloc::vec::Vec;
use forge_event::{
    AgentId, EventIndex, JobId, LeaseId, RequestOrigin, Runs, ShardIndex, TasksCancelRequested, TasksCancelled, limits,
};

/// Limits how much state cancelling single tasks can create. It applies to the sum of a job's pending cancellation
/// requests and the separate ranges into which cancellations have split its queued tasks.
const PIECES_MAX: usize = 16_384;

/// Checks a request to cancel some of a job's tasks.
pub fn admit(world: &World, by: Option<&RequestOrigin>, e: &TasksCancelRequested) -> Admitted {
    const ACTION: &str = "cancel the tasks";
    let job = unfinished_job(world, by, e.job, ACTION)?;
    let work = if job.has_tasks() { world.scheduler.work(e.job) } else { None };
    let work = work.ok_or_else(|| {
        Rejection::invalid_transition(ACTION, "the job has no queued or running tasks; cancel the whole job")
    })?;
    ensure(e.tasks.is_canonical() && (1..=limits::CANCELLED_TASKS_MAX).contains(&e.tasks.count()), || {
        Rejection::out_of_range("/tasks", format!("must list 1 to {} tasks", limits::CANCELLED_TASKS_MAX))
    })?;
    if let Some(task) = e.tasks.iter().find(|task| u64::from(*task) >= job.shard_count) {
        return Err(Rejection::not_found(format!("task {task} of job {}", e.job)));
    }
    // Each cancellation can split a run of queued tasks, so limit how fragmented the queue gets.
    let piece_count = work.untouched().run_count() + world.scheduler.cancellations().of(e.job).count();
    ensure(piece_count <= PIECES_MAX, || {
        Rejection::invalid_transition(
            ACTION,
            "too many scattered tasks have been cancelled in this job; try again once the tasks between them have \
             started",
        )
    })
}

/// Returns the cancellation request, if any, that requires revoking the lease whose first task is `first`.
pub fn request_for(world: &World, job: JobId, first: ShardIndex) -> Option<EventIndex> {
    world.scheduler.cancellations().get(&(job, world.scheduler.work(job)?.batch_of(first).last)).copied()
}

/// Returns the jobs that have pending cancellations.
pub fn jobs_with_requests(world: &World) -> Vec<JobId> {
    let mut jobs = Vec::from_iter(world.scheduler.cancellations().keys().map(|(job, _)| *job));
    jobs.dedup();
    jobs
}

/// Carries out the pending cancellations of a job's tasks that are not running.
pub fn cancel_queued(d: &mut Decider<'_>, job: JobId) {
    let Some(work) = d.world.scheduler.work(job) else { return };
    // A task that waits out a backoff or waits for a verdict has no lease either, so it can be cancelled at once.
    let is_queued = |task: &ShardIndex| {
        matches!(
            work.state(*task),
            ShardState::Untouched | ShardState::Queued(_) | ShardState::Backoff(_) | ShardState::Pending(_)
        )
    };
    let requested = d.world.scheduler.cancellations().of(job).map(|(task, _)| *task);
    let tasks = Runs::ascending(requested.filter(is_queued).take(limits::CANCELLED_TASKS_MAX as usize));
    // One event cancels a limited number of tasks. If there may be more, ask for another event batch at once.
    d.defer_if(tasks.count() == limits::CANCELLED_TASKS_MAX);
    if !tasks.is_empty() && !d.is_full() {
        d.emit(TasksCancelled { job, tasks });
        // Other failed tasks may have been waiting for one of these tasks to be rerun, so ask for another event batch.
        let has_reports = d.world.scheduler.track_records().watched_in(job).next().is_some();
        d.defer_if(has_reports);
    }
}

/// Returns the leases that are running a task which is to be cancelled.
pub fn stoppable(world: &World, job: JobId) -> Vec<(AgentId, LeaseId)> {
    // A lease can cover a batch of tasks, which stop together. An agent can *shorten* its batch by giving up the tasks
    // that have not begun, so that the only unfinished one is the one that is running.
    let stops_no_other_task = |lease: LeaseId| {
        world.scheduler.work(job).is_some_and(|work| work.batch_of(lease.shard).count() == 1)
            || world.scheduler.attempts().observed(lease).is_some_and(|attempt| attempt.is_shortened)
    };
    let mut leases = Vec::new();
    for (agent, grant) in world.scheduler.leases().of_job(job) {
        for lease in grant.leases() {
            if request_for(world, job, lease.shard).is_some() && stops_no_other_task(lease) {
                leases.push((agent, lease));
            }
        }
    }
    leases
}

/// Records the final outcome of cancelled tasks.
pub fn cancelled(world: &mut World, TasksCancelled { job, tasks }: &TasksCancelled) {
    for task in tasks.iter() {
        // Record the request as the cause of this event, for explanations.
        world.batch.record_cause(request_for(world, *job, task));
        let work = world.scheduler.work(*job).expect("only tasks of unfinished jobs are cancelled");
        // Count the task as finished, unless an accepted result has done so. A requeued task counts as started.
        if !work.is_accepted(task) {
            let were_started = work.wait(task).is_some();
            advance(world, *job, Progress::Settled { were_started }, 1);
        }
        // A cancelled task's row has 0 for its agent and its attempt.
        let lease = LeaseId { job: *job, shard: task, attempt: 0 };
        let row = rows::failed_row(world, AgentId::default(), lease, RowOutcome::Cancelled);
        rows::finish(world, row);
    }
}
