//! The end of a task: its row, or another run of its program, and the failure of its job.

use super::interruptions;
use super::provisional::{self, Finding};
use crate::adapter::{Adapters, TaskOutcome, TaskUsage, TaskVerdict};
use crate::aggregation::UnsignedResult;
use crate::jobs::{AttemptCheckpoint, AttemptStart, Progress};
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::jobs::decide::fail;
use crate::rules::payments::release_escrow;
use crate::rules::scheduling::apply::amend_history;
use crate::rules::scheduling::retry::{LAST_ATTEMPT, candidates_for};
use crate::rules::verification::{self, spot_checks};
use crate::scheduler::{LeaseEnd, Rerun, SavedState, ShardState};
use crate::tenants::Upload;
use crate::world::{EndedAttempt, RetiredChange, RowOutcome, TaskRow, World};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptLimit, DurationMs, Failure, JobCancelled, JobId, LeaseId, RequeueReason, Resources, ResultAccepted,
    Run, Runs, ShardIndex, ShardRequeued,
};

/// Maximum number of tasks that one event requeues.
const RERUNS_PER_BATCH_MAX: usize = 1024;

/// The accepted results of one event, whose tasks have yet to get their rows or to be run again.
pub struct Finished {
    /// The outcomes of each lease, which cover no more tasks than the lease has.
    pub outcomes: Vec<Vec<TaskOutcome>>,
    /// How each lease began.
    starts: Vec<AttemptStart>,
    /// The checkpoints that these attempts have uploaded, by task.
    checkpoints: BTreeMap<ShardIndex, Upload>,
}

impl Finished {
    /// Reads the tasks' outcomes and checkpoints from accepted results, or returns `None` if the job has no tasks. Call
    /// it while the results are undecided and their leases are live.
    pub fn read(world: &World, e: &ResultAccepted, adapters: &dyn Adapters) -> Option<Finished> {
        world.jobs[e.job].tasks()?;
        let adapter = world.jobs[e.job].adapter(adapters).tasks()?;
        let work = world.scheduler.work(e.job)?;
        let (_, position) = world.aggregation.chains().undecided().front()?;
        let mut finished = Finished { outcomes: Vec::new(), starts: Vec::new(), checkpoints: BTreeMap::new() };
        for UnsignedResult { lease, inline, .. } in
            world.aggregation.chains()[e.agent].unsigned_from(*position).take(e.shards.count() as usize)
        {
            let mut parts = adapter.outcomes(inline.as_ref().expect("an undecided result is inline"));
            let mut tasks_left = work.batch_of(lease.shard).count() as u32;
            // Cut off the outcomes beyond the tasks that the lease covers.
            parts.retain_mut(|part| {
                part.count = part.count.min(tasks_left);
                tasks_left -= part.count;
                part.count > 0
            });
            if let (Some(digest), Some(assigned)) = (parts[0].checkpoint, world.upload_grant(e.agent, *lease)) {
                let (_, upload) = world.tenants.blobs().other_uploads(e.job, (assigned, lease.shard), digest);
                finished.checkpoints.extend(upload.map(|upload| (lease.shard, upload)));
            }
            finished.outcomes.push(parts);
            let grant =
                world.scheduler.leases().find(e.agent, *lease).expect("only results of live leases are accepted");
            finished.starts.push(grant.start());
        }
        Some(finished)
    }

    /// Notes which tasks have outlasted their agent. Call it while their leases are live.
    pub fn note_outlasting(&self, world: &mut World, end: LeaseEnd<'_>) {
        for (lease, parts) in end.leases().zip(&self.outcomes) {
            if parts[0].verdict == TaskVerdict::Preempted {
                interruptions::note_if_outlasting(world, end.agent, lease);
            }
        }
    }

    /// Gives each task its row or has it run again. Call it once the leases have ended.
    pub fn record(mut self, world: &mut World, end: LeaseEnd<'_>, adapters: &dyn Adapters) {
        // A result ends the agent's streak of failures in this job, unless it only reports a preemption. A broken agent
        // can report that without having run anything.
        if self.outcomes.iter().flatten().any(|outcome| outcome.verdict != TaskVerdict::Preempted) {
            world.scheduler.exclusions_mut().count_result(end.job, end.agent);
        }
        let outcomes = core::mem::take(&mut self.outcomes);
        let starts = core::mem::take(&mut self.starts);
        for ((mut lease, parts), start) in end.leases().zip(outcomes).zip(starts) {
            let count: u32 = parts.iter().map(|part| part.count).sum();
            let job = &world.jobs[end.job];
            world.scheduler.update(end.job, job, |work| {
                work.shorten_batch(job, lease.shard, count, world.batch.index);
                work.end_batch(job, lease.shard);
            });
            // Accepting the result has already counted the first task of the batch.
            world.jobs.advance(end.job, Progress::Settled { were_started: false }, u64::from(count - 1));
            // A part is a run of tasks with one outcome. `lease.shard` advances to the first task of each.
            for part in parts {
                let count = part.count;
                self.record_part(world, end.agent, lease, start, part, adapters);
                lease.shard += count;
            }
        }
    }

    /// Records the results of spot checks. Call it once the leases have ended.
    pub fn record_copies(self, world: &mut World, end: LeaseEnd<'_>, adapters: &dyn Adapters) {
        let now = world.now();
        for ((lease, parts), start) in end.leases().zip(self.outcomes).zip(self.starts) {
            let outcome = &parts[0];
            // These outcomes are not the program's doing, so they have no vote.
            if matches!(outcome.verdict, TaskVerdict::Preempted | TaskVerdict::Checkpointed(_) | TaskVerdict::Refused) {
                keep_attempt(world, end.agent, lease, start, outcome, RequeueReason::Preempted);
                world.verification.spot_checks_mut().reopen(lease, DurationMs(0), now);
                continue;
            }
            keep_attempt(world, end.agent, lease, start, outcome, RequeueReason::Compared);
            spot_checks::answered(world, verification::tasks::result_of(world, end.agent, lease, outcome, adapters));
        }
    }

    /// Gives tasks with one outcome their row, has them run again, or holds their failure.
    fn record_part(
        &mut self,
        world: &mut World,
        agent: AgentId,
        lease: LeaseId,
        start: AttemptStart,
        part: TaskOutcome,
        adapters: &dyn Adapters,
    ) {
        let mut reason = Self::reason_to_rerun(world, lease, start, &part);
        // A program that has saved a checkpoint at its time limit evidently works on this machine.
        let has_failed = matches!(part.verdict, TaskVerdict::Failed | TaskVerdict::OutOfMemory)
            && reason != Some(RequeueReason::OutOfMemory)
            && part.checkpoint.is_none()
            && part.count == 1;
        if part.verdict == TaskVerdict::Succeeded {
            provisional::succeeded(world, agent, lease, start.index);
        } else if has_failed && !world.jobs[lease.job].is_verifiable() {
            match provisional::failed(world, agent, lease, start.index) {
                Finding::Counts => {}
                Finding::Inconclusive => reason = Some(RequeueReason::Probed),
                Finding::Provisional => {
                    let failure = keep_attempt(world, agent, lease, start, &part, RequeueReason::TaskFailed);
                    return provisional::hold(world, failure);
                }
            }
        }
        if let Some(reason) = reason {
            return self.run_again(world, agent, lease, start, &part, reason);
        }
        if self.checkpoints.contains_key(&lease.shard) {
            // The task's final attempt has saved a checkpoint, so the previous one is no longer needed.
            let replaced = world.scheduler.history(lease.job, lease.shard).checkpoint;
            drop_checkpoint(world, lease.job, replaced);
        }
        finish_with_result(world, agent, lease, start, part, adapters);
    }

    /// Returns why a task has to run again, or `None` if this outcome is final.
    fn reason_to_rerun(
        world: &World,
        lease: LeaseId,
        start: AttemptStart,
        outcome: &TaskOutcome,
    ) -> Option<RequeueReason> {
        let reason = match outcome.verdict {
            TaskVerdict::Refused if world.jobs[lease.job].blob_quota.was_awaited_since(start.index) => {
                RequeueReason::OverQuota
            }
            TaskVerdict::Refused if outcome.count > 1 => RequeueReason::Unbatched,
            TaskVerdict::Succeeded | TaskVerdict::Refused => return None,
            TaskVerdict::Preempted => RequeueReason::Preempted,
            TaskVerdict::Checkpointed(_) => RequeueReason::Checkpointed,
            TaskVerdict::OutOfMemory if Self::with_more_memory(world, lease).is_some() => RequeueReason::OutOfMemory,
            TaskVerdict::OutOfMemory | TaskVerdict::Failed => RequeueReason::TaskFailed,
        };
        let work = world.scheduler.work(lease.job)?;
        let is_allowed = match reason.ending().limit {
            limit @ AttemptLimit::Retries => {
                work.history(lease.shard).count(limit) < world.jobs[lease.job].tasks()?.policy.retries
            }
            // A task with no time left is not resumed. An honest agent would have reported a timeout instead of a
            // checkpoint.
            AttemptLimit::TimeLimit => work.time_left(&world.jobs[lease.job], lease.shard) > Some(DurationMs(0)),
            _ => true,
        };
        if is_allowed && lease.attempt < LAST_ATTEMPT { Some(reason) } else { None }
    }

    /// Returns what a task that has run out of memory reserves next, or `None` if it cannot get more.
    fn with_more_memory(world: &World, lease: LeaseId) -> Option<Resources> {
        let mut demand = world.scheduler.work(lease.job)?.demand(&world.jobs[lease.job], lease.shard);
        let previous_bytes = demand.required.memory_bytes;
        demand.to_mut().required.memory_bytes =
            previous_bytes.saturating_mul(2).min(world.jobs[lease.job].tasks()?.policy.max_memory_bytes?);
        let raised = demand.resources();
        if raised.memory_bytes <= previous_bytes {
            return None;
        }
        // Raise the memory only if a live pool or a connected agent can provide it. An offline agent may never return,
        // and the task would then wait for ever instead of failing with a reason.
        let has_pool = world.pools_for(&demand).any(|pool| {
            let is_observed = world.samples_for(pool, &demand).iter().any(|sample| !sample.is_assumed);
            pool.is_live() && (pool.spec.memory_bytes.is_some() || is_observed)
        });
        if has_pool || candidates_for(world, demand).next().is_some() { Some(raised) } else { None }
    }

    /// Records the ended attempt of each task that `outcome` covers, starting with that of `first_lease`, and marks the
    /// tasks for requeueing.
    fn run_again(
        &mut self,
        world: &mut World,
        agent: AgentId,
        first_lease: LeaseId,
        start: AttemptStart,
        outcome: &TaskOutcome,
        reason: RequeueReason,
    ) {
        let now = world.now();
        let LeaseId { job: id, attempt, .. } = first_lease;
        let rerun = Rerun { agent, attempt, reason, accepted: now.index };
        for shard in first_lease.shard..first_lease.shard + outcome.count {
            let lease = LeaseId { shard, ..first_lease };
            if let Some(digest) = outcome.checkpoint {
                let saved = SavedState { digest, upload: self.checkpoints.remove(&shard) };
                save_checkpoint(world, id, shard, saved, outcome.usage());
            } else if reason == RequeueReason::OutOfMemory {
                let raised = Self::with_more_memory(world, lease);
                amend_history(world, id, shard, |history| history.raised = raised);
            }
            let job = &world.jobs[id];
            world.scheduler.update(id, job, |work| work.rerun(job, shard, rerun));
            // Being a probe is why the task runs again. The attempt itself has simply failed.
            let ending = if reason == RequeueReason::Probed { RequeueReason::TaskFailed } else { reason };
            keep_attempt(world, agent, lease, start, outcome, ending);
        }
    }
}

/// Records an attempt whose result does not finish its task.
fn keep_attempt(
    world: &mut World,
    agent: AgentId,
    lease: LeaseId,
    start: AttemptStart,
    outcome: &TaskOutcome,
    reason: RequeueReason,
) -> Arc<EndedAttempt> {
    let ended = EndedAttempt {
        lease,
        number: world.scheduler.attempt_number(lease, start.role),
        agent,
        start: Some(start),
        recorded: world.batch.index,
        ended_at: world.at,
        reason,
        reported: None,
        result: Some(outcome.result.clone()),
        checkpoint: outcome.checkpoint.map(AttemptCheckpoint::Delivered),
    };
    interruptions::keep(world, ended)
}

/// Records the row of a task whose provisional failure has become final.
pub(super) fn finish_failed(world: &mut World, failure: &EndedAttempt, adapters: &dyn Adapters) {
    let result = failure.result.as_ref().expect("a provisional failure has a result");
    let outcome = interruptions::outcome_of(world, failure.lease.job, result, adapters).expect("the job has tasks");
    let start = failure.start.expect("a provisional failure has a start");
    finish_with_result(world, failure.agent, failure.lease, start, outcome, adapters);
}

/// Records the row and the usage of tasks whose program has run.
fn finish_with_result(
    world: &mut World,
    agent: AgentId,
    lease: LeaseId,
    start: AttemptStart,
    outcome: TaskOutcome,
    adapters: &dyn Adapters,
) {
    let has_succeeded = outcome.verdict == TaskVerdict::Succeeded;
    let usage = world.scheduler.history(lease.job, lease.shard).saved_usage.followed_by(outcome.usage());
    // A task that resumed from an earlier job's checkpoint ran only in part here, so it would distort the statistics.
    if world.jobs[lease.job].reused.checkpoint(lease.shard).is_none() {
        world.jobs.usage_mut(lease.job).add(usage, outcome.count, has_succeeded);
    }
    if world.jobs[lease.job].is_verifiable() {
        // The row may be replaced, and a dispute has to be explained from the results that were compared.
        keep_attempt(world, agent, lease, start, &outcome, RequeueReason::Compared);
        verification::tasks::add_result(world, agent, lease, &outcome, adapters);
    }
    finish(world, agent, lease, Some(start), outcome.count, has_succeeded, RowOutcome::Result(outcome.result));
}

/// Lets a task resume from what an attempt with this `usage` has saved.
pub(super) fn save_checkpoint(world: &mut World, job: JobId, task: ShardIndex, saved: SavedState, usage: TaskUsage) {
    let replaced = amend_history(world, job, task, |history| history.add_checkpoint(saved, usage));
    drop_checkpoint(world, job, replaced);
}

/// Releases the blob of a checkpoint that is no longer needed, if this job has uploaded it.
fn drop_checkpoint(world: &mut World, job: JobId, checkpoint: Option<SavedState>) {
    if let Some(SavedState { digest, upload: Some(Upload { bytes, recorded }) }) = checkpoint {
        world.tenants.blobs_mut().remove_of_task(world.jobs[job].project(), job, bytes);
        world.batch.retired_changes.push(RetiredChange::RemoveBlob(job, digest, recorded));
    }
}

/// Records the row of `count` consecutive tasks. `lease` is the last attempt at the first of them.
pub(super) fn finish(
    world: &mut World,
    agent: AgentId,
    lease: LeaseId,
    start: Option<AttemptStart>,
    count: u32,
    has_succeeded: bool,
    outcome: RowOutcome,
) {
    let LeaseId { job, shard: task, attempt } = lease;
    let history = world.scheduler.history(job, task);
    let mut row = TaskRow {
        job,
        task,
        batch: Run { first: task, last: task + count - 1 },
        sequence: 0,
        recorded: world.batch.index,
        at: world.at,
        agent,
        attempt,
        number: history.attempt_number(attempt),
        start,
        resumed: history.saved_usage,
        has_succeeded,
        outcome,
        origin: None,
    };
    provisional::forget_probe(world, lease.job, lease.shard);
    world.scheduler.finish(lease.job, &world.jobs[lease.job], row.batch);
    world.jobs.finish_tasks(&mut row);
    world.batch.retired_changes.push(RetiredChange::AddRows([row].into()));
    spot_checks::try_finish_stage(world, lease.job);
}

/// Ends the jobs whose tasks have all finished but not all succeeded, and those with more failures than they tolerate.
pub fn end_jobs(d: &mut Decider<'_>) {
    while let Some(id) = d.world.jobs.first_with_failed_tasks()
        && !d.is_full()
    {
        d.working_on(id);
        let job = &d.world.jobs[id];
        let total = job.shard_count;
        if job.task_counts().failed > 0 {
            let failed = verification::tasks::failed_count(&d.world, id);
            fail(d, id, Failure::Tasks { failed, unfinished: job.shard_count - job.folded_count, total });
        } else {
            // No task failed, so those that did not succeed were cancelled.
            d.emit(JobCancelled { job: id, reason: None });
            release_escrow(d, id);
        }
    }
}

/// Requeues the tasks whose program has to run again.
pub fn requeue_reruns(d: &mut Decider<'_>) {
    while let Some(job) = d.world.scheduler.first_rerunning_job()
        && !d.is_full()
    {
        let work = d.world.scheduler.work(job).expect("only unfinished jobs have tasks to run again");
        let (_, first) = work.reruns().next().expect("the job has a task to run again");
        let alike = work.reruns().take(RERUNS_PER_BATCH_MAX).take_while(|(_, rerun)| *rerun == first);
        let shards = Runs::ascending(alike.map(|(task, _)| task));
        d.emit(ShardRequeued { job, shards, reason: first.reason, attempt: first.attempt });
    }
}

/// Withdraws the results of tasks whose program runs again, and returns their agent. The results stay paid.
pub fn withdraw(world: &mut World, e: &ShardRequeued) -> AgentId {
    let state = world.scheduler.work(e.job).map(|work| work.state(e.shards.0[0].first));
    let (agent, accepted) = match state {
        Some(&ShardState::Rerunning(Rerun { agent, accepted, .. })) => (agent, accepted),
        Some(&ShardState::Held(agent)) => (agent, provisional::release(world, e, agent)),
        _ => panic!("only a task whose result calls for it runs again"),
    };
    world.batch.because(accepted);
    advance(world, e.job, Progress::Voided, e.shards.count());
    agent
}
