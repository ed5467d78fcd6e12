//! Shards that crash their agent.
//!
//! An agent that restarts after a crash reports the shards that it was running. Each is then retried alone, so that a
//! second crash can be blamed on it. That fails its job or, if it is a task, only the task, which gets one more chance first.

use super::apply::end_without_result;
use super::retry::has_other_provider;
use crate::scheduler::{LeaseEnd, Retry};
use crate::world::{PendingFailure, World};
use forge_event::*;

/// Handles the crash that an agent reports when it joins. Leases that it was never granted are ignored.
pub fn reported(world: &mut World, e: &AgentJoined) {
    let agent = e.agent;
    let index = world.batch.index;
    for &lease @ LeaseId { job, shard, attempt } in &e.crashed {
        let retry = world.scheduler.work(job).and_then(|work| work.retry(shard));
        let is_live = world.scheduler.leases().holds(agent, lease) && world.jobs.open(job).is_some();
        let was_revoked = retry.is_some_and(|retry| retry.lost.contains(&(agent, attempt)));
        let ran_alone = e.crashed.len() == 1 && (is_live || was_revoked);
        let is_guilty =
            ran_alone && retry.is_some_and(|retry| retry.is_suspect() && is_witness(world, (job, shard), retry, agent));
        if is_guilty && world.jobs[job].tasks.is_some() {
            world.batch.crashing_tasks.push((agent, lease));
        } else if is_guilty {
            let failure = Failure::ShardCrashed(shard);
            world.batch.pending_failures.push(PendingFailure { job, failure, cause: index });
        }
        if is_live {
            let end = LeaseEnd { agent, job, attempt, shards: &Runs::one(shard), freed_by: index };
            end_without_result(world, end, RequeueReason::Crashed, None);
        } else if was_revoked {
            world.scheduler.record_late_crash(agent, lease);
            if world.jobs[job].tasks.is_some() {
                world.scheduler.forgive_first_crash(job, shard);
            }
        }
    }
}

/// Returns whether a crash of `agent` would settle that a suspect shard is at fault. Only such agents retry it.
///
/// One provider's word is not enough, unless the agent is an anchor or there is no other provider.
pub fn is_witness(world: &World, (job, shard): (JobId, ShardIndex), retry: &Retry, agent: AgentId) -> bool {
    let provider = world.agents[agent].provider;
    world.agents[agent].anchor
        || retry.crashed.iter().any(|earlier| world.agents[*earlier].provider != provider)
        || !has_other_provider(world, job, shard, provider)
}
