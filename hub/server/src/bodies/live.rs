//! Running tasks: what they are using, and when they will end.

use forge_api::live::LiveUsage;
use forge_api::running;
use forge_event::{JobId, LeaseId, Phase, Timestamp};
use forge_projections::World;
use forge_projections::jobs::Job;
use forge_protocol::TaskSample;
use std::time::Duration;

/// The estimate of a job's remaining time examines at most this many running tasks, and assumes that any others have
/// just started.
const ESTIMATED_TASKS_MAX: usize = 4096;

/// Describes an attempt whose program has started, given its latest usage sample and that sample's age.
///
/// The elapsed and remaining times can be derived from the log even without a sample, but then leave out the time
/// during which the hub itself was down.
pub fn live_usage(
    world: &World,
    lease: LeaseId,
    sample: Option<(TaskSample, Duration)>,
    now: Timestamp,
) -> Option<LiveUsage> {
    let logged_run_time = world.run_time(lease, now)?;
    let job = world.jobs.get(lease.job)?;
    let work = world.scheduler.work(lease.job)?;

    let is_running = world.scheduler.attempts().phase(lease) == Phase::Running;
    let sample = if is_running { sample } else { None };
    // The program has kept running since the sample was taken, so add the sample's age.
    let sampled_ms = sample.map_or(0, |(sample, age)| sample.ran.0.saturating_add(age.as_millis() as u64));
    let ran_ms = sampled_ms.max(logged_run_time.0);
    let sample = sample.map(|(sample, _)| sample);
    let earlier_usage = work.history(lease.shard).saved_usage;
    let elapsed_ms = earlier_usage.duration.0.saturating_add(ran_ms);

    // A task that resumes from another job's checkpoint gets no estimate, because its earlier progress is unknown.
    let estimate_ms = job.tasks()?.usage.remaining_ms(elapsed_ms);
    let is_resumed = job.reused.checkpoint(lease.shard).is_some();
    let estimate_ms = if is_resumed { None } else { estimate_ms };
    Some(LiveUsage {
        elapsed_ms,
        time_limit_ms: job.time_limit(lease.shard)?.0,
        time_left_ms: work.time_left(job, lease.shard)?.0.saturating_sub(ran_ms),
        remaining_ms: if is_running { estimate_ms } else { Some(0) },
        cpus: sample.map(|sample| f64::from(sample.cpus_permille) / 1000.0),
        cpu_ms: sample.map(|sample| sample.cpu_time.0.saturating_add(earlier_usage.cpu_time.0)),
        memory_bytes: sample.map(|sample| sample.memory_bytes),
        peak_memory_bytes: sample.map(|sample| sample.peak_memory_bytes.max(earlier_usage.peak_memory_bytes)),
        reserved: work.demand(job, lease.shard).resources().into(),
    })
}

/// Estimates the time until all of a job's tasks have finished, from the total durations of the tasks that have
/// succeeded.
///
/// The mean time from a lease to its result is not enough. A task that restarts from checkpoints takes several leases,
/// and each would be mistaken for a whole task.
pub(super) fn remaining_ms(id: JobId, job: &Job, world: &World, now: Timestamp) -> Option<u64> {
    let mean_ms = job.tasks()?.usage.mean_ms()?;
    let mut ends_in_ms = Vec::new();
    for (lease, _) in world.scheduler.attempts().of_job(id).take(ESTIMATED_TASKS_MAX) {
        let Some(live) = live_usage(world, lease, None, now) else { continue };
        match live.remaining_ms {
            Some(ms) => ends_in_ms.push(u128::from(ms.min(live.time_left_ms))),
            // This task has no estimate. With nothing queued, it may decide when the job ends, so give up.
            None if job.queued_count() == 0 => return None,
            // Otherwise, assume that it is about to end.
            None => ends_in_ms.push(0),
        }
    }
    let (leases_left, turnaround_ms) = world.remaining_leases(id, job);
    running::last_end_ms(ends_in_ms, job.running_count(), leases_left, mean_ms.max(turnaround_ms).into())
}
