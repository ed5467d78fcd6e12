//! Retrying tasks whose attempt has ended without a result, and giving up on those that no agent can run.
//!
//! Unlike a shard of a built-in kind, a task fails alone, and its job carries on.
//!
//! To *abandon* a task is to fail it without a result. A task runs *in place* if it runs in the user's own folder,
//! where a second run could do harm.

use super::{rows, vanishing, verifiers};
use crate::jobs::{Job, Progress};
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::{advance, fail};
use crate::rules::base::retries::{FailureKind, LAST_ATTEMPT, has_reached_limit, is_permanent, may_fit_elsewhere};
use crate::scheduler::FailureReport;
use crate::world::World;
use forge_event::{
    Abandonment, AgentId, Diagnostic, Failure, JobId, LeaseId, RequeueReason, Runs, ShardAbandoned, ShardIndex,
    ShardRequeued,
};

/// A job stops if this many of its first tasks are abandoned before any task has a result.
const FIRST_TASK_COUNT: ShardIndex = 10;

/// Requeues tasks after an attempt by `agent`, and gives up on those that have reached a limit.
///
/// `report` is the agent's own error, if it has sent one. The tasks are always requeued first, because only a queued
/// task can be abandoned.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, report: Option<FailureReport>) {
    let never_started = report.as_ref().is_some_and(|report| report.never_started);
    let reported = report.map(|report| report.diagnostic);
    d.emit(e.clone());
    // A cancelled task is requeued only to be recorded as cancelled.
    if d.world.jobs[e.job].in_place().is_some() && !never_started && e.reason != RequeueReason::Cancelled {
        let cause = Abandonment::InPlace(e.reason, reported);
        return d.emit(ShardAbandoned { job: e.job, agent, shards: e.shards, cause });
    }
    // Tasks that did not fit on this agent's disk are retried on a larger one, whatever the limits say.
    if may_fit_elsewhere(&d.world, &e, agent, reported.as_ref()) {
        return;
    }
    let failure = FailureKind {
        is_permanent: is_permanent(d.world.jobs[e.job].adapter(d.adapters), reported.as_ref()),
        // Whether a client's program can start depends on the machine.
        depends_on_agent: matches!(e.reason, RequeueReason::Failed | RequeueReason::Rejected),
    };
    let shards = Runs::ascending(e.shards.iter().filter(|task| is_exhausted(&d.world, &e, *task, failure)));
    if !shards.is_empty() {
        abandon(d, ShardRequeued { shards, ..e }, agent, reported);
    }
}

/// Returns whether a task that `e` has requeued gets no further attempt.
fn is_exhausted(world: &World, e: &ShardRequeued, task: ShardIndex, failure: FailureKind) -> bool {
    if e.attempt >= LAST_ATTEMPT {
        return true;
    }
    // If another attempt has already produced a result, do not give up. That result is judged once no further agent can
    // run the task.
    if !verifiers::poll(world, e.job, task).is_empty() {
        return false;
    }
    // A revoked lease counts against the task only if agents keep vanishing while they run it.
    if e.reason == RequeueReason::Revoked {
        return vanishing::kills_its_machines(world, e.job, task);
    }
    has_reached_limit(world, e, task, failure)
}

/// Gives up on tasks that `e` has requeued after an attempt by `agent`.
fn abandon(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    let ShardRequeued { job: id, shards, reason, attempt } = e;
    // Convert the lease's attempt number to the one that users see.
    let attempt = d.world.scheduler.history(id, shards.0[0].first).attempt_number(attempt);
    let cause = reported.map_or(Abandonment::Lost { attempt, reason }, Abandonment::Reported);
    d.emit(ShardAbandoned { job: id, agent, shards, cause: cause.clone() });
    if cannot_start(&d.world, id) {
        let job = &d.world.jobs[id];
        let unfinished = job.shard_count - job.folded_count;
        fail(d, id, Failure::TasksNotStarted { tried: FIRST_TASK_COUNT, unfinished, last: cause });
    }
}

/// Returns whether a job's remaining tasks are not worth trying, because its first ones were abandoned and none has
/// run.
///
/// It looks at the tasks with the lowest numbers, not at the first to finish. Those could be a few tasks with bad
/// parameters that fail fast while the others are running well.
///
/// A job is exempt if its client has set `max_failures`, or can still add tasks.
fn cannot_start(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("only tasks of unfinished jobs are abandoned");
    job.tasks().is_some_and(|tasks| tasks.policy.max_failures.is_none())
        && job.task_times().is_empty()
        && job.task_counts().succeeded == 0
        && job.task_counts().cancelled == 0
        && !job.accepts_tasks()
        && !job.is_complete()
        && (0..FIRST_TASK_COUNT).all(|task| work.is_accepted(task))
}

/// Abandons the tasks that were found in this batch to crash their agents, unless they are running again already
/// or have a result from another machine.
pub fn abandon_crashing(d: &mut Decider<'_>) {
    let crashing = d.world.scheduler.crashing_tasks().to_vec();
    for (agent, LeaseId { job, shard, .. }) in crashing {
        d.working_on(job);
        let is_queued = d.world.scheduler.work(job).is_some_and(|work| work.wait(shard).is_some());
        if is_queued && !d.world.scheduler.history(job, shard).reports.has_votes() {
            d.emit(ShardAbandoned { job, agent, shards: Runs::one(shard), cause: Abandonment::Crashed });
        }
    }
}

/// Records the final outcome of tasks that get no further attempt.
pub fn abandoned(world: &mut World, e: &ShardAbandoned) {
    // The job counts these tasks in two steps. They stop counting as started here, and count as failed when each gets
    // its row, the record of its final outcome, below.
    advance(world, e.job, Progress::Settled { were_started: true }, e.shards.count());
    for shard in e.shards.iter() {
        let wait = world.scheduler.work(e.job).and_then(|work| work.wait(shard));
        // Record the event that requeued the task as a cause of this one, for explanations.
        world.batch.record_cause(wait.expect("an abandoned task has been requeued").origin);
        let attempt = world.scheduler.history(e.job, shard).last_attempt;
        rows::abandon(world, e.agent, LeaseId { job: e.job, shard, attempt }, e.cause.clone());
    }
}

/// Returns whether an agent may report tasks of this job as failed, which is only while the job is unfinished.
///
/// A finished job's escrow is released when the hub revokes the job's last lease, which would never happen if a failure
/// ended that lease first.
pub fn accepts_failure_reports(job: &Job) -> bool {
    job.ended.is_none()
}
