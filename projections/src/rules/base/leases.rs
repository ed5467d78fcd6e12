//! Granting leases, and keeping agents free for a shard that does not fit yet.
//!
//! An agent that is kept free in this way is *withheld*: for the rest of the batch, other shards may reserve its
//! resources only as *backfill*, which does not delay the waiting shard. A shard's *demand* is what it requires of an
//! agent. Its *requirement class* is its demand without the amounts of CPUs, memory and disk.
//! An attempt's *timeout* is the time that it may take.

use super::decider::Decider;
use crate::demand::Demand;
use crate::scheduler::{LeaseEnd, Terms, Withheld};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, DurationMs, EventIndex, FailureCode, JobId, LeaseId, RequeueReason, Resources, Role, Runs,
    ShardAssigned,
};

/// When the scheduler picks agents to keep free for a shard that does not fit yet, it examines at most this many
/// eligible agents of each class (agents with the same capabilities).
const WITHHELD_SEEN_MAX: usize = 256;

/// Leases that are about to be granted to one agent.
pub struct Assignment {
    pub job: JobId,
    pub agent: AgentId,
    /// The first shard of each lease.
    pub shards: Runs,
    /// The number of shards in each lease.
    pub batch_size: u32,
    pub attempt: AttemptNumber,
    pub role: Role,
}

/// Why leases are about to end without an accepted result.
#[derive(Clone, Copy)]
pub enum Interruption {
    /// The agent has not renewed them in time.
    Expired,
    /// The hub has taken them back.
    Revoked(RequeueReason),
    /// The agent has given them up, with this code.
    Reported(FailureCode),
}

/// Grants leases. Their job must have the credits for them.
pub fn grant(d: &mut Decider<'_>, assignment: Assignment) {
    let Assignment { job, agent, shards, batch_size, attempt, role } = assignment;
    let deadline = d.world.at.after(terms(&d.world, job, agent, &shards, role).first_term(&d.world.cluster));
    let epoch = d.world.agents[agent].epoch;
    d.note_assignment(job, agent);
    d.emit(ShardAssigned { job, agent, epoch, shards, attempt, role, deadline, batch_size });
    if let Some(withheld) = d.withheld.get_mut(&agent) {
        d.world.scheduler.replan(agent, withheld);
    }
}

/// Returns the terms on which shards of one stage would be leased to an agent now.
///
/// The terms include the attempt's expected time and its timeout. `shards` must not be empty.
pub fn terms(world: &World, job: JobId, agent: AgentId, shards: &Runs, role: Role) -> Terms {
    // Earlier attempts that ran out of time lengthen this one's timeout. For a spot check, every unanswered attempt
    // counts as one.
    let overruns = if role.is_work() {
        Some(world.scheduler.history(job, shards.0[0].first).failed_attempts.overruns)
    } else {
        let checks = shards.iter().filter_map(|shard| world.verification.spot_checks().get(job, shard));
        checks.map(|check| check.unanswered() as u32).max()
    };
    world.scheduler.terms(&world.jobs, (job, shards), agent, role, overruns.unwrap_or(0))
}

/// Returns how many shards with this demand may go to an agent without delaying a larger shard for which the agent is
/// being kept free. It is `u32::MAX` if there is no such limit. The agent's free capacity is not considered, and may
/// allow fewer.
///
/// `run_time_max` is how long the shards may run, if they have a time limit.
pub fn usable_count(d: &Decider<'_>, id: AgentId, demand: &Demand, run_time_max: Option<DurationMs>) -> u32 {
    let agent = &d.world.scheduler.fleet()[id];
    let reserved = agent.reservation_for(demand);
    // A shard that reserves nothing may go anywhere.
    if reserved == Resources::NONE {
        return u32::MAX;
    }
    // An agent with a full prefetch window is skipped when agents are withheld, so it may be needed for a large shard.
    if agent.free_leases() == 0 {
        return 0;
    }
    let end = run_time_max.map(|time| d.world.elapsed().after(time));
    d.withheld.get(&id).map_or(u32::MAX, |withheld| withheld.backfill_count(reserved, end))
}

/// Returns the eligible agents to keep free (withhold) for `count` shards that do not fit now.
///
/// `blocked` has the sizes of the earlier work of the same requirement class for which agents are withheld.
///
/// The agents on which the shards can start first are chosen, leaving out those that are withheld already.
pub fn agents_to_withhold(
    d: &Decider<'_>,
    demand: &Demand,
    count: u64,
    blocked: &[Resources],
    is_eligible: impl Fn(AgentId) -> bool,
) -> Vec<(AgentId, Withheld)> {
    let scheduler = &d.world.scheduler;
    let seen_max = scheduler.search_limit(WITHHELD_SEEN_MAX);
    let is_available = |id| !d.withheld.contains_key(&id) && is_eligible(id);
    scheduler.withhold((demand, count), blocked, seen_max, is_available)
}

/// If the leases in `end` are ending because the agent may no longer run the job's tasks, returns the event that
/// withdrew that permission.
pub fn withdrawal(world: &World, end: LeaseEnd<'_>) -> Option<EventIndex> {
    let first = LeaseId { job: end.job, shard: end.shards.0[0].first, attempt: end.attempt };
    world.scheduler.leases().find(end.agent, first)?.withdrawn
}
