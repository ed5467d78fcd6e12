//! Agents' progress reports on long attempts. A report gives the attempt's phase, which determines what is billed, and
//! may cut a batch of tasks short.
//!
//! An attempt goes through the phases assigned, fetching, building, running and delivering, in that order. A *batch* is
//! several short tasks under one lease. An agent *shortens* it to give back the tasks that it has not started. A lease
//! is *parked* while its agent builds the job's software, and then reserves no CPU.

use super::escrow::UNOBSERVED_TIME_MAX;
use super::metering;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::scheduler::Observed;
use crate::world::World;
use forge_event::{AgentId, AttemptStatus, AttemptsObserved, DurationMs, LeaseId, Phase, Timestamp, limits};

/// How often the progress of a long transfer is recorded, each time with a new timeout for its phase.
const PROGRESS_INTERVAL: DurationMs = DurationMs(600_000);
/// Progress reports extend the timeout of a software build only until the build has lasted this long, because the
/// client pays for that time.
const BUILD_TIME_MAX: DurationMs = DurationMs(3 * 3_600_000);

impl World {
    /// Returns how long the program of a live attempt has run by `at`, or `None` unless it is known to have started.
    pub fn run_time(&self, lease: LeaseId, at: Timestamp) -> Option<DurationMs> {
        let seen = self.scheduler.attempts().observed(lease).filter(|seen| seen.phase >= Phase::Running)?;
        Some(seen.ran_by(self.cluster.deadline(at.max(self.at))))
    }

    /// Returns whether an agent's progress report says anything new about a running attempt, and so is worth recording
    /// in the log. That happens up to five times per attempt, and beyond that only while files are being transferred.
    pub fn is_news(&self, agent: AgentId, status: &AttemptStatus) -> bool {
        let lease = status.lease;
        let attempts = self.scheduler.attempts();
        let Some(work) = self.scheduler.work(lease.job) else { return false };
        if !self.jobs[lease.job].has_tasks() {
            return false;
        }
        let is_newly_shortened = status.batch_size.is_some()
            && work.batch_of(lease.shard).count() > 1
            && attempts.observed(lease).is_none_or(|last_report| !last_report.is_shortened);
        // Within one phase, progress is news only at intervals, and only if more bytes have been transferred.
        let has_progressed = attempts.observed(lease).is_some_and(|last_report| {
            let is_due = self.at >= self.cluster.time_of(last_report.at).after(PROGRESS_INTERVAL);
            let may_be_extended = match last_report.phase {
                Phase::Running => false,
                Phase::Building => last_report.built < BUILD_TIME_MAX,
                _ => true,
            };
            is_due && may_be_extended && status.transferred_bytes > last_report.transferred_bytes
        });
        // A lease that was parked during a build has no reservation, so its task cannot start.
        if status.phase > Phase::Building && self.scheduler.is_parked(agent, lease) {
            return false;
        }
        (status.phase > attempts.phase(lease) || is_newly_shortened || has_progressed)
            && self.scheduler.leases().holds(agent, lease)
    }
}

/// Admits an agent's progress report only if it says something new about at least one attempt, so that an agent cannot
/// fill the log. The report's other entries are ignored.
pub fn admit(world: &World, e: &AttemptsObserved) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    ensure(
        e.attempts.len() <= limits::LISTED_ATTEMPTS_MAX
            && e.attempts.iter().any(|status| world.is_news(e.agent, status)),
        || Rejection::invalid_transition("record the attempts", "none of them has changed"),
    )
}

/// Records what is new in an agent's report on one attempt. Returns whether there was anything.
pub fn observe(world: &mut World, agent: AgentId, status: &AttemptStatus) -> bool {
    let now = world.now();
    let Some(grant) = world.scheduler.leases().find(agent, status.lease) else { return false };
    if !world.is_news(agent, status) {
        return false;
    }
    let LeaseId { job: id, shard, .. } = status.lease;
    let earlier = world.scheduler.attempts().observed(status.lease);
    // A phase never goes backwards, and a program cannot have run for longer than its lease has lasted.
    let phase = status.phase.max(world.scheduler.attempts().phase(status.lease));
    let leased_for = now.clocks().longest_since(grant.assigned_at);
    // This is the current time on the lease clock, which pauses during outages of the hub.
    let at = world.cluster.deadline(now.at);
    let seen = Observed {
        agent,
        phase,
        is_shortened: status.batch_size.is_some() || earlier.is_some_and(|seen| seen.is_shortened),
        cpus: world.ledger.billed_cpus(&world.jobs[id], shard),
        ran: status.ran.min(leased_for),
        transferred_bytes: status.transferred_bytes,
        at,
        // An attempt that pays for its agent's build stops doing so when it leaves that phase. `built` keeps the time
        // that it has to pay for.
        build_memory_bytes: if phase == Phase::Building {
            earlier.and_then(|seen| seen.build_memory_bytes)
        } else {
            None
        },
        built: earlier.map_or(DurationMs(0), |seen| seen.built_by(at)),
    };
    world.scheduler.attempts_mut().observe(status.lease, seen);
    // Give the attempt the full time for its phase, however long the earlier phases took.
    world.scheduler.allow_phase(agent, status, &world.jobs[id], &world.cluster, now.at);
    // The task has fetched what it needs from the hub, so it no longer counts as starting.
    if seen.phase >= Phase::Building {
        world.scheduler.end_start(agent, status.lease);
    }
    // During a build, free the lease's CPU, and let one of the waiting tasks pay for the build. Once the task runs,
    // record that its agent has all that the task needs.
    if seen.phase == Phase::Building {
        world.scheduler.park(agent, status.lease, now.index);
        world.scheduler.account_for_build(agent, id, &world.jobs[id], leased_for.min(UNOBSERVED_TIME_MAX), at);
    } else if seen.phase >= Phase::Running {
        world.scheduler.record_start(&world.jobs[id], status.lease, agent);
    }
    // The agent keeps only the first `count` tasks of the batch, and the others return to the queue. The job's tasks
    // are longer than expected, so the hub also stops sending them ahead.
    if let Some(count) = status.batch_size {
        let job = &world.jobs[id];
        world.scheduler.update(id, job, |work| work.shorten_batch(job, shard, count.max(1), now.index));
        metering::handed_back(world, id, agent);
    }
    // The event belongs to no job, but clients have to see that the attempt's job has changed.
    world.jobs.touch(id, now);
    true
}
