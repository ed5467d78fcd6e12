//! How each agent has fared with a job's program, and the failures for which the agent may be to blame.

use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::EndedAttempt;
use crate::random::Random;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, EventIndex, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

/// After a success, this many failures in a row are final at once.
const FINAL_IN_ROW_MAX: u32 = 2;
/// The number of provisional failures at which an agent first stops getting the job's tasks.
const FIRST_LIMIT: usize = 2;
const DOUBLINGS_MAX: u8 = 6;

/// An agent's outcomes in one job.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct TrackRecord {
    pub has_succeeded: bool,
    pub failures_in_row: u32,
    /// The assignment of the first of those failures.
    failing_since: EventIndex,
    /// How often the limit of provisional failures has doubled.
    doublings: u8,
}

impl TrackRecord {
    /// Returns whether the agent's next failure is taken to be the program's.
    pub fn is_sound(self) -> bool {
        self.has_succeeded && self.failures_in_row < FINAL_IN_ROW_MAX
    }

    /// Returns the number of provisional failures at which the agent gets no more of the job's tasks.
    pub fn limit(self) -> usize {
        FIRST_LIMIT << self.doublings
    }
}

/// An agent's provisional failures in one job.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Suspicion {
    /// The failures whose tasks are waiting for a verdict, oldest first.
    pub held: Vec<Arc<EndedAttempt>>,
    /// The *probe*: the failure whose task runs again on another agent.
    pub probe: Option<Arc<EndedAttempt>>,
    pub(crate) verdict: Option<Verdict>,
}

/// What has been found out about provisional failures, and has yet to be acted on.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) enum Verdict {
    /// The program is at fault for the probe and for this many of the oldest held failures.
    Program { held_count: usize },
    /// The agent is at fault, because this failure's task has succeeded elsewhere.
    Agent(Arc<EndedAttempt>),
}

impl Suspicion {
    /// Returns the held failures and the probe.
    pub fn failures(&self) -> impl Iterator<Item = &Arc<EndedAttempt>> {
        self.held.iter().chain(&self.probe)
    }

    /// Removes and returns a task's failure.
    pub(crate) fn take(&mut self, task: ShardIndex) -> Arc<EndedAttempt> {
        match self.held.iter().position(|failure| failure.lease.shard == task) {
            Some(position) => self.held.remove(position),
            None => self.probe.take().expect("the task has a provisional failure"),
        }
    }
}

/// The track records and provisional failures of all unfinished jobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct ProvisionalFailures {
    records: CowMap<(JobId, AgentId), TrackRecord>,
    suspicions: CowMap<(JobId, AgentId), Arc<Suspicion>>,
}

impl_root!(ProvisionalFailures { records, suspicions });

impl ProvisionalFailures {
    /// Returns an agent's track record in a job, which is blank until it has a result there.
    pub fn record(&self, job: JobId, agent: AgentId) -> TrackRecord {
        self.records.get(&(job, agent)).copied().unwrap_or_default()
    }

    /// Returns the agents on which any of a job's tasks has succeeded.
    pub(crate) fn succeeded_on(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.records.of(job).filter(|(_, record)| record.has_succeeded).map(|(agent, _)| *agent)
    }

    /// Returns an agent's provisional failures in a job, if it has any.
    pub fn suspicion(&self, job: JobId, agent: AgentId) -> Option<&Arc<Suspicion>> {
        self.suspicions.get(&(job, agent))
    }

    /// Returns a job's provisional failures, by agent.
    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (AgentId, &Suspicion)> {
        self.suspicions.of(job).map(|(agent, suspicion)| (*agent, &**suspicion))
    }

    /// Returns whether an agent has so many provisional failures that it gets no tasks of the job except probes.
    pub fn is_at_limit(&self, job: JobId, agent: AgentId) -> bool {
        self.suspicion(job, agent).is_some_and(|found| found.failures().count() >= self.record(job, agent).limit())
    }

    /// Returns a [sample](CowMap::sample) of the suspected agents, and whether it leaves any out.
    pub(crate) fn sample(&self, count: usize, random: Random) -> (Vec<(JobId, AgentId)>, bool) {
        let (sample, is_partial) = self.suspicions.sample(&(JobId(u64::MAX), AgentId(u64::MAX)), count, random);
        (sample.into_iter().map(|(key, _)| key).collect(), is_partial)
    }

    /// Changes an agent's provisional failures, and forgets the suspicion once nothing is left of it.
    pub(crate) fn update<T>(&mut self, job: JobId, agent: AgentId, change: impl FnOnce(&mut Suspicion) -> T) -> T {
        let suspicion = Arc::make_mut(self.suspicions.get_or_default((job, agent)));
        let outcome = change(suspicion);
        if suspicion.probe.is_none() && matches!(suspicion.verdict, Some(Verdict::Program { held_count: 0 })) {
            suspicion.verdict = None;
        }
        if suspicion.failures().next().is_none() && suspicion.verdict.is_none() {
            self.suspicions.remove(&(job, agent));
        }
        outcome
    }

    /// Counts the failure of an attempt that the event `assigned` has started.
    pub(crate) fn count_failure(&mut self, job: JobId, agent: AgentId, assigned: EventIndex) {
        let record = self.records.get_or_default((job, agent));
        if record.failures_in_row == 0 {
            record.failing_since = assigned;
        }
        record.failures_in_row = record.failures_in_row.saturating_add(1);
    }

    /// Counts a success, and returns whether it clears the agent of a suspicion, or is its first in the job.
    ///
    /// A task that began before the agent's failures says nothing about them: the machine may have broken since.
    pub(crate) fn count_success(&mut self, job: JobId, agent: AgentId, assigned: EventIndex) -> bool {
        let record = self.record(job, agent);
        if record.has_succeeded && (record.failures_in_row == 0 || assigned < record.failing_since) {
            return false;
        }
        self.records.insert((job, agent), TrackRecord { has_succeeded: true, failures_in_row: 0, ..record });
        self.update(job, agent, |found| found.verdict = Some(Verdict::Program { held_count: found.held.len() }));
        true
    }

    pub(crate) fn double_limit(&mut self, job: JobId, agent: AgentId) {
        let record = self.records.get_or_default((job, agent));
        record.doublings = DOUBLINGS_MAX.min(record.doublings + 1);
    }

    /// Notes that an agent has been excluded. If it returns to the job, it does so with the lowest limit.
    pub(crate) fn note_exclusion(&mut self, job: JobId, agent: AgentId) {
        self.records.get_or_default((job, agent)).doublings = 0;
        self.update(job, agent, |suspicion| suspicion.verdict = None);
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.records.take_of(job);
        self.suspicions.take_of(job);
    }
}
