//! How each machine has fared in each unfinished job of tasks.

use super::{Claim, Claimed};
use crate::collections::{CowMap, CowSet, ShardSet};
use crate::digest::impl_root;
use crate::jobs::EndedAttempt;
use crate::random::Random;
use alloc::vec::Vec;
use forge_event::{AgentId, Elapsed, EventIndex, JobId, ShardIndex, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of jobs that are remembered as having set one agent aside.
const JOBS_PER_AGENT_MAX: usize = 16;

/// What became of the last of a machine's successes that was checked.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub(crate) enum LastCheck {
    #[default]
    None,
    /// Its first check has no verdict yet.
    Pending,
    Agreed,
    Disputed,
    /// Several machines had another result, but were not independent enough to outvote it. This is permanent.
    Outnumbered,
}

/// One machine's record in one job.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecord {
    /// The tasks for which the machine's claim awaits a second opinion, oldest first.
    pub unsettled: Vec<ShardIndex>,
    /// The number of tasks for which the machine had the first result.
    pub(crate) task_count: u64,
    /// The number of its failures that were repeated to test it.
    pub(crate) repeat_count: u64,
    pub(crate) success_count: u64,
    pub(crate) failures_in_row: u32,
    /// The assignment of the first of those failures.
    failing_since: EventIndex,

    /// How often a task has fared better elsewhere. No success resets this.
    pub(crate) contradiction_count: u64,
    /// The first two machines that have contradicted this one.
    pub(crate) contradicted_by: Vec<AgentId>,
    /// The end of the last attempt without a result that counted as a contradiction.
    last_counted_loss: EventIndex,
    pub(crate) set_aside_count: u32,
    pub set_aside_until: Option<Elapsed>,

    pub(crate) last_check: LastCheck,
    /// Whether it has saved a checkpoint, or computed or confirmed any row that has succeeded.
    #[serde(alias = "has_succeeded")]
    pub(crate) has_contributed: bool,
    /// In a verified job, the tasks whose rows it has computed or confirmed.
    pub(crate) rows: ShardSet,
}

impl TrackRecord {
    /// Extends or ends the machine's run of failures. A success that began before them says nothing about them, because
    /// the machine may have broken since.
    pub(crate) fn count_ending(&mut self, ended: &EndedAttempt, has_succeeded: bool) {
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

    /// Counts the contradiction of a claim. Attempts that were lost together, as in a reboot, count once.
    pub(crate) fn contradict(&mut self, claim: &Claim, by: &[AgentId]) {
        for agent in by {
            if self.contradicted_by.len() < 2 && !self.contradicted_by.contains(agent) {
                self.contradicted_by.push(*agent);
            }
        }
        if claim.claimed == Claimed::NoResult {
            if claim.ended.start.is_some_and(|start| start.index < self.last_counted_loss) {
                return;
            }
            self.last_counted_loss = claim.ended.recorded;
        }
        self.contradiction_count += 1;
    }

    /// Returns what the machine adds to the norm of its job. One that has been set aside is not normal.
    fn tally(&self) -> Tally {
        if self.set_aside_count > 0 {
            return Tally::default();
        }
        Tally { successes: self.success_count, contradictions: self.contradiction_count }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Tally {
    successes: u64,
    contradictions: u64,
}

/// The records of all machines in all unfinished jobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecords {
    records: CowMap<(JobId, AgentId), TrackRecord>,
    /// The sum of each job's tallies.
    norms: CowMap<JobId, Tally>,
    /// The machines that have unsettled claims or are set aside.
    watched: CowSet<(JobId, AgentId)>,
    /// The latest jobs that have set each agent aside. This only informs people.
    set_aside_by: CowMap<AgentId, Vec<(JobId, Timestamp)>>,
    pub(crate) streaks: super::streaks::Streaks,
}

impl_root!(TrackRecords { records, norms, watched, set_aside_by, streaks });

impl TrackRecords {
    /// Returns a machine's record in a job, once one of its attempts there has ended.
    pub fn get(&self, job: JobId, agent: AgentId) -> Option<&TrackRecord> {
        self.records.get(&(job, agent))
    }

    /// Returns the tasks for which a machine's claim awaits a second opinion, oldest first.
    pub fn unsettled(&self, job: JobId, agent: AgentId) -> &[ShardIndex] {
        self.get(job, agent).map_or(&[], |record| &record.unsettled)
    }

    /// Returns the machines that have unsettled claims in a job, or that it has set aside.
    pub fn watched_in(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.watched.of(job).copied()
    }

    /// Returns a [sample](CowMap::sample) of the watched machines of all jobs, and whether it leaves any out.
    pub(crate) fn sample(&self, count: usize, random: Random) -> (Vec<(JobId, AgentId)>, bool) {
        self.watched.sample(&(JobId(u64::MAX), AgentId(u64::MAX)), count, random)
    }

    /// Returns the machines behind a job's checkpoints and successful rows, in ascending order.
    pub(crate) fn contributors(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.records.of(job).filter(|(_, record)| record.has_contributed).map(|(agent, _)| *agent)
    }

    /// Returns whether a machine has over twice as many contradictions per success as its peers, and `margin` more.
    pub(crate) fn stands_out(&self, job: JobId, agent: AgentId, margin: u64) -> bool {
        let Some(record) = self.get(job, agent) else { return false };
        let norm = self.norms.get(&job).copied().unwrap_or_default();
        let peer_contradictions = norm.contradictions - record.tally().contradictions;
        let peer_successes = norm.successes - record.tally().successes;
        let usual_max = (2 * record.success_count).saturating_mul(peer_contradictions) / peer_successes.max(1);
        record.contradiction_count > usual_max + margin
    }

    /// Changes a record, and keeps the indexes in step.
    pub(crate) fn update<T>(&mut self, job: JobId, agent: AgentId, change: impl FnOnce(&mut TrackRecord) -> T) -> T {
        let record = self.records.get_or_default((job, agent));
        let old = record.tally();
        let outcome = change(record);
        let new = record.tally();
        let norm = self.norms.get_or_default(job);
        norm.successes = norm.successes - old.successes + new.successes;
        norm.contradictions = norm.contradictions - old.contradictions + new.contradictions;
        self.watched.set_member((job, agent), !record.unsettled.is_empty() || record.set_aside_until.is_some());
        outcome
    }

    /// Returns the latest jobs that have set an agent aside, newest first.
    pub fn set_aside_by(&self, agent: AgentId) -> &[(JobId, Timestamp)] {
        self.set_aside_by.get(&agent).map_or(&[], |jobs| jobs)
    }

    pub(crate) fn add_set_aside_by(&mut self, agent: AgentId, job: JobId, at: Timestamp) {
        let jobs = self.set_aside_by.get_or_default(agent);
        jobs.retain(|(other, _)| *other != job);
        jobs.insert(0, (job, at));
        jobs.truncate(JOBS_PER_AGENT_MAX);
    }

    pub(crate) fn forget_agent(&mut self, agent: AgentId) {
        self.set_aside_by.remove(&agent);
    }

    pub(crate) fn forget_job(&mut self, job: JobId) {
        self.records.take_of(job);
        self.norms.remove(&job);
        self.watched.take_of(job);
    }
}
