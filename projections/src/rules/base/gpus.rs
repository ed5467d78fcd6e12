//! Which shards of built-in kinds go to GPUs first.
//!
//! A GPU computes a Monte Carlo shard hundreds of times as fast as a CPU, and with the same bits. The shard reserves
//! no GPU, so a task that asks for one never waits for it: the agent moves its shards off a GPU when a task starts
//! there. Any agent may therefore get any shard, and the rules only *prefer* the agents that have a free GPU, for work,
//! for spot checks, and for the shards that CPUs are still computing at the end of a job.

use super::decider::Decider;
use crate::adapter::GPU_STAGE_NS_MIN;
use crate::demand::Demand;
use forge_event::{JobId, ShardIndex};

/// If agents would compute a shard on their GPUs, returns its `demand` narrowed to the agents that use theirs. The
/// caller still has to check that an agent [has one free](crate::scheduler::Fleet::has_free_gpu).
pub fn gpu_demand(d: &Decider<'_>, (id, shard): (JobId, ShardIndex), demand: &Demand) -> Option<Demand> {
    let job = &d.world.jobs[id];
    let stage = job.stage_of(shard)?;
    // A job that reserves GPUs runs only on agents that have one for it.
    let suits_gpus = demand.required.gpu.is_none()
        && stage.shard_cost_ns.saturating_mul(stage.shards.count()) >= GPU_STAGE_NS_MIN
        && job.adapter(d.adapters).runs_on_gpus(&job.submitted.spec)
        && d.world.scheduler.fleet().classes().any(|class| class.uses_gpus());
    if suits_gpus { Some(demand.clone().on_gpus()) } else { None }
}
