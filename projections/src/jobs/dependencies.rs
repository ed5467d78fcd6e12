//! Which unfinished jobs depend on which other jobs.

use super::JobState;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use forge_event::{Dependency, EventIndex, JobId};
use serde::{Deserialize, Serialize};

/// A dependency that ended without succeeding.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct Unmet {
    pub dependency: JobId,
    pub state: JobState,
    /// The event that finished the dependency.
    pub ended: EventIndex,
}

/// The dependencies of unfinished jobs. A job can depend only on earlier ones, so there are no cycles.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Dependencies {
    /// Pairs of a job and an unfinished job that depends on it. The first job may have finished or left the state.
    dependents: CowSet<(JobId, JobId)>,
    /// Unfinished jobs that have to fail, each with the first of its dependencies that did not succeed.
    unmet: CowMap<JobId, Unmet>,
}

impl_root!(Dependencies { dependents, unmet });

impl Dependencies {
    /// Returns the unfinished jobs that depend on a job, oldest first.
    pub fn dependents(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.dependents.of(id).copied()
    }

    /// Returns the oldest job that has to fail because of a dependency.
    pub(crate) fn first_unmet(&self) -> Option<(JobId, Unmet)> {
        self.unmet.iter().next().map(|(id, unmet)| (*id, *unmet))
    }

    pub(crate) fn unmet(&self, id: JobId) -> Option<Unmet> {
        self.unmet.get(&id).copied()
    }

    pub(super) fn add(&mut self, id: JobId, after: &[Dependency]) {
        for dependency in after {
            self.dependents.insert((dependency.job, id));
        }
    }

    pub(super) fn remove(&mut self, id: JobId, after: &[Dependency]) {
        for dependency in after {
            self.dependents.remove(&(dependency.job, id));
        }
        self.unmet.remove(&id);
    }

    pub(super) fn set_unmet(&mut self, id: JobId, unmet: Unmet) {
        self.unmet.get_or_insert_with(id, || unmet);
    }
}
