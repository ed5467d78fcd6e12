//! The totals of the blobs that tasks have uploaded: their logs, output files and values.
//!
//! A job can have millions of these. No rule needs to tell them apart, because they all live as long as their job and
//! the jobs that reuse it. Each one is therefore only a [`TaskBlob`](crate::TaskBlob) in the projection on disk.
//!
//! A *source* is a job whose tasks have uploaded blobs. Its *referrers* are the source itself and the jobs that reuse
//! it, and its blobs are freed when the last referrer is deleted.

use super::BlobUsage;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::vec::Vec;
use forge_event::{EventIndex, JobId, ProjectId, UserId};
use serde::{Deserialize, Serialize};

/// One attempt's upload of a blob.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct Upload {
    pub bytes: u64,
    /// The `blob.recorded` event, which tells it from other attempts' uploads of the same contents.
    pub recorded: EventIndex,
}

/// The total size of the blobs that each job's tasks have uploaded, and the jobs that keep those blobs from being
/// deleted.
///
/// A *source* is a job whose tasks have uploaded blobs. Its *referrers* are the job itself and the jobs that reuse its
/// results.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct TaskBlobs {
    /// For each job whose tasks have uploaded blobs: its project, the total of those blobs, and its owner.
    totals: CowMap<JobId, (ProjectId, BlobUsage, Option<UserId>)>,
    /// Pairs of a job and a job whose task uploads it keeps from being deleted, which may be the same job.
    sources: CowSet<(JobId, JobId)>,
    /// The pairs of `sources` in reverse: a job whose tasks have uploaded blobs, and a job that keeps those blobs.
    #[serde(rename = "holders")]
    referrers: CowSet<(JobId, JobId)>,
}

impl_root!(TaskBlobs { totals, sources, referrers });

impl TaskBlobs {
    /// Returns whether no job has blobs from its tasks.
    pub fn is_empty(&self) -> bool {
        self.totals.is_empty()
    }

    /// Returns the project of the job `source`, or `None` if that job's tasks have uploaded no blobs or the blobs have
    /// been deleted.
    pub fn project(&self, source: JobId) -> Option<ProjectId> {
        self.totals.get(&source).map(|(project, ..)| *project)
    }

    /// Returns whether `job` keeps the blobs that the tasks of `source` uploaded.
    pub fn is_referenced_by(&self, source: JobId, job: JobId) -> bool {
        self.referrers.contains(&(source, job))
    }

    /// Returns the jobs that keep the blobs that the tasks of `source` uploaded.
    pub fn referrers(&self, source: JobId) -> impl Iterator<Item = JobId> {
        self.referrers.of(source).copied()
    }

    /// Returns the jobs of a project whose tasks have uploaded blobs, each with the total size of those blobs.
    pub(super) fn sizes(&self, project: ProjectId) -> impl Iterator<Item = (JobId, u64)> {
        self.totals
            .iter()
            .filter(move |(_, (source_project, ..))| *source_project == project)
            .map(|(source, (_, usage, _))| (*source, usage.bytes))
    }

    pub(super) fn add(&mut self, project: ProjectId, job: JobId, owner: Option<UserId>, bytes: u64) {
        let (_, total, _) = self.totals.get_or_insert_with(job, || (project, BlobUsage::default(), owner));
        total.add(bytes);
        self.hold(job, job);
    }

    /// Takes a blob off a job's total, and returns the job's owner.
    pub(super) fn remove(&mut self, job: JobId, bytes: u64) -> Option<UserId> {
        let (_, total, owner) = self.totals.get_mut(&job).expect("the job has uploaded the blob");
        total.bytes -= bytes;
        total.count -= 1;
        *owner
    }

    /// Releases a job's reference to the blobs that tasks have written, its own or those of jobs that it reuses. For
    /// each such source job whose blobs nothing references any more, returns the owner and the freed usage.
    pub(super) fn release(&mut self, job: JobId) -> Vec<(Option<UserId>, BlobUsage)> {
        let mut freed = Vec::new();
        for source in self.sources_of(job) {
            self.sources.remove(&(job, source));
            self.referrers.remove(&(source, job));
            if self.referrers(source).next().is_none() {
                freed.extend(self.totals.remove(&source).map(|(_, usage, owner)| (owner, usage)));
            }
        }
        freed
    }

    pub(super) fn sources_of(&self, job: JobId) -> Vec<JobId> {
        self.sources.of(job).copied().collect()
    }

    pub(super) fn hold(&mut self, source: JobId, job: JobId) {
        self.sources.insert((job, source));
        self.referrers.insert((source, job));
    }
}
