//! Paces the starts of tasks, so that an overloaded hub queues work before it begins, where waiting costs nothing.
//!
//! A task is *starting* from its assignment until the log says that it is building, running or over. That takes longer
//! when the hub is busy. So a limit on their number, like TCP's window, matches the rate of starts to what the hub can
//! serve, without any measure of its load.
//!
//! A *grant* is the set of leases from one assignment.

use super::Scheduler;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::Job;
use forge_event::{AgentId, DurationMs, Elapsed, EventIndex, LeaseId, Runs};
use serde::{Deserialize, Serialize};

/// No further task is assigned while this many are starting.
const WINDOW: u64 = 4096;
/// A job with fewer running tasks has twice the window, so that it does not wait behind a large one.
const SMALL_JOB_TASKS: usize = 64;
/// A task stops counting after this long, so that long downloads and stalled agents hold up nobody.
pub const STARTING_TIME_MAX: DurationMs = DurationMs(30_000);

/// The tasks that are starting.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(super) struct Starts {
    /// Keyed by the time and the event of their assignment.
    tasks: CowMap<(Elapsed, EventIndex), Runs>,
    count: u64,
}

impl_root!(Starts { tasks; count });

impl Starts {
    pub fn add(&mut self, grant: &super::Grant) {
        self.count += grant.shards.count();
        self.tasks.insert((grant.assigned_at.elapsed, grant.assigned), grant.shards.clone());
    }

    /// Stops counting those of `tasks` that belong to a grant.
    pub fn remove(&mut self, grant: &super::Grant, tasks: &Runs) {
        let key = (grant.assigned_at.elapsed, grant.assigned);
        // The grant's tasks may all have stopped counting already.
        if !self.tasks.contains(&key) {
            return;
        }
        let starting = self.tasks.get_or_default(key);
        self.count -= starting.subtract(tasks);
        if starting.is_empty() {
            self.tasks.remove(&key);
        }
    }
}

impl Scheduler {
    /// Returns how many tasks may be starting when one of a large job is assigned. A simulation has a smaller window.
    pub fn start_window(&self) -> u64 {
        self.search_limit.map_or(WINDOW, |limit| 8 * u64::from(limit))
    }

    /// Returns how many more shards of a job may be assigned before some tasks have started.
    pub fn starts_left(&self, job: &Job) -> u64 {
        if !job.has_tasks() {
            return u64::MAX;
        }
        // Any job may fill the normal window. A job with few running tasks may go on up to twice the window, but only
        // until it has `SMALL_JOB_TASKS` of them.
        let allowed_as_small = (self.search_limit(SMALL_JOB_TASKS) as u64).saturating_sub(job.running_count());
        let room_in = |window: u64| window.saturating_sub(self.starts.count);
        room_in(self.start_window()).max(room_in(2 * self.start_window()).min(allowed_as_small))
    }

    /// Returns when the oldest starting task stops counting.
    pub(crate) fn next_start_expiry(&self) -> Option<Elapsed> {
        self.starts.tasks.first_key().map(|(assigned_at, _)| assigned_at.after(STARTING_TIME_MAX))
    }

    /// Stops counting the tasks whose time is up. Like the end of a backoff, that needs no event.
    pub(crate) fn expire_starts(&mut self, now: Elapsed) {
        while self.next_start_expiry().is_some_and(|at| at <= now)
            && let Some((_, tasks)) = self.starts.tasks.pop_first()
        {
            self.starts.count -= tasks.count();
        }
    }

    /// Notes that a task has fetched what it needs from the hub.
    pub(crate) fn end_start(&mut self, agent: AgentId, lease: LeaseId) {
        let grant = self.leases.find(agent, lease).expect("only live leases are observed");
        self.starts.remove(grant, &Runs::one(lease.shard));
    }
}
