//! Ending leases that have expired, lost a race, or outlived their agent or their job.

use super::retry::requeue_ended_leases;
use crate::rules::decide::Decider;
use crate::scheduler::Grant;
use crate::world::World;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of leases that each of these steps ends in one batch, give or take a grant.
const ENDED_LEASES_MAX: u64 = 4096;

/// Leases grouped in the way that events name them.
type Groups = BTreeMap<(AgentId, JobId, AttemptNumber, Role), Vec<ShardIndex>>;

/// Revokes attempts at shards for which another agent's result was accepted in this batch.
pub fn lost_races(d: &mut Decider<'_>) {
    while let Some(first) = d.world.batch.lost_races.front().copied() {
        let (agent, LeaseId { job, attempt, .. }) = (first.agent, first.lease);
        if d.world.jobs.open(job).is_none() {
            // All of the job's leases are about to be revoked anyway.
            d.world.batch.lost_races.pop_front();
            continue;
        }
        let alike = d
            .world
            .batch
            .lost_races
            .iter()
            .filter(|lost| (lost.agent, lost.lease.job, lost.lease.attempt) == (agent, job, attempt));
        let shards = Runs::unsorted(alike.map(|lost| lost.lease.shard).collect());
        d.emit(LeaseRevoked { job, agent, shards, attempt, reason: RevokeReason::Raced });
    }
}

/// Revokes the leases of agents that left, or that did not reconnect within the grace period.
pub fn leases_of_lost_agents(d: &mut Decider<'_>) {
    end_leases(d, Some(RevokeReason::Lost), |world, budget| {
        let now = world.cluster.deadline(world.at);
        let (_, agent) = world.scheduler.workers().in_grace().next().filter(|(end, _)| *end <= now)?;
        group(world.scheduler.leases().of(agent).iter().map(|grant| (agent, grant)), budget)
    });
}

pub fn expired_leases(d: &mut Decider<'_>) {
    end_leases(d, None, |world, budget| {
        group(world.scheduler.leases().expired(world.cluster.deadline(world.at)), budget)
    });
}

pub fn leases_of_finished_jobs(d: &mut Decider<'_>) {
    end_leases(d, Some(RevokeReason::Cancelled), |world, budget| {
        group(world.scheduler.leases().of_job(world.scheduler.first_finished_job()?), budget)
    });
}

/// Groups whole grants until `budget` leases are used up. Returns `None` if that leaves nothing to end.
fn group<'w>(grants: impl Iterator<Item = (AgentId, &'w Grant)>, budget: &mut u64) -> Option<Groups> {
    let mut groups = Groups::new();
    for (agent, grant) in grants {
        if *budget == 0 {
            break;
        }
        *budget = budget.saturating_sub(grant.shards.count());
        groups.entry((agent, grant.job, grant.attempt, grant.role)).or_default().extend(grant.shards.iter());
    }
    (!groups.is_empty()).then_some(groups)
}

/// Ends the leases that `next` finds, and requeues their shards. They are revoked for `reason`, or else they expire.
///
/// Whatever does not fit into this batch is still due, so it wakes the leader again.
fn end_leases(d: &mut Decider<'_>, reason: Option<RevokeReason>, next: impl Fn(&World, &mut u64) -> Option<Groups>) {
    let mut budget = ENDED_LEASES_MAX;
    while let Some(groups) = next(d.world, &mut budget)
        && !d.is_full()
    {
        for ((agent, job, attempt, _), shards) in groups {
            let shards = Runs::unsorted(shards);
            match reason {
                Some(reason) => d.emit(LeaseRevoked { job, agent, shards, attempt, reason }),
                None => d.emit(LeaseExpired { job, agent, shards, attempt }),
            }
            requeue_ended_leases(d);
        }
    }
}
