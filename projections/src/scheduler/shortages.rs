//! Caps the leases of an agent for a while after it has run out of a resource that its shards share.
//!
//! Nobody knows how much a shard will need, so the limit is found as in congestion control: it falls with each report,
//! and is lifted after a time that grows with the work that was lost.
//!
//! An example of a *shortage* is a full disk. The *limit* is the number of leases at which the agent gets no more. A
//! *grant* is the set of leases from one assignment, and its `leased_count` is how many leases the agent had right
//! after that assignment.

use super::{Grant, Scheduler};
use crate::cluster::Now;
use crate::demand::Demand;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, DurationMs, Elapsed, EventIndex, FailureCode, JobId, LeaseId, Phase, RequeueReason,
    ShardReportedFailed,
};
use serde::{Deserialize, Serialize};

/// The minimum time for which an agent's leases are capped after it has run short of a resource on a shard's first
/// attempt. The time doubles with each further attempt, up to `BACKOFF_MS_MAX`.
const BACKOFF_MS: u64 = 5_000;
const BACKOFF_MS_MAX: u64 = 600_000;
/// The cap on an agent's leases after a shortage lasts at least this many times as long as the failed attempt had run,
/// so that long shards can finish before the cap is lifted.
const LOST_TIME_FACTOR: u64 = 4;
/// The longest time for which one failed attempt can cap an agent's leases. It is bounded because the cap also slows
/// down other projects.
const DURATION_MS_MAX: u64 = 3_600_000;
/// Up to this attempt number, a shard that fails because its agent ran short of a resource can be retried without
/// counting against any limit on attempts. With the delays between attempts, that is about two days on one agent.
const HELD_BACK_ATTEMPTS_MAX: AttemptNumber = 256;
/// Maximum number of agents with capped leases that are examined to explain why a shard is waiting.
const EXPLAINED_MAX: usize = 256;

/// The temporary cap on the leases of an agent that has run short of a shared resource, such as disk space.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Shortage {
    pub code: FailureCode,
    /// The event in which the agent last reported the shortage.
    pub reported: EventIndex,
    /// The number of leases at which the agent gets no more. Never 0.
    pub leases_max: u32,
    /// The cap is lifted at this time, or earlier if this job, which ran into the shortage, ends.
    pub(super) until: (Elapsed, JobId),
}

impl Scheduler {
    /// Caps the leases of an agent that reports having run short of a resource, and returns the reason with which the
    /// failed shards are requeued. Call this before their leases are ended.
    ///
    /// The reason is `HeldBack`, which counts against no limit on attempts, if the shards shared the agent with others
    /// and have lost little work.
    pub(crate) fn note_shortage(&mut self, e: &ShardReportedFailed, now: Now) -> RequeueReason {
        let lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
        let grant = self.leases.find(e.agent, lease).expect("only live leases can end");
        let agent = &self.fleet[e.agent];
        let age = now.elapsed.since(grant.assigned_at.elapsed);
        // Leases that the agent had at its previous report have met the same shortage.
        let same_shortage = agent.shortage.filter(|earlier| earlier.reported > grant.assigned);
        // A shard that had the agent to itself cannot blame the shortage on others, so it is not held back below.
        let was_alone = grant.leased_count == 1 && agent.leases == 1 && same_shortage.is_none();

        let mut until = (now.elapsed.after(duration(grant, age)), e.job);
        if let Some(earlier) = same_shortage {
            until = until.max(earlier.until);
        }
        // The limit is the number of shards that are still running, but at least half of those that ran at the time of
        // the assignment: if all of them have failed together, half may fit. It never exceeds the current limit.
        let cpus = agent.capacity.cpus;
        let remaining = agent.leases.min(cpus).saturating_sub(e.shards.count() as u32);
        let leases_max = remaining.max(grant.leased_count.min(cpus) / 2).clamp(1, agent.leases_max());
        // A finished job sets no limit, because a job's limits are lifted when it ends.
        if self.work.contains(&e.job) {
            self.set_shortage(e.agent, Some(Shortage { code: e.code, reported: now.index, leases_max, until }));
        }

        // `HeldBack` is allowed only early in an attempt, and only so often. Otherwise an agent could keep a shard from
        // ever finishing by reporting shortages.
        let has_lost_work = self.attempts.phase(lease) >= Phase::Running || age.0 >= BACKOFF_MS_MAX;
        if !was_alone && !has_lost_work && e.attempt <= HELD_BACK_ATTEMPTS_MAX {
            RequeueReason::HeldBack
        } else if e.code == FailureCode::AgentDiskFull {
            RequeueReason::DiskFull
        } else {
            RequeueReason::Shortage
        }
    }

    /// Sets the temporary cap on the leases of an agent that has run short of a resource, or lifts the cap if
    /// `shortage` is `None`.
    pub(super) fn set_shortage(&mut self, agent: AgentId, shortage: Option<Shortage>) {
        if let Some(old) = self.fleet[agent].shortage {
            self.shortages.remove(&(old.until, agent));
        }
        if let Some(new) = shortage {
            self.shortages.insert((new.until, agent));
        }
        self.fleet.update(agent, |record| record.shortage = shortage);
    }

    /// Returns the earliest time at which a cap on an agent's leases, imposed after a shortage of resources, is lifted.
    pub(crate) fn next_shortage_end(&self) -> Option<Elapsed> {
        self.shortages.first().map(|((at, _), _)| *at)
    }

    /// Lifts the caps on agents' leases, imposed after shortages of resources, that have expired by `now`. This needs
    /// no event.
    pub(crate) fn end_shortages(&mut self, now: Elapsed) {
        while let Some(&((at, _), agent)) = self.shortages.first()
            && at <= now
        {
            self.set_shortage(agent, None);
        }
    }

    /// Lifts the caps on agents' leases that a finished job has caused by running short of resources, so that they do
    /// not slow down later jobs.
    pub(super) fn end_shortages_of(&mut self, id: JobId) {
        let limited = self.shortages.iter().filter(|((_, job), _)| *job == id).map(|(_, agent)| *agent);
        for agent in Vec::from_iter(limited) {
            self.set_shortage(agent, None);
        }
    }

    /// Returns the cap on leases, imposed after a shortage of resources, of an agent that could otherwise start a shard
    /// with this demand. Returns `None` if it finds no such agent.
    pub(crate) fn shortage_in_the_way(&self, demand: &Demand) -> Option<Shortage> {
        let has_room = |agent: &AgentId| {
            let record = &self.fleet[*agent];
            record.is_connected && record.is_idle_for(demand) && self.fleet.meets(*agent, demand)
        };
        let agent = self.shortages.iter().take(EXPLAINED_MAX).map(|(_, agent)| *agent).find(has_room)?;
        self.fleet[agent].shortage
    }
}

/// Returns for how long an agent's leases are capped after a lease of `grant` has failed for lack of a resource. `age`
/// is how long that lease had lasted.
fn duration(grant: &Grant, age: DurationMs) -> DurationMs {
    // The cap keeps the shift from overflowing.
    let doublings = grant.attempt.saturating_sub(1).min(16);
    let backoff_ms = (BACKOFF_MS << doublings).min(BACKOFF_MS_MAX);
    DurationMs(backoff_ms.max(age.0.saturating_mul(LOST_TIME_FACTOR)).min(DURATION_MS_MAX))
}
