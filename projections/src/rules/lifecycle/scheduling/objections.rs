//! Why an agent that meets a shard's demand may still not have it. The scheduler and `explain` both ask here.

use super::crashes;
use super::retry::candidates;
use crate::demand::Demand;
use crate::rules::builtin::outsiders;
use crate::rules::tasks::{in_place, witnesses};
use crate::world::World;
use core::cell::LazyCell;
use forge_event::{AgentId, JobId, Resources, ShardIndex, Timestamp};

/// What keeps a shard from one agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Objection {
    /// The agent is building the job's software.
    Building,
    /// Another agent's outcome would say more about a task that has gone wrong.
    Failures,
    /// The submitter's tasks in place keep failing on this agent.
    FailingInPlace(AgentId),
    /// The task needs a second opinion, and this agent's would not count.
    NotIndependent,
    /// A verified task's result could not be compared within the agent's class of CPU.
    OtherCpuClass,
    /// Too many of the agent's claims in the job await a second opinion.
    Unsettled,
    /// The agent lacks the software builds that the job is pinned to, or may be pinned to.
    OtherBuilds,
    /// The task would probably outlast the agent.
    LeavesTooSoon,
    /// The agent has just failed the shard.
    AvoidedUntil(Timestamp),
    /// The shard is suspected of crashing agents, and this agent's crash would not count as evidence.
    NoWitness,
    /// The agent seems to be stalling the shard, and another could run it.
    Stalling,
}

/// Returns a function that finds the first objection to giving a waiting shard to an agent.
pub fn objections(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let of_retry = of_retry(world, (id, shard), demand);
    let of_job = of_job(world, (id, shard), demand, |_| ());
    move |agent| of_retry(agent).or_else(|| of_job(agent))
}

/// Finds the objections that follow from the course of a job so far. `wake_at` is told when they may lapse.
pub(super) fn of_job(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
    wake_at: impl Fn(Timestamp) + Copy,
) -> impl Fn(AgentId) -> Option<Objection> {
    let job = &world.jobs[id];
    let acceptable = LazyCell::new(move || outsiders::acceptable_builds(world, id, demand, wake_at));
    let has_builds = move |agent| {
        if job.is_unpinned() {
            acceptable.contains(&outsiders::builds_of(world, job, agent))
        } else {
            job.builds().iter().all(|build| world.agents[agent].capabilities.software.contains(build))
        }
    };
    let of_task = LazyCell::new(move || witnesses::objections(world, (id, shard), demand));
    move |agent| {
        if world.scheduler.is_building(agent, id) {
            Some(Objection::Building)
        } else if job.has_tasks() {
            in_place::objection(world, (id, shard), agent, wake_at).or_else(|| (*of_task)(agent))
        } else if !has_builds(agent) {
            Some(Objection::OtherBuilds)
        } else {
            None
        }
    }
}

/// Finds the objections that follow from a requeued shard's history. An untouched shard has none.
pub(super) fn of_retry(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let workers = world.scheduler.workers();
    let work = world.scheduler.work(id).expect("a queued job is unfinished");
    let history = work.history(shard);
    let setbacks = &history.setbacks;
    let wait = work.wait(shard);
    let is_witness = crashes::witnesses(world, id, shard);
    // In a busy cluster, often only the agent that has just lost the shard has room for it, and would get it back for
    // ever.
    let is_staller = move |agent| {
        setbacks.stallers().any(|staller| staller == agent) && workers[agent].reservation_for(demand) != Resources::NONE
    };
    let has_alternative = !world.jobs[id].has_tasks()
        && setbacks.stallers().any(is_staller)
        && candidates(world, id, shard).any(|agent| !is_staller(agent) && is_witness(agent));
    move |agent| {
        let avoids_until = wait?.avoids_until;
        if !workers[agent].stays_for(history.stay_min, world.elapsed()) {
            Some(Objection::LeavesTooSoon)
        } else if world.elapsed() < avoids_until && setbacks.failed_by.contains(&agent) {
            Some(Objection::AvoidedUntil(world.clocks().date_of(avoids_until)))
        } else if !is_witness(agent) {
            Some(Objection::NoWitness)
        } else if has_alternative && is_staller(agent) {
            Some(Objection::Stalling)
        } else {
            None
        }
    }
}
