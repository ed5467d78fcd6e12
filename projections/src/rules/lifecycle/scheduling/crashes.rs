//! Shards that crash their agent.
//!
//! An agent that restarts after a crash reports the shards that it was running. Each is then retried alone, so that a
//! second crash can be blamed on it. That fails its job or, if it is a task, only the task, which gets one more chance
//! first.
//!
//! A shard is *suspect* once it may have crashed an agent. Its `failed_attempts` record where its earlier attempts went
//! wrong, including the attempts that were *lost*, which means revoked because their agent had disconnected.

use super::apply::end_without_result;
use crate::rules::base::candidates::crash_testers;
use crate::rules::base::history::amend_history;
use crate::rules::execution;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use forge_event::{AgentJoined, LeaseId, RequeueReason, Runs};

/// Handles the crash that an agent reports when it joins. Leases that it was never granted are ignored.
pub fn reported(world: &mut World, e: &AgentJoined) {
    let agent = e.agent;
    let index = world.batch.index;
    for &lease @ LeaseId { job, shard, attempt } in &e.crashed {
        // If the code below panics, this job gets the blame.
        world.working_on(job);
        let failed_attempts = &world.scheduler.history(job, shard).failed_attempts;
        let is_live = world.scheduler.leases().holds(agent, lease) && world.jobs.unfinished(job).is_some();
        let was_revoked = failed_attempts.lost.contains(&(agent, attempt));
        let ran_alone = e.crashed.len() == 1 && (is_live || was_revoked);
        // Blame the shard only if it ran alone, was already suspect, and this agent's crash counts as evidence.
        if ran_alone && failed_attempts.is_suspect() && crash_testers(world, job, shard)(agent) {
            execution::blame_for_crash(world, agent, lease);
        }
        if is_live {
            let end = LeaseEnd { agent, job, attempt, shards: &Runs::one(shard), freed_by: index };
            end_without_result(world, end, RequeueReason::Crashed, None);
        } else if was_revoked {
            // The lease was revoked when the agent was lost. That loss has now turned out to be a crash. A task runs in
            // a sandbox, so its first crash is more likely a reboot, and does not make it suspect.
            let is_sandboxed = world.jobs[job].has_tasks();
            amend_history(world, job, shard, |history| {
                history.failed_attempts.forget_loss(agent, attempt);
                history.add_crash(agent, is_sandboxed);
            });
        }
    }
}
