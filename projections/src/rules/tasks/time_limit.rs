//! Raising the time limit of a job's tasks while they run.
//!
//! A limit is never lowered. Agents enforce the limit, so a task must stay within the new limit even if its agent has
//! not heard of the change yet.

use crate::jobs::{Job, Stage, Tasks};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::format;
use alloc::vec::Vec;
use forge_contract::units::span;
use forge_event::limits::TIME_LIMIT_MS_MAX;
use forge_event::{DurationMs, JobId, LeaseId};

const POINTER: &str = "/time_limit";

/// Checks a job's new time limit, which must not be below that of any of its tasks.
pub fn check(job: &Job, tasks: &Tasks, limit: DurationMs) -> Admitted {
    // Tasks can have limits of their own. `largest_task` is the position in the stage of the one with the highest.
    let highest_of = |stage: &Stage| {
        let task = stage.needs.time_limit_s.as_ref().map_or(0, |limits| limits.largest_task());
        job.time_limit(stage.shards.first + task)
    };
    let highest = job.stages.iter().filter_map(highest_of).max();
    let highest = highest.or(tasks.raised_time_limit).unwrap_or(tasks.policy.metering.time_limit);
    ensure((highest.0..=TIME_LIMIT_MS_MAX).contains(&limit.0), || {
        let [least, most] = [highest.0, TIME_LIMIT_MS_MAX].map(span);
        Rejection::out_of_range(POINTER, format!("can only be raised, so it must be between {least} and {most}"))
    })
}

/// Extends the timeouts of a job's running attempts when its time limit is raised to `limit`. Call this while the job
/// still has its old limit.
pub fn extend_leases(world: &mut World, id: JobId, limit: DurationMs) {
    let job = &world.jobs[id];
    // The leases of one grant share a timeout. It grows by the largest increase that any of their tasks gets, which is
    // that of the task with the lowest old limit.
    let extensions = world.scheduler.leases().of_job(id).filter_map(|(agent, grant)| {
        let old = grant.shards.iter().filter_map(|task| job.time_limit(task)).min()?;
        Some((agent, grant.assigned, DurationMs(limit.0.saturating_sub(old.0))))
    });
    // This is the current time on the lease clock, which pauses during outages of the hub.
    let now = world.cluster.deadline(world.at);
    for (agent, assigned, extra) in Vec::from_iter(extensions) {
        world.scheduler.extend_timeout(agent, assigned, extra, now);
    }
}

impl World {
    /// Returns how long a live attempt may run in all, if its job's time limit has been raised.
    pub fn raised_time(&self, lease: LeaseId) -> Option<DurationMs> {
        let job = self.jobs.get(lease.job)?;
        job.tasks()?.raised_time_limit?;
        self.scheduler.work(lease.job)?.time_left(job, lease.shard)
    }
}
