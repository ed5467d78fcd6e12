//! Shards that crash their agent.
//!
//! An agent that restarts after a crash reports the shards that it was running. Each is then retried alone, so that a
//! second crash can be blamed on it. That fails its job or, if it is a task, only the task, which gets one more chance
//! first.
//!
//! A machine that a task has killed may report that late or never, so the agents that vanish with a task count too.

use super::apply::{amend_history, end_without_result};
use super::retry::uncorroborated;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{AgentId, AgentJoined, Failure, JobId, LeaseId, RequeueReason, Runs, ShardIndex, ShardRequeued};

/// Handles the crash that an agent reports when it joins. Leases that it was never granted are ignored.
pub fn reported(world: &mut World, e: &AgentJoined) {
    let agent = e.agent;
    let index = world.batch.index;
    for &lease @ LeaseId { job, shard, attempt } in &e.crashed {
        world.working_on(job);
        let setbacks = &world.scheduler.history(job, shard).setbacks;
        let is_live = world.scheduler.leases().holds(agent, lease) && world.jobs.unfinished(job).is_some();
        let was_revoked = setbacks.lost.contains(&(agent, attempt));
        let ran_alone = e.crashed.len() == 1 && (is_live || was_revoked);
        // Blame the shard only if it ran alone, was already suspect, and this agent's crash counts as evidence.
        let has_caused_crash = ran_alone && setbacks.is_suspect() && witnesses(world, job, shard)(agent);
        if has_caused_crash && world.jobs[job].has_tasks() {
            world.scheduler.blame_for_crash(agent, lease);
        } else if has_caused_crash {
            world.jobs.request_failure(job, Failure::ShardCrashed(shard), index);
        }
        if is_live {
            let end = LeaseEnd { agent, job, attempt, shards: &Runs::one(shard), freed_by: index };
            end_without_result(world, end, RequeueReason::Crashed, None);
        } else if was_revoked {
            // The lease was revoked when the agent was lost. That loss has now turned out to be a crash.
            let is_sandboxed = world.jobs[job].has_tasks();
            amend_history(world, job, shard, |history| {
                history.setbacks.forget_loss(agent, attempt);
                history.add_crash(agent, is_sandboxed);
            });
        }
    }
}

/// Counts an agent against the tasks that `e` has requeued, if it has vanished with them.
pub fn count_if_vanished(world: &mut World, e: &ShardRequeued, agent: AgentId) {
    if e.reason == RequeueReason::Revoked
        && world.jobs[e.job].has_tasks()
        && world.agents[agent].lost.is_some_and(|lost| lost.is_unannounced)
    {
        for task in e.shards.iter() {
            amend_history(world, e.job, task, |history| history.setbacks.vanished_count += 1);
        }
    }
}

/// Restarts that count for the lost tasks that an agent still has when it joins, because only its network had failed.
pub fn survived(world: &mut World, e: &AgentJoined) {
    for &LeaseId { job, shard, attempt } in &e.held {
        if world.scheduler.history(job, shard).setbacks.lost.contains(&(e.agent, attempt)) {
            world.working_on(job);
            amend_history(world, job, shard, |history| history.setbacks.vanished_count = 0);
        }
    }
}

/// Returns whether a task is taken to kill its machines. As with crashes, one provider among several is no proof.
pub fn kills_its_machines(world: &World, job: JobId, task: ShardIndex) -> bool {
    let setbacks = &world.scheduler.history(job, task).setbacks;
    let agents = Vec::from_iter(setbacks.lost.iter().map(|(agent, _)| *agent));
    setbacks.have_too_many_vanished() && uncorroborated(world, job, task, &agents).is_none()
}

/// For a shard that is suspected of crashing agents, returns a test of whether an agent may retry it. An agent may if
/// its own crash would prove the shard to be at fault.
///
/// Crashes within one provider are no proof, unless the agent is an anchor or there is no other provider.
pub fn witnesses(world: &World, job: JobId, shard: ShardIndex) -> impl Fn(AgentId) -> bool {
    let sole_provider = uncorroborated(world, job, shard, &world.scheduler.history(job, shard).setbacks.crashed);
    move |agent| sole_provider.is_none_or(|sole| world.agents[agent].anchor || world.agents[agent].provider != sole)
}
