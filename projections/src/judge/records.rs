//! How each agent has fared in each unfinished job of tasks, and what follows from that.
//!
//! A *report* is how an agent says that its attempt has ended. It is *contradicted* if the task then fares better on
//! another agent. A job's *norm* is the sum of the successes and contradictions of its agents. An agent *stands out* if it has
//! over twice as many contradictions per success as the others.
//!
//! Checking every failure would double the cost of a job whose program is wrong. So in an unverified job, each agent
//! has a budget of reruns: two, and one more for every four of its tasks. A failure beyond the budget waits for the
//! verdicts on the agent's earlier failures. For example, agent A fails its first three tasks. The first two are rerun
//! on agent B, and the third waits. If B fails both as well, A is believed, and the third task fails without a rerun.
//! If B succeeds, A stands out, and all of its failures are rerun.

use super::thresholds::{
    CHANCE_MARGIN, DOUBLINGS_MAX, EXCLUDED_MAX, EXCLUSION_MIN, FIRST_RERUNS, LOST_TIME_FACTOR, OUTLIER_FACTOR,
    SHORT_DELAY, TASKS_PER_RERUN, UNSETTLED_MAX, UNSETTLED_PER_CPU_MAX,
};
use super::{FailureRuns, OutcomeKind, ReportedOutcome};
use crate::collections::{CowMap, CowSet, ShardSet};
use crate::digest::impl_root;
use crate::jobs::EndedAttempt;
use crate::random::Random;
use alloc::vec::Vec;
use forge_event::{AgentId, DurationMs, Elapsed, EventIndex, JobId, ShardIndex, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum number of jobs that are remembered as having excluded one agent.
const JOBS_PER_AGENT_MAX: usize = 16;

/// What became of the last of an agent's successes that was checked.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
enum LastCheck {
    #[default]
    None,
    /// Its first check has no verdict yet.
    Pending,
    Agreed,
    Disputed,
    /// Several agents had another result, but were not independent enough to outvote it. This is permanent.
    Outnumbered,
}

/// What it takes for a result to stand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    Nothing,
    /// The agent's earlier reports have to hold.
    EarlierVerdicts,
    /// Another agent has to run the task.
    Verifier,
}

/// How much an agent's failure would say about a task, best first. Broken agents are always free, so they would
/// otherwise confirm each other's failures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Health {
    #[default]
    Working,
    /// The agent is running its first tasks of the job, or has nothing to do.
    Untested,
    Unknown,
    Contradicted,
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
    repeat_count: u64,
    pub(crate) success_count: u64,
    failures_in_row: u32,
    /// The assignment of the first of those failures.
    failing_since: EventIndex,
    /// The end of the latest failure.
    failed_at: Timestamp,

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

    last_check: LastCheck,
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
            self.failed_at = ended.ended_at;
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

    /// Returns whether a success in a verified job has to be checked because the agent is unproven: it is the agent's
    /// first, or its last check ended in disagreement.
    pub(crate) fn check_success(&mut self) -> bool {
        match self.last_check {
            LastCheck::None => {
                self.last_check = LastCheck::Pending;
                true
            }
            LastCheck::Disputed | LastCheck::Outnumbered => true,
            LastCheck::Pending | LastCheck::Agreed => false,
        }
    }

    /// Records that other agents have confirmed one of this agent's successes.
    pub(crate) fn count_agreement(&mut self) {
        if self.last_check != LastCheck::Outnumbered {
            self.last_check = LastCheck::Agreed;
        }
    }

    /// Records that a task which this agent has succeeded at is undecided.
    ///
    /// Returns whether that casts new doubt on its other rows, which may never have been checked. It does if this was
    /// the agent's first check, or if the agent is outnumbered for the first time.
    pub(crate) fn count_dispute(&mut self, is_outnumbered: bool) -> bool {
        let previous = self.last_check;
        if previous == LastCheck::Outnumbered {
            return false;
        }
        self.last_check = if is_outnumbered { LastCheck::Outnumbered } else { LastCheck::Disputed };
        is_outnumbered || previous == LastCheck::Pending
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
    /// The records for tasks in place, which outlast their jobs.
    pub(crate) in_place: FailureRuns,
}

impl_root!(TrackRecords { records, norms, watched, excluded_by, in_place });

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
    fn stands_out(&self, job: JobId, agent: AgentId, margin: u64) -> bool {
        let Some(record) = self.get(job, agent) else { return false };
        let norm = self.norms.get(&job).copied().unwrap_or_default();
        let peer_contradictions = norm.contradictions - record.summary().contradictions;
        let peer_successes = norm.successes - record.summary().successes;
        let usual_max =
            (OUTLIER_FACTOR * record.success_count).saturating_mul(peer_contradictions) / peer_successes.max(1);
        record.contradiction_count > usual_max + margin
    }

    /// Returns whether an agent's failures in an unverified job can stand without a rerun.
    pub(crate) fn is_believed(&self, job: JobId, agent: AgentId) -> bool {
        // With a margin of 0, no allowance is made for chance. Excluding an agent takes more evidence than this.
        !self.stands_out(job, agent, 0)
    }

    /// Decides whether a failure in an unverified job is rerun on another agent, and if so deducts that from the
    /// agent's budget.
    pub(crate) fn check_failure(&mut self, job: JobId, agent: AgentId) -> Need {
        let is_believed = self.is_believed(job, agent);
        self.update(job, agent, |record| {
            if !is_believed || record.repeat_count < FIRST_RERUNS + record.task_count / TASKS_PER_RERUN {
                record.repeat_count += 1;
                Need::Verifier
            } else if record.unsettled.is_empty() {
                Need::Nothing
            } else {
                Need::EarlierVerdicts
            }
        })
    }

    /// Rates an agent as the verifier of a failure. `is_elsewhere` says that it is busy with nothing but other jobs.
    pub(crate) fn health(&self, job: JobId, agent: AgentId, is_elsewhere: bool) -> Health {
        match self.get(job, agent) {
            Some(_) if !self.is_believed(job, agent) => Health::Contradicted,
            Some(record) if record.success_count > 0 && record.failures_in_row < 2 => Health::Working,
            None if !is_elsewhere => Health::Untested,
            _ => Health::Unknown,
        }
    }

    /// Returns whether an agent with this many CPUs has too many reports that await a verdict.
    pub(crate) fn is_backlogged(&self, job: JobId, agent: AgentId, cpus: u32) -> bool {
        self.unsettled(job, agent).len() >= UNSETTLED_PER_CPU_MAX * cpus as usize
    }

    /// Returns when a backlogged agent gets the next task of an unverified job, or `None` if it has to await verdicts.
    ///
    /// Nothing shows yet that the agent is at fault, and the agents that could show it may be busy for hours.
    pub(crate) fn end_of_delay(&self, job: JobId, agent: AgentId) -> Option<Timestamp> {
        let record = self.get(job, agent).filter(|record| record.unsettled.len() < UNSETTLED_MAX)?;
        self.is_believed(job, agent).then(|| record.failed_at.after(SHORT_DELAY))
    }

    /// Returns for how long a job should exclude an agent that has just been contradicted, if at all.
    ///
    /// `lost` is the time that the contradicted attempt took, and `excluded_count` the number of agents that the job
    /// already does without. `has_peers` says whether at least so many other agents get the job's tasks.
    pub(crate) fn exclusion(
        &self,
        (job, agent): (JobId, AgentId),
        lost: DurationMs,
        excluded_count: usize,
        has_peers: impl Fn(usize) -> bool,
    ) -> Option<DurationMs> {
        let record = self.get(job, agent)?;
        let is_due = self.stands_out(job, agent, CHANCE_MARGIN)
            // One agent that always reports success contradicts all others.
            && (record.contradicted_by.len() >= 2 || !has_peers(2))
            // A program that fails at random contradicts every agent, so at least half of them keep working.
            && has_peers(excluded_count + 1)
            && excluded_count < EXCLUDED_MAX;
        let first_ms = EXCLUSION_MIN.0.max(lost.0 * LOST_TIME_FACTOR);
        is_due.then(|| DurationMs(first_ms << record.exclusion_count.min(DOUBLINGS_MAX)))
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
