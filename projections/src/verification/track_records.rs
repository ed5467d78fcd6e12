//! How each agent has fared in each unfinished job of tasks.
//!
//! A *report* is how an agent says that its attempt has ended. It is *contradicted* if the task then fares better on
//! another agent. A job's *norm* is the sum of the successes and contradictions of its agents.

use super::{OutcomeKind, ReportedOutcome};
use crate::collections::{CowMap, CowSet, ShardSet};
use crate::digest::impl_root;
use crate::jobs::EndedAttempt;
use crate::random::Random;
use alloc::vec::Vec;
use forge_event::{AgentId, Elapsed, EventIndex, JobId, ShardIndex, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of jobs that are remembered as having excluded one agent.
const JOBS_PER_AGENT_MAX: usize = 16;

/// What became of the last of an agent's successes that was checked.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub(crate) enum LastCheck {
    #[default]
    None,
    /// Its first check has no verdict yet.
    Pending,
    Agreed,
    Disputed,
    /// Several agents had another result, but were not independent enough to outvote it. This is permanent.
    Outnumbered,
}

/// One agent's record in one job.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecord {
    /// The tasks for which the agent's report awaits a verdict, oldest first.
    pub unsettled: Vec<ShardIndex>,
    /// The number of tasks for which the agent had the first result.
    pub(crate) task_count: u64,
    /// The number of its failures that were repeated to test it.
    pub(crate) repeat_count: u64,
    pub(crate) success_count: u64,
    pub(crate) failures_in_row: u32,
    /// The assignment of the first of those failures.
    failing_since: EventIndex,

    /// How often a task has fared better elsewhere. No success resets this.
    pub(crate) contradiction_count: u64,
    /// The first two agents that have contradicted this one.
    pub(crate) contradicted_by: Vec<AgentId>,
    /// The end of the last attempt without a result that counted as a contradiction.
    last_counted_loss: EventIndex,
    #[serde(rename = "set_aside_count")]
    pub(crate) exclusion_count: u32,
    #[serde(rename = "set_aside_until")]
    pub excluded_until: Option<Elapsed>,

    pub(crate) last_check: LastCheck,
    /// Whether it has saved a checkpoint, or computed or confirmed any row that has succeeded.
    #[serde(alias = "has_succeeded")]
    pub(crate) has_contributed: bool,
    /// In a verified job, the tasks whose rows it has computed or confirmed.
    pub(crate) rows: ShardSet,
}

impl TrackRecord {
    /// Extends or ends the agent's run of failures. A success that began before them says nothing about them, because
    /// the agent may have broken since.
    pub(crate) fn count_ending(&mut self, ended: &EndedAttempt, has_succeeded: bool) {
        // If the attempt's start was not recorded, the event that ended it stands in.
        let assigned = ended.start.map_or(ended.recorded, |start| start.index);
        if self.failures_in_row == 0 {
            self.failing_since = assigned;
        }
        if !has_succeeded {
            self.failures_in_row += 1;
        } else if assigned > self.failing_since {
            self.failures_in_row = 0;
        }
    }

    /// Counts the contradiction of a report. Attempts that were lost together, as in a reboot, count once.
    ///
    /// `by` has the agents that had the result which stands.
    pub(crate) fn contradict(&mut self, report: &ReportedOutcome, by: &[AgentId]) {
        // The rules ask only whether more than one agent has contradicted this one, so two are enough to remember.
        for agent in by {
            if self.contradicted_by.len() < 2 && !self.contradicted_by.contains(agent) {
                self.contradicted_by.push(*agent);
            }
        }
        // An attempt that began before the last counted loss was recorded may have been lost along with that one.
        if report.kind == OutcomeKind::NoResult {
            if report.ended.start.is_some_and(|start| start.index < self.last_counted_loss) {
                return;
            }
            self.last_counted_loss = report.ended.recorded;
        }
        self.contradiction_count += 1;
    }

    /// Returns what the agent adds to the norm of its job. One that has been excluded is not normal.
    fn summary(&self) -> Summary {
        if self.exclusion_count > 0 {
            return Summary::default();
        }
        Summary { successes: self.success_count, contradictions: self.contradiction_count }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Summary {
    successes: u64,
    contradictions: u64,
}

/// The records of all agents in all unfinished jobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecords {
    records: CowMap<(JobId, AgentId), TrackRecord>,
    /// The sum of each job's summaries.
    norms: CowMap<JobId, Summary>,
    /// The agents that have unsettled reports or are excluded.
    watched: CowSet<(JobId, AgentId)>,
    /// The latest jobs that have excluded each agent. This only informs people.
    #[serde(rename = "set_aside_by")]
    excluded_by: CowMap<AgentId, Vec<(JobId, Timestamp)>>,
    pub(crate) streaks: super::streaks::Streaks,
}

impl_root!(TrackRecords { records, norms, watched, excluded_by, streaks });

impl TrackRecords {
    /// Returns an agent's record in a job, once one of its attempts there has ended.
    pub fn get(&self, job: JobId, agent: AgentId) -> Option<&TrackRecord> {
        self.records.get(&(job, agent))
    }

    /// Returns the tasks for which an agent's report awaits a verdict, oldest first.
    pub fn unsettled(&self, job: JobId, agent: AgentId) -> &[ShardIndex] {
        self.get(job, agent).map_or(&[], |record| &record.unsettled)
    }

    /// Returns the agents that have unsettled reports in a job, or that it has excluded.
    pub fn watched_in(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.watched.of(job).copied()
    }

    /// Returns a [sample](CowMap::sample) of the watched agents of all jobs, and whether it leaves any out.
    pub(crate) fn sample(&self, count: usize, random: Random) -> (Vec<(JobId, AgentId)>, bool) {
        self.watched.sample(&(JobId(u64::MAX), AgentId(u64::MAX)), count, random)
    }

    /// Returns the agents behind a job's checkpoints and successful rows, in ascending order.
    pub(crate) fn contributors(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.records.of(job).filter(|(_, record)| record.has_contributed).map(|(agent, _)| *agent)
    }

    /// Returns whether an agent has over twice as many contradictions per success as its peers, and `margin` more.
    pub(crate) fn stands_out(&self, job: JobId, agent: AgentId, margin: u64) -> bool {
        let Some(record) = self.get(job, agent) else { return false };
        let norm = self.norms.get(&job).copied().unwrap_or_default();
        let peer_contradictions = norm.contradictions - record.summary().contradictions;
        let peer_successes = norm.successes - record.summary().successes;
        let usual_max = (2 * record.success_count).saturating_mul(peer_contradictions) / peer_successes.max(1);
        record.contradiction_count > usual_max + margin
    }

    /// Changes an agent's record for a job, and updates the job's norm by the difference.
    pub(crate) fn update<T>(&mut self, job: JobId, agent: AgentId, change: impl FnOnce(&mut TrackRecord) -> T) -> T {
        let record = self.records.get_or_default((job, agent));
        let old = record.summary();
        let outcome = change(record);
        let new = record.summary();
        let norm = self.norms.get_or_default(job);
        norm.successes = norm.successes - old.successes + new.successes;
        norm.contradictions = norm.contradictions - old.contradictions + new.contradictions;
        // Index the records that the rules will have to look at again: to give a verdict on the agent's reports, or to
        // end its exclusion from the job.
        let awaits_decision = !record.unsettled.is_empty() || record.excluded_until.is_some();
        self.watched.set_member((job, agent), awaits_decision);
        outcome
    }

    /// Returns the latest jobs that have excluded an agent, newest first.
    pub fn excluded_by(&self, agent: AgentId) -> &[(JobId, Timestamp)] {
        self.excluded_by.get(&agent).map_or(&[], |jobs| jobs)
    }

    /// Adds a job to the front of the list that [`Self::excluded_by`] returns.
    pub(crate) fn list_excluding_job(&mut self, agent: AgentId, job: JobId, at: Timestamp) {
        let jobs = self.excluded_by.get_or_default(agent);
        jobs.retain(|(other, _)| *other != job);
        jobs.insert(0, (job, at));
        jobs.truncate(JOBS_PER_AGENT_MAX);
    }

    pub(crate) fn forget_agent(&mut self, agent: AgentId) {
        self.excluded_by.remove(&agent);
    }

    pub(crate) fn forget_job(&mut self, job: JobId) {
        self.records.take_of(job);
        self.norms.remove(&job);
        self.watched.take_of(job);
    }
}
