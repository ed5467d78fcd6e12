//! Reads the blobs that jobs reference, measures their storage, and converts read errors into API errors.

use super::snapshot::JobScan;
use super::{Snapshot, unreadable};
use crate::budget::Meter;
use crate::handle::Hub;
use crate::requester::Requester;
use crate::storage::blobs::{BlobError, BlobStore, LimitError, Owner, Parts, StoreError};
use forge_api::blob::{JobUsage, Usage};
use forge_api::cluster::LostBlob;
use forge_api::{Code, Problem};
use forge_event::{Digest, FailureCode, LeaseId, ProjectId};
use forge_log::is_shortage;
use forge_projections::World;
use forge_projections::adapter::Fault;
use forge_tasks::command::Slice;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;

/// Maximum number of jobs in a report of usage.
const JOBS_MAX: usize = 100;
/// Maximum number of lost blobs that the cluster's status lists, and of the jobs listed for each blob.
pub const LISTED_MAX: usize = 100;

/// Returns the size of a blob if `owner` has it.
pub fn bytes_of(hub: &Hub, owner: Owner, digest: &Digest) -> Result<Option<u64>, Problem> {
    owner.bytes_of(hub, digest).map_err(unreadable)
}

/// Returns whether the blob `digest` is the checkpoint from which the task of `lease` resumes, and an agent has
/// uploaded the blob for that task.
///
/// The upload has to be checked, because an agent's result can name any blob of its job as a checkpoint.
pub fn is_checkpoint_of(hub: &Hub, lease: LeaseId, digest: &Digest) -> Result<bool, Problem> {
    let source = hub.read(|world| {
        let job = world.jobs.get(lease.job)?;
        if let Some(inherited) = job.reused.checkpoint(lease.shard)
            && inherited.digest == *digest
        {
            return Some(inherited.source);
        }
        let latest = world.scheduler.work(lease.job)?.checkpoint(job, lease.shard)?;
        if latest == *digest { Some(lease.job) } else { None }
    });
    let Some(source) = source else { return Ok(false) };
    let upload = hub.retired().find_blob(digest, |blob| {
        // The task may have had another number in an earlier job.
        let is_own = source != lease.job || blob.task.is_none_or(|task| task == lease.shard);
        blob.is_from_agent && blob.job == source && is_own
    });
    Ok(upload.map_err(unreadable)?.is_some())
}

/// Streams a byte range, which must not be empty, of one of the blobs that `owner` may read.
pub async fn read_slice(hub: &Hub, store: &BlobStore, owner: Owner, slice: Slice) -> Result<Parts, Problem> {
    let Slice { digest, offset, bytes } = slice;
    let size = bytes_of(hub, owner, &digest)?;
    let size = size.filter(|size| offset.saturating_add(bytes) <= *size);
    let size = size.ok_or_else(|| Problem::new(Code::NotFound, "the job's files have been deleted"))?;
    store.read(digest, Some((offset, offset + bytes - 1)), size).await.map_err(storage_problem)
}

/// Measures the storage of the project `only`, or of all projects if it is `None`, and finds the jobs that use the
/// most.
pub async fn usage(requester: &Requester, snapshot: Snapshot, only: Option<ProjectId>) -> Result<Usage, Problem> {
    requester.run(only, move |_: &Meter| snapshot.scan(|scan| measure(scan, only))).await?
}

fn measure(scan: &mut JobScan<'_>, only: Option<ProjectId>) -> io::Result<Usage> {
    let world = scan.snapshot.world();
    let blobs = world.tenants.blobs();
    let mut usage = Usage { bytes: 0, unused_bytes: 0, jobs: Vec::new() };
    let mut largest = Vec::new();
    for project in world.tenants.project_ids().filter(|project| only.is_none_or(|only| only == *project)) {
        usage.bytes += blobs.usage(project).bytes;
        usage.unused_bytes += blobs.unused(project).filter_map(|(_, digest)| blobs.bytes_of(&digest)).sum::<u64>();
        largest.extend(blobs.footprints(project).into_iter().map(|(id, footprint)| (id, project, footprint)));
        largest.sort_by_key(|(.., footprint)| Reverse((footprint.bytes, footprint.exclusive_bytes)));
        largest.truncate(JOBS_MAX);
    }
    for (id, project, footprint) in largest {
        // A job without a record is listed too, because deleting it is what frees its files.
        let job = scan.job(id)?.map(|job| job.record);
        usage.jobs.push(JobUsage {
            id: id.to_string(),
            name: job.and_then(|job| job.submitted.name.clone()),
            project: world.tenants[project].name.clone(),
            owner: job.and_then(|job| world.tenants.owner(job.by.key)).map(String::from),
            ended_at: job.and_then(|job| job.ended_at).map(|at| at.to_string()),
            bytes: footprint.bytes,
            exclusive_bytes: footprint.exclusive_bytes,
        });
    }
    Ok(usage)
}

/// Describes a lost blob, with the projects and jobs that reference it.
pub fn lost_blob(hub: &Hub, world: &World, digest: &Digest) -> LostBlob {
    let blobs = world.tenants.blobs();
    let mut projects = BTreeSet::new();
    let mut jobs = BTreeSet::new();
    let mut bytes = 0;
    let mut name = None;
    for (project, blob) in blobs.owners(digest) {
        bytes = blob.bytes;
        name = blob.name.as_deref().map(String::from).or(name);
        projects.insert(project);
        jobs.extend(blobs.referrers(project, digest).take(LISTED_MAX));
    }
    // Add the jobs whose tasks uploaded the blob. The search serves as a loop, which ends once enough jobs are listed.
    // A read error is ignored, because the status reports damaged records separately.
    let _ = hub.retired().find_blob(digest, |blob| {
        bytes = blob.bytes;
        projects.extend(blobs.of_tasks().project(blob.job));
        jobs.extend(blobs.of_tasks().referrers(blob.job));
        jobs.len() >= LISTED_MAX
    });
    let projects = projects.iter().map(ToString::to_string).collect();
    LostBlob {
        digest: digest.to_string(),
        bytes,
        name,
        projects,
        jobs: jobs.iter().take(LISTED_MAX).map(ToString::to_string).collect(),
    }
}

/// Returns the problem for a blob that has no intact copy, with its remedies.
pub(super) fn lost(detail: String) -> Problem {
    Problem::new(Code::BlobLost, detail).with_remedies(forge_api::remedy::of_code(FailureCode::BlobLost))
}

/// Converts an error reading a job's files to the problem that the client sees.
pub fn blob_problem(Fault { code, detail, .. }: Fault) -> Problem {
    let detail = format!("failed to read the job's files: {detail}");
    match code {
        FailureCode::BlobLost => lost(detail),
        FailureCode::JobUnreadable => Problem::new(Code::StorageDegraded, detail),
        FailureCode::BlobMissing => Problem::new(Code::NotFound, detail),
        _ => Problem::new(Code::BlobStoreUnavailable, detail),
    }
}

/// Returns the response for a blob that exceeds a quota or a limit.
pub fn limit_problem(error: LimitError) -> Problem {
    let code = match error {
        LimitError::Quota { .. } => {
            let remedies = forge_api::remedy::of_code(FailureCode::BlobQuotaExceeded);
            return Problem::new(Code::QuotaExceeded, error.to_string()).with_remedies(remedies);
        }
        LimitError::Attempt { .. } => Code::PayloadTooLarge,
        LimitError::Contended => Code::RateLimited,
        LimitError::LeaseEnded => Code::BadSignature,
    };
    Problem::new(code, error.to_string())
}

/// Converts a blob storage error to the problem that the client sees.
pub fn storage_problem(error: BlobError) -> Problem {
    match error {
        BlobError::Missing { unreachable: 0, .. } => lost(error.to_string()),
        BlobError::Missing { .. } => Problem::new(Code::BlobStoreUnavailable, error.to_string()),
        BlobError::NoMajority => Problem::new(Code::NoLeader, BlobError::NoMajority.to_string()),
        BlobError::Record(error) => Problem::from(error),
        BlobError::NoStorage => Problem::new(Code::NotSupported, "this node has no blob storage"),
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) if is_shortage(&error) => {
            tracing::warn!(%error, "out of file descriptors or memory during blob I/O");
            Problem::new(Code::Overloaded, "the node is out of file descriptors or memory; try again")
        }
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) if forge_log::files::is_disk_full(&error) => {
            forge_projections::Rejection::DiskFull.into()
        }
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) => {
            tracing::error!(%error, "blob disk I/O failed");
            Problem::new(Code::StorageDegraded, format!("blob disk I/O failed: {error}"))
        }
        BlobError::Store(error) => {
            let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            tracing::error!(%error, cause, "object store request failed");
            Problem::new(Code::BlobStoreUnavailable, error.to_string())
        }
    }
}
