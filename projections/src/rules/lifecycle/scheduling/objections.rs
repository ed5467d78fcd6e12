//! Reasons for not giving a shard to an agent that meets the shard's requirements. The scheduler and `explain` both use
//! these functions.
//!
//! A shard's *demand* is what it requires of an agent, and an *untouched* shard is waiting for its first attempt.

use crate::demand::Demand;
use crate::rules::base::candidates::{Objection, crash_testers};
use crate::rules::execution;
use crate::world::World;
use forge_event::{AgentId, JobId, ShardIndex, Timestamp};

/// Returns a function that gives the first reason why an agent should not get a waiting shard although it meets the
/// shard's requirements, or `None` if there is no such reason.
pub fn objections(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let of_retry = of_retry(world, (id, shard), demand);
    let of_job = of_job(world, (id, shard), demand, |_| ());
    move |agent| of_retry(agent).or_else(|| of_job(agent))
}

/// Returns a function that gives the reason, if any, why an agent should not get a shard because of what has happened
/// in the job so far, such as tasks failing on that agent. `wake_at` is called with each time at which the answer may
/// change.
pub(super) fn of_job(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
    wake_at: impl Fn(Timestamp) + Copy,
) -> impl Fn(AgentId) -> Option<Objection> {
    let of_model = execution::objections(world, (id, shard), demand, wake_at);
    move |agent| if world.scheduler.is_building(agent, id) { Some(Objection::Building) } else { of_model(agent) }
}

/// Returns a function that gives the first reason, if any, why an agent should not get a shard because of the shard's
/// earlier attempts, such as having just failed it.
///
/// A shard that is waiting for its first attempt has no such reasons.
pub(super) fn of_retry(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
) -> impl Fn(AgentId) -> Option<Objection> {
    let fleet = world.scheduler.fleet();
    let work = world.scheduler.work(id).expect("a queued job is unfinished");
    let history = work.history(shard);
    let failed_attempts = &history.failed_attempts;
    let wait = work.wait(shard);
    // If the shard is suspected of crashing agents, it may go only to an agent whose crash would count as evidence.
    let may_test_crash = crash_testers(world, id, shard);
    let is_stalling = execution::stalling_agents(world, (id, shard), demand);
    move |agent| {
        // Only a requeued shard has a `wait`. Until `avoids_until`, it avoids the agents that have failed it.
        let avoids_until = wait?.avoids_until;
        // `stay_min` is how long the next agent has to stay, if the task has outlasted earlier agents.
        if !fleet[agent].stays_for(history.stay_min, world.elapsed()) {
            Some(Objection::LeavesTooSoon)
        } else if world.elapsed() < avoids_until && failed_attempts.failed_by.contains(&agent) {
            Some(Objection::AvoidedUntil(world.clocks().date_of(avoids_until)))
        } else if !may_test_crash(agent) {
            Some(Objection::CrashWouldNotCount)
        } else if is_stalling(agent) {
            Some(Objection::Stalling)
        } else {
            None
        }
    }
}
