//! Attempts that end before their tasks do: their records, their logs, and giving them back to an agent that returns.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::decide::Decider;
use crate::rules::scheduling::assign::{assign, startable_count};
use crate::scheduler::{Interrupted, LeaseEnd};
use crate::world::{EndedAttempt, RetiredChange, World};
use alloc::sync::Arc;
use forge_event::*;

/// Adds an attempt to the projection on disk.
pub(super) fn keep(world: &mut World, attempt: EndedAttempt) -> Arc<EndedAttempt> {
    let attempt = Arc::new(attempt);
    world.jobs.count_attempt_record();
    world.batch.retired_changes.push(RetiredChange::AddAttempt(attempt.clone()));
    attempt
}

/// Records leases that are about to end without a result, if they are for tasks.
pub fn record(
    world: &mut World,
    end: LeaseEnd<'_>,
    reason: RequeueReason,
    reported: Option<&Diagnostic>,
    has_consent: bool,
) {
    use RequeueReason::*;
    if world.jobs[end.job].tasks.is_none() {
        return;
    }
    let (now, agent) = (world.now(), end.agent);
    for lease in end.leases() {
        let record = keep(
            world,
            EndedAttempt {
                lease,
                agent,
                recorded: now.index,
                ended_at: now.at,
                reason,
                reported: reported.cloned(),
                result: None,
            },
        );
        if has_consent && matches!(reason, Revoked | Expired | Cancelled | Unfunded) {
            let grant = world.scheduler.leases().find(agent, lease).expect("only live leases can end");
            let attempt = Interrupted { record, assigned: grant.assigned, assigned_at: grant.assigned_at };
            world.scheduler.attempts_mut().interrupt(attempt);
        }
    }
}

pub fn admit_salvage(world: &World, e: &AttemptSalvaged) -> Admitted {
    let is_awaited = world.scheduler.attempts().interrupted(e.agent, e.lease()).is_some()
        && world.upload_grant(e.agent, e.lease()).is_some();
    ensure(is_awaited && e.result.len() <= limits::SALVAGED_BYTES_MAX, || {
        Rejection::internal("only the logs of an interrupted attempt can be salvaged")
    })
}

pub fn salvaged(world: &mut World, e: &AttemptSalvaged) {
    let Interrupted { record, assigned, .. } =
        world.scheduler.attempts_mut().take_interrupted(e.lease()).expect("admitted with this attempt");
    world.tenants.blobs_mut().forget_uploads(e.job, (assigned, e.shard));
    keep(
        world,
        EndedAttempt { recorded: world.batch.index, result: Some(e.result[..].into()), ..Arc::unwrap_or_clone(record) },
    );
}

/// Restores to agents that have returned in this batch the attempts that they lost and still have, unless others have
/// started.
///
/// This also applies to a paused job and to a draining agent, because nothing new starts.
pub fn restore(d: &mut Decider<'_>) {
    for (agent, lease) in core::mem::take(&mut d.world.batch.returned) {
        if is_restorable(d.world, agent, lease) && !d.is_full() {
            assign(d, lease.job, agent, Runs::one(lease.shard), lease.attempt, Role::Work);
        }
    }
}

fn is_restorable(world: &World, agent: AgentId, lease: LeaseId) -> bool {
    let (Some(work), Some(attempt)) =
        (world.scheduler.work(lease.job), world.scheduler.attempts().interrupted(agent, lease))
    else {
        return false;
    };
    let (workers, demand) = (world.scheduler.workers(), work.demand(&world.jobs[lease.job], lease.shard));
    attempt.record.reason == RequeueReason::Revoked
        && work.retry(lease.shard).is_some_and(|retry| {
            retry.pending && retry.attempt == lease.attempt && retry.lost.contains(&(agent, lease.attempt))
        })
        && world.agents[agent].session.is_some()
        && workers.meets(agent, &demand)
        && workers[agent].capacity.covers(workers[agent].reserved.plus(workers[agent].reservation_for(&demand)))
        && startable_count(world, lease.job) > 0
}
