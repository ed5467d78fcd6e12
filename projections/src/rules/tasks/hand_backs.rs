//! Tasks that their agent returns without having started them.
//!
//! The hub sends short tasks ahead. If one turns out to be long, the agent hands back those that are queued behind it.
//! An agent also hands back the tasks that have waited for a build, so that they get a reservation again.

use super::metering;
use crate::rules::base::history::prefer_agent;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use forge_event::{AgentId, AttemptLimit, FailureCode, LeaseId, Phase, ShardReportedFailed};

/// Returns whether an agent's failure report only returns tasks that the agent has not started.
///
/// The report counts as a real failure if any of its tasks has begun to run, or has been returned too often already.
pub fn is_hand_back(world: &World, e: &ShardReportedFailed) -> bool {
    let is_at_limit = |task| world.scheduler.history(e.job, task).has_reached(AttemptLimit::HandBacks);
    let lease = |shard| LeaseId { job: e.job, shard, attempt: e.attempt };
    let has_started = |task| world.scheduler.attempts().phase(lease(task)) >= Phase::Running;
    e.code == FailureCode::NotStartedInTime && !e.shards.iter().any(|task| is_at_limit(task) || has_started(task))
}

/// Handles tasks that an agent has just returned unstarted. `built_for` lists those of their leases that were waiting
/// for the agent to build the job's software.
pub fn handed_back(world: &mut World, end: LeaseEnd<'_>, built_for: &[LeaseId]) {
    metering::handed_back(world, end.job, end.agent);
    for lease in built_for {
        record_build(world, end.agent, *lease);
    }
}

/// Records that an agent has returned a task unstarted after building its software, and makes the scheduler prefer that
/// agent for the task.
fn record_build(world: &mut World, agent: AgentId, lease: LeaseId) {
    if world.scheduler.work(lease.job).is_some_and(|work| work.is_under_way(lease.shard)) {
        world.scheduler.record_start(&world.jobs[lease.job], lease, agent);
        prefer_agent(world, lease.job, lease.shard, agent);
    }
}
