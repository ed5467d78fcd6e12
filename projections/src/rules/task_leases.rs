//! The steps in which the rules of tasks end or grant a lease.
//!
//! The life cycle of leases calls down into [`tasks`], so `tasks` cannot call back. Instead it says which leases are
//! concerned, and the functions here act on them.
//!
//! A job's *escrow* holds the credits that are reserved for it. `d.is_full()` says that the batch has no room for more
//! decisions, and leaves the rest to the next batch. `working_on` names the job that is suspected if the rules panic.

use super::base::decider::Decider;
use super::base::leases::Assignment;
use super::base::payments;
use super::lifecycle::jobs::funding;
use super::lifecycle::scheduling::apply::end_without_result;
use super::lifecycle::scheduling::assign::{assign, startable_count};
use super::lifecycle::scheduling::revoke::requeue_ended_leases;
use super::tasks::{cancel, in_place, interruptions, metering, phases};
use crate::scheduler::LeaseEnd;
use crate::world::World;
use forge_event::{
    AgentId, AgentJoined, AttemptsObserved, LeaseId, LeaseRevoked, RequeueReason, RevokeReason, Role, Runs,
};

/// Tops up the escrows that running tasks have used up, and stops the tasks for which there are no more credits.
pub fn top_up_or_stop(d: &mut Decider<'_>) {
    while let Some(job) = metering::first_due_for_top_up(&d.world)
        && !d.is_full()
    {
        d.working_on(job);
        // `top_up` returns attempts to stop only if it could reserve nothing more.
        for (agent, lease) in metering::top_up(d, job) {
            // If the batch is full, the job stays due for a top-up, so its other attempts are stopped in a later batch.
            if !d.is_full() {
                stop(d, agent, lease, RevokeReason::Unfunded);
            }
        }
    }
}

/// Carries out the pending cancellations of tasks that can be stopped now.
pub fn cancel_requested(d: &mut Decider<'_>) {
    for job in cancel::jobs_with_requests(&d.world) {
        d.working_on(job);
        // Stopping a running task requeues it, so that it is cancelled below along with the queued ones.
        for (agent, lease) in cancel::stoppable(&d.world, job) {
            if !d.is_full() && d.world.jobs.unfinished(job).is_some() {
                stop(d, agent, lease, RevokeReason::Cancelled);
            }
        }
        cancel::cancel_queued(d, job);
    }
}

/// Stops one attempt at a task of an unfinished job, pays for the time that it has run, and requeues the task.
fn stop(d: &mut Decider<'_>, agent: AgentId, LeaseId { job, shard, attempt }: LeaseId, reason: RevokeReason) {
    d.emit(LeaseRevoked { job, agent, shards: Runs::one(shard), attempt, reason });
    metering::cover_unpaid(d);
    payments::pay(d, Some(job));
    requeue_ended_leases(d);
}

/// Gives agents that reconnected in this batch their lost attempts back, if they are still running them and no newer
/// attempt has started.
///
/// This also applies to a paused job and to a draining agent, because nothing new starts.
pub fn restore_interrupted(d: &mut Decider<'_>) {
    let returned = d.world.scheduler.returned().to_vec();
    for (agent, lease @ LeaseId { job, shard, attempt }) in returned {
        d.working_on(job);
        if interruptions::is_restorable(&d.world, agent, lease) && startable_count(&d.world, job) > 0 && !d.is_full() {
            assign(d, Assignment { job, agent, shards: Runs::one(shard), batch_size: 1, attempt, role: Role::Work });
        }
    }
}

/// When an agent joins, ends its leases of in-place tasks (which run in the user's own folder) that it does not list as
/// its own. An earlier process of the agent may have started those tasks, and the new process would start them again.
pub fn end_after_restart(world: &mut World, e: &AgentJoined) {
    for (job, attempt, shards) in in_place::forgotten_leases(world, e) {
        world.working_on(job);
        let end = LeaseEnd { agent: e.agent, job, attempt, shards: &shards, freed_by: world.batch.index };
        end_without_result(world, end, RequeueReason::Revoked, None);
    }
}

/// Records an agent's progress report on its attempts, and recomputes when the credits reserved for their jobs run out.
pub fn observed(world: &mut World, e: &AttemptsObserved) {
    for status in &e.attempts {
        if phases::observe(world, e.agent, status) {
            funding::refresh_escrow(world, status.lease.job);
        }
    }
}
