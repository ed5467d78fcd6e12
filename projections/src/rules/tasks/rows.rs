//! The end of a task: its row, or another run of its program, and the failure of its job.

use super::interruptions;
use crate::adapter::{Adapters, TaskOutcome, TaskPolicy, TaskVerdict};
use crate::aggregation::UnsignedResult;
use crate::jobs::Progress;
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::jobs::decide::fail;
use crate::rules::payments::release_escrow;
use crate::rules::scheduling::retry::{LAST_ATTEMPT, candidates_for};
use crate::scheduler::{LeaseEnd, Rerun, SavedState, TaskHistory};
use crate::world::{EndedAttempt, RetiredChange, RowOutcome, TaskRow, World};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of tasks that one event requeues.
const RERUNS_PER_BATCH_MAX: usize = 1024;

/// The accepted results of one event, whose tasks have yet to get their rows or to be run again.
pub struct Finished {
    policy: TaskPolicy,
    /// For each lease. They cover no more tasks than it has.
    pub outcomes: Vec<Vec<TaskOutcome>>,
    /// The checkpoints that these attempts have uploaded, with their sizes.
    checkpoints: BTreeMap<Digest, u64>,
}

impl Finished {
    /// Returns `None` if the job has no tasks. Call it while the results are undecided and their leases are live.
    pub fn read(world: &World, e: &ResultAccepted, adapters: &dyn Adapters) -> Option<Finished> {
        let policy = world.jobs[e.job].tasks?;
        let adapter = world.jobs[e.job].adapter(adapters).tasks()?;
        let work = world.scheduler.work(e.job)?;
        let (_, position) = world.batch.undecided.front()?;
        let mut finished = Finished { policy, outcomes: Vec::new(), checkpoints: BTreeMap::new() };
        for UnsignedResult { lease, inline, .. } in
            world.aggregation.chains()[e.agent].unsigned_from(*position).take(e.shards.count() as usize)
        {
            let mut parts = adapter.outcomes(inline.as_ref().expect("an undecided result is inline"));
            let mut left = work.batch_of(lease.shard).count() as u32;
            parts.retain_mut(|part| {
                part.count = part.count.min(left);
                left -= part.count;
                part.count > 0
            });
            if let (TaskVerdict::Checkpointed(digest), Some(assigned)) =
                (parts[0].verdict, world.upload_grant(e.agent, *lease))
            {
                finished.checkpoints.extend(
                    world
                        .tenants
                        .blobs()
                        .other_uploads(e.job, (assigned, lease.shard), digest)
                        .1
                        .map(|bytes| (digest, bytes)),
                );
            }
            finished.outcomes.push(parts);
        }
        Some(finished)
    }

    /// Call it once the leases have ended.
    pub fn record(mut self, world: &mut World, end: LeaseEnd<'_>) {
        for (mut lease, parts) in end.leases().zip(core::mem::take(&mut self.outcomes)) {
            let count: u32 = parts.iter().map(|part| part.count).sum();
            world.scheduler.shorten_batch((end.job, &world.jobs[end.job]), lease.shard, count, world.batch.index);
            world.scheduler.accept_batch(end.job, lease.shard);
            world.jobs.advance(end.job, Progress::Settled { were_started: false }, u64::from(count - 1));
            for part in parts {
                match self.next_run(world, lease, &part) {
                    Some((reason, history)) => run_again(world, end.agent, lease, &part, reason, history),
                    None => finish(
                        world,
                        end.agent,
                        lease,
                        part.count,
                        part.verdict == TaskVerdict::Succeeded,
                        RowOutcome::Result(part.result),
                    ),
                }
                lease.shard += part.count;
            }
        }
        world.scheduler.count_task_result(end.job, end.agent);
        world.scheduler.limit_requeued_tasks(end.job);
    }

    /// Returns why a task has to run again and its history from then on, or `None` if this outcome is final.
    fn next_run(
        &mut self,
        world: &World,
        lease: LeaseId,
        outcome: &TaskOutcome,
    ) -> Option<(RequeueReason, TaskHistory)> {
        let work = world.scheduler.work(lease.job).filter(|_| lease.attempt < LAST_ATTEMPT)?;
        let history = work.task_history(lease.shard);
        match outcome.verdict {
            // They were refused together, and each is run again alone.
            TaskVerdict::Refused if outcome.count > 1 => return Some((RequeueReason::TaskFailed, history)),
            TaskVerdict::Succeeded | TaskVerdict::Refused => return None,
            TaskVerdict::Preempted => return Some((RequeueReason::Preempted, history)),
            TaskVerdict::Checkpointed(digest) => {
                let checkpoint = Some(SavedState { digest, uploaded_bytes: self.checkpoints.remove(&digest) });
                let used_time = DurationMs(history.used_time.0.saturating_add(outcome.duration.0));
                return Some((RequeueReason::Checkpointed, TaskHistory { checkpoint, used_time, ..history }));
            }
            TaskVerdict::OutOfMemory => {
                let mut demand = work.demand(&world.jobs[lease.job], lease.shard);
                let before = demand.required.mem_bytes_min;
                let raised = before.saturating_mul(2).min(self.policy.max_memory_bytes.unwrap_or(0));
                demand.to_mut().required.mem_bytes_min = raised;
                // An agent that is offline may never return. The task would wait for ever, and no row would say why.
                if raised > before && candidates_for(world, demand).next().is_some() {
                    return Some((RequeueReason::OutOfMemory, TaskHistory { memory_bytes: Some(raised), ..history }));
                }
            }
            TaskVerdict::Failed => {}
        }
        let retried = TaskHistory { retry_count: history.retry_count + 1, used_time: DurationMs(0), ..history };
        (history.retry_count < self.policy.retries).then_some((RequeueReason::TaskFailed, retried))
    }
}

fn run_again(
    world: &mut World,
    agent: AgentId,
    first: LeaseId,
    outcome: &TaskOutcome,
    reason: RequeueReason,
    history: TaskHistory,
) {
    let now = world.now();
    let LeaseId { job, shard, attempt } = first;
    let previous = world.scheduler.work(job).and_then(|work| work.task_history(shard).checkpoint);
    drop_checkpoint(world, job, previous.filter(|old| history.checkpoint.is_some_and(|new| new.digest != old.digest)));
    for shard in shard..shard + outcome.count {
        world.scheduler.add_rerun(job, shard, Rerun { agent, attempt, reason, accepted: now.index }, history);
        let lease = LeaseId { shard, ..first };
        let result = Some(outcome.result.clone());
        interruptions::keep(
            world,
            EndedAttempt { lease, agent, recorded: now.index, ended_at: now.at, reason, reported: None, result },
        );
    }
}

pub(super) fn drop_checkpoint(world: &mut World, job: JobId, checkpoint: Option<SavedState>) {
    if let Some(SavedState { digest, uploaded_bytes: Some(bytes) }) = checkpoint {
        world.tenants.blobs_mut().remove_of_task(world.jobs[job].project(), job, bytes);
        world.batch.retired_changes.push(RetiredChange::RemoveBlob(job, digest));
    }
}

/// Records the row of `count` consecutive tasks. `lease` is the last attempt at the first of them.
pub(super) fn finish(
    world: &mut World,
    agent: AgentId,
    lease: LeaseId,
    count: u32,
    has_succeeded: bool,
    outcome: RowOutcome,
) {
    let now = world.now();
    let LeaseId { job, shard: task, attempt } = lease;
    let batch = Run { first: task, last: task + count - 1 };
    let checkpoint = world.scheduler.forget_tasks(job, batch);
    drop_checkpoint(world, job, checkpoint);
    let mut row = TaskRow {
        job,
        task,
        batch,
        sequence: 0,
        recorded: now.index,
        at: now.at,
        agent,
        attempt,
        has_succeeded,
        outcome,
    };
    world.jobs.finish_tasks(&mut row);
    world.batch.retired_changes.push(RetiredChange::AddRows([row].into()));
}

/// Ends the jobs whose tasks have all finished but not all succeeded, and those with more failures than they tolerate.
pub fn end_jobs(d: &mut Decider<'_>) {
    while let Some(id) = d.world.jobs.first_with_failed_tasks()
        && !d.is_full()
    {
        let job = &d.world.jobs[id];
        let failed = job.failed_task_count;
        let total = job.shard_count;
        if failed > 0 {
            fail(d, id, Failure::Tasks { failed, unfinished: total - job.folded_count, total });
        } else {
            d.emit(JobCancelled { job: id, reason: None });
            release_escrow(d, id);
        }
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
    let Rerun { agent, accepted, .. } = world.scheduler.take_reruns(e.job, &e.shards);
    world.batch.because(accepted);
    advance(world, e.job, Progress::Voided, e.shards.count());
    agent
}
