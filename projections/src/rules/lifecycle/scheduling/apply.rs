//! How events about leases affect the subsystems.
//!
//! Calls to `execution` do what differs between built-in kinds and tasks.
//!
//! A *race* is several attempts at one shard that run at the same time, of which the first result wins. A lease is
//! *withdrawn* if the project or the agent's owner no longer consents to its task.

use super::moves;
use crate::jobs::{Job, Progress};
use crate::rules::base::blobs;
use crate::rules::base::history::prefer_agent;
use crate::rules::base::jobs::advance;
use crate::rules::base::leases::{Interruption, terms, withdrawal};
use crate::rules::execution;
use crate::rules::lifecycle::jobs::{funding, retirement};
use crate::scheduler::{FailureReport, LeaseEnd, LeaseFailure};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Diagnostic, EventIndex, LeaseExpired, LeaseRevoked, RequeueReason, RevokeReason, ShardAssigned,
    ShardIndex, ShardReportedFailed, ShardRequeued,
};

/// Maximum number of bytes of a failed attempt's log that are kept with the record of the failure.
const QUOTED_BYTES_MAX: usize = 1024;

impl World {
    /// Returns how much the assignment of one shard counts towards its job's fair share, in micro-credits.
    pub(crate) fn fair_share_charge(&self, job: &Job, shard: ShardIndex, agent: AgentId) -> u128 {
        // A shard that keeps several CPUs from being used counts several times.
        let weight = self.scheduler.fleet()[agent].cpus_blocked_by(&job.demand(shard));
        u128::from(weight) * u128::from(self.ledger.typical_charge(job).max(1))
    }
}

/// Grants the leases of assigned shards.
pub fn assigned(world: &mut World, e: &ShardAssigned) {
    // A job of a built-in kind may have to be pinned to the software builds of the agent that gets its first shards.
    execution::before_assignment(world, e);
    let now = world.now();
    let count = e.shards.count();
    let job = &world.jobs[e.job];
    // The cause is whichever came later: the shard becoming available, or the agent becoming free.
    let freed_by = world.scheduler.fleet()[e.agent].freed_by;
    let terms = terms(world, e.job, e.agent, &e.shards, e.role);
    let fair_share_charge = u128::from(count) * world.fair_share_charge(job, e.shards.0[0].first, e.agent);
    world.scheduler.charge(e.job, fair_share_charge, world.tenants[job.project()].weight);
    let note_cause = |available: EventIndex| world.batch.record_cause(available.max(freed_by));
    // `is_first` says whether these are the first attempts at their shards.
    let is_first = world.scheduler.assign(e, job, terms, &world.cluster, now, note_cause);
    // If the leases are spot checks, verification has to know which agent is carrying them out.
    execution::after_assignment(world, e, freed_by);
    // The job counts the shards as running, which may bring its project to its quota of running shards.
    advance(world, e.job, Progress::Leased { is_first }, count);
}

/// Ends leases without a result, which are all for work or all for spot checks, and arranges for their retry.
///
/// `reported` is the agent's own account of the failure, if it has sent one. The shards are only noted for a retry
/// here, and a later `shard.requeued` decision puts them back into the queue.
pub fn end_without_result(
    world: &mut World,
    end: LeaseEnd<'_>,
    reason: RequeueReason,
    reported: Option<FailureReport>,
) {
    let now = world.now();
    let LeaseEnd { job, shards, .. } = end;
    // The next three calls look the leases up, so they have to come before `scheduler.fail` removes them.
    // `leases_ending` records a task's interrupted attempt, or reopens an unanswered spot check.
    blobs::forget_uploads(world, end);
    let is_withdrawn = withdrawal(world, end).is_some();
    execution::leases_ending(world, end, reason, reported.as_ref().map(|report| &report.diagnostic));
    let is_failure = reason.is_failure() && !is_withdrawn;
    // The scheduler calls this with each `shard.assigned` event that granted some of the leases.
    let note_assignment_as_cause = |assigned| {
        if reason == RequeueReason::Expired {
            world.batch.record_cause(assigned);
        }
    };
    let failure = LeaseFailure { reason, reported: reported.map(quoted), blames_agent: is_failure, cause: now.index };
    world.scheduler.fail(end, failure, &world.jobs[job], &world.cluster, note_assignment_as_cause);
    world.jobs.advance(job, if is_failure { Progress::Failed } else { Progress::Released }, shards.count());
    // If one of these tasks was paying for a software build on the agent, another waiting task takes that over.
    execution::leases_ended(world, end);
    // With these leases gone, the job may start or stop waiting for credits, or may be ready to retire.
    funding::refresh_escrow(world, job);
    retirement::refresh(world, job);
}

/// Truncates the text of an agent's failure report to `QUOTED_BYTES_MAX`, so that it can be kept in the state.
fn quoted(mut report: FailureReport) -> FailureReport {
    let text = &mut report.diagnostic.text;
    if text.len() > QUOTED_BYTES_MAX {
        text.truncate(text.floor_char_boundary(QUOTED_BYTES_MAX));
        text.push('…');
    }
    report
}

/// Ends expired leases, and arranges for their retry.
pub fn expired(world: &mut World, e: &LeaseExpired) {
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    execution::bill_interrupted(world, end, Interruption::Expired);
    end_without_result(world, end, RequeueReason::Expired, None);
}

/// Ends leases that the hub has revoked.
pub fn revoked(world: &mut World, e: &LeaseRevoked) {
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    // Find the event that led to the revocation, and the reason under which the attempt ends.
    let (cause, reason) = match e.reason {
        // No competing attempt has won. Instead, this attempt was preempted while another attempt at the same task is
        // still running, and that one carries on.
        RevokeReason::Raced if world.scheduler.lost_races().is_empty() => {
            (Some(world.jobs[e.job].updated), RequeueReason::Raced)
        }
        RevokeReason::Raced => return lost_race(world, end),
        RevokeReason::Cancelled => (
            world.jobs[e.job].ended.or_else(|| execution::cancellation_request(world, e.job, e.shards.0[0].first)),
            RequeueReason::Cancelled,
        ),
        RevokeReason::Unfunded => (Some(world.jobs[e.job].updated), RequeueReason::Unfunded),
        RevokeReason::Lost => (world.agents[e.agent].lost.map(|lost| lost.index), RequeueReason::Revoked),
        RevokeReason::Disallowed => (withdrawal(world, end), RequeueReason::Disallowed),
        RevokeReason::PreemptedTooOften => (Some(world.jobs[e.job].updated), RequeueReason::PreemptedTooOften),
    };
    world.batch.record_cause(cause.expect("every revocation has a cause"));
    // Billing needs the leases to be live, so it comes before they end.
    execution::bill_interrupted(world, end, Interruption::Revoked(reason));
    end_without_result(world, end, reason, None);
}

/// Ends leases of shards for which another attempt's result was accepted in this batch.
///
/// Unlike [`end_without_result`], this neither blames the agent nor arranges a retry, because the shards have a result.
fn lost_race(world: &mut World, end: LeaseEnd<'_>) {
    let now = world.now();
    execution::bill_interrupted(world, end, Interruption::Revoked(RequeueReason::Raced));
    blobs::forget_uploads(world, end);
    execution::leases_ending(world, end, RequeueReason::Raced, None);
    world.scheduler.end_lost_race(end, &world.jobs[end.job], now, |accepted| world.batch.record_cause(accepted));
    world.jobs.advance(end.job, Progress::Released, end.shards.count());
    execution::leases_ended(world, end);
}

/// Ends the leases of shards that their agent has failed or handed back.
pub fn reported_failed(world: &mut World, e: &ShardReportedFailed) {
    // The attempt's log, if there is one, has arrived in a separate event just before this report.
    let text = world.scheduler.take_attempt_log(e).unwrap_or_default();
    let now = world.now();
    // If the hub had asked for the task back in order to move it, this is the agent that it moves to.
    let move_target = moves::confirmed_target(world, e);
    let reason = match e.code {
        _ if move_target.is_some() => RequeueReason::Moved,
        // The agent has run short of a resource, so the scheduler limits its leases for a while.
        code if code.shortage().is_some() => world.scheduler.note_shortage(e, now),
        // A failure is excused if a task was handed back unstarted, or if a built-in shard has reserved too little.
        _ => execution::excuse_failure(world, e).unwrap_or(RequeueReason::Failed),
    };
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    // Find the leases that were waiting for their agent to build the job's software, while they are still live.
    let parked_leases = Vec::from_iter(end.leases().filter(|lease| world.scheduler.is_parked(e.agent, *lease)));
    execution::bill_interrupted(world, end, Interruption::Reported(e.code));
    let report = FailureReport { diagnostic: Diagnostic { code: e.code, text }, never_started: e.never_started };
    end_without_result(world, end, reason, Some(report));
    if let Some(target) = move_target {
        prefer_agent(world, e.job, e.shards.0[0].first, target);
    }
    // A hand-back suggests that tasks wait too long in agents' queues, so the job's tasks are no longer prefetched. The
    // tasks that were waiting for a build will prefer this agent, which now has their software.
    if reason == RequeueReason::HandedBack {
        execution::handed_back(world, end, &parked_leases);
    }
}

/// Puts shards back into the queue after an attempt.
pub fn requeued(world: &mut World, e: &ShardRequeued) {
    // Find the agent of the attempt. Either the attempt had an accepted result, which is taken back because it was not
    // signed in time or its task has to run again, or its lease has ended without a result earlier in this batch.
    let agent = if e.reason == RequeueReason::Voided || e.reason.follows_result() {
        execution::withdraw_results(world, e)
    } else {
        let ended = world.scheduler.take_ended_lease(e);
        world.batch.record_cause(ended.cause);
        execution::count_failure(world, &ended);
        ended.agent
    };
    let now = world.now();
    // `metadata.cause` is the latest of the causes that have been recorded for this event.
    world.scheduler.requeue(&world.jobs[e.job], e, agent, world.batch.metadata.cause, now);
    // A built-in shard loses the checkpoints that can no longer be trusted, and a task counts its agent if that agent
    // has vanished with it.
    execution::requeued(world, e, agent);
}
