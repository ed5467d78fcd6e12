//! Agents that keep failing a job's tasks, and their exclusion from that job.

use crate::cluster::Now;
use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::vec::Vec;
use forge_event::{
    AgentExcluded, AgentId, AgentReadmitted, DurationMs, Elapsed, EventIndex, JobId, LeaseId, Timestamp,
};
use serde::{Deserialize, Serialize};

/// An agent is *failing* a job after this many failed attempts in a row.
const FAILURES_IN_ROW_MAX: u32 = 3;
/// Maximum number of jobs that are remembered as having set one agent aside.
const JOBS_PER_AGENT_MAX: usize = 16;

/// An agent's record in one job since it last did well there.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Streak {
    /// The number of consecutive failures. Tasks that fail together count once.
    failure_count: u32,
    exclusion_count: u32,
    /// The `job.agent_excluded` event and the end of the exclusion, while the agent is excluded.
    excluded: Option<(EventIndex, Elapsed)>,
    /// The failed attempt that has led to the last exclusion.
    evidence: Option<LeaseId>,
}

/// The agents that jobs have set aside.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Exclusions {
    streaks: CowMap<(JobId, AgentId), Streak>,
    /// The exclusions by the time at which they end.
    readmissions: CowMap<(Elapsed, JobId, AgentId), ()>,
    /// The latest jobs that have set each agent aside. This only informs people, because a program can recognize a
    /// machine and fail there on purpose.
    jobs: CowMap<AgentId, Vec<(JobId, Timestamp)>>,
}

impl_root!(Exclusions { streaks, readmissions, jobs });

impl Exclusions {
    /// Returns whether an agent's last few attempts at a job's tasks have all failed.
    pub(crate) fn is_failing(&self, job: JobId, agent: AgentId) -> bool {
        self.streaks.get(&(job, agent)).is_some_and(|streak| streak.failure_count >= FAILURES_IN_ROW_MAX)
    }

    /// Returns how long an agent's next exclusion from a job lasts. Each one in a row lasts twice as long.
    pub(crate) fn exclusion_time(&self, job: JobId, agent: AgentId, first: DurationMs) -> DurationMs {
        let earlier_count = self.streaks.get(&(job, agent)).map_or(0, |streak| streak.exclusion_count);
        // The cap keeps the shift from overflowing.
        let doublings = earlier_count.min(16);
        DurationMs(first.0.saturating_mul(1 << doublings))
    }

    pub(crate) fn evidence(&self, job: JobId, agent: AgentId) -> Option<LeaseId> {
        self.streaks.get(&(job, agent))?.evidence
    }

    /// Returns the exclusion that ends first.
    pub(crate) fn next_readmission(&self) -> Option<(Elapsed, JobId, AgentId)> {
        self.readmissions.first_key().copied()
    }

    /// Extends the agent's streak of failures on this job by one.
    pub(crate) fn count_failure(&mut self, job: JobId, agent: AgentId) {
        let streak = self.streaks.get_or_default((job, agent));
        streak.failure_count = streak.failure_count.saturating_add(1);
    }

    /// Ends an agent's streak of failures in a job. An exclusion still runs its course.
    pub(crate) fn count_result(&mut self, job: JobId, agent: AgentId) {
        if let Some(streak) = self.streaks.get_mut(&(job, agent)) {
            streak.failure_count = 0;
        }
    }

    /// Starts the exclusion that the current event has decided.
    pub(crate) fn exclude(&mut self, e: &AgentExcluded, now: Now) {
        let until = now.clocks().elapsed_at(e.until);
        let streak = self.streaks.get_or_default((e.job, e.agent));
        streak.exclusion_count += 1;
        streak.evidence = Some(LeaseId { job: e.job, shard: e.task, attempt: e.attempt });
        if let Some((_, earlier)) = streak.excluded.replace((now.index, until)) {
            self.readmissions.remove(&(earlier, e.job, e.agent));
        }
        self.readmissions.insert((until, e.job, e.agent), ());
    }

    /// Forgets an agent's record in a job because it has succeeded there, and makes its readmission due.
    pub(crate) fn recover(&mut self, job: JobId, agent: AgentId, now: Now) {
        if let Some(Streak { excluded: Some((_, until)), .. }) = self.streaks.remove(&(job, agent)) {
            self.readmissions.remove(&(until, job, agent));
            self.readmissions.insert((now.elapsed, job, agent), ());
            self.streaks.insert((job, agent), Streak { excluded: Some((now.index, now.elapsed)), ..Streak::default() });
        }
        if let Some(jobs) = self.jobs.get_mut(&agent) {
            jobs.retain(|(other, _)| *other != job);
        }
    }

    /// Returns the latest jobs that have set an agent aside while their tasks succeeded elsewhere, newest first.
    pub fn jobs_of(&self, agent: AgentId) -> &[(JobId, Timestamp)] {
        self.jobs.get(&agent).map_or(&[], |jobs| jobs)
    }

    /// Adds a job to [`Exclusions::jobs_of`] an agent, unless it is listed already.
    pub(crate) fn report(&mut self, job: JobId, agent: AgentId, at: Timestamp) {
        let jobs = self.jobs.get_or_default(agent);
        if jobs.iter().all(|(other, _)| *other != job) {
            jobs.insert(0, (job, at));
            jobs.truncate(JOBS_PER_AGENT_MAX);
        }
    }

    pub(super) fn forget_agent(&mut self, agent: AgentId) {
        self.jobs.remove(&agent);
    }

    /// Ends an exclusion, and returns the event that started it.
    pub(crate) fn readmit(&mut self, e: &AgentReadmitted) -> EventIndex {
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
