//! Checks of the hub's decisions about pools, which use neither the scheduler's queue nor its matching.

use super::CORES;
use super::engine::{Engine, Machine};
use forge_projections::World;

/// Checks that there is runnable work for all of an engine's pending machines, one of which has just been started.
pub fn assert_start_is_needed(world: &World, engine: &Engine) {
    let runnable = world.jobs.iter().map(|(_, job)| job).filter(|job| {
        let required = &job.submitted.requirements;
        let is_suitable = required.cpus <= CORES && required.gpu.is_some() == engine.site.gpu.is_some();
        is_suitable && job.paused.is_none() && !job.is_awaiting_dependencies()
    });
    // While leases are paused, a machine may be needed to take over from lost agents.
    let is_stuck = world.agents.losses().paused_by().is_some();
    let task_count: u64 = runnable
        .map(|job| {
            let startable = job.queued_count().min(job.concurrency_room().unwrap_or(u64::MAX));
            startable + if is_stuck { job.running_count() } else { 0 }
        })
        .sum();
    let pending_count = engine.machines.values().filter(|machine| matches!(machine, Machine::Queued { .. })).count();
    assert!(
        pending_count as u64 <= task_count.div_ceil(CORES.into()),
        "{pending_count} machines are pending for {task_count} runnable tasks"
    );
}

/// Checks that the state has nothing left of any pool.
pub fn assert_nothing_is_left(world: &World) {
    assert_eq!(world.agents.iter().count(), 0, "agents are left");
    assert_eq!(world.agents.enrolments().iter().count(), 0, "tokens are left");
    assert_eq!(world.agents.pools().iter().count(), 0, "pools are left");
}
