//! Attempts at tasks that end without a result: telling a broken agent from a task that no agent can run.
//!
//! An agent that keeps failing a job's tasks is excluded from the job for a while, as long as another one is not. A
//! task is abandoned only once the agents that remain have failed it, so it cannot use up its attempts on a broken
//! machine.

use super::{provisional, rows};
use crate::jobs::{ExcludedAgent, Progress};
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::jobs::decide::fail;
use crate::rules::scheduling::retry::candidates;
use crate::world::{RowOutcome, World};
use forge_event::{
    Abandonment, AgentExcluded, AgentId, AgentReadmitted, Diagnostic, DurationMs, Failure, JobId, LeaseId, Runs,
    ShardAbandoned, ShardIndex, ShardRequeued,
};

/// How long an agent that cannot run a job's tasks is first excluded, and at most.
const EXCLUSION_TIME: DurationMs = DurationMs(30_000);
pub(super) const EXCLUSION_TIME_MAX: DurationMs = DurationMs(600_000);
/// Once this many agents are excluded from a job, no more are for being unable to run its tasks.
const EXCLUDED_AGENTS_MAX: usize = 1024;
/// A job stops if this many of its first tasks are abandoned before any task has a result.
const FIRST_TASK_COUNT: ShardIndex = 10;

/// Gives up on tasks that `e` has requeued after an attempt by `agent`.
pub fn abandon(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    let ShardRequeued { job: id, shards, reason, attempt } = e;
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

/// Excludes an agent that is failing a job. If all others are failing it too, the job is at fault and none is excluded.
pub fn exclude_if_failing(d: &mut Decider<'_>, agent: AgentId, failure: LeaseId) {
    let LeaseId { job, shard: task, .. } = failure;
    let world = &*d.world;
    let exclusions = d.world.scheduler.exclusions();
    let demand = world.jobs[job].stage_or_first(task).expect("the task is planned").demand.clone();
    if !exclusions.is_failing(job, agent) || demand.excludes(agent) {
        return;
    }
    if candidates(world, job, task).all(|id| exclusions.is_failing(job, id)) {
        for agent in demand.excluded.iter() {
            if !d.world.jobs[job].has_outvoted(*agent) {
                d.emit(AgentReadmitted { job, agent: *agent });
            }
        }
    } else if demand.excluded.len() < EXCLUDED_AGENTS_MAX {
        let time = exclusions.exclusion_time(job, agent, EXCLUSION_TIME).min(EXCLUSION_TIME_MAX);
        exclude(d, agent, failure, time);
    }
}

/// Sets an agent aside for the job of an attempt that has failed there.
pub(super) fn exclude(d: &mut Decider<'_>, agent: AgentId, failure: LeaseId, time: DurationMs) {
    let LeaseId { job, shard: task, attempt } = failure;
    d.emit(AgentExcluded { job, agent, until: d.world.at.after(time), task, attempt });
}

/// Clears an agent that has succeeded in a job for the first time, or after failures.
pub(super) fn recovered(world: &mut World, job: JobId, agent: AgentId) {
    let now = world.now();
    world.scheduler.exclusions_mut().recover(job, agent, now);
    world.jobs.forget_excluded(job, agent);
    // This may be the job's first success, which shows that the agents that it has excluded are the ones at fault.
    for excluded in &world.jobs[job].stages[0].demand.excluded {
        if *excluded != agent && !world.jobs[job].has_outvoted(*excluded) {
            world.scheduler.exclusions_mut().report(job, *excluded, now.at);
        }
    }
}

/// Abandons the tasks that were found in this batch to crash their agents, unless they are running again already.
pub fn abandon_crashing(d: &mut Decider<'_>) {
    let crashing = d.world.scheduler.crashing_tasks().to_vec();
    for (agent, LeaseId { job, shard, .. }) in crashing {
        d.working_on(job);
        if d.world.scheduler.work(job).is_some_and(|work| work.wait(shard).is_some()) {
            d.emit(ShardAbandoned { job, agent, shards: Runs::one(shard), cause: Abandonment::Crashed });
        }
    }
}

/// Reviews the exclusions whose time is up.
///
/// An agent on which the program has only ever failed stays excluded while another can do the work. Any other gets a
/// new chance, because a disk can be emptied, and a program can fail by chance or while a service is down.
pub fn readmit_due(d: &mut Decider<'_>) {
    while let Some((until, job, agent)) = d.world.scheduler.exclusions().next_readmission()
        && until <= d.world.elapsed()
        && !d.is_full()
    {
        d.working_on(job);
        let record = d.world.scheduler.provisional().record(job, agent);
        let next_task = d.world.scheduler.work(job).and_then(|work| work.next_shard());
        let stays_excluded = !record.has_succeeded
            && record.failures_in_row > 0
            && next_task.is_none_or(|task| provisional::could_run_elsewhere(&d.world, job, task, agent));
        match d.world.scheduler.exclusions().evidence(job, agent) {
            Some(failure) if stays_excluded => exclude(d, agent, failure, EXCLUSION_TIME_MAX),
            _ => d.emit(AgentReadmitted { job, agent }),
        }
    }
}

/// Records the final outcome of tasks that get no further attempt.
pub fn abandoned(world: &mut World, e: &ShardAbandoned) {
    advance(world, e.job, Progress::Settled { were_started: true }, e.shards.count());
    for shard in e.shards.iter() {
        let wait = world.scheduler.work(e.job).and_then(|work| work.wait(shard));
        world.batch.because(wait.expect("an abandoned task has been requeued").origin);
        let attempt = world.scheduler.history(e.job, shard).last_attempt;
        let outcome = RowOutcome::Abandoned(e.cause.clone());
        let has_succeeded = false;
        rows::finish(world, e.agent, LeaseId { job: e.job, shard, attempt }, None, 1, has_succeeded, outcome);
    }
}

/// Starts an agent's exclusion from a job.
pub fn excluded(world: &mut World, e: &AgentExcluded) {
    world.batch.because(world.scheduler.last_requeue_cause(e.job).unwrap_or(world.jobs[e.job].updated));
    let host = world.agents[e.agent].capabilities.host.clone();
    world.jobs.name_excluded(e.job, ExcludedAgent { agent: e.agent, host, task: e.task, attempt: e.attempt });
    world.scheduler.provisional_mut().note_exclusion(e.job, e.agent);
    if world.jobs[e.job].has_own_success() {
        world.scheduler.exclusions_mut().report(e.job, e.agent, world.at);
    }
    world.jobs.set_excluded(e.job, e.agent, true);
    let now = world.now();
    world.scheduler.exclusions_mut().exclude(e, now);
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}

/// Ends an agent's exclusion from a job.
pub fn readmitted(world: &mut World, e: &AgentReadmitted) {
    world.jobs.set_excluded(e.job, e.agent, false);
    world.batch.because(world.scheduler.exclusions_mut().readmit(e));
    world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
}
