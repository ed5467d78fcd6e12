//! Checks of the hub's decisions about pools, which use neither the scheduler's queue nor its matching.

use super::CPUS;
use super::engine::{Engine, Machine};
use forge_event::{AgentId, JobId, ShardId, ShardIndex};
use forge_projections::World;
use forge_projections::explain::{Audience, Explainer, Reason};
use std::collections::BTreeSet;

/// Checks that there is runnable work for all of an engine's pending machines, one of which has just been started.
pub fn assert_start_is_needed(world: &World, engine: &Engine) {
    let runnable = world.jobs.iter().map(|(_, job)| job).filter(|job| {
        let required = &job.submitted.requirements;
        let is_suitable = required.cpus <= CPUS && required.gpu.is_some() == engine.site.gpu.is_some();
        is_suitable && job.paused.is_none() && !job.is_awaiting_dependencies()
    });
    // While the hub has paused the expiry of leases, tasks on lost agents still count as running. They may need a new
    // machine, so running tasks then count as demand too.
    let is_stuck = world.agents.losses().paused_by().is_some();
    let task_count: u64 = runnable
        .map(|job| {
            let startable = job.queued_count().min(job.concurrency_left().unwrap_or(u64::MAX));
            startable + if is_stuck { job.running_count() } else { 0 }
        })
        .sum();
    let pending_count = engine.machines.values().filter(|machine| matches!(machine, Machine::Queued { .. })).count();
    assert!(
        pending_count as u64 <= task_count.div_ceil(CPUS.into()),
        "{pending_count} machines are pending for {task_count} runnable tasks"
    );
}

/// Checks that no task is cut off twice after running for an agent's whole lifetime. `seen` collects those cut off
/// once.
pub fn assert_no_task_outlasts_twice(
    world: &World,
    agent: AgentId,
    lifetime_s: u64,
    seen: &mut BTreeSet<(JobId, ShardIndex)>,
) {
    let grants = world.scheduler.leases().of(agent).iter();
    let lifelong = grants.filter(|grant| grant.age(world.elapsed()).0 >= lifetime_s * 1000);
    for lease in lifelong.flat_map(|grant| grant.leases()) {
        assert!(seen.insert((lease.job, lease.shard)), "{lease:?} has outlasted a second machine of the same pool");
    }
}

/// Checks that a job's tasks, which are too long for an engine's machines, wait, say why, and keep no machine running.
pub fn assert_outlasting_tasks_wait(world: &World, engine: &Engine, job: JobId, task_count: u64) {
    assert_eq!(world.jobs[job].queued_count(), task_count, "tasks that cannot finish are not waiting");
    assert_eq!(engine.machines.len(), 0, "machines run for tasks that cannot finish");
    let of_tasks =
        (0..task_count as ShardIndex).map(|shard| Explainer(world).shard(ShardId { job, shard }, Audience::Operator));
    for explanation in of_tasks.chain([Explainer(world).job(job, Audience::Operator)]) {
        let explanation = explanation.expect("the job is unfinished");
        assert_eq!(explanation.reason, Reason::OutlastsAgents, "{}: {}", explanation.subject, explanation.headline);
    }
}

/// Checks that the state has nothing left of any pool.
pub fn assert_nothing_is_left(world: &World) {
    assert_eq!(world.agents.iter().count(), 0, "agents are left");
    assert_eq!(world.agents.enrolments().iter().count(), 0, "tokens are left");
    assert_eq!(world.agents.pools().iter().count(), 0, "pools are left");
}
