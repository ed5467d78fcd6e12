//! Choosing an agent for a shard, and leasing the shard to it.
//!
//! A shard's *demand* is what it requires of an agent. An agent's *room* is the number of such shards that it can be
//! given now. An agent *stays for* some time unless it has announced that it will shut down sooner. A *withheld* agent
//! is being kept free for a shard that does not fit yet.
//!
//! An *anchor* is an agent that the operator trusts. A *decisive* result determines later stages or is its stage's only
//! one, so it has to come from an anchor or be confirmed. In a *critical* job, even an anchor's result has to be
//! confirmed.

use super::objections;
use super::ruled_out::{Tests, ruled_out};
use crate::demand::Demand;
use crate::rules::base::decider::Decider;
use crate::rules::base::gpus::gpu_demand;
use crate::rules::base::history::failed_by;
use crate::rules::base::inquiry::{Placement, Preference};
use crate::rules::base::leases::{Assignment, grant, usable_count};
use crate::rules::execution;
use crate::world::World;
use alloc::collections::BTreeMap;
use core::cell::Cell;
use forge_event::{AgentId, JobId, Role, ShardIndex};

/// Maximum number of agents that the search for a task's agent skips because they will shut down too soon. After that,
/// it takes the next suitable agent however soon it shuts down.
const EXPIRING_AGENTS_SEEN_MAX: usize = 256;

/// Leases shards to an agent, along with reserving the credits that they need.
pub fn assign(d: &mut Decider<'_>, assignment: Assignment) {
    let job = assignment.job;
    // Only one attempt at a shard is paid, so a speculative one needs no credits of its own.
    if assignment.role != Role::Speculative {
        execution::reserve_for(d, job, assignment.shards.count());
    }
    grant(d, assignment);
    // The job's next task may need a larger deposit than these. Without it, the job would leave the queue as if it were
    // out of credits.
    execution::reserve_for_next(d, job);
}

/// Returns a function that says whether an agent may get a shard, given what has happened in the job so far. An agent
/// may not, for example, if it is still building the job's software, or if the job's tasks keep failing on it.
pub(super) fn suits_job(d: &Decider<'_>, shard: (JobId, ShardIndex), demand: &Demand) -> impl Fn(AgentId) -> bool {
    let objection = objections::of_job(&d.world, shard, demand, move |at| d.wake_at(at));
    move |agent| objection(agent).is_none()
}

/// Returns the best eligible agent for a shard of a job, and how many such shards the agent has room for.
///
/// For a task, an agent that will not shut down within the task's time limit is preferred, and then one that stays for
/// as long as the job's tasks typically take. If the shard's result would need confirmation and no agent has failed the
/// shard, an idle anchor is preferred: the operator trusts such an agent, so its result needs no confirmation.
/// Otherwise, an agent that would compute the shard on a GPU is preferred.
pub(super) fn place(
    d: &Decider<'_>,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
    is_eligible: impl Fn(AgentId) -> bool,
) -> Option<(AgentId, u64)> {
    let world = &*d.world;
    let job = &world.jobs[id];
    let passed_over_count = Cell::new(0);
    let passed_over_max = world.scheduler.search_limit(EXPIRING_AGENTS_SEEN_MAX);
    // `suits_job` applies the job's own objections, such as to an agent that is still building its software, and
    // `usable_count` protects the withheld agents. `is_eligible` adds the caller's conditions.
    let suits_job = suits_job(d, (id, shard), demand);
    let run_time_max = world.scheduler.run_time_max(id, job, shard);
    let usable_count = |agent| usable_count(d, agent, demand, run_time_max);
    let is_usable = |agent| usable_count(agent) > 0 && is_eligible(agent) && suits_job(agent);
    let stays_for = |agent, time| world.scheduler.fleet()[agent].stays_for(time, world.elapsed());
    let best_that_stays_for = |time| {
        let is_acceptable = |agent| {
            if !is_usable(agent) {
                return false;
            }
            // Once too many agents have been passed over, the next one is taken however soon it leaves.
            if stays_for(agent, time) || passed_over_count.get() > passed_over_max {
                return true;
            }
            passed_over_count.update(|count| count + 1);
            false
        };
        world.scheduler.best_agent((id, job, shard), demand, is_acceptable, |_, _| ())
    };

    let fleet = world.scheduler.fleet();
    let idle_anchor = || {
        let is_idle =
            |id| fleet[id].room_for(demand) > 0 && fleet[id].is_idle_for(demand) && !fleet[id].has_been_slow();
        world.agents.anchors().find(|id| is_idle(*id) && fleet.meets(*id, demand) && is_usable(*id))
    };
    let best_with_gpu = || {
        let has_gpu = |agent| fleet.has_free_gpu(agent) && is_usable(agent);
        world.scheduler.best_agent((id, job, shard), &gpu_demand(d, (id, shard), demand)?, has_gpu, |_, _| ())
    };

    let best = world.scheduler.best_agent((id, job, shard), demand, is_usable, |_, _| ())?;
    // Only tasks have a time limit. The first arm applies if the best agent would leave before that limit.
    let (preferred, preference) = match job.time_limit(shard).filter(|limit| !stays_for(best, *limit)) {
        Some(limit) => {
            let staying = best_that_stays_for(limit).or_else(|| best_that_stays_for(job.task_times().typical()));
            (staying, Preference::StaysLonger)
        }
        None if job.is_decisive(shard)
            && !job.is_critical()
            && failed_by(world, id, shard).is_empty()
            && let Some(anchor) = if world.agents[best].anchor { Some(best) } else { idle_anchor() } =>
        {
            (Some(anchor), Preference::Anchor)
        }
        None => (best_with_gpu(), Preference::Gpu),
    };
    let agent = preferred.unwrap_or(best);
    d.note_placement(|| {
        let preference = if agent == best { None } else { Some(preference) };
        let mut candidates = BTreeMap::new();
        world
            .scheduler
            .best_agent((id, job, shard), demand, is_usable, |id, outcome| _ = candidates.insert(id, outcome));
        let tests = Tests { is_withheld: &|agent| usable_count(agent) == 0, is_eligible: &is_eligible };
        let others = ruled_out(world, (id, shard), demand, tests, (agent, &candidates));
        Placement { job: id, agent, preference, candidates, others }
    });
    Some((agent, world.scheduler.fleet()[agent].room_for(demand).min(usable_count(agent)).into()))
}

/// Like [`place`], but considers only a task's preferred agent, if that will stay long enough.
///
/// The preferred agent is one that has built the job's software for the task, or to which the task is moving. Returns
/// that agent and its room, or `None` if there is no such agent or it cannot take the task now.
pub(super) fn place_with_preferred_agent(
    d: &Decider<'_>,
    (id, task): (JobId, ShardIndex),
    demand: &Demand,
    is_eligible: impl Fn(AgentId) -> bool,
) -> Option<(AgentId, u64)> {
    let world = &*d.world;
    // Ignore the preferred agent if it has been removed from the state since.
    let agent = world.scheduler.history(id, task).preferred_agent.filter(|agent| world.agents.get(*agent).is_some())?;
    let fleet = world.scheduler.fleet();
    let run_time_max = world.scheduler.run_time_max(id, &world.jobs[id], task);
    let room = fleet[agent].room_for(demand).min(usable_count(d, agent, demand, run_time_max));
    let is_usable = room > 0
        && fleet.meets(agent, demand)
        && fleet[agent].stays_for(world.jobs[id].task_times().typical(), world.elapsed())
        && suits_job(d, (id, task), demand)(agent)
        && is_eligible(agent);
    if !is_usable {
        return None;
    }
    let (candidates, others) = Default::default();
    d.note_placement(|| Placement { job: id, agent, preference: Some(Preference::Prepared), candidates, others });
    Some((agent, room.into()))
}

/// Returns how many more leases a job's credits and its limit of concurrency allow.
pub fn startable_count(world: &World, id: JobId) -> u64 {
    execution::affordable_count(world, id).min(world.jobs[id].concurrency_left().unwrap_or(u64::MAX))
}

/// Returns each agent's share if `count` shards are spread evenly over the agents that have room.
pub(super) fn even_share(world: &World, demand: &Demand, count: u64) -> u64 {
    count.div_ceil(world.scheduler.fleet().ready_count(demand).max(1))
}
