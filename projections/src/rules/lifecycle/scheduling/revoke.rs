//! Ends leases that have expired, whose shard another attempt has completed first, whose agent is gone, whose job has
//! finished, or whose agent is no longer allowed to run them.
//!
//! A *grant* is the leases from one `shard.assigned` event that their agent still holds. Its `deadline` is the end of
//! its current *term* or, while its agent is disconnected, of a *grace period*. Its *timeout* is the total time that
//! the attempt may take, and ends at `effective_limit`. A grant is `withdrawn` if the project or the agent's owner no
//! longer consents to its tasks.

use crate::rules::base::decider::Decider;
use crate::rules::execution;
use crate::scheduler::Grant;
use crate::world::World;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, JobId, LeaseExpired, LeaseId, LeaseRevoked, RevokeReason, Role, Runs, ShardIndex,
};

/// Maximum number of leases that one event batch ends because they are overdue, and separately because their job has
/// finished. Leases from one assignment end together, so the limit can be exceeded slightly.
const ENDED_LEASES_MAX: u64 = 4096;

/// The shards whose leases are to be ended, grouped so that each group fits one event. The key's last element is the
/// reason for revoking the leases, or `None` if they expire.
type Groups = BTreeMap<(AgentId, JobId, AttemptNumber, Role, Option<RevokeReason>), Vec<ShardIndex>>;

/// Revokes attempts at shards for which another agent's result was accepted in this batch.
pub fn lost_races(d: &mut Decider<'_>) {
    // Applying each revocation removes its leases from `lost_races`.
    while let Some(first) = d.world.scheduler.lost_races().front().copied() {
        let agent = first.agent;
        let LeaseId { job, attempt, .. } = first.lease;
        let losers = d.world.scheduler.lost_races().iter();
        let alike = losers.filter(|lost| (lost.agent, lost.lease.job, lost.lease.attempt) == (agent, job, attempt));
        let shards = Runs::unsorted(alike.map(|lost| lost.lease.shard).collect());
        d.emit(LeaseRevoked { job, agent, shards, attempt, reason: RevokeReason::Raced });
    }
}

/// Ends the leases that were not renewed in time, or whose disconnected agent has not returned in time.
///
/// The leases of a disconnected agent are revoked, which does not count as a failure of the shard, unless the attempt
/// has run out of time anyway.
pub fn overdue_leases(d: &mut Decider<'_>) {
    end_leases(d, |world, budget| {
        let is_lost = |agent, grant: &Grant| {
            world.agents[agent].session.is_none() && grant.deadline < grant.effective_limit(&world.cluster)
        };
        // `deadline(world.at)` is the current time on the lease clock, which stops during outages of the hub.
        let overdue = world.scheduler.leases().expired(world.cluster.deadline(world.at));
        // A lease without a reason for revoking it simply expires.
        let reason = |agent, grant: &Grant| {
            if grant.withdrawn.is_some() {
                Some(RevokeReason::Disallowed)
            } else if is_lost(agent, grant) {
                Some(RevokeReason::Lost)
            } else {
                None
            }
        };
        group(overdue, reason, budget)
    });
}

/// Revokes the leases that finished jobs still have.
pub fn leases_of_finished_jobs(d: &mut Decider<'_>) {
    end_leases(d, |world, budget| {
        let grants = world.scheduler.leases().of_job(world.scheduler.first_finished_job()?);
        group(grants, |_, _| Some(RevokeReason::Cancelled), budget)
    });
}

/// Groups the leases in `grants` by the event that will end them, and deducts their number from `budget`. Returns
/// `None` if there are none, or if the budget is used up.
///
/// A grant (the leases from one assignment) is never split, so the last one may exceed the budget. `reason` gives the
/// reason to revoke a grant, or `None` if the grant expires.
fn group<'w>(
    grants: impl Iterator<Item = (AgentId, &'w Grant)>,
    reason: impl Fn(AgentId, &Grant) -> Option<RevokeReason>,
    budget: &mut u64,
) -> Option<Groups> {
    let mut groups = Groups::new();
    for (agent, grant) in grants {
        if *budget == 0 {
            break;
        }
        *budget = budget.saturating_sub(grant.shards.count());
        let key = (agent, grant.job, grant.attempt, grant.role, reason(agent, grant));
        groups.entry(key).or_default().extend(grant.shards.iter());
    }
    if groups.is_empty() { None } else { Some(groups) }
}

/// Ends the leases that `next_groups` finds, and requeues their shards.
///
/// Whatever does not fit into this batch is still due, so it wakes the leader again.
///
/// `next_groups` is called until it returns `None`, and deducts what it finds from a budget of leases.
fn end_leases(d: &mut Decider<'_>, next_groups: impl Fn(&World, &mut u64) -> Option<Groups>) {
    let mut budget = ENDED_LEASES_MAX;
    while let Some(groups) = next_groups(&d.world, &mut budget) {
        for ((agent, job, attempt, _, reason), shards) in groups {
            if d.is_full() {
                return;
            }
            let shards = Runs::unsorted(shards);
            match reason {
                Some(reason) => d.emit(LeaseRevoked { job, agent, shards, attempt, reason }),
                None => d.emit(LeaseExpired { job, agent, shards, attempt }),
            }
            after_ending(d, job);
        }
    }
}

/// Makes the decisions that have to follow when the hub has ended some of a job's leases.
pub(super) fn after_ending(d: &mut Decider<'_>, job: JobId) {
    // A finished job of tasks keeps its reserved credits for as long as it has leases that may still be billed.
    execution::release_escrow_after_leases(d, job);
    requeue_ended_leases(d);
}

/// Requeues the shards of all leases that ended without a result, unless their job has finished.
pub fn requeue_ended_leases(d: &mut Decider<'_>) {
    // Applying `shard.requeued` removes its entry from the front of the list.
    while let Some(ended) = d.world.scheduler.first_ended_lease().cloned() {
        d.working_on(ended.requeue.job);
        execution::requeue(d, ended.requeue, ended.agent, ended.reported);
    }
}
