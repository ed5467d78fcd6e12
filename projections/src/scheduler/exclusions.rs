//! Agents that keep failing a job's tasks, and their exclusion from that job.

use crate::cluster::Now;
use crate::collections::CowMap;
use crate::digest::impl_root;
use forge_event::{AgentExcluded, AgentId, AgentReadmitted, DurationMs, Elapsed, EventIndex, JobId};
use serde::{Deserialize, Serialize};

/// An agent is *failing* a job after this many failed attempts in a row.
const FAILURES_IN_ROW_MAX: u32 = 3;
/// How long an agent's first exclusion from a job lasts. Each further one in a row lasts twice as long.
const EXCLUSION_MS: u64 = 30_000;
const EXCLUSION_MS_MAX: u64 = 600_000;

/// An agent's record in one job since its last result there.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Streak {
    /// The number of consecutive failures. Tasks that fail together count once.
    failure_count: u32,
    exclusion_count: u32,
    /// The `job.agent_excluded` event and the end of the exclusion, while the agent is excluded.
    excluded: Option<(EventIndex, Elapsed)>,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Exclusions {
    streaks: CowMap<(JobId, AgentId), Streak>,
    /// The exclusions by the time at which they end.
    readmissions: CowMap<(Elapsed, JobId, AgentId), ()>,
}

impl_root!(Exclusions { streaks, readmissions });

impl Exclusions {
    /// Returns whether an agent's last few attempts at a job's tasks have all failed.
    pub fn is_failing(&self, job: JobId, agent: AgentId) -> bool {
        self.streaks.get(&(job, agent)).is_some_and(|streak| streak.failure_count >= FAILURES_IN_ROW_MAX)
    }

    /// Returns how long an agent's next exclusion from a job lasts.
    pub fn exclusion_time(&self, job: JobId, agent: AgentId) -> DurationMs {
        let earlier_count = self.streaks.get(&(job, agent)).map_or(0, |streak| streak.exclusion_count);
        // The cap keeps the shift from overflowing.
        let doublings = earlier_count.min(16);
        DurationMs((EXCLUSION_MS << doublings).min(EXCLUSION_MS_MAX))
    }

    /// Returns the exclusion that ends first.
    pub fn next_readmission(&self) -> Option<(Elapsed, JobId, AgentId)> {
        self.readmissions.first_key().copied()
    }

    /// Extends the agent's streak of failures on this job by one.
    pub fn count_failure(&mut self, job: JobId, agent: AgentId) {
        let streak = self.streaks.get_or_default((job, agent));
        streak.failure_count = streak.failure_count.saturating_add(1);
    }

    /// Ends an agent's streak of failures in a job. An exclusion still runs its course.
    pub fn count_result(&mut self, job: JobId, agent: AgentId) {
        if let Some(Streak { excluded, .. }) = self.streaks.remove(&(job, agent))
            && excluded.is_some()
        {
            self.streaks.insert((job, agent), Streak { excluded, ..Streak::default() });
        }
    }

    /// Starts the exclusion that the current event has decided.
    pub fn exclude(&mut self, e: &AgentExcluded, now: Now) {
        let until = now.clocks().elapsed_at(e.until);
        let streak = self.streaks.get_or_default((e.job, e.agent));
        streak.exclusion_count += 1;
        streak.excluded = Some((now.index, until));
        self.readmissions.insert((until, e.job, e.agent), ());
    }

    /// Ends an exclusion, and returns the event that started it.
    pub fn readmit(&mut self, e: &AgentReadmitted) -> EventIndex {
        let excluded = self.streaks.get_mut(&(e.job, e.agent)).and_then(|streak| streak.excluded.take());
        let (started, until) = excluded.expect("only excluded agents are readmitted");
        self.readmissions.remove(&(until, e.job, e.agent));
        started
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        for (agent, streak) in self.streaks.take_of(job) {
            if let Some((_, until)) = streak.excluded {
                self.readmissions.remove(&(until, job, agent));
            }
        }
    }
}
