//! The job registry: jobs, their stages, and the effects (planning and reduction) that the hub has to run for them.
//!
//! An *effect* is work that the leader does outside the rules, and whose outcome comes back as an event. A finished job
//! is *settled* once no event can change it any more, and later *retires* from the state to each node's disk.

mod additions;
mod apply;
mod bound_stage;
mod dependencies;
mod excluded;
mod execution;
mod job;
mod lineage;
mod pending_work;
mod progress;
mod reused;
mod rows;
mod stage;
mod task_times;
mod task_usage;
mod verified;

pub use additions::{AddedStage, Addition, AdditionSummary, patched_spec, spec_patch};
pub(crate) use apply::Fundability;
pub(crate) use bound_stage::BoundStage;
pub use dependencies::Dependencies;
pub use excluded::ExcludedAgent;
pub use execution::{Execution, TaskCounts, Tasks};
pub use job::{Ending, Funding, Job, JobResult, JobState, QuotaWait, RunningEffect};
pub use lineage::{Contributions, Lineage};
pub(crate) use progress::Progress;
pub use reused::Reused;
pub use rows::{AttemptCheckpoint, AttemptStart, EndedAttempt, RowOutcome, TaskRow};
pub use stage::Stage;
pub(crate) use task_times::ROUND_TRIPS;
pub use task_times::TaskTimes;
pub use task_usage::UsageSummary;
pub(crate) use verified::Check;
pub use verified::{CheckCounts, Dispute, DisputedResult, Independence, TaskVerification};

use crate::cluster::{Cluster, Timeline};
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use core::ops::Index;
use forge_event::{DurationMs, EffectId, Elapsed, EventIndex, JobId, ProjectId, Timestamp};
use pending_work::PendingWork;
use serde::{Deserialize, Serialize};

/// How long after its end a job retires (moves from the in-memory state to disk), unless an operator has changed that.
const RETIRE_AFTER: DurationMs = DurationMs(600_000);
/// Maximum number of finished jobs that wait in memory to be moved to disk. Beyond this number, the oldest ones are
/// moved early.
pub const SETTLED_JOBS_MAX: u64 = 4096;

/// Totals over a project's unfinished jobs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct ProjectLoad {
    pub unfinished_count: u64,
    /// Jobs that have no plan yet, except those that are waiting for their dependencies.
    pub unplanned_count: u64,
    /// The number of dependencies of the project's unfinished jobs, including dependencies that have succeeded.
    pub dependency_count: u64,
    /// Planned shards without an accepted result.
    pub remaining_count: u64,
    /// Sum of [`Job::started_count`], which the `shards` quota limits.
    pub started_count: u64,
    /// Sum of [`Job::running_count`].
    pub running_count: u64,
    /// Sum of [`Job::accumulator_bytes`].
    pub accumulator_bytes: u64,
    /// Sum of [`Job::expected_accumulator_bytes`] over the jobs that have not been admitted yet and wait for no
    /// dependency.
    pub expected_accumulator_bytes: u64,
}

/// The jobs that are in memory, with indexes for the work that is due on them. Finished jobs later *retire*: they move
/// from here to each node's disk.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Jobs {
    jobs: CowMap<JobId, Job>,
    by_project: CowSet<(ProjectId, JobId)>,
    loads: CowMap<ProjectId, ProjectLoad>,
    /// Jobs for which the leader has to plan the next stage, read the manifest of inputs, or build the result document.
    effects: CowSet<(ProjectId, JobId)>,
    /// Jobs whose current stage or next task is waiting for credits, or for memory to aggregate its results, in the
    /// order in which they will be funded. The boolean is `true` for a new job. New jobs come after admitted ones,
    /// because an admitted job frees its credits and memory only by finishing.
    unfunded: CowSet<(ProjectId, (bool, JobId))>,
    /// Jobs that wait for credits because they need more than their own `max_credits`. They are kept out of `unfunded`,
    /// because more credits in their project would not help them.
    capped: CowSet<JobId>,
    /// Projects that can fund their first unfunded job now.
    fundable: CowSet<ProjectId>,
    /// Projects that cannot fund their first unfunded job now, but whose daily limit resets at midnight.
    awaiting_midnight: CowSet<ProjectId>,
    /// The deadlines of unfinished jobs in elapsed time, and as dates.
    deadlines: CowSet<(Elapsed, JobId)>,
    deadline_dates: CowSet<(Timestamp, JobId)>,
    dependencies: Dependencies,
    /// Finished jobs that no event can change any more, by the time at which they ended.
    settled: CowSet<(Timestamp, JobId)>,
    /// Unfinished jobs that have to fail because tasks failed, each with the event that finished the deciding task.
    with_failed_tasks: CowMap<JobId, EventIndex>,
    /// The number of tasks that have ever finished.
    row_count: u64,
    /// How long after its end a job retires from memory to disk, or `None` for the default.
    retire_after: Option<DurationMs>,
    /// The highest ID of any job that has been moved from memory to disk.
    retired_max: Option<JobId>,
    /// The unfinished jobs that an upgrade has stopped, and that have yet to be planned again.
    #[serde(default)]
    outdated: CowSet<JobId>,
    #[serde(skip)]
    pending_work: PendingWork,
}

impl_root!(Jobs { jobs, by_project, loads, effects, unfunded, capped, fundable, awaiting_midnight, deadlines, deadline_dates,
    dependencies, settled, with_failed_tasks, outdated; row_count, retire_after, retired_max } except pending_work);

impl Index<JobId> for Jobs {
    type Output = Job;

    fn index(&self, id: JobId) -> &Job {
        self.get(id).expect("events refer only to existing jobs")
    }
}

impl Jobs {
    /// Returns a job, or `None` if it is unknown or has retired (moved from memory to disk).
    pub fn get(&self, id: JobId) -> Option<&Job> {
        self.jobs.get(&id)
    }

    /// Returns a job unless it has finished.
    pub fn unfinished(&self, id: JobId) -> Option<&Job> {
        self.get(id).filter(|job| job.ended.is_none())
    }

    /// Returns whether a job might have retired (moved from memory to disk): it is not in memory, and its ID is old
    /// enough. Only a lookup on disk can tell for sure.
    pub fn may_be_retired(&self, id: JobId) -> bool {
        Some(id) <= self.retired_max && self.get(id).is_none()
    }

    /// Returns whether the node's on-disk store of jobs may contain anything: a finished job that has left memory, or
    /// records of tasks and attempts.
    pub fn has_records_on_disk(&self) -> bool {
        self.retired_max.is_some() || self.row_count > 0
    }

    /// Returns whether a job that is known to have been submitted has finished, whether or not it has retired since.
    pub fn has_ended(&self, id: JobId) -> bool {
        match self.get(id) {
            Some(job) => job.ended.is_some(),
            None => self.retired_max.is_some_and(|newest_retired| id <= newest_retired),
        }
    }

    /// Returns how long after its end a job retires (moves from memory to disk).
    pub fn retire_after(&self) -> DurationMs {
        self.retire_after.unwrap_or(RETIRE_AFTER)
    }

    /// Returns the finished jobs that no event can change any more with the times at which they ended, oldest first.
    pub fn settled(&self) -> impl Iterator<Item = (Timestamp, JobId)> {
        self.settled.iter().copied()
    }

    /// Returns the number of finished jobs that no event can change any more, and that are waiting to be moved to disk.
    pub fn settled_count(&self) -> u64 {
        self.settled.len()
    }

    /// Returns whether a job has finished, is still in memory, and cannot be changed by any further event.
    pub fn is_settled(&self, id: JobId) -> bool {
        self.get(id).and_then(|job| job.ended_at).is_some_and(|at| self.settled.contains(&(at, id)))
    }

    /// Returns the finished job that is due to move from memory to disk next, and when.
    pub(crate) fn next_retirement(&self) -> Option<(Timestamp, JobId)> {
        let (ended_at, id) = *self.settled.first()?;
        let must_retire_now = self.settled.len() > SETTLED_JOBS_MAX;
        let due = if must_retire_now { Timestamp(0) } else { ended_at.after(self.retire_after()) };
        Some((due, id))
    }

    /// Returns the number of jobs in memory, which excludes finished jobs that have been moved to disk.
    pub fn count(&self) -> u64 {
        self.jobs.len()
    }

    /// Returns the jobs in memory, oldest first. Finished jobs that have been moved to disk are not included.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (JobId, &Job)> {
        self.jobs.iter().map(|(id, job)| (*id, job))
    }

    /// Returns a project's jobs starting at `first`, oldest first.
    pub fn of_project_from(&self, project: ProjectId, first: JobId) -> impl Iterator<Item = JobId> {
        let keys = self.by_project.range_from(&(project, first));
        keys.take_while(move |(owner, _)| *owner == project).map(|(_, id)| *id)
    }

    /// Returns a project's jobs before `end`, newest first.
    pub fn of_project_before(&self, project: ProjectId, end: JobId) -> impl Iterator<Item = JobId> {
        let keys = self.by_project.before(&(project, end));
        keys.take_while(move |(owner, _)| *owner == project).map(|(_, id)| *id)
    }

    /// Returns the dependencies between jobs.
    pub fn dependencies(&self) -> &Dependencies {
        &self.dependencies
    }

    /// Returns the totals of a project's unfinished jobs.
    pub fn load(&self, project: ProjectId) -> ProjectLoad {
        self.loads.get(&project).copied().unwrap_or_default()
    }

    /// Returns the jobs for which the leader has work due or under way, such as planning a stage or building the result
    /// document. They are in ascending order, starting at `first`.
    pub fn with_effects_from(&self, first: (ProjectId, JobId)) -> impl Iterator<Item = (ProjectId, JobId)> {
        self.effects.range_from(&first).copied()
    }

    /// Returns the work (*effect*) that the leader has to start for a job, such as planning a stage, and the number of
    /// this try. Returns `None` if nothing is due, or if the current leader is already doing it.
    pub fn effect_due(&self, id: JobId, cluster: &Cluster) -> Option<(EffectId, u8)> {
        // A job that is verifying waits for its spot checks, which may still change the results that the effect would
        // read.
        let job = self.unfinished(id).filter(|job| job.state != JobState::Verifying)?;
        // `List` reads the manifest of a job that waits for its dependencies, `Plan` plans the next stage, and `Reduce`
        // builds the result document.
        let effect = if job.needs_listing {
            EffectId::List { job: id }
        } else if job.is_awaiting_dependencies() {
            return None;
        } else if job.stages.is_empty() || (job.is_complete() && job.has_next_stage()) {
            EffectId::Plan { job: id, stage: job.stages.len() as u16 }
        } else if job.is_complete() && job.result.is_none() && !self.with_failed_tasks.contains(&id) {
            EffectId::Reduce { job: id }
        } else {
            return None;
        };
        // Tries are numbered from 1.
        let Some(running) = job.running else { return Some((effect, 1)) };
        // An effect runs on the leader, so it has to be started again if the leader has changed since it began.
        let was_interrupted = cluster.leader().is_some_and(|leader| running.started < leader.started);
        if was_interrupted { Some((effect, running.try_number.wrapping_add(1))) } else { None }
    }

    /// Returns whether a job's current stage is waiting for credits, or for memory to aggregate its results.
    pub fn is_unfunded(&self, id: JobId) -> bool {
        self.capped.contains(&id)
            || self.get(id).is_some_and(|job| self.unfunded.contains(&(job.project(), (job.funding.is_none(), id))))
    }

    /// Returns the job that a project funds next. The order is FIFO, so that small jobs cannot starve a large one.
    pub(crate) fn first_unfunded(&self, project: ProjectId) -> Option<JobId> {
        self.unfunded.of(project).next().map(|(_, id)| *id)
    }

    pub(crate) fn first_fundable_project(&self) -> Option<ProjectId> {
        self.fundable.first().copied()
    }

    pub(crate) fn projects_awaiting_midnight(&self) -> impl Iterator<Item = ProjectId> {
        self.awaiting_midnight.iter().copied()
    }

    /// Returns a job that has to fail because of its tasks.
    pub(crate) fn first_with_failed_tasks(&self) -> Option<JobId> {
        self.with_failed_tasks.first_key().copied()
    }

    /// If a job is due to fail because of its failed tasks, returns the event that made this certain.
    pub(crate) fn tasks_failed_at(&self, id: JobId) -> Option<EventIndex> {
        self.with_failed_tasks.get(&id).copied()
    }

    /// Returns the unfinished job whose deadline passes next, and when.
    ///
    /// Each deadline is tracked in two ways, and the earlier one counts: in the cluster's elapsed time, which leaves
    /// out a long downtime, and as a date, which ignores recent forward jumps of the wall clock.
    pub(crate) fn next_deadline(&self, timeline: &Timeline) -> Option<(Timestamp, JobId)> {
        let by_elapsed = self.deadlines.first().map(|(due, job)| (timeline.now().date_of(*due), *job));
        let by_date = self.deadline_dates.first().map(|(due, job)| (timeline.confirmation_of(*due), *job));
        // Both indexes hold the same jobs, so either both values are `None` or neither is.
        by_elapsed.min(by_date)
    }
}
