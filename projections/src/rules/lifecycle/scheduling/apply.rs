//! How events about leases affect the subsystems.

use super::assign::terms;
use super::{crashes, moves};
use crate::jobs::Progress;
use crate::rules::base::blobs;
use crate::rules::builtin::{outsiders, trust};
use crate::rules::lifecycle::jobs::apply::advance;
use crate::rules::lifecycle::jobs::retirement;
use crate::rules::lifecycle::results;
use crate::rules::tasks;
use crate::rules::tasks::metering;
use crate::scheduler::{History, LeaseEnd, LeaseFailure, ShardState};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptLimit, Diagnostic, DurationMs, EventIndex, FailureCode, JobId, LeaseExpired, LeaseId, LeaseRevoked,
    Payer, Phase, RequeueReason, Resources, RevokeReason, ShardAssigned, ShardIndex, ShardReportedFailed,
    ShardRequeued,
};

/// How much of an attempt's log a failure keeps.
const QUOTED_BYTES_MAX: usize = 1024;

/// Grants the leases of assigned shards.
pub fn assigned(world: &mut World, e: &ShardAssigned) {
    // Pin the job to this agent's software builds, so that all of its shards use the same ones.
    if world.jobs[e.job].is_unpinned() {
        let builds = outsiders::builds_of(world, &world.jobs[e.job], e.agent).into_iter().cloned().collect();
        world.jobs.pin(e.job, builds);
    }
    let now = world.now();
    let count = e.shards.count();
    let job = &world.jobs[e.job];
    // The cause is whichever came later: the shard becoming available, or the agent becoming free.
    let freed_by = world.scheduler.workers()[e.agent].freed_by;
    let terms = terms(world, e.job, e.agent, &e.shards, e.role);
    // A shard that keeps several CPUs from being used counts several times towards the fair share.
    let weight = world.scheduler.workers()[e.agent].cpus_blocked_by(&job.demand(e.shards.0[0].first));
    let fair_share_charge =
        u128::from(count) * u128::from(weight) * u128::from(world.ledger.typical_charge(job).max(1));
    world.scheduler.charge(e.job, fair_share_charge, world.tenants[job.project()].weight);
    let mut note_cause = |available: EventIndex| world.batch.because(available.max(freed_by));
    let is_first = world.scheduler.assign(e, job, terms, &world.cluster, now, &mut note_cause);
    if !e.role.is_work() {
        for shard in e.shards.iter() {
            note_cause(
                world.verification.spot_checks_mut().assign(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt }),
            );
        }
    }
    advance(world, e.job, Progress::Leased { is_first }, count);
}

/// Ends leases without a result, which are all for work or all for spot checks, and arranges for their retry.
pub fn end_without_result(world: &mut World, end: LeaseEnd<'_>, reason: RequeueReason, reported: Option<Diagnostic>) {
    let now = world.now();
    let LeaseEnd { job, shards, .. } = end;
    blobs::forget_uploads(world, end);
    let is_withdrawn = withdrawal(world, end).is_some();
    tasks::interruptions::record(world, end, reason, reported.as_ref(), !is_withdrawn);
    let is_failure = reason.is_failure() && !is_withdrawn;
    let note_assignment_as_cause = |assigned| {
        if reason == RequeueReason::Expired {
            world.batch.because(assigned);
        }
    };
    let failure = LeaseFailure { reason, reported: reported.map(quoted), blames_agent: is_failure, cause: now.index };
    let is_work = world.scheduler.fail(end, failure, &world.jobs[job], &world.cluster, note_assignment_as_cause);
    // Spot checks are reopened instead of requeued.
    if !is_work {
        for lease in end.leases() {
            world.verification.spot_checks_mut().reopen(lease, DurationMs(0), now);
            if matches!(
                reason,
                RequeueReason::HandedBack
                    | RequeueReason::HeldBack
                    | RequeueReason::Unfunded
                    | RequeueReason::Disallowed
            ) {
                world.verification.spot_checks_mut().excuse(lease);
            }
        }
    }
    world.jobs.advance(job, if is_failure { Progress::Failed } else { Progress::Released }, shards.count());
    metering::pass_on_build(world, end);
    metering::refresh(world, job);
    retirement::refresh(world, job);
}

/// Shortens a report to what a failure keeps.
fn quoted(Diagnostic { code, mut text }: Diagnostic) -> Diagnostic {
    if text.len() > QUOTED_BYTES_MAX {
        text.truncate(text.floor_char_boundary(QUOTED_BYTES_MAX));
        text.push('…');
    }
    Diagnostic { code, text }
}

/// Returns the event that withdrew the consent to leases that are about to end, if one did.
fn withdrawal(world: &World, end: LeaseEnd<'_>) -> Option<EventIndex> {
    let first = LeaseId { job: end.job, shard: end.shards.0[0].first, attempt: end.attempt };
    world.scheduler.leases().find(end.agent, first)?.withdrawn
}

/// Ends expired leases, and arranges for their retry.
pub fn expired(world: &mut World, e: &LeaseExpired) {
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    metering::bill_builds(world, end);
    end_without_result(world, end, RequeueReason::Expired, None);
}

/// Ends leases that the hub has revoked.
pub fn revoked(world: &mut World, e: &LeaseRevoked) {
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    let (cause, reason) = match e.reason {
        // No competing attempt has won. Instead, this attempt was preempted while another attempt at the same task is
        // still running, and that one carries on.
        RevokeReason::Raced if world.scheduler.lost_races().is_empty() => {
            (Some(world.jobs[e.job].updated), RequeueReason::Raced)
        }
        RevokeReason::Raced => return lost_race(world, end),
        RevokeReason::Cancelled => (
            world.jobs[e.job].ended.or_else(|| tasks::cancel::request_for(world, e.job, e.shards.0[0].first)),
            RequeueReason::Cancelled,
        ),
        RevokeReason::Unfunded => (Some(world.jobs[e.job].updated), RequeueReason::Unfunded),
        RevokeReason::Lost => (world.agents[e.agent].lost.map(|lost| lost.index), RequeueReason::Revoked),
        RevokeReason::Disallowed => (withdrawal(world, end), RequeueReason::Disallowed),
        RevokeReason::PreemptedTooOften => (Some(world.jobs[e.job].updated), RequeueReason::PreemptedTooOften),
    };
    world.batch.because(cause.expect("every revocation has a cause"));
    if reason.ending().payer == Payer::Client {
        metering::bill_stopped(world, end);
    }
    end_without_result(world, end, reason, None);
}

/// Ends leases of shards for which another attempt's result was accepted in this batch.
fn lost_race(world: &mut World, end: LeaseEnd<'_>) {
    let now = world.now();
    metering::bill_stopped(world, end);
    blobs::forget_uploads(world, end);
    let has_consent = true;
    tasks::interruptions::record(world, end, RequeueReason::Raced, None, has_consent);
    world.scheduler.end_lost_race(end, &world.jobs[end.job], now, |accepted| world.batch.because(accepted));
    world.jobs.advance(end.job, Progress::Released, end.shards.count());
    metering::pass_on_build(world, end);
}

/// Ends the leases of shards that their agent has failed or handed back.
pub fn reported_failed(world: &mut World, e: &ShardReportedFailed) {
    let text = world.scheduler.take_attempt_log(e).unwrap_or_default();
    let now = world.now();
    let move_target = moves::confirmed_target(world, e);
    let reason = match e.code {
        _ if move_target.is_some() => RequeueReason::Moved,
        code if code.shortage().is_some() => world.scheduler.note_shortage(e, now),
        FailureCode::NotStartedInTime if may_hand_back(world, e) => RequeueReason::HandedBack,
        // This guard also raises the reservation, if the shard ran out of memory or disk space and can get more.
        _ if raise_reservation(world, e) => RequeueReason::Underestimated,
        _ => RequeueReason::Failed,
    };
    let end =
        LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: world.batch.index };
    let set_aside_leases = Vec::from_iter(end.leases().filter(|lease| world.scheduler.is_set_aside(e.agent, *lease)));
    // The job's own software can keep an interpreter busy, and then make it fail.
    if e.code == FailureCode::PythonNotStarted && has_started(world, e) {
        metering::bill_stopped(world, end);
    } else {
        metering::bill_builds(world, end);
    }
    end_without_result(world, end, reason, Some(Diagnostic { code: e.code, text }));
    if let Some(target) = move_target {
        prefer_agent(world, e.job, e.shards.0[0].first, target);
    }
    if reason == RequeueReason::HandedBack {
        metering::handed_back(world, e.job, e.agent);
        for lease in set_aside_leases {
            record_build(world, e.agent, lease);
        }
    }
}

/// Records `agent` as the first choice for a task's next attempt, unless the task already has an accepted result.
fn prefer_agent(world: &mut World, job: JobId, task: ShardIndex, agent: AgentId) {
    if world.scheduler.work(job).is_some_and(|work| work.is_under_way(task)) {
        amend_history(world, job, task, |history| history.preferred_agent = Some(agent));
    }
}

/// Records that an agent has handed a task back because its software is ready.
fn record_build(world: &mut World, agent: AgentId, lease: LeaseId) {
    if world.scheduler.work(lease.job).is_some_and(|work| work.is_under_way(lease.shard)) {
        world.scheduler.record_start(&world.jobs[lease.job], lease, agent);
        prefer_agent(world, lease.job, lease.shard, agent);
    }
}

/// Returns whether an agent may hand these shards back. Beyond the limit, or once they run, that is a failure.
fn may_hand_back(world: &World, e: &ShardReportedFailed) -> bool {
    let is_at_limit = |task| world.scheduler.history(e.job, task).has_reached(AttemptLimit::HandBacks);
    world.jobs[e.job].has_tasks() && !e.shards.iter().any(is_at_limit) && !has_started(world, e)
}

/// Returns whether an agent has reported any of these tasks as running.
fn has_started(world: &World, e: &ShardReportedFailed) -> bool {
    let phase_of = |shard| world.scheduler.attempts().phase(LeaseId { job: e.job, shard, attempt: e.attempt });
    e.shards.iter().any(|task| phase_of(task) >= Phase::Running)
}

/// Changes the history of a shard of an unfinished job.
pub fn amend_history<T>(world: &mut World, id: JobId, shard: ShardIndex, change: impl FnOnce(&mut History) -> T) -> T {
    let job = &world.jobs[id];
    world.scheduler.update(id, job, |work| work.amend(job, shard, change))
}

/// Doubles the resource that a shard of a built-in kind has run out of, and returns whether it could get more.
fn raise_reservation(world: &mut World, e: &ShardReportedFailed) -> bool {
    let exhausted_resource: fn(&mut Resources) -> &mut u64 = match e.code {
        FailureCode::OutOfMemory => |resources| &mut resources.memory_bytes,
        FailureCode::DiskLimit => |resources| &mut resources.disk_bytes,
        _ => return false,
    };
    let mut is_raised = false;
    for shard in e.shards.iter() {
        let Some(work) = world.scheduler.work(e.job) else { break };
        if world.jobs[e.job].has_tasks() {
            break;
        }
        let mut resources = work.demand(&world.jobs[e.job], shard).resources();
        let bytes_max = outsiders::confirmable_capacity(world, (e.job, shard), e.agent, |mut capacity| {
            *exhausted_resource(&mut capacity)
        });
        let bytes = exhausted_resource(&mut resources);
        // The failure may come from a spot check whose result has since been recalled. Such a shard has no history to
        // amend.
        let is_recalled = *work.state(shard) == ShardState::Untouched;
        if (1..bytes_max).contains(bytes) && !is_recalled {
            *bytes = bytes.saturating_mul(2).min(bytes_max);
            amend_history(world, e.job, shard, |history| history.raised = Some(resources));
            is_raised = true;
        }
    }
    is_raised
}

/// Puts shards back into the queue after an attempt.
pub fn requeued(world: &mut World, e: &ShardRequeued) {
    let agent = if e.reason == RequeueReason::Voided {
        results::apply::void(world, e)
    } else if e.reason.follows_result() {
        tasks::rows::withdraw(world, e)
    } else {
        let ended = world.scheduler.take_ended_lease(e);
        world.batch.because(ended.cause);
        trust::count_failure(world, &ended);
        ended.agent
    };
    // The checkpoints of an attempt that failed or was rejected may be wrong too.
    if !e.reason.leaves_checkpoints() {
        world.aggregation.partial_shards_mut().drop_checkpoints(e.job, &e.shards);
    }
    // A shard whose first cells were recalled starts over.
    for shard in e.shards.iter() {
        if world.verification.recalls_mut().take_orphan(e.job, shard) {
            world.aggregation.partial_shards_mut().remove(e.job, shard);
        }
    }
    let now = world.now();
    let job = &world.jobs[e.job];
    world.scheduler.requeue(job, e, agent, world.batch.metadata.cause, now);
    crashes::count_if_vanished(world, e, agent);
}
