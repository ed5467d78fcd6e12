//! Paces the starts of tasks, so that an overloaded hub queues work before it begins, where waiting costs nothing.
//!
//! A task is *starting* from its assignment until the log says that it is building, running or over. That takes longer
//! when the hub is busy. So a limit on their number, like TCP's window, matches the rate of starts to what the hub can
//! serve, without any measure of its load.
//!
//! One project's agents could use up the limit, by never reporting that their tasks have started. So a project with few
//! starting tasks may always start some more.
//!
//! A *grant* is the set of leases from one assignment.

use super::Scheduler;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::Job;
use forge_event::{AgentId, DurationMs, Elapsed, EventIndex, LeaseId, ProjectId, Runs};
use serde::{Deserialize, Serialize};

/// The usual limit on how many tasks may be starting at once, which means assigned but not yet reported as building or
/// running. It keeps a busy hub from assigning tasks faster than it can serve them.
const WINDOW: u64 = 4096;
/// A job with fewer running tasks than this may get tasks until twice the usual limit of starting tasks (`WINDOW`) is
/// reached, so that it does not wait behind a large job.
const SMALL_JOB_TASKS: usize = 64;
/// A project may always have this many tasks starting, even if other projects have used up the cluster's limit on
/// starting tasks.
const PROJECT_TASKS_MIN: usize = 16;
/// A task stops counting towards the limit on starting tasks after this long, so that long downloads and stalled agents
/// do not hold up other tasks.
pub const STARTING_TIME_MAX: DurationMs = DurationMs(30_000);

/// The tasks that have been assigned, but have not yet been reported as building or running. The hub limits their
/// number.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(super) struct Starts {
    /// Keyed by the time and the event of their assignment.
    tasks: CowMap<(Elapsed, EventIndex), Runs>,
    count: u64,
    /// The project of each assignment in `tasks`.
    #[serde(default)]
    projects: CowMap<EventIndex, ProjectId>,
    /// The number of each project's starting tasks, if it has any.
    #[serde(default)]
    project_counts: CowMap<ProjectId, u64>,
}

impl_root!(Starts { tasks, projects, project_counts; count });

impl Starts {
    pub fn add(&mut self, grant: &super::Grant, project: ProjectId) {
        self.count += grant.shards.count();
        *self.project_counts.get_or_default(project) += grant.shards.count();
        self.projects.insert(grant.assigned, project);
        self.tasks.insert((grant.assigned_at.elapsed, grant.assigned), grant.shards.clone());
    }

    /// Stops counting as starting those of `tasks` that belong to `grant`, the leases from one assignment.
    pub fn remove(&mut self, grant: &super::Grant, tasks: &Runs) {
        let key = (grant.assigned_at.elapsed, grant.assigned);
        // The grant's tasks may all have stopped counting already.
        if !self.tasks.contains(&key) {
            return;
        }
        let starting = self.tasks.get_or_default(key);
        let count = starting.subtract(tasks);
        let is_empty = starting.is_empty();
        self.subtract(grant.assigned, count);
        if is_empty {
            self.tasks.remove(&key);
            self.projects.remove(&grant.assigned);
        }
    }

    /// Takes `count` tasks of one assignment off the totals.
    fn subtract(&mut self, assigned: EventIndex, count: u64) {
        self.count -= count;
        // An imported state has no projects for its assignments.
        let Some(&project) = self.projects.get(&assigned) else { return };
        let project_count = self.project_counts.get_or_default(project);
        *project_count -= count;
        if *project_count == 0 {
            self.project_counts.remove(&project);
        }
    }
}

impl Scheduler {
    /// Returns the limit on how many tasks may be starting at once (assigned, but not yet building or running). Small
    /// jobs may exceed it. Simulations set a lower limit.
    pub fn start_window(&self) -> u64 {
        self.search_limit.map_or(WINDOW, |limit| 8 * u64::from(limit))
    }

    /// Returns how many tasks a project may have starting even if the cluster's limit on starting tasks has been
    /// reached.
    pub fn project_starts_min(&self) -> u64 {
        self.search_limit(PROJECT_TASKS_MIN) as u64
    }

    /// Returns how many more of a job's shards may be assigned now under the limit on tasks that are starting at once.
    /// Returns `u64::MAX` for a built-in kind, to which that limit does not apply.
    pub fn starts_left(&self, job: &Job) -> u64 {
        if !job.has_tasks() {
            return u64::MAX;
        }
        // Any job may fill the normal window. A job with few running tasks may go on up to twice the window, but only
        // until it has `SMALL_JOB_TASKS` of them.
        let allowed_as_small = (self.search_limit(SMALL_JOB_TASKS) as u64).saturating_sub(job.running_count());
        let room_in = |window: u64| window.saturating_sub(self.starts.count);
        let allowed_by_window =
            room_in(self.start_window()).max(room_in(2 * self.start_window()).min(allowed_as_small));
        let project_count = self.starts.project_counts.get(&job.project()).copied().unwrap_or(0);
        allowed_by_window.max(self.project_starts_min().saturating_sub(project_count))
    }

    /// Returns when the oldest starting task times out, and so stops counting towards the limit on starting tasks.
    pub(crate) fn next_start_expiry(&self) -> Option<Elapsed> {
        self.starts.tasks.first_key().map(|(assigned_at, _)| assigned_at.after(STARTING_TIME_MAX))
    }

    /// Stops counting tasks towards the limit on starting tasks once they have been starting for `STARTING_TIME_MAX`.
    /// This needs no event.
    pub(crate) fn expire_starts(&mut self, now: Elapsed) {
        while self.next_start_expiry().is_some_and(|at| at <= now)
            && let Some(((_, assigned), tasks)) = self.starts.tasks.pop_first()
        {
            self.starts.subtract(assigned, tasks.count());
            self.starts.projects.remove(&assigned);
        }
    }

    /// Records that a task has fetched what it needs from the hub, so that it no longer counts towards the limit on
    /// starting tasks.
    pub(crate) fn end_start(&mut self, agent: AgentId, lease: LeaseId) {
        let grant = self.leases.find(agent, lease).expect("only live leases are observed");
        self.starts.remove(grant, &Runs::one(lease.shard));
    }
}
