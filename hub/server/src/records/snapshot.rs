//! A pinned state, and the jobs that exist as of that state.

use super::{FoundJob, unreadable};
use crate::handle::Hub;
use crate::retired::Reader;
use forge_api::Problem;
use forge_event::{EventIndex, JobId};
use forge_projections::World;
use std::io;
use std::sync::Arc;

/// Maximum number of finished jobs that a scan keeps in memory after loading them from disk. Each may have a large spec
/// and result.
const LOADED_JOBS_MAX: u64 = 64;

/// A fixed view of the cluster's state and of its finished jobs as of one event, which later events do not change.
/// Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) hub: Hub,
    pub(super) world: Arc<World>,
    is_past: bool,
}

impl Snapshot {
    /// Pins this node's current state.
    pub fn present(hub: &Hub) -> Snapshot {
        Snapshot { hub: hub.clone(), world: Arc::new(hub.read(World::clone)), is_past: false }
    }

    /// Wraps a past state that was rebuilt by replaying the log.
    pub fn past(hub: &Hub, world: Arc<World>) -> Snapshot {
        Snapshot { hub: hub.clone(), world, is_past: true }
    }

    /// Returns the state in memory. It lacks the finished jobs that have moved to disk, so look jobs up with `job` or
    /// `read_with` instead.
    pub fn world(&self) -> &Arc<World> {
        &self.world
    }

    /// Returns the index of the state's last event.
    pub fn index(&self) -> EventIndex {
        EventIndex(self.world.head.events)
    }

    /// Runs a query on the snapshot's state. The state that `query` sees also includes those of `jobs` that have
    /// finished and been moved to disk.
    pub fn read_with<T>(&self, jobs: &[JobId], query: impl FnOnce(&World) -> T) -> Result<T, Problem> {
        let mut copy = self.clone();
        copy.load(jobs)?;
        Ok(query(&copy.world))
    }

    /// Narrows the snapshot to one job. Returns `None` if there is no such job.
    pub fn job(mut self, id: JobId) -> Result<Option<JobSnapshot>, Problem> {
        self.load(&[id])?;
        Ok(if self.found(id).is_some() { Some(JobSnapshot { snapshot: self, id }) } else { None })
    }

    /// Runs a query that can look up any number of jobs, in memory or on disk. Blocks the thread.
    pub(super) fn scan<T>(&self, query: impl FnOnce(&mut JobScan<'_>) -> io::Result<T>) -> Result<T, Problem> {
        let scan = |store: &Reader| query(&mut JobScan { snapshot: self, store, loaded: self.clone() });
        self.hub.retired().scan(scan).map_err(unreadable)
    }

    fn load(&mut self, jobs: &[JobId]) -> Result<(), Problem> {
        if jobs.iter().any(|id| self.world.jobs.may_be_retired(*id)) {
            self.hub.retired().reinstate(Arc::make_mut(&mut self.world), jobs).map_err(unreadable)?;
        }
        Ok(())
    }

    fn found(&self, id: JobId) -> Option<FoundJob<'_>> {
        let record = self.world.jobs.get(id)?;
        Some(FoundJob { id, record, world: &self.world, hub: &self.hub, is_past: self.is_past })
    }
}

/// One job, together with a fixed view of the cluster's state as of one event. Cheap to clone.
#[derive(Clone)]
pub struct JobSnapshot {
    snapshot: Snapshot,
    id: JobId,
}

impl JobSnapshot {
    /// Returns the job, together with the cluster's state that contains it.
    pub fn get(&self) -> FoundJob<'_> {
        self.snapshot.found(self.id).expect("the job has been loaded")
    }

    /// Returns another job as of the same event.
    pub(super) fn other(&self, id: JobId) -> Result<Option<JobSnapshot>, Problem> {
        self.snapshot.clone().job(id)
    }
}

/// Reads the jobs of a snapshot one after another.
pub(super) struct JobScan<'a> {
    pub snapshot: &'a Snapshot,
    pub store: &'a Reader,
    /// A copy of the snapshot into which the most recently read jobs have been loaded from disk, so that each job does
    /// not need a copy of the state of its own.
    loaded: Snapshot,
}

impl JobScan<'_> {
    /// Returns a job, if it exists.
    pub fn job(&mut self, id: JobId) -> io::Result<Option<FoundJob<'_>>> {
        if self.loaded.world.jobs.count() >= self.snapshot.world.jobs.count() + LOADED_JOBS_MAX {
            self.loaded = self.snapshot.clone();
        }
        if self.loaded.world.jobs.may_be_retired(id)
            && let Some(record) = self.store.get(id)?
        {
            Arc::make_mut(&mut self.loaded.world).reinstate(record);
        }
        Ok(self.loaded.found(id))
    }
}
