//! The index of durable blobs. Their contents are not in the log.

use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// One project's record of a blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Blob {
    pub bytes: u64,
    /// For an intermediate blob, the job with which it is removed.
    pub job: Option<JobId>,
    /// The first `blob.recorded` event.
    pub recorded: EventIndex,
    /// The file name from the latest upload that had one, or from the first job that produced the blob as an output.
    pub name: Option<Arc<str>>,
    pub media_type: Option<Arc<str>>,
}

/// Identifies an attempt within its job: the `shard.assigned` event, and the shard.
pub(crate) type Attempt = (EventIndex, ShardIndex);

/// Which project owns which blobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Blobs {
    /// Keyed by digest first, so that a node can ask whether any project still needs a file.
    known: CowMap<(Digest, ProjectId), Blob>,
    of_job: CowMap<(JobId, Digest), ()>,
    /// The sizes of the blobs that each attempt of an open job has uploaded, whether or not they were new.
    uploads: CowMap<(JobId, (Attempt, Digest)), u64>,
}

impl_root!(Blobs { known, of_job, uploads });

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

    /// Returns the digests and sizes of the blobs that an attempt has uploaded.
    pub(crate) fn uploads(&self, job: JobId, attempt: Attempt) -> impl Iterator<Item = (Digest, u64)> + '_ {
        let from = self.uploads.range_from(&(job, (attempt, Digest::default())));
        from.map_while(move |((of, (by, digest)), bytes)| ((*of, *by) == (job, attempt)).then_some((*digest, *bytes)))
    }

    pub(super) fn count_upload(&mut self, job: JobId, attempt: Attempt, e: &BlobRecorded) {
        self.uploads.insert((job, (attempt, e.digest)), e.bytes);
    }

    /// Records a blob, and returns whether it is new to the project.
    pub(super) fn record(&mut self, e: &BlobRecorded, index: EventIndex) -> bool {
        let (name, media_type) = (e.name.as_deref().map(Arc::from), e.media_type.as_deref().map(Arc::from));
        if let Some(known) = self.known.get_mut(&(e.digest, e.project)) {
            // A job must not rename a client's file just because its output has the same contents.
            if e.job.is_none() || known.name.is_none() {
                known.name = name.or(known.name.take());
                known.media_type = media_type.or(known.media_type.take());
            }
            // A blob with two users must outlive both.
            if known.job != e.job {
                self.keep(e.project, e.digest);
            }
            return false;
        }
        let blob = Blob { bytes: e.bytes, job: e.job, recorded: index, name, media_type };
        self.known.insert((e.digest, e.project), blob);
        if let Some(job) = e.job {
            self.of_job.insert((job, e.digest), ());
        }
        true
    }

    /// Makes a job's named blobs permanent.
    pub(super) fn keep_outputs(&mut self, job: JobId, project: ProjectId) {
        let is_named = |digest: &Digest| self.get(project, digest).is_some_and(|blob| blob.name.is_some());
        let outputs: Vec<Digest> = self.of_job.of(job).map(|(digest, ())| *digest).filter(is_named).collect();
        outputs.into_iter().for_each(|digest| self.keep(project, digest));
    }

    /// Makes an intermediate blob permanent.
    fn keep(&mut self, project: ProjectId, digest: Digest) {
        if let Some(job) = self.known.get_mut(&(digest, project)).and_then(|blob| blob.job.take()) {
            self.of_job.remove(&(job, digest));
        }
    }

    /// Removes a job's intermediate blobs, and returns their sizes.
    pub(super) fn remove_of_job(&mut self, job: JobId, project: ProjectId) -> Vec<u64> {
        self.uploads.take_of(job);
        let digests = self.of_job.take_of(job).into_iter();
        digests.filter_map(|(digest, ())| self.known.remove(&(digest, project))).map(|blob| blob.bytes).collect()
    }
}
