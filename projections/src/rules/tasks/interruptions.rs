//! Attempts that end before their tasks do: their records, their logs, and giving them back to an agent that returns.
//!
//! An attempt is *interrupted* if the hub ends its lease while its agent may still be running it. The agent can then
//! *salvage* the attempt, which means delivering its logs and any checkpoint. An attempt is *preempted* if its agent
//! stops it, as when that agent shuts down. A task *races* while several agents run it at once.

use super::outcomes;
use crate::adapter::{Adapters, TaskOutcome, TaskVerdict};
use crate::jobs::AttemptCheckpoint;
use crate::judge::OutcomeKind;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::decider::Decider;
use crate::rules::base::history::amend_history;
use crate::rules::base::leases::withdrawal;
use crate::scheduler::{Grant, Interrupted, LeaseEnd, SavedState};
use crate::world::{EndedAttempt, RetiredChange, World};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptLimit, AttemptSalvaged, Blame, Diagnostic, DurationMs, EventIndex, JobId, LeaseId, LeaseRevoked,
    RequeueReason, Resources, RevokeReason, Runs, limits,
};

/// Queues the record of an attempt to be written to disk, outside the replicated state, and returns the record.
pub(super) fn keep(world: &mut World, attempt: EndedAttempt) -> Arc<EndedAttempt> {
    let attempt = Arc::new(attempt);
    world.jobs.count_attempt_record();
    world.batch.retired_changes.push(RetiredChange::AddAttempt(attempt.clone()));
    attempt
}

/// Records the attempts of leases that are about to end without a result.
///
/// `reported` is the agent's own error, if it has sent one.
pub fn record(world: &mut World, end: LeaseEnd<'_>, reason: RequeueReason, reported: Option<&Diagnostic>) {
    use RequeueReason::*;
    // Some endings do not count as attempts, and leave no record.
    if !reason.is_attempt() {
        return;
    }
    let has_consent = withdrawal(world, end).is_none();
    let now = world.now();
    let agent = end.agent;
    for lease in end.leases() {
        let grant = world.scheduler.leases().find(agent, lease).expect("only live leases can end");
        let &Grant { number, assigned, assigned_at, gpus, .. } = grant;
        let start = Some(grant.start());
        let record = keep(
            world,
            EndedAttempt {
                lease,
                number,
                agent,
                start,
                recorded: now.index,
                ended_at: now.at,
                reason,
                reported: reported.cloned(),
                result: None,
                checkpoint: None,
            },
        );
        let counts_against_agent = reason.ending().blame == Blame::Agent || reason == Crashed;
        // The agent's report is kept while the task has no result, so that another agent's result can contradict it.
        if counts_against_agent && world.scheduler.work(end.job).is_some_and(|work| work.is_under_way(lease.shard)) {
            // The time is zero because an attempt without a result reports no run time.
            outcomes::add_failed_attempt(world, record.clone(), OutcomeKind::NoResult, DurationMs(0));
        }
        // The lease may have been revoked because its agent reached the end of its lifetime. A task that is too long
        // for such an agent must not go to another like it.
        if reason == Revoked {
            note_if_outlasting(world, agent, lease);
        }
        // The agent may still have this attempt. Remember it, so that the agent can deliver its logs or take it back,
        // unless consent to run the job there has been withdrawn.
        if has_consent && matches!(reason, Revoked | Expired | Cancelled | Unfunded) {
            let is_batch = world.scheduler.work(end.job).is_some_and(|work| work.batch_of(lease.shard).count() > 1);
            let attempt = Interrupted { record, assigned, assigned_at, gpus, is_batch, saving: None };
            world.scheduler.attempts_mut().interrupt(attempt);
        }
    }
}

/// If an attempt was interrupted because its agent reached the end of its lifetime, makes the task wait for an agent
/// that stays up longer. Call this before the lease ends.
pub(super) fn note_if_outlasting(world: &mut World, agent: AgentId, lease: LeaseId) {
    // Ignore a lease without a reservation. Its task was sent ahead and may never have started, so its age says nothing
    // about how long the task runs.
    let grant = world.scheduler.leases().find(agent, lease).filter(|grant| grant.reserved != Resources::NONE);
    let record = &world.scheduler.fleet()[agent];
    if let Some(needed) = grant.and_then(|grant| record.stay_needed_after(grant.assigned_at.elapsed, world.elapsed()))
        && world.scheduler.work(lease.job).is_some_and(|work| work.is_under_way(lease.shard))
    {
        amend_history(world, lease.job, lease.shard, |history| history.stay_min = history.stay_min.max(needed));
    }
}

/// Checks that the hub still expects the logs of an interrupted attempt.
pub fn admit_salvage(world: &World, e: &AttemptSalvaged) -> Admitted {
    let is_awaited = world.scheduler.attempts().interrupted(e.agent, e.lease()).is_some()
        && world.upload_grant(e.agent, e.lease()).is_some();
    ensure(is_awaited && e.result.len() <= limits::SALVAGED_BYTES_MAX, || {
        Rejection::internal(
            "a stopped task's final upload is accepted only for an attempt that the hub has interrupted, and within \
             the size limit",
        )
    })
}

/// Returns the outcome of the first task in a result.
pub(super) fn outcome_of(
    world: &World,
    job: JobId,
    result: &Arc<[u8]>,
    adapters: &dyn Adapters,
) -> Option<TaskOutcome> {
    world.jobs.get(job)?.adapter(adapters).tasks()?.outcomes(result).into_iter().next()
}

/// Revokes the leases of attempts whose agents report them as preempted, if the hub does not accept that outcome. The
/// results of those attempts are then rejected for lack of a lease.
///
/// This runs before the batch's results are accepted or rejected.
pub fn refuse_preemptions(d: &mut Decider<'_>) {
    let world = &*d.world;
    let mut preempted = Vec::new();
    // An agent's chain lists the results that it has delivered, in order. Look at the undecided ones that have passed
    // validation, which is when no bit of `checks` is set.
    for &(agent, position) in world.aggregation.chains().undecided() {
        if let Some(result) = world.aggregation.chains()[agent].unsigned_from(position).next()
            && result.checks.bits == 0
            && preemption_refusal(world, agent, result.lease).is_some()
            && let Some(inline) = &result.inline
            && let Some(outcome) = outcome_of(world, result.lease.job, inline, d.adapters)
            && outcome.verdict == TaskVerdict::Preempted
        {
            preempted.push((agent, result.lease));
        }
    }
    for (agent, lease @ LeaseId { job, shard, attempt }) in preempted {
        // Ask again, because an earlier revocation in this loop may have ended the task's race.
        if let Some(reason) = preemption_refusal(&d.world, agent, lease)
            && !d.is_full()
        {
            d.emit(LeaseRevoked { job, agent, shards: Runs::one(shard), attempt, reason });
        }
    }
}

/// Returns why the hub does not accept that a running attempt was preempted (stopped by its agent): other attempts at
/// the task are still running, or the task has been preempted too often. Returns `None` if the hub accepts it.
fn preemption_refusal(world: &World, agent: AgentId, lease: LeaseId) -> Option<RevokeReason> {
    let work = world.scheduler.work(lease.job)?;
    let reason = if work.race(lease.shard).is_some_and(|race| race.running.len() > 1) {
        // Other attempts at the task are still running, and accepting this one's result would revoke them.
        RevokeReason::Raced
    } else if work.history(lease.shard).has_reached(AttemptLimit::Preemptions)
        && !world.scheduler.preemptions().is_ordered(lease)
    {
        RevokeReason::PreemptedTooOften
    } else {
        return None;
    };
    if world.scheduler.leases().holds(agent, lease) { Some(reason) } else { None }
}

/// Lets a task that was stopped for lack of credits resume from what it saved then, unless it has started again.
///
/// `assigned` is the event that granted the attempt's lease, under which its uploads are recorded.
fn adopt_checkpoint(world: &mut World, e: &AttemptSalvaged, assigned: EventIndex, adapters: &dyn Adapters) {
    let Some(work) = world.scheduler.work(e.job) else { return };
    // The task must still be queued, with no later attempt, and the checkpoint's blob must have been uploaded.
    if work.wait(e.shard).is_some()
        && work.history(e.shard).last_attempt == e.attempt
        && let Some(outcome @ TaskOutcome { verdict: TaskVerdict::Checkpointed(digest), .. }) =
            outcome_of(world, e.job, &e.result[..].into(), adapters)
        && let (_, upload @ Some(_)) = world.tenants.blobs().other_uploads(e.job, (assigned, e.shard), digest)
    {
        let saved = SavedState { digest, upload };
        super::rows::save_checkpoint(world, e.agent, (e.job, e.shard), saved, outcome.usage());
    }
}

/// Adds the logs and any checkpoint to the record of an interrupted attempt.
pub fn salvaged(world: &mut World, e: &AttemptSalvaged, adapters: &dyn Adapters) {
    let Interrupted { record, assigned, .. } =
        world.scheduler.attempts_mut().take_interrupted(e.lease()).expect("admitted with this attempt");
    if record.reason == RequeueReason::Unfunded {
        adopt_checkpoint(world, e, assigned, adapters);
    }
    let outcome = outcome_of(world, e.job, &e.result[..].into(), adapters);
    // Only an attempt that was cancelled or ran out of credits keeps a checkpoint. `Refused` means that the hub did not
    // store the attempt's outputs.
    let checkpoint = match outcome.map(|outcome| outcome.verdict) {
        _ if !record.may_deliver_checkpoint() => None,
        Some(TaskVerdict::Checkpointed(digest)) => Some(AttemptCheckpoint::Delivered(digest)),
        Some(TaskVerdict::Refused) => Some(AttemptCheckpoint::Undelivered),
        _ => None,
    };
    // The attempt can upload nothing more, so the records that enforce its upload limit are no longer needed.
    world.tenants.blobs_mut().forget_uploads(e.job, (assigned, e.shard));
    // This replaces the record that was written when the attempt was interrupted, which had no logs.
    keep(
        world,
        EndedAttempt {
            recorded: world.batch.index,
            result: Some(e.result[..].into()),
            checkpoint,
            ..Arc::unwrap_or_clone(record)
        },
    );
}

/// Returns whether an agent can get back an attempt that was revoked while it was away: the task is still waiting, has
/// had no later attempt, and fits on that agent now.
///
/// An attempt that ran a batch of several tasks is never given back.
pub fn is_restorable(world: &World, agent: AgentId, lease: LeaseId) -> bool {
    let (Some(work), Some(attempt)) =
        (world.scheduler.work(lease.job), world.scheduler.attempts().interrupted(agent, lease))
    else {
        return false;
    };
    let fleet = world.scheduler.fleet();
    let demand = work.demand(&world.jobs[lease.job], lease.shard);
    let history = work.history(lease.shard);
    attempt.record.reason == RequeueReason::Revoked
        && !attempt.is_batch
        && work.wait(lease.shard).is_some()
        && history.last_attempt == lease.attempt
        && history.failed_attempts.lost.contains(&(agent, lease.attempt))
        && world.agents[agent].session.is_some()
        && fleet.meets(agent, &demand)
        && fleet[agent].can_take_back(&demand, attempt.gpus)
}
