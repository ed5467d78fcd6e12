//! Attempts at tasks that end without a result: telling a broken agent from a task that no agent can run.
//!
//! An agent that keeps failing a job's tasks is excluded from the job for a while, as long as another one is not. A task
//! is abandoned only once the agents that remain have failed it, so it cannot use up its attempts on a broken machine.

use super::rows;
use crate::jobs::Progress;
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::jobs::decide::fail;
use crate::rules::scheduling::retry::{
    AGENTS_SEEN_MAX, ATTEMPTS_MAX, LAST_ATTEMPT, PERMANENT_ATTEMPTS, candidates, counted_attempts, fits_no_disk,
    is_widely_tried, would_recur,
};
use crate::scheduler::{AVOID_COUNT_MAX, is_excused};
use crate::world::{RowOutcome, World};
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of agents that are excluded from one job at a time.
const EXCLUDED_AGENTS_MAX: usize = 1024;
/// A job stops if this many of its first tasks are abandoned before any task has a result.
const FIRST_TASK_COUNT: ShardIndex = 10;

/// Returns whether an attempt that ended for this reason may have ended because its agent is broken.
fn is_agents_failure(reason: RequeueReason) -> bool {
    use RequeueReason::*;
    matches!(reason, Failed | Rejected | Expired | DiskFull)
}

/// Requeues tasks after an attempt by `agent`, and abandons those that have failed too often.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    d.emit(e.clone());
    let ShardRequeued { job: id, shards, reason, attempt } = e;
    if is_agents_failure(reason) && d.world.scheduler.tasks().is_failing(id, agent) {
        exclude(d, id, agent);
    }

    let world = &*d.world;
    let job = &d.world.jobs[id];
    let own_limit = job.submitted.limits.get::<u16>(JobLimit::MaxAttempts);
    let is_permanent = reported.as_ref().is_some_and(|reported| would_recur(job.adapter(d.adapters), reported.code));
    let limit = own_limit.unwrap_or(ATTEMPTS_MAX).min(if is_permanent { PERMANENT_ATTEMPTS } else { u16::MAX });
    // These attempts may have run the program, and a client's own limit says how often that may happen.
    let is_strict = own_limit.is_some() && matches!(reason, RequeueReason::Expired | RequeueReason::Crashed);
    let is_exhausted = |task: &ShardIndex| {
        if reason == RequeueReason::DiskFull {
            return fits_no_disk(world, id, *task);
        }
        !is_excused(reason)
            && counted_attempts(world, id, &Runs::one(*task), attempt) >= limit
            && (is_strict || is_widely_tried(world, id, *task))
    };
    let shards = Runs::ascending(shards.iter().filter(|task| attempt >= LAST_ATTEMPT || is_exhausted(task)));
    if shards.is_empty() {
        return;
    }
    let cause = reported.map_or(Abandonment::Lost { attempt, reason }, Abandonment::Reported);
    d.emit(ShardAbandoned { job: id, agent, shards, cause: cause.clone() });
    if cannot_start(d.world, id) {
        let job = &d.world.jobs[id];
        let unfinished = job.shard_count - job.folded_count;
        fail(d, id, Failure::TasksNotStarted { tried: FIRST_TASK_COUNT, unfinished, last: cause });
    }
}

/// Returns whether a job's remaining tasks are not worth trying, because its first ones were abandoned and none has run.
///
/// They are the first by number. The first to finish could be a few bad rows among long tasks that are running well.
fn cannot_start(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("only tasks of open jobs are abandoned");
    job.tasks.is_some_and(|tasks| tasks.max_failures.is_none())
        && job.task_times.is_empty()
        && job.succeeded_task_count == 0
        && job.cancelled_task_count == 0
        && !job.accepts_tasks
        && !job.is_complete()
        && (0..FIRST_TASK_COUNT).all(|task| work.is_accepted(task))
}

/// Excludes an agent that is failing a job. If all others are failing it too, the job is at fault and none is excluded.
fn exclude(d: &mut Decider<'_>, job: JobId, agent: AgentId) {
    let world = &*d.world;
    let tasks = d.world.scheduler.tasks();
    let demand = world.jobs[job].current_stage().1.demand.clone();
    if demand.excludes(agent) {
        return;
    }
    let first = world.jobs[job].current_stage().1.shards.first;
    if candidates(world, job, first).take(AGENTS_SEEN_MAX).all(|id| tasks.is_failing(job, id)) {
        demand.excluded.iter().for_each(|agent| d.emit(AgentReadmitted { job, agent: *agent }));
    } else if demand.excluded.len() < EXCLUDED_AGENTS_MAX {
        let until = world.at.after(tasks.exclusion_time(job, agent));
        d.emit(AgentExcluded { job, agent, until });
    }
}

/// Abandons the tasks that were found in this batch to crash their agents, unless they are running again already.
pub fn abandon_crashing(d: &mut Decider<'_>) {
    for (agent, LeaseId { job, shard, .. }) in core::mem::take(&mut d.world.batch.crashing_tasks) {
        if d.world.scheduler.work(job).and_then(|work| work.retry(shard)).is_some_and(|retry| retry.pending) {
            d.emit(ShardAbandoned { job, agent, shards: Runs::one(shard), cause: Abandonment::Crashed });
        }
    }
}

/// Ends the exclusions whose time is up. One more failure starts the next.
pub fn readmit_due(d: &mut Decider<'_>) {
    while let Some((until, job, agent)) = d.world.scheduler.tasks().next_readmission()
        && until <= d.world.at
        && !d.is_full()
    {
        d.emit(AgentReadmitted { job, agent });
    }
}

/// Applies what is specific to tasks once they have been requeued after an attempt by `agent`.
pub fn requeued(world: &mut World, e: &ShardRequeued, agent: AgentId) {
    e.shards
        .iter()
        .for_each(|task| world.scheduler.shorten_batch((e.job, &world.jobs[e.job]), task, 1, world.batch.index));
    if e.reason == RequeueReason::Crashed {
        e.shards.iter().for_each(|task| world.scheduler.forgive_first_crash(e.job, task));
    }
    if is_agents_failure(e.reason) {
        world.scheduler.count_task_failure(e.job, agent);
    }
    // One more than can have failed a task, if there are that many.
    let candidates: Vec<AgentId> = candidates(world, e.job, e.shards.0[0].first).take(AVOID_COUNT_MAX + 1).collect();
    world.scheduler.set_candidates(e.job, &e.shards, &candidates);
    world.scheduler.limit_requeued_tasks(e.job);
}

pub fn abandoned(world: &mut World, e: &ShardAbandoned) {
    advance(world, e.job, Progress::Settled { were_started: true }, e.shards.count());
    for shard in e.shards.iter() {
        let retry = world.scheduler.work(e.job).and_then(|work| work.retry(shard));
        let attempt = retry.expect("an abandoned task has been requeued").attempt;
        let outcome = RowOutcome::Abandoned(e.cause.clone());
        rows::finish(world, e.agent, LeaseId { job: e.job, shard, attempt }, 1, false, outcome);
    }
    world.scheduler.skip(e.job, &e.shards, |requeued| world.batch.because(requeued));
    world.scheduler.limit_requeued_tasks(e.job);
}

pub fn excluded(world: &mut World, e: &AgentExcluded) {
    world.batch.because(world.batch.requeued.map(|(_, ended)| ended));
    world.jobs.set_excluded(e.job, e.agent, true);
    let now = world.now();
    world.scheduler.exclude(e, &world.jobs[e.job], now);
}

pub fn readmitted(world: &mut World, e: &AgentReadmitted) {
    world.jobs.set_excluded(e.job, e.agent, false);
    world.batch.because(world.scheduler.readmit(e, &world.jobs[e.job]));
}
