//! Detects tasks that crash the machines on which they run.
//!
//! A machine that a task has killed may report that late or never. So the hub counts the agents that vanish while they
//! run a task, and gives up on the task once too many have.

use crate::rules::base::candidates::uncorroborated;
use crate::rules::base::history::amend_history;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{AgentId, AgentJoined, JobId, LeaseId, RequeueReason, ShardIndex, ShardRequeued};

/// If the tasks in `e` were requeued because their agent disconnected without notice, adds one to each task's count of
/// vanished agents.
pub fn count_if_vanished(world: &mut World, e: &ShardRequeued, agent: AgentId) {
    if e.reason == RequeueReason::Revoked && world.agents[agent].lost.is_some_and(|lost| lost.is_unannounced) {
        for task in e.shards.iter() {
            amend_history(world, e.job, task, |history| history.failed_attempts.vanished_count += 1);
        }
    }
}

/// Resets the count of vanished agents for each lost task that a reconnecting agent still holds. The task has not
/// crashed that machine: only the network had failed.
pub fn survived(world: &mut World, e: &AgentJoined) {
    for &LeaseId { job, shard, attempt } in &e.held {
        if world.scheduler.history(job, shard).failed_attempts.lost.contains(&(e.agent, attempt)) {
            world.working_on(job);
            amend_history(world, job, shard, |history| history.failed_attempts.vanished_count = 0);
        }
    }
}

/// Returns whether so many agents have vanished while running a task that the task is assumed to crash its machines.
///
/// If several providers could run the task, it is not enough that only one provider's agents have vanished.
pub fn kills_its_machines(world: &World, job: JobId, task: ShardIndex) -> bool {
    let failed_attempts = &world.scheduler.history(job, task).failed_attempts;
    let agents = Vec::from_iter(failed_attempts.lost.iter().map(|(agent, _)| *agent));
    failed_attempts.have_too_many_vanished() && uncorroborated(world, job, task, &agents).is_none()
}
