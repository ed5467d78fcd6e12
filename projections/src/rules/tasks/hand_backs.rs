//! Tasks that their agent returns without having started them.
//!
//! The hub sends short tasks ahead. If one turns out to be long, the agent hands back those that are queued behind it.
//! An agent also hands back the tasks that have waited for a build, so that they get a reservation again.

use super::metering;
use crate::rules::base::history::prefer_agent;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use forge_event::{AgentId, AttemptLimit, FailureCode, LeaseId, Phase, ShardReportedFailed};

/// Returns whether a report hands tasks back. Beyond the limit, or once the tasks run, it counts as a failure instead.
pub fn is_hand_back(world: &World, e: &ShardReportedFailed) -> bool {
    let is_at_limit = |task| world.scheduler.history(e.job, task).has_reached(AttemptLimit::HandBacks);
    let lease = |shard| LeaseId { job: e.job, shard, attempt: e.attempt };
    let has_started = |task| world.scheduler.attempts().phase(lease(task)) >= Phase::Running;
    e.code == FailureCode::NotStartedInTime && !e.shards.iter().any(|task| is_at_limit(task) || has_started(task))
}

/// Handles tasks that have just been handed back. `built_for` has the leases among them that were waiting for a build.
pub fn handed_back(world: &mut World, end: LeaseEnd<'_>, built_for: &[LeaseId]) {
    metering::handed_back(world, end.job, end.agent);
    for lease in built_for {
        record_build(world, end.agent, *lease);
    }
}

/// Records that an agent has handed a task back because its software is ready.
fn record_build(world: &mut World, agent: AgentId, lease: LeaseId) {
    if world.scheduler.work(lease.job).is_some_and(|work| work.is_under_way(lease.shard)) {
        world.scheduler.record_start(&world.jobs[lease.job], lease, agent);
        prefer_agent(world, lease.job, lease.shard, agent);
    }
}
