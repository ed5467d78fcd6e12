//! The end of a task: its row, or another run of its program, and the failure of its job.

use crate::adapter::{Adapters, TaskPolicy, TaskVerdict};
use crate::aggregation::UnsignedResult;
use crate::jobs::Progress;
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::jobs::decide::fail;
use crate::rules::scheduling::retry::{LAST_ATTEMPT, candidates_for};
use crate::scheduler::{Rerun, TaskHistory};
use crate::world::{RetiredChange, RowOutcome, TaskRow, World};
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of tasks that one event requeues.
const RERUNS_PER_BATCH_MAX: usize = 1024;

/// Gives the tasks among an agent's newly signed, accepted results their rows, even if their job has ended. Results whose
/// task runs again are taken out of `results` instead.
pub fn signed(world: &mut World, agent: AgentId, results: &mut Vec<UnsignedResult>, adapters: &dyn Adapters) {
    let (now, mut rows) = (world.now(), Vec::<TaskRow>::new());
    results.retain(|result| {
        let LeaseId { job: id, shard: task, attempt } = result.lease;
        let job = &world.jobs[id];
        let Some(policy) = job.tasks else { return true };
        let bytes = result.inline.clone().expect("an accepted result is kept until it is signed");
        let verdict = job.adapter(adapters).task_outcome(&bytes).verdict;
        if let Some((reason, history)) = next_run(world, result.lease, policy, verdict) {
            world.scheduler.add_rerun(id, task, Rerun { agent, attempt, reason, signed: now.index }, history);
            return false;
        }
        rows.push(finish(world, agent, result.lease, verdict == TaskVerdict::Succeeded, RowOutcome::Result(bytes)));
        true
    });
    for rows in rows.chunk_by(|a, b| a.job == b.job) {
        world.batch.retired_changes.push(RetiredChange::AddRows(rows.into()));
    }
}

/// Returns why a task has to run again and its history from then on, or `None` if this result is final.
fn next_run(
    world: &World,
    lease: LeaseId,
    policy: TaskPolicy,
    verdict: TaskVerdict,
) -> Option<(RequeueReason, TaskHistory)> {
    if verdict == TaskVerdict::Succeeded || lease.attempt >= LAST_ATTEMPT {
        return None;
    }
    let work = world.scheduler.work(lease.job)?;
    let history = work.task_history(lease.shard);
    if verdict == TaskVerdict::OutOfMemory {
        let mut demand = work.demand(&world.jobs[lease.job], lease.shard);
        let before = demand.required.mem_bytes_min;
        let raised = before.saturating_mul(2).min(policy.max_memory_bytes.unwrap_or(0));
        demand.to_mut().required.mem_bytes_min = raised;
        // An agent that is offline may never return. The task would wait for ever, and no row would say why.
        if raised > before && candidates_for(world, demand).next().is_some() {
            return Some((RequeueReason::OutOfMemory, TaskHistory { memory_bytes: Some(raised), ..history }));
        }
    }
    (history.retry_count < policy.retries)
        .then(|| (RequeueReason::TaskFailed, TaskHistory { retry_count: history.retry_count + 1, ..history }))
}

/// Counts a task as finished by the current event, and returns its row. `lease` is its last attempt.
pub(super) fn finish(
    world: &mut World,
    agent: AgentId,
    lease: LeaseId,
    has_succeeded: bool,
    outcome: RowOutcome,
) -> TaskRow {
    let (now, LeaseId { job, shard: task, attempt }) = (world.now(), lease);
    if world.jobs.open(job).is_some() {
        world.scheduler.forget_task(job, task);
    }
    let sequence = world.jobs.finish_task(job, has_succeeded, now);
    TaskRow { job, task, sequence, recorded: now.index, at: now.at, agent, attempt, has_succeeded, outcome }
}

/// Fails the jobs that have failed tasks, and either no others left or more than they tolerate.
pub fn fail_jobs(d: &mut Decider<'_>) {
    while let Some(id) = d.world.jobs.first_with_failed_tasks()
        && !d.is_full()
    {
        let job = &d.world.jobs[id];
        let (failed, total) = (job.failed_task_count, job.shard_count);
        let unfinished = total - failed - job.succeeded_task_count;
        fail(d, id, Failure::Tasks { failed, unfinished, total });
    }
}

/// Requeues the tasks whose program has to run again.
pub fn requeue_reruns(d: &mut Decider<'_>) {
    loop {
        let Some(((job, _), first)) = d.world.scheduler.tasks().reruns().next() else { return };
        if d.is_full() {
            return;
        }
        let reruns = d.world.scheduler.tasks().reruns().take(RERUNS_PER_BATCH_MAX);
        let alike = reruns.map_while(|((of, task), rerun)| (of == job && rerun == first).then_some(task));
        let shards = Runs::ascending(alike);
        d.emit(ShardRequeued { job, shards, reason: first.reason, attempt: first.attempt });
    }
}

/// Withdraws the results of tasks whose program runs again, and returns their agent. They stay paid.
pub fn withdraw(world: &mut World, e: &ShardRequeued) -> AgentId {
    let Rerun { agent, signed, .. } = world.scheduler.take_reruns(e.job, &e.shards);
    world.batch.because(signed);
    advance(world, e.job, Progress::Voided, e.shards.count());
    agent
}
