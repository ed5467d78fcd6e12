//! The index of durable blobs. Their contents are not in the log.

use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// One project's record of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Blob {
    pub bytes: u64,
    /// For an intermediate blob, the job with which it is removed.
    pub job: Option<JobId>,
    /// The first `blob.recorded` event.
    pub recorded: EventIndex,
}

/// Which project owns which blobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Blobs {
    /// Keyed by digest first, so that a node can ask whether any project still needs a file.
    known: CowMap<(Digest, ProjectId), Blob>,
    of_job: CowMap<(JobId, Digest), ()>,
}

impl_root!(Blobs { known, of_job });

impl Blobs {
    pub fn get(&self, project: ProjectId, digest: &Digest) -> Option<&Blob> {
        self.known.get(&(*digest, project))
    }

    /// Returns the size of a blob in bytes, if any project owns it.
    pub fn bytes_of(&self, digest: &Digest) -> Option<u64> {
        self.known.of(*digest).next().map(|(_, blob)| blob.bytes)
    }

    /// Returns whether the project keeps the blob at least until `job` finishes.
    pub fn is_kept(&self, project: ProjectId, digest: &Digest, job: JobId) -> bool {
        self.get(project, digest).is_some_and(|blob| blob.job.is_none_or(|owner| owner == job))
    }

    /// Returns digests and sizes in ascending order, starting at `from`. A blob appears once for each owner.
    pub fn from(&self, from: Digest) -> impl Iterator<Item = (Digest, u64)> + '_ {
        self.known.range_from(&(from, ProjectId(0))).map(|((digest, _), blob)| (*digest, blob.bytes))
    }

    /// Records a blob, and returns whether it is new to the project.
    pub(super) fn record(&mut self, e: &BlobRecorded, index: EventIndex) -> bool {
        if let Some(known) = self.get(e.project, &e.digest) {
            // A blob with two users must outlive both.
            if known.job != e.job {
                self.keep(e.project, e.digest);
            }
            return false;
        }
        self.known.insert((e.digest, e.project), Blob { bytes: e.bytes, job: e.job, recorded: index });
        if let Some(job) = e.job {
            self.of_job.insert((job, e.digest), ());
        }
        true
    }

    /// Makes an intermediate blob permanent.
    pub(super) fn keep(&mut self, project: ProjectId, digest: Digest) {
        if let Some(job) = self.known.get_mut(&(digest, project)).and_then(|blob| blob.job.take()) {
            self.of_job.remove(&(job, digest));
        }
    }

    /// Removes a job's intermediate blobs, and returns their sizes.
    pub(super) fn remove_of_job(&mut self, job: JobId, project: ProjectId) -> Vec<u64> {
        let digests = self.of_job.take_of(job).into_iter();
        digests.filter_map(|(digest, ())| self.known.remove(&(digest, project))).map(|blob| blob.bytes).collect()
    }
}
