//! What happens when a task's result is accepted: the task gets its final outcome or runs again, and its job may fail.
//!
//! A *row* is the record of a task's final outcome. Rows go to disk, through `world.batch.retired_changes`. One lease
//! can cover a *batch* of short tasks, and its result then has a *part* for each run of tasks that ended alike.
//!
//! A *report* is how one agent says that its attempt has ended, and a *vote* is a report whose result can become the
//! row. A task runs *in place* if it runs in the user's own folder, where it is not repeated unless the client allows
//! retries.

use super::{consequences, interruptions, outcomes, reviews, verifiers};
use crate::adapter::{Adapters, TaskOutcome, TaskUsage, TaskVerdict};
use crate::aggregation::UnsignedResult;
use crate::jobs::{AttemptCheckpoint, AttemptStart, Check, Progress};
use crate::judge::{OutcomeKind, ReportedOutcomes};
use crate::rules::base::candidates::{candidates, candidates_for};
use crate::rules::base::decider::Decider;
use crate::rules::base::history::amend_history;
use crate::rules::base::jobs::{advance, fail};
use crate::rules::base::payments::release_escrow;
use crate::rules::base::retries::LAST_ATTEMPT;
use crate::scheduler::{LeaseEnd, Rerun, SavedState, ShardState};
use crate::tenants::Upload;
use crate::world::{EndedAttempt, RetiredChange, RowOutcome, TaskRow, World};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{
    Abandonment, AgentId, AttemptLimit, DurationMs, Failure, JobCancelled, JobId, LeaseId, RequeueReason, Resources,
    ResultAccepted, Run, Runs, ShardIndex, ShardRequeued,
};

/// Maximum number of tasks that one event requeues.
const RERUNS_PER_BATCH_MAX: usize = 1024;

/// The task results that one event has accepted, before each task is given its final outcome or is run again.
pub struct Finished {
    /// The outcomes of each lease, which cover no more tasks than the lease has.
    pub outcomes: Vec<Vec<TaskOutcome>>,
    /// How each lease began.
    starts: Vec<AttemptStart>,
    /// The checkpoints that these attempts have uploaded, by task.
    checkpoints: BTreeMap<ShardIndex, Upload>,
    /// The tasks that the hub had told the agent to stop.
    ordered_to_stop: Vec<ShardIndex>,
}

impl Finished {
    /// Reads the tasks' outcomes and checkpoints from accepted results, or returns `None` if the job has no tasks. Call
    /// it while the results are undecided and their leases are live.
    pub fn read(world: &World, e: &ResultAccepted, adapters: &dyn Adapters) -> Option<Finished> {
        world.jobs[e.job].tasks()?;
        let adapter = world.jobs[e.job].adapter(adapters).tasks()?;
        let work = world.scheduler.work(e.job)?;
        // An agent's chain lists the results that it has delivered, in order. Results are decided in order of arrival,
        // so those of `e` start at the oldest undecided one.
        let (_, position) = world.aggregation.chains().undecided().front()?;
        let mut finished = Finished {
            outcomes: Vec::new(),
            starts: Vec::new(),
            checkpoints: BTreeMap::new(),
            ordered_to_stop: Vec::new(),
        };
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
            // If the attempt has saved a checkpoint, find the upload of that blob.
            if let (Some(digest), Some(assigned)) = (parts[0].checkpoint, world.upload_grant(e.agent, *lease)) {
                let (_, upload) = world.tenants.blobs().other_uploads(e.job, (assigned, lease.shard), digest);
                finished.checkpoints.extend(upload.map(|upload| (lease.shard, upload)));
            }
            if world.scheduler.preemptions().is_ordered(*lease) {
                finished
                    .ordered_to_stop
                    .extend(lease.shard..lease.shard + parts.iter().map(|part| part.count).sum::<u32>());
            }
            finished.outcomes.push(parts);
            let grant =
                world.scheduler.leases().find(e.agent, *lease).expect("only results of live leases are accepted");
            finished.starts.push(grant.start());
        }
        Some(finished)
    }

    /// Makes each task that was stopped because its agent reached the end of its lifetime wait for an agent that stays
    /// up longer. Call this before the leases end.
    pub fn note_outlasting(&self, world: &mut World, end: LeaseEnd<'_>) {
        for (lease, parts) in end.leases().zip(&self.outcomes) {
            if parts[0].verdict == TaskVerdict::Preempted {
                interruptions::note_if_outlasting(world, end.agent, lease);
            }
        }
    }

    /// Gives each task its final outcome (its row), or has the task run again. Call this once the leases have ended.
    pub fn record(mut self, world: &mut World, end: LeaseEnd<'_>, adapters: &dyn Adapters) {
        let outcomes = core::mem::take(&mut self.outcomes);
        let starts = core::mem::take(&mut self.starts);
        for ((mut lease, parts), start) in end.leases().zip(outcomes).zip(starts) {
            let count: u32 = parts.iter().map(|part| part.count).sum();
            let job = &world.jobs[end.job];
            // Return the tasks that the result does not cover to the queue, and split up the batch so that each of the
            // others can have its own outcome.
            world.scheduler.update(end.job, job, |work| {
                work.shorten_batch(job, lease.shard, count, world.batch.index);
                work.end_batch(job, lease.shard);
            });
            // A batch runs under the lease of its first task, so only that task has been counted, as started and then
            // as accepted. The others count as accepted from now on, even if `record_part` has them run again.
            world.jobs.advance(end.job, Progress::Settled { were_started: false }, u64::from(count - 1));
            // A part is a run of tasks with one outcome. `lease.shard` advances to the first task of each.
            for part in parts {
                let count = part.count;
                self.record_part(world, end.agent, lease, start, &part, adapters);
                lease.shard += count;
            }
        }
    }

    /// Handles consecutive tasks that have ended in the same way: their outcome becomes final, or they run again, or
    /// they wait for a verdict.
    fn record_part(
        &mut self,
        world: &mut World,
        agent: AgentId,
        lease: LeaseId,
        start: AttemptStart,
        part: &TaskOutcome,
        adapters: &dyn Adapters,
    ) {
        if let Some(reason) = Self::reason_to_rerun(world, lease, start, part) {
            let has_stopped = matches!(reason, RequeueReason::Preempted | RequeueReason::Checkpointed);
            let was_ordered = has_stopped && self.ordered_to_stop.contains(&lease.shard);
            let reason = if was_ordered { RequeueReason::PreemptedForShare } else { reason };
            return self.run_again(world, agent, lease, start, part, reason);
        }
        let has_succeeded = part.verdict == TaskVerdict::Succeeded;
        // The attempt's record gets this reason in case the task runs again for a check.
        let reason = if has_succeeded { RequeueReason::Compared } else { RequeueReason::TaskFailed };
        // The previous checkpoint is read now, because the task's history is gone once `add_result` has given it a row.
        let replaced = world.scheduler.history(lease.job, lease.shard).checkpoint;
        let ended = ended_attempt(world, agent, lease, start, part, reason);
        outcomes::add_result(world, ended, part, adapters);
        let has_row = world.scheduler.work(lease.job).is_some_and(|work| work.done().contains(lease.shard));
        if has_row && self.checkpoints.contains_key(&lease.shard) {
            // The task's final attempt has saved a checkpoint, so the previous one is no longer needed.
            drop_checkpoint(world, lease.job, replaced);
        }
    }

    /// Returns why a task has to run again, or `None` if this outcome could be final.
    ///
    /// `TaskVerdict::Refused` means that the hub did not store the task's outputs. That is final unless the job has
    /// waited for its blob quota since the attempt began, or the outcome covers several tasks. Tasks that have failed
    /// together run again one by one.
    fn reason_to_rerun(
        world: &World,
        lease: LeaseId,
        start: AttemptStart,
        outcome: &TaskOutcome,
    ) -> Option<RequeueReason> {
        let runs_in_place = world.jobs[lease.job].in_place().is_some();
        let reason = match outcome.verdict {
            TaskVerdict::Refused if runs_in_place => return None,
            TaskVerdict::Preempted | TaskVerdict::Checkpointed(_) if runs_in_place => RequeueReason::TaskFailed,
            TaskVerdict::Refused if world.jobs[lease.job].blob_quota.was_awaited_since(start.index) => {
                RequeueReason::OverQuota
            }
            TaskVerdict::Refused | TaskVerdict::Failed | TaskVerdict::OutOfMemory if outcome.count > 1 => {
                RequeueReason::Unbatched
            }
            TaskVerdict::Succeeded | TaskVerdict::Refused => return None,
            TaskVerdict::Preempted => RequeueReason::Preempted,
            TaskVerdict::Checkpointed(_) => RequeueReason::Checkpointed,
            TaskVerdict::OutOfMemory if Self::with_more_memory(world, lease).is_some() => RequeueReason::OutOfMemory,
            TaskVerdict::OutOfMemory | TaskVerdict::Failed => RequeueReason::TaskFailed,
        };
        if Self::may_run_again(world, lease, reason) { Some(reason) } else { None }
    }

    /// Returns whether a task is within the limit that applies to reruns for this `reason`.
    fn may_run_again(world: &World, lease: LeaseId, reason: RequeueReason) -> bool {
        let job = &world.jobs[lease.job];
        let Some(work) = world.scheduler.work(lease.job) else { return false };
        let is_within_limit = match reason.ending().limit {
            AttemptLimit::Retries => {
                let history = work.history(lease.shard);
                let retries_max = job.tasks().map_or(0, |tasks| tasks.policy.retries);
                // A task that has a vote gets no more retries, because it is being checked instead.
                history.count(AttemptLimit::Retries) < retries_max && !history.reports.has_votes()
            }
            // A task with no time left is not resumed. An honest agent would have reported a timeout instead of a
            // checkpoint.
            AttemptLimit::TimeLimit => work.time_left(job, lease.shard) > Some(DurationMs(0)),
            _ => true,
        };
        is_within_limit && lease.attempt < LAST_ATTEMPT
    }

    /// Returns what a task that has run out of memory reserves next, or `None` if it cannot get more.
    ///
    /// The memory doubles, up to the job's `max_memory_bytes`. A job without that option gets no more.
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
        // A pool counts only if its memory is known, from its settings or from one of its real machines.
        let has_pool = world.pools_for(&demand).any(|pool| {
            let is_observed = world.samples_for(pool, &demand).iter().any(|sample| !sample.is_assumed);
            pool.is_live() && (pool.spec.memory_bytes.is_some() || is_observed)
        });
        let job = &world.jobs[lease.job];
        let mut agents = candidates_for(world, demand);
        let has_agents = match job.task_verification() {
            Some(_) => verifiers::has_quorum(world, job, agents),
            None => agents.next().is_some(),
        };
        if has_pool || has_agents { Some(raised) } else { None }
    }

    /// Raises the memory that a task reserves after it has run out of memory on `agent`.
    ///
    /// Does nothing if this is the only report so far and no other agent has that much memory, because the agent could
    /// otherwise lie in order to keep the task for itself.
    fn raise_memory(world: &mut World, agent: AgentId, lease: LeaseId) {
        let LeaseId { job, shard: task, .. } = lease;
        let Some(raised) = Self::with_more_memory(world, lease) else { return };
        let is_large = |id: AgentId| world.scheduler.fleet()[id].capacity.covers(raised);
        let others = Vec::from_iter(candidates(world, job, task).filter(|other| *other != agent));
        let is_only_large = is_large(agent) && !others.is_empty() && !others.into_iter().any(is_large);
        let reports = world.scheduler.history(job, task).reports.including_excused();
        // If only this agent is large enough, its first report alone is not believed, or it could keep the task for
        // itself.
        if is_only_large && matches!(reports, [only] if only.attempt_count == 1) {
            return;
        }
        amend_history(world, job, task, |history| history.raised = Some(raised));
        // The task had too little memory, so a success with more must not count against the agents on which it ran out.
        outcomes::change(world, job, task, ReportedOutcomes::excuse_lack_of_memory);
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
        let is_shutting_down = world.agents[agent].session.is_none_or(|session| session.is_shutting_down);
        // Decide what the ending says about the agent. `Retried` and `NoResult` can count against it if the task fares
        // better elsewhere, and `Excused` cannot.
        let kind = match reason {
            RequeueReason::TaskFailed | RequeueReason::OutOfMemory => OutcomeKind::Retried,
            // An agent that is shutting down has a good reason to stop its tasks.
            RequeueReason::Preempted if !is_shutting_down => OutcomeKind::NoResult,
            // A batch of calls has failed as a whole, so each call will run alone. The agent is excused if the cause
            // was that the hub refused to store the outputs.
            RequeueReason::Unbatched if outcome.verdict != TaskVerdict::Refused => OutcomeKind::NoResult,
            _ => OutcomeKind::Excused,
        };
        // The outcome has one duration for all of its tasks, so each task is given an equal share.
        let ran = DurationMs(outcome.duration.0 / u64::from(outcome.count));
        for shard in first_lease.shard..first_lease.shard + outcome.count {
            let lease = LeaseId { shard, ..first_lease };
            let ended = ended_attempt(world, agent, lease, start, outcome, reason);
            let ended = interruptions::keep(world, ended);
            outcomes::add_failed_attempt(world, ended, kind, ran);
            if let Some(digest) = outcome.checkpoint {
                let saved = SavedState { digest, upload: self.checkpoints.remove(&shard) };
                save_checkpoint(world, agent, (id, shard), saved, outcome.usage());
            } else if reason == RequeueReason::OutOfMemory {
                Self::raise_memory(world, agent, lease);
            }
            let job = &world.jobs[id];
            world.scheduler.update(id, job, |work| work.rerun(job, shard, rerun));
        }
    }
}

/// Returns the record of an attempt that has a result.
fn ended_attempt(
    world: &World,
    agent: AgentId,
    lease: LeaseId,
    start: AttemptStart,
    outcome: &TaskOutcome,
    reason: RequeueReason,
) -> EndedAttempt {
    EndedAttempt {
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
    }
}

/// Records the final outcome and the resource usage of tasks whose program has run. `agreeing` lists all agents that
/// have produced this result.
///
/// `check` says whether that result was confirmed, was due for a check that could not be made, or needed none.
pub(super) fn finish_with_result(
    world: &mut World,
    ended: &EndedAttempt,
    outcome: &TaskOutcome,
    agreeing: &[AgentId],
    check: Check,
    adapters: &dyn Adapters,
) {
    let LeaseId { job: id, shard: task, .. } = ended.lease;
    let has_succeeded = outcome.verdict == TaskVerdict::Succeeded;
    // The task's usage includes that of the earlier attempts whose checkpoints it has resumed from.
    let usage = world.scheduler.history(id, task).saved_usage.followed_by(outcome.usage());
    // A task that resumed from an earlier job's checkpoint ran only in part here, so it would distort the statistics.
    if world.jobs[id].reused.checkpoint(task).is_none() {
        world.jobs.usage_mut(id).add(usage, outcome.count, has_succeeded);
    }
    // Now that a result stands, other agents' reports on the task can be judged: whether they failed it wrongly, and
    // whether they charged far too much time for it.
    consequences::count_contradictions(world, ended.lease, agreeing, has_succeeded);
    if has_succeeded || check == Check::Passed {
        reviews::compare_times(world, ended.lease, agreeing, usage.duration, has_succeeded);
    }
    let mut row = TaskRow {
        batch: Run { first: task, last: task + outcome.count - 1 },
        number: ended.number,
        start: ended.start,
        has_succeeded,
        ..failed_row(world, ended.agent, ended.lease, RowOutcome::Result(outcome.result.clone()))
    };
    // The product is the part of a result that agents compare. Only a verified job has one, and such a job remembers
    // each agent's rows in case it has to recall them.
    let product = world.jobs[id].product(task, &outcome.result, adapters);
    for agent in agreeing {
        world.scheduler.track_records_mut().update(id, *agent, |record| {
            record.has_contributed |= has_succeeded || outcome.checkpoint.is_some();
            if product.is_some() {
                record.rows.insert(row.batch);
            }
        });
    }
    if let Some(product) = product {
        // Agreement confirms nothing if the agents have produced no output that is compared.
        let check = if check == Check::Passed && product.is_empty { Check::Empty } else { check };
        world.jobs.add_computed(id, row.batch, has_succeeded, check);
        row.outcome = RowOutcome::Result(product.result);
        match check {
            // The row is hidden and may be replaced, but the attempt's logs have to be readable.
            Check::NotDue => drop(interruptions::keep(world, ended.clone())),
            Check::Passed => confirm(world, &mut row, agreeing),
            Check::Skipped | Check::Empty => {}
        }
    }
    finish(world, row);
}

/// Records in a task's final outcome (`row`) which other agents have confirmed it. If the task succeeded, this also
/// counts an agreement in favour of each of the `agreeing` agents.
fn confirm(world: &mut World, row: &mut TaskRow, agreeing: &[AgentId]) {
    row.confirmed_by = agreeing.iter().copied().filter(|agent| *agent != row.agent).collect();
    if row.has_succeeded {
        for agent in agreeing {
            world.scheduler.fleet_mut().count_agreement(world.jobs[row.job].project(), *agent);
        }
    }
}

/// Lets a task resume from what an attempt with this `usage` has saved.
pub(super) fn save_checkpoint(
    world: &mut World,
    agent: AgentId,
    (job, task): (JobId, ShardIndex),
    saved: SavedState,
    usage: TaskUsage,
) {
    world.scheduler.track_records_mut().update(job, agent, |record| record.has_contributed = true);
    let replaced = amend_history(world, job, task, |history| history.add_checkpoint(agent, saved, usage));
    drop_checkpoint(world, job, replaced);
}

/// Releases the blob of a checkpoint that is no longer needed, if this job has uploaded it.
fn drop_checkpoint(world: &mut World, job: JobId, checkpoint: Option<SavedState>) {
    if let Some(SavedState { digest, upload: Some(Upload { bytes, recorded }) }) = checkpoint {
        world.tenants.blobs_mut().remove_of_task(world.jobs[job].project(), job, bytes);
        world.batch.retired_changes.push(RetiredChange::RemoveBlob(job, digest, recorded));
    }
}

/// Returns the record of the final outcome (the row) of a task that has not succeeded. `lease` is the task's last
/// attempt.
pub(super) fn failed_row(world: &World, agent: AgentId, lease: LeaseId, outcome: RowOutcome) -> TaskRow {
    let LeaseId { job, shard: task, attempt } = lease;
    let history = world.scheduler.history(job, task);
    TaskRow {
        job,
        task,
        batch: Run { first: task, last: task },
        // `finish` assigns the real sequence number.
        sequence: 0,
        recorded: world.batch.index,
        at: world.at,
        agent,
        attempt,
        number: history.attempt_number(attempt),
        start: None,
        resumed: history.saved_usage,
        resumed_from: history.saved_by.clone(),
        has_succeeded: false,
        outcome,
        origin: None,
        program: world.jobs[job].program(),
        confirmed_by: Vec::new(),
    }
}

/// Records that a task has failed for good without a usable result.
pub(super) fn abandon(world: &mut World, agent: AgentId, lease: LeaseId, cause: Abandonment) {
    let row = failed_row(world, agent, lease, RowOutcome::Abandoned(cause));
    finish(world, row);
}

/// Records the final outcome (`row`) of one or more tasks, which ends those tasks.
///
/// The scheduler marks the tasks as done, the job counts their outcome, and the row goes to disk. The job may then be
/// due to end, because these were its last tasks or one failure too many.
pub(super) fn finish(world: &mut World, mut row: TaskRow) {
    let id = row.job;
    super::in_place::count_row(world, &row);
    world.scheduler.finish(id, &world.jobs[id], row.batch);
    world.jobs.finish_tasks(&mut row);
    world.batch.retired_changes.push(RetiredChange::AddRows([row].into()));
    world.jobs.conclude(id, world.batch.index);
}

/// Ends the jobs whose tasks have all finished but not all succeeded, and those with more failures than they tolerate.
pub fn end_jobs(d: &mut Decider<'_>) {
    while let Some(id) = d.world.jobs.first_with_failed_tasks()
        && !d.is_full()
    {
        d.working_on(id);
        let job = &d.world.jobs[id];
        let total = job.shard_count;
        if let failed @ 1.. = job.task_counts().failed {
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
        // One event requeues the first tasks that have the same agent, attempt, reason and cause.
        let alike = work.reruns().take(RERUNS_PER_BATCH_MAX).take_while(|(_, rerun)| *rerun == first);
        let shards = Runs::ascending(alike.map(|(task, _)| task));
        d.emit(ShardRequeued { job, shards, reason: first.reason, attempt: first.attempt });
    }
}

/// Withdraws the results of tasks whose program runs again, and returns their agent. The results stay paid.
pub fn withdraw(world: &mut World, e: &ShardRequeued) -> AgentId {
    let state = world.scheduler.work(e.job).map(|work| work.state(e.shards.0[0].first));
    // The tasks of one event have the same agent and cause, so the state of the first stands for all of them.
    let (agent, accepted) = match state {
        Some(&ShardState::Rerunning(Rerun { agent, accepted, .. })) => (agent, accepted),
        Some(&ShardState::Pending(agent)) => (agent, world.jobs[e.job].updated),
        _ => panic!("only a task whose result calls for it runs again"),
    };
    // Record the event that called for the rerun as the cause of this one, for explanations.
    world.batch.record_cause(accepted);
    advance(world, e.job, Progress::Voided, e.shards.count());
    agent
}
