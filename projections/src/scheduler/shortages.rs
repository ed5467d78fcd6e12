//! Agents that have run out of something that their shards share, and get fewer leases for a while.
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

/// How long a limit lasts after a shard's first lease. Each further lease doubles that, up to the maximum.
const BACKOFF_MS: u64 = 5_000;
const BACKOFF_MS_MAX: u64 = 600_000;
/// A limit also lasts this many times as long as the lost attempt, so that long shards finish before it is lifted.
const LOST_TIME_FACTOR: u64 = 4;
/// A limit also slows down other projects, so one lost attempt never causes a longer one than this.
const DURATION_MS_MAX: u64 = 3_600_000;
/// A shard is held back only on this many leases. With the backoff, that is about two days on one agent.
const HELD_BACK_ATTEMPTS_MAX: AttemptNumber = 256;
/// Maximum number of limited agents that an explanation looks at.
const EXPLAINED_MAX: usize = 256;

/// The limit on an agent that has reported a shortage.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Shortage {
    pub code: FailureCode,
    /// The agent's latest report.
    pub reported: EventIndex,
    /// The number of leases at which the agent gets no more. Never 0.
    pub leases_max: u32,
    /// The limit is lifted at this time, or when this job ends.
    pub(super) until: (Elapsed, JobId),
}

impl Scheduler {
    /// Limits an agent that reports a shortage, and returns the reason with which the failed shards are requeued. Call
    /// it before their leases are ended.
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

    /// Sets or lifts an agent's limit.
    pub(super) fn set_shortage(&mut self, agent: AgentId, shortage: Option<Shortage>) {
        if let Some(old) = self.fleet[agent].shortage {
            self.shortages.remove(&(old.until, agent));
        }
        if let Some(new) = shortage {
            self.shortages.insert((new.until, agent));
        }
        self.fleet.update(agent, |record| record.shortage = shortage);
    }

    /// Returns when the next limit is lifted.
    pub(crate) fn next_shortage_end(&self) -> Option<Elapsed> {
        self.shortages.first().map(|((at, _), _)| *at)
    }

    /// Lifts the limits whose time is up. Like the end of a backoff, that needs no event.
    pub(crate) fn end_shortages(&mut self, now: Elapsed) {
        while let Some(&((at, _), agent)) = self.shortages.first()
            && at <= now
        {
            self.set_shortage(agent, None);
        }
    }

    /// Lifts the limits that a finished job has caused, so that it cannot slow down later ones.
    pub(super) fn end_shortages_of(&mut self, id: JobId) {
        let limited = self.shortages.iter().filter(|((_, job), _)| *job == id).map(|(_, agent)| *agent);
        for agent in Vec::from_iter(limited) {
            self.set_shortage(agent, None);
        }
    }

    /// Returns the shortage of an agent that would otherwise have room for a shard.
    pub(crate) fn shortage_in_the_way(&self, demand: &Demand) -> Option<Shortage> {
        let has_room = |agent: &AgentId| {
            let record = &self.fleet[*agent];
            record.is_connected && record.is_idle_for(demand) && self.fleet.meets(*agent, demand)
        };
        let agent = self.shortages.iter().take(EXPLAINED_MAX).map(|(_, agent)| *agent).find(has_room)?;
        self.fleet[agent].shortage
    }
}

/// Returns how long a limit lasts after a lease of `grant` was lost at this `age`.
fn duration(grant: &Grant, age: DurationMs) -> DurationMs {
    // The cap keeps the shift from overflowing.
    let doublings = grant.attempt.saturating_sub(1).min(16);
    let backoff_ms = (BACKOFF_MS << doublings).min(BACKOFF_MS_MAX);
    DurationMs(backoff_ms.max(age.0.saturating_mul(LOST_TIME_FACTOR)).min(DURATION_MS_MAX))
}
