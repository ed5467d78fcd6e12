//! Looks up which blobs exist. The blobs of tasks are recorded in `jobs.redb`, and all others in the state.

use super::BlobDir;
use crate::handle::Hub;
use crate::retired::RetiredJobs;
use forge_event::{AgentId, Digest, JobId, ProjectId};
use forge_projections::{TaskBlob, World};
use std::io;

/// The scope of a blob lookup.
#[derive(Clone, Copy, Debug)]
pub enum Owner {
    Cluster,
    Project(ProjectId),
    /// The blobs that a job references.
    Job(ProjectId, JobId),
    /// The blobs that a job is certain to keep. This excludes what its tasks have uploaded, because such a blob is
    /// deleted if it turns out to be a checkpoint.
    KeptBy(ProjectId, JobId),
    /// The blobs that a job's tasks may read: the job's own, including private ones, and the outputs of its
    /// dependencies' tasks.
    TasksOf(ProjectId, JobId),
    /// The blobs of [`Owner::TasksOf`] that a client or the hub has provided, as opposed to those that an agent has
    /// uploaded.
    GivenTo(ProjectId, JobId),
    /// The private blobs of tasks that were added to an open job, once their records have moved from the state to disk.
    PrivateTo(JobId),
    /// The blobs that one agent has uploaded for a verified job. They are scoped by agent rather than by attempt,
    /// because one blob can hold the small files of several attempts.
    UploadedBy(JobId, AgentId),
}

impl Owner {
    /// Returns the size of a blob if the state records it for this owner. The blobs of tasks are not in the state.
    fn bytes_in_state(self, world: &World, digest: &Digest) -> Option<u64> {
        let blobs = world.tenants.blobs();
        match self {
            Owner::Cluster => blobs.bytes_of(digest),
            Owner::PrivateTo(_) | Owner::UploadedBy(..) => None,
            Owner::Job(project, job)
            | Owner::KeptBy(project, job)
            | Owner::TasksOf(project, job)
            | Owner::GivenTo(project, job)
                if !blobs.is_referenced_by(project, digest, job) =>
            {
                None
            }
            Owner::Project(project) | Owner::Job(project, _) | Owner::KeptBy(project, _) => {
                blobs.get(project, digest).filter(|blob| !blob.is_private).map(|blob| blob.bytes)
            }
            Owner::TasksOf(project, _) | Owner::GivenTo(project, _) => {
                blobs.get(project, digest).map(|blob| blob.bytes)
            }
        }
    }

    /// Returns whether this owner has a task's blob as of `world`. A blob that was recorded after `world` does not
    /// count.
    fn has(self, world: &World, blob: &TaskBlob) -> bool {
        let blobs = world.tenants.blobs().of_tasks();
        match self {
            _ if blob.recorded.0 > world.head.events => false,
            Owner::Cluster => blobs.project(blob.job).is_some(),
            Owner::GivenTo(project, job) => !blob.is_from_agent && Owner::TasksOf(project, job).has(world, blob),
            Owner::TasksOf(_, job) | Owner::PrivateTo(job) if blob.is_private => {
                blob.job == job && blobs.is_referenced_by(job, job)
            }
            _ if blob.is_private => false,
            Owner::PrivateTo(_) => false,
            Owner::Project(project) => blobs.project(blob.job) == Some(project),
            Owner::Job(_, job) => blobs.is_referenced_by(blob.job, job),
            Owner::UploadedBy(job, agent) => blob.job == job && blob.agent == Some(agent),
            Owner::KeptBy(_, job) => !blob.is_from_agent && blobs.is_referenced_by(blob.job, job),
            Owner::TasksOf(_, job) => {
                let after = world.jobs.get(job).into_iter().flat_map(|job| &job.submitted.after);
                let input_jobs =
                    after.filter(|dependency| dependency.folder.is_some()).map(|dependency| dependency.job);
                input_jobs.chain([job]).any(|holder| blobs.is_referenced_by(blob.job, holder))
            }
        }
    }

    /// Returns the size of a blob if this owner has it, as far as this node knows. This takes at most one lookup on
    /// disk.
    ///
    /// # Errors
    /// If `jobs.redb` cannot be read.
    pub fn bytes_of(self, hub: &Hub, digest: &Digest) -> io::Result<Option<u64>> {
        let (in_state, has_no_task_blobs) =
            hub.read(|world| (self.bytes_in_state(world, digest), world.tenants.blobs().of_tasks().is_empty()));
        if in_state.is_some() || has_no_task_blobs {
            return Ok(in_state);
        }
        let task_blob = hub.retired().find_blob(digest, |blob| hub.read(|world| self.has(world, blob)))?;
        Ok(task_blob.map(|blob| blob.bytes))
    }
}

/// A value that changes whenever the recorded blobs or this node's files may have changed.
///
/// A pass over all blobs that found nothing to do need not be repeated while this value stays the same. Read the value
/// before the pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Revision {
    added_count: u64,
    removed_count: u64,
    /// Damage to `jobs.redb` hides records, and its repair brings them back.
    are_records_damaged: bool,
    file_change_count: u64,
    /// The number of complete verification passes over the files. Each counts as a change, so that files that another
    /// program has added or deleted are noticed too.
    scrub_count: u64,
}

impl Revision {
    pub(super) fn of(hub: &Hub, dir: &BlobDir) -> Revision {
        Revision {
            added_count: hub.read(|world| world.tenants.blobs().added_count()),
            removed_count: hub.read(|world| world.tenants.blobs().removed_count()),
            are_records_damaged: hub.retired().is_damaged(),
            file_change_count: dir.change_count(),
            scrub_count: dir.scrub_count(),
        }
    }
}

/// Calls `visit` once with the digest and the size of every blob. Blocks.
///
/// Corrupt records are skipped, after which `retired` [is damaged](RetiredJobs::is_damaged).
///
/// # Errors
/// The first error from `visit`, or if `jobs.redb` cannot be read.
pub fn visit_all(
    world: &World,
    retired: &RetiredJobs,
    mut visit: impl FnMut(Digest, u64) -> io::Result<()>,
) -> io::Result<()> {
    let blobs = world.tenants.blobs();
    // Both listings are sorted by digest, so the entries of a blob with several owners are adjacent.
    let mut previous = None;
    let mut visit_unless_repeated =
        |(digest, bytes)| if previous.replace(digest) == Some(digest) { Ok(()) } else { visit(digest, bytes) };
    blobs.from(Digest::default()).try_for_each(&mut visit_unless_repeated)?;
    if blobs.of_tasks().is_empty() {
        return Ok(());
    }
    retired.visit_blobs(|blob| {
        let is_new = Owner::Cluster.has(world, &blob) && blobs.bytes_of(&blob.digest).is_none();
        if is_new { visit_unless_repeated((blob.digest, blob.bytes)) } else { Ok(()) }
    })
}
