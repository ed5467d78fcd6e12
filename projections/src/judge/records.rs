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

/// For each agent, the hub remembers at most this many jobs that have excluded the agent from their tasks.
const JOBS_PER_AGENT_MAX: usize = 16;

/// The outcome of the latest spot check of one of an agent's successful tasks in a job.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
enum LastCheck {
    #[default]
    None,
    /// The agent's first success is being checked, and the check has no outcome yet.
    Pending,
    Agreed,
    Disputed,
    /// Several agents returned a different result, but were not independent enough to outvote this agent. The agent
    /// stays in this state for the rest of the job.
    Outnumbered,
}

/// What has to happen before the outcome that an agent reports for a task becomes final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    Nothing,
    /// The agent's earlier outcomes, which are still being checked, have to be upheld.
    EarlierVerdicts,
    /// Another agent has to run the task.
    Verifier,
}

/// How well an agent is working in a job, best first, and so how much it would mean if a rerun of a failed task failed
/// there too. Broken agents are always free, so without this ranking they would confirm each other's failures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Health {
    #[default]
    Working,
    /// None of the agent's attempts in this job has ended yet, and the agent is running its first tasks of the job or
    /// is idle.
    Untested,
    Unknown,
    Contradicted,
}

/// How one agent has performed in one job of tasks: its successes, its failures, and how often other agents did better.
/// It is used to detect broken machines.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecord {
    /// The tasks for which the outcome that this agent has reported is not final yet, oldest first.
    pub unsettled: Vec<ShardIndex>,
    /// The number of tasks for which the agent had the first result.
    pub(crate) task_count: u64,
    /// The number of the agent's failed tasks that were rerun on another agent, to test whether this agent was at
    /// fault.
    repeat_count: u64,
    pub(crate) success_count: u64,
    failures_in_row: u32,
    /// The event that assigned the first attempt in the agent's current streak of failures.
    failing_since: EventIndex,
    /// When the agent's latest failed attempt ended.
    failed_at: Timestamp,

    /// How often a task has had a better outcome on another agent than on this one. A success does not reset the count.
    pub(crate) contradiction_count: u64,
    /// The first two agents on which a task has had a better outcome than on this agent.
    pub(crate) contradicted_by: Vec<AgentId>,
    /// The event that ended the agent's last lost attempt (one without a result) that was added to
    /// `contradiction_count`.
    last_counted_loss: EventIndex,
    #[serde(rename = "set_aside_count")]
    pub(crate) exclusion_count: u32,
    #[serde(rename = "set_aside_until")]
    pub excluded_until: Option<Elapsed>,

    last_check: LastCheck,
    /// Whether the agent has saved a checkpoint in this job, or has computed or confirmed any successful task.
    #[serde(alias = "has_succeeded")]
    pub(crate) has_contributed: bool,
    /// In a verified job, the tasks whose final results this agent has computed or confirmed.
    pub(crate) rows: ShardSet,
}

impl TrackRecord {
    /// Records the end of an attempt, which extends or ends the agent's streak of failures. A success does not end the
    /// streak if its attempt began before the failures did, because the agent may have broken since.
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

    /// Counts a *contradiction*: a task has had a better outcome on the agents in `by` than the outcome in this agent's
    /// `report`.
    ///
    /// Attempts that were lost together, as in a reboot, count only once.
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

    /// Records that other agents have disagreed with a result of this agent, and that no majority has settled the
    /// matter. `is_outnumbered` means that another result had more votes.
    ///
    /// Returns whether that casts new doubt on the agent's other results, which may never have been checked. It does if
    /// this was the agent's first check, or if the agent is outnumbered for the first time.
    pub(crate) fn count_dispute(&mut self, is_outnumbered: bool) -> bool {
        let previous = self.last_check;
        if previous == LastCheck::Outnumbered {
            return false;
        }
        self.last_check = if is_outnumbered { LastCheck::Outnumbered } else { LastCheck::Disputed };
        is_outnumbered || previous == LastCheck::Pending
    }

    /// Returns the counts that this agent adds to its job's totals, against which each agent is compared. An agent that
    /// the job has ever excluded adds nothing, because it is not typical.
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

/// How each agent has performed in each unfinished job of tasks, which is used to detect broken machines.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub struct TrackRecords {
    records: CowMap<(JobId, AgentId), TrackRecord>,
    /// For each job, the total successes and contradictions (tasks that did better elsewhere) of its agents. Each agent
    /// is compared against these totals.
    norms: CowMap<JobId, Summary>,
    /// The agents that the rules have to look at again, by job: those with reported outcomes that are not final yet,
    /// and those that the job currently excludes.
    watched: CowSet<(JobId, AgentId)>,
    /// For each agent, the latest jobs that have excluded it from their tasks. This is only displayed, and affects no
    /// decision.
    #[serde(rename = "set_aside_by")]
    excluded_by: CowMap<AgentId, Vec<(JobId, Timestamp)>>,
    /// The streaks of failures of tasks that run in a user's own folder. Unlike the other records, these are kept after
    /// their jobs have finished.
    pub(crate) in_place: FailureRuns,
}

impl_root!(TrackRecords { records, norms, watched, excluded_by, in_place });

impl TrackRecords {
    /// Returns an agent's record in a job, once one of its attempts there has ended.
    pub fn get(&self, job: JobId, agent: AgentId) -> Option<&TrackRecord> {
        self.records.get(&(job, agent))
    }

    /// Returns the tasks of a job for which the outcome that `agent` has reported is not final yet, oldest first.
    pub fn unsettled(&self, job: JobId, agent: AgentId) -> &[ShardIndex] {
        self.get(job, agent).map_or(&[], |record| &record.unsettled)
    }

    /// Returns the agents that have reported outcomes in a job which are not final yet, or that the job currently
    /// excludes from its tasks.
    pub fn watched_in(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.watched.of(job).copied()
    }

    /// Returns a [sample](CowMap::sample) of the agents that `watched_in` returns, over all jobs and each with its job.
    /// The boolean says whether any were left out.
    pub(crate) fn sample(&self, count: usize, random: Random) -> (Vec<(JobId, AgentId)>, bool) {
        self.watched.sample(&(JobId(u64::MAX), AgentId(u64::MAX)), count, random)
    }

    /// Returns the agents that have saved a job's checkpoints, or computed or confirmed its successful tasks, in
    /// ascending order.
    pub(crate) fn contributors(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.records.of(job).filter(|(_, record)| record.has_contributed).map(|(agent, _)| *agent)
    }

    /// Returns whether an agent fails unusually often in a job. Its number of contradictions (tasks that did better on
    /// another agent) must exceed twice what its successes would predict at the other agents' rate, by more than
    /// `margin`.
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

    /// Rates how useful an agent would be for rerunning a task that has failed elsewhere. `is_elsewhere` means that the
    /// agent is busy, and only with other jobs.
    pub(crate) fn health(&self, job: JobId, agent: AgentId, is_elsewhere: bool) -> Health {
        match self.get(job, agent) {
            Some(_) if !self.is_believed(job, agent) => Health::Contradicted,
            Some(record) if record.success_count > 0 && record.failures_in_row < 2 => Health::Working,
            None if !is_elsewhere => Health::Untested,
            _ => Health::Unknown,
        }
    }

    /// Returns whether an agent with this many CPUs has so many outcomes in a job that are not final yet that it should
    /// be given tasks more slowly.
    pub(crate) fn is_backlogged(&self, job: JobId, agent: AgentId, cpus: u32) -> bool {
        self.unsettled(job, agent).len() >= UNSETTLED_PER_CPU_MAX * cpus as usize
    }

    /// Returns when an agent with many unconfirmed failures in an unverified job may get its next task, or `None` if it
    /// has to wait until those failures have been checked.
    ///
    /// Such an agent is normally only slowed down, because nothing shows yet that it is at fault, and the agents that
    /// could show it may be busy for hours.
    pub(crate) fn end_of_delay(&self, job: JobId, agent: AgentId) -> Option<Timestamp> {
        let record = self.get(job, agent).filter(|record| record.unsettled.len() < UNSETTLED_MAX)?;
        self.is_believed(job, agent).then(|| record.failed_at.after(SHORT_DELAY))
    }

    /// Returns for how long a job should give no tasks to an agent, after one of the agent's failed tasks has done
    /// better elsewhere. Returns `None` if the agent should not be excluded.
    ///
    /// `lost` is the time that the failed attempt took, and `excluded_count` is the number of agents that the job
    /// already excludes. `has_peers(n)` says whether at least `n` other agents get the job's tasks.
    pub(crate) fn exclusion(
        &self,
        (job, agent): (JobId, AgentId),
        lost: DurationMs,
        excluded_count: usize,
        has_peers: impl Fn(usize) -> bool,
    ) -> Option<DurationMs> {
        let record = self.get(job, agent)?;
        let is_due = self.stands_out(job, agent, CHANCE_MARGIN)
            // Require two different agents to have done better, if there are that many. Otherwise one agent that always
            // reports success could get all others excluded.
            && (record.contradicted_by.len() >= 2 || !has_peers(2))
            // A program that fails at random contradicts every agent, so at least half of them keep working.
            && has_peers(excluded_count + 1)
            && excluded_count < EXCLUDED_MAX;
        let first_ms = EXCLUSION_MIN.0.max(lost.0 * LOST_TIME_FACTOR);
        is_due.then(|| DurationMs(first_ms << record.exclusion_count.min(DOUBLINGS_MAX)))
    }

    /// Changes an agent's record for a job, and updates the job's totals over all agents to match.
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

    /// Returns the latest jobs that have excluded an agent from their tasks, with the time of each exclusion, newest
    /// first.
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
