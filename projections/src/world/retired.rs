//! Retired jobs: finished jobs that have left the state, and that each node keeps in a projection on disk.

use super::World;
use crate::jobs::Job;
use crate::verification::JobChecks;
use alloc::sync::Arc;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Everything that the state knew about a job when it retired. It never changes afterwards.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct RetiredJob {
    pub id: JobId,
    /// The `job.retired` event.
    pub retired: EventIndex,
    pub job: Job,
    pub checks: JobChecks,
}

/// A change to the projection of retired jobs.
#[derive(Clone, Debug)]
pub enum RetiredChange {
    Add(Arc<RetiredJob>),
    /// Removes a job, if it is there.
    RemoveJob(JobId),
}

impl World {
    /// Returns what the last batch changed in the projection of retired jobs, in order.
    pub fn retired_changes(&self) -> &[RetiredChange] {
        &self.batch.retired_changes
    }

    /// Puts a retired job back, so that queries treat it like any other finished job.
    ///
    /// This is only for a reader's private copy. The state no longer follows from the log, so it must not be folded.
    pub fn reinstate(&mut self, RetiredJob { id, job, checks, .. }: RetiredJob) {
        self.jobs.reinstate(id, job);
        self.verification.reinstate(id, checks);
    }
}
