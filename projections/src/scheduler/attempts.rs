//! What the scheduler knows about task attempts besides their leases: the phases of long ones, and which ones were
//! interrupted.
//!
//! A *task* is a shard that runs the client's own program. An attempt is *observed* once its agent has reported its
//! *phase*: assigned, fetching, building, running or delivering, in that order. Tasks are billed by CPU time, so each
//! job has a `Meter` that adds up the time of its observed attempts. The job needs a *top-up* when that time has used
//! up its *escrow*, the credits that are reserved for it.
//!
//! While an agent builds a job's software, one of the waiting attempts *stands for* the build, and is billed for it as
//! one CPU. A *move* is a request that an agent hand back a task that has not started, so that another agent can have
//! it. A `Deadline` is a reading of the lease clock, which stops during the hub's outages.

use crate::cluster::Deadline;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::jobs::EndedAttempt;
use crate::random::Random;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, Clocks, DurationMs, Elapsed, Epoch, EventIndex, GpuSet, JobId, LeaseId, Phase, ShardIndex,
};
use serde::{Deserialize, Serialize};

/// Maximum number of interrupted attempts that are remembered. Those of the oldest jobs are forgotten first.
const INTERRUPTED_MAX: u64 = 65_536;

/// An agent's latest progress report on a running attempt.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Observed {
    pub agent: AgentId,
    pub phase: Phase,
    /// Whether the agent has given back the unstarted tasks of the batch that this attempt covers. The batch's last
    /// remaining task is then the one that is running.
    pub is_shortened: bool,
    /// The number of CPUs that the task pays for while it runs.
    pub(crate) cpus: u32,
    /// How long the program had run by `at`.
    pub(crate) ran: DurationMs,
    pub(crate) at: Deadline,
    /// See [`AttemptStatus::transferred_bytes`](forge_event::AttemptStatus::transferred_bytes).
    pub(crate) transferred_bytes: u64,
    /// The memory reserved for building the job's software on this agent, if this is the attempt that is billed for the
    /// build. `None` for any other attempt.
    #[serde(default)]
    pub build_memory_bytes: Option<u64>,
    /// How much time of a software build had been billed to this attempt by the time `at`.
    #[serde(default)]
    pub(crate) built: DurationMs,
}

impl Observed {
    /// Returns how much time of a software build is billed to this attempt as of `now`. A build is billed as one CPU.
    pub(crate) fn built_by(&self, now: Deadline) -> DurationMs {
        DurationMs(self.built.0 + if self.build_memory_bytes.is_some() { now.0.saturating_sub(self.at.0) } else { 0 })
    }

    /// Returns how long the attempt's program has run, not counting outages of the cluster since the report.
    pub(crate) fn ran_by(&self, now: Deadline) -> DurationMs {
        DurationMs(self.ran.0 + if self.phase == Phase::Running { now.0.saturating_sub(self.at.0) } else { 0 })
    }
}

/// The total billed CPU time of a job's reported attempts, as a linear function of the current time.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Meter {
    pub count: i64,
    pub running_cpus: i64,
    /// The constant term of the function, in CPU milliseconds: the total at time `t` is `base_ms + running_cpus * t`.
    base_ms: i128,
    /// When the job's reserved credits (its escrow) were last compared with this meter. `due` is when they run out.
    pub read_at: Deadline,
    due: Option<Deadline>,
}

impl Meter {
    /// Returns the total CPU time of the attempts at time `at`, in milliseconds.
    pub fn cpu_ms(&self, at: Deadline) -> u128 {
        (self.base_ms + i128::from(self.running_cpus) * i128::from(at.0)).max(0).unsigned_abs()
    }

    /// Adds an attempt to the meter if `sign` is 1, or takes it off again if `sign` is -1.
    fn add(&mut self, attempt: &Observed, sign: i64) {
        let cpus = sign * i64::from(attempt.cpus);
        // The number of CPUs whose billed time keeps growing: those of a running program, or one for a build.
        // Several attempts can wait for one build, and only the one that has reserved its memory pays for it.
        let pays_for_build = attempt.build_memory_bytes.is_some();
        let running_cpus = match attempt.phase {
            Phase::Running => cpus,
            Phase::Building if pays_for_build => sign,
            _ => 0,
        };
        // The time that the attempt had spent on a build by its report counts as one CPU.
        self.base_ms += i128::from(sign) * i128::from(attempt.built.0);
        self.count += sign;
        self.running_cpus += running_cpus;
        // The total CPU time at time t is `base_ms + running_cpus * t`. Subtracting the report's time here makes a
        // running attempt's share grow from that report on.
        self.base_ms +=
            i128::from(cpus) * i128::from(attempt.ran.0) - i128::from(running_cpus) * i128::from(attempt.at.0);
    }
}

/// An attempt whose lease the hub has ended while its agent may still have been running it. The agent may still deliver
/// the attempt's logs or, if the lease ended because the agent was disconnected, get the attempt back.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) struct Interrupted {
    pub record: Arc<EndedAttempt>,
    pub assigned: EventIndex,
    pub assigned_at: Clocks,
    /// The GPUs that the task may still be running on.
    pub gpus: GpuSet,
    /// Whether the lease covered several tasks. They are requeued separately, so it cannot be granted again.
    pub is_batch: bool,
    /// The epoch of the session in which the agent announced that this attempt is saving a checkpoint, or `None` if it
    /// has announced none.
    pub saving: Option<Epoch>,
}

type Key = (JobId, (ShardIndex, AttemptNumber));

fn key(lease: LeaseId) -> Key {
    (lease.job, (lease.shard, lease.attempt))
}

/// The task attempts that agents have reported on, and those that the hub has interrupted.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Attempts {
    observed: CowMap<Key, Observed>,
    /// The attempts that were last reported as fetching inputs or building software, each with its agent.
    fetching: CowMap<Key, AgentId>,
    /// The attempts whose agents have been asked to hand them back, each with the agent that should get its task.
    move_targets: CowMap<Key, AgentId>,
    /// The attempts of `move_targets`, indexed by the agent that should get the task, each with the time at which the
    /// move was requested.
    incoming_moves: CowMap<(AgentId, Key), Elapsed>,
    /// The meters of the jobs that have observed attempts.
    meters: CowMap<JobId, Meter>,
    /// The metered jobs, ordered by when their escrow runs out ([`Meter::due`]).
    top_ups: CowSet<(Deadline, JobId)>,
    interrupted: CowMap<Key, Interrupted>,
}

impl_root!(Attempts { observed, fetching, move_targets, incoming_moves, meters, top_ups, interrupted });

impl Attempts {
    /// Returns the last report on a live attempt, if there has been one.
    pub fn observed(&self, lease: LeaseId) -> Option<&Observed> {
        self.observed.get(&key(lease))
    }

    /// Returns an attempt's last reported phase, or `Assigned` before the first report.
    pub fn phase(&self, lease: LeaseId) -> Phase {
        self.observed(lease).map_or(Phase::Assigned, |seen| seen.phase)
    }

    /// Returns whether any live attempt has been reported on.
    pub fn is_any_observed(&self) -> bool {
        self.observed.first_key().is_some()
    }

    /// Returns those attempts of a job on which agents have reported progress, each with its latest report.
    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (LeaseId, &Observed)> {
        self.observed.of(job).map(move |(&(shard, attempt), seen)| (LeaseId { job, shard, attempt }, seen))
    }

    /// Returns a [sample](CowMap::sample) of the attempts that have not started, and whether it leaves any out.
    pub(crate) fn fetching(&self, count: usize, random: Random) -> (Vec<(LeaseId, AgentId)>, bool) {
        let (sample, is_partial) = self.fetching.sample(&(JobId(u64::MAX), (0, 0)), count, random);
        let attempts =
            sample.into_iter().map(|((job, (shard, attempt)), agent)| (LeaseId { job, shard, attempt }, agent));
        (attempts.collect(), is_partial)
    }

    /// Returns the agent to which an unstarted task should move, if its current agent has been asked to hand the task
    /// back and has not answered yet.
    pub fn move_target(&self, lease: LeaseId) -> Option<AgentId> {
        self.move_targets.get(&key(lease)).copied()
    }

    /// For each task that should move to `target` but has not been handed back by its current agent, returns when the
    /// move was requested.
    pub(crate) fn incoming_moves(&self, target: AgentId) -> impl Iterator<Item = Elapsed> {
        self.incoming_moves.of(target).map(|(_, requested_at)| *requested_at)
    }

    pub(crate) fn request_move(&mut self, lease: LeaseId, target: AgentId, now: Elapsed) {
        self.move_targets.insert(key(lease), target);
        self.incoming_moves.insert((target, key(lease)), now);
    }

    fn forget_move(&mut self, lease: LeaseId) {
        if let Some(target) = self.move_targets.remove(&key(lease)) {
            self.incoming_moves.remove(&(target, key(lease)));
        }
    }

    pub(crate) fn meter(&self, job: JobId) -> Meter {
        self.meters.get(&job).copied().unwrap_or_default()
    }

    /// Returns the job whose running tasks use up its escrow first, and when.
    pub(crate) fn next_top_up(&self) -> Option<(Deadline, JobId)> {
        self.top_ups.first().copied()
    }

    /// Records that a job's escrow was compared with its meter at `now`, and schedules the next top-up for `due`.
    pub(crate) fn mark_meter_read(&mut self, job: JobId, now: Deadline, due: Option<Deadline>) {
        let Some(meter) = self.meters.get_mut(&job) else { return };
        meter.read_at = now;
        if let Some(old) = core::mem::replace(&mut meter.due, due) {
            self.top_ups.remove(&(old, job));
        }
        if let Some(due) = due {
            self.top_ups.insert((due, job));
        }
    }

    /// Records the latest progress report on an attempt. If the attempt has started, any request to move its task to
    /// another agent is dropped.
    pub(crate) fn observe(&mut self, lease: LeaseId, seen: Observed) {
        if seen.phase >= Phase::Running {
            self.forget_move(lease);
        }
        // The old report has to come off the job's meter first, or the attempt's time would be counted twice.
        self.forget_report(lease);
        self.meters.get_or_default(lease.job).add(&seen, 1);
        self.observed.insert(key(lease), seen);
        if matches!(seen.phase, Phase::Fetching | Phase::Building) {
            self.fetching.insert(key(lease), seen.agent);
        }
    }

    pub(super) fn end(&mut self, lease: LeaseId) {
        self.forget_move(lease);
        self.forget_report(lease);
    }

    /// Drops the last report on an attempt, and its job's meter if no other attempt is on it.
    fn forget_report(&mut self, lease: LeaseId) {
        let Some(report) = self.observed.remove(&key(lease)) else { return };
        self.fetching.remove(&key(lease));
        let meter = self.meters.get_or_default(lease.job);
        meter.add(&report, -1);
        if meter.count == 0 {
            // This cancels the job's next top-up.
            self.mark_meter_read(lease.job, report.at, None);
            self.meters.remove(&lease.job);
        }
    }

    pub(crate) fn interrupted(&self, agent: AgentId, lease: LeaseId) -> Option<&Interrupted> {
        self.interrupted.get(&key(lease)).filter(|found| found.record.agent == agent)
    }

    pub(crate) fn interrupted_of(&self, job: JobId) -> impl Iterator<Item = &Interrupted> {
        self.interrupted.of(job).map(|(_, attempt)| attempt)
    }

    pub(crate) fn interrupt(&mut self, attempt: Interrupted) {
        if self.interrupted.len() == INTERRUPTED_MAX {
            self.interrupted.pop_first();
        }
        self.interrupted.insert(key(attempt.record.lease), attempt);
    }

    /// If an agent has announced that an interrupted attempt is saving a checkpoint, keeps that announcement valid in
    /// the agent's new session `epoch`.
    pub(crate) fn keep_saving(&mut self, agent: AgentId, lease: LeaseId, epoch: Epoch) {
        if let Some(attempt) = self.interrupted.get_mut(&key(lease))
            && attempt.record.agent == agent
            && attempt.saving.is_some()
        {
            attempt.saving = Some(epoch);
        }
    }

    pub(crate) fn take_interrupted(&mut self, lease: LeaseId) -> Option<Interrupted> {
        self.interrupted.remove(&key(lease))
    }

    /// Forgets the interrupted attempts of a job that has no leases left.
    pub(crate) fn forget_job(&mut self, job: JobId) {
        self.interrupted.take_of(job);
    }
}
