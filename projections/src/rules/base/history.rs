//! The history of a shard: what the scheduler remembers about the shard's earlier attempts.

use crate::scheduler::History;
use crate::world::World;
use forge_event::{AgentId, JobId, ShardIndex};

/// Returns the agents that recently failed a shard.
pub fn failed_by(world: &World, job: JobId, shard: ShardIndex) -> &[AgentId] {
    &world.scheduler.history(job, shard).failed_attempts.failed_by
}

/// Changes the history of a shard of an unfinished job.
pub fn amend_history<T>(world: &mut World, id: JobId, shard: ShardIndex, change: impl FnOnce(&mut History) -> T) -> T {
    let job = &world.jobs[id];
    world.scheduler.update(id, job, |work| work.amend(job, shard, change))
}

/// Records `agent` as the first choice for a task's next attempt, unless the task already has an accepted result.
pub fn prefer_agent(world: &mut World, job: JobId, task: ShardIndex, agent: AgentId) {
    if world.scheduler.work(job).is_some_and(|work| work.is_under_way(task)) {
        amend_history(world, job, task, |history| history.preferred_agent = Some(agent));
    }
}
