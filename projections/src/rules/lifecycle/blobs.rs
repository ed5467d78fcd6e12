//! Admitting and recording the blobs that clients, the hub and agents store.
//!
//! A blob's `uploader` is set only if an agent uploads it, and names that agent and its lease. A *pack* is a blob that
//! a node makes from the small logs, files and values of many tasks. An *implicit* blob is one that a client uploads
//! only in order to submit a job. A job's *manifest* lists further inputs, which the hub records in one or more parts.

use crate::adapter::{Adapters, UploadLimit};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::blobs::reference_inputs;
use crate::rules::execution;
use crate::world::World;
use alloc::format;
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{BlobRecorded, BlobsClaimed, EffectId, JobInputsListed, RequestOrigin};

/// Checks a blob against its project's quota, its job and, if an agent uploads it, the attempt's limit.
pub fn admit(world: &World, e: &BlobRecorded, adapters: &dyn Adapters) -> Admitted {
    let reject = |reason| Rejection::invalid_transition("record the blob", reason);
    if takes_quota(world, e) {
        world.tenants.check_blob_quota(e)?;
    }
    if let Some(id) = e.job {
        ensure(!e.is_implicit, || {
            Rejection::internal(
                "a blob that belongs to a job cannot be marked as a temporary (implicit) upload; only a client's \
                 upload can",
            )
        })?;
        // An interrupted task may still upload after its job has ended.
        let job_takes_blob = world
            .jobs
            .get(id)
            .is_some_and(|job| job.project() == e.project && (job.ended.is_none() || e.uploader.is_some()));
        ensure(job_takes_blob, || reject(format!("{id} is not an unfinished job of this project")))?;
    }
    let has_tasks = e.job.is_some_and(|job| world.jobs[job].has_tasks());
    ensure(!e.is_pack || (has_tasks && e.uploader.is_none()), || {
        Rejection::internal(
            "a pack (a blob that bundles small task outputs) must be stored by a node, for a job with tasks",
        )
    })?;
    let Some((agent, lease)) = e.uploader else { return Ok(()) };
    ensure(e.job == Some(lease.job) && e.name.is_none(), || {
        Rejection::internal(
            "a blob that an agent uploads must have no name, and must belong to the job of the agent's lease",
        )
    })?;
    let limit = world.upload_limit(agent, lease, &e.digest, adapters);
    let UploadLimit { bytes, blobs } = limit.ok_or_else(|| reject(format!("lease {lease} has ended")))?;
    ensure(e.bytes <= bytes && blobs > 0, || Rejection::QuotaExceeded {
        detail: format!(
            "a blob of {} bytes would exceed the upload limit of attempt {lease}: {bytes} bytes and {blobs} blobs remain",
            e.bytes
        ),
    })
}

/// Returns whether a blob must be checked against its project's quota. A pack, in which a node bundles the small
/// outputs of many tasks, always is. Any other blob is checked only if it is new.
fn takes_quota(world: &World, e: &BlobRecorded) -> bool {
    e.is_pack || execution::is_new_blob(world, e)
}

/// Records a blob that a client, the hub or an agent has stored. A blob from the hub or an agent belongs to a job,
/// whereas a client's upload belongs only to its project.
pub fn recorded(world: &mut World, by: Option<&RequestOrigin>, e: &BlobRecorded) {
    if let Some(job) = e.job {
        return execution::blob_recorded(world, job, e);
    }
    let user = world.tenants.user_of(by.and_then(|by| by.key));
    let now = world.now();
    world.tenants.blobs_mut().record_upload(e, user, now);
}

/// Checks a request to pin blobs, which keeps them from being deleted until a job that uses them is submitted. Blobs
/// that the project no longer has are ignored here. The node detects them afterwards, and tells its client.
pub fn admit_pin(world: &World, by: Option<&RequestOrigin>, e: &BlobsClaimed) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    let is_valid = e.digests.len() <= LISTED_INPUTS_MAX && e.digests.is_sorted_by(|a, b| a < b);
    ensure(is_valid, || {
        Rejection::internal("the list of blobs to pin must be sorted, free of duplicates and within its length limit")
    })
}

/// Checks that the inputs listed for an unfinished job exist in its project.
///
/// `e.is_complete` marks the last part of a listing that the hub made while the job was waiting for its dependencies.
pub fn admit_listed(world: &World, e: &JobInputsListed) -> Admitted {
    let job =
        world.jobs.unfinished(e.job).ok_or(Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 }))?;
    ensure(e.digests.len() <= LISTED_INPUTS_MAX, || {
        Rejection::internal("one event lists more of a job's input blobs than the limit allows")
    })?;
    ensure(!e.is_complete || job.needs_listing, || Rejection::EffectNotCurrent(EffectId::List { job: e.job }))?;
    for digest in &e.digests {
        let exists = world.tenants.blobs().get(job.project(), digest).is_some();
        ensure(exists, || Rejection::not_found(format!("blob {digest}")))?;
    }
    Ok(())
}

/// Adds references from a job to input files that its manifest lists, so that they cannot be deleted. A long manifest
/// takes several events, and the last one marks the manifest as read.
pub fn listed(world: &mut World, e: &JobInputsListed) {
    let project = world.jobs[e.job].project();
    reference_inputs(world, e.job, &e.digests);
    if e.is_complete {
        // Unreferenced blobs were spared in case the manifest listed them. The job now holds all that it needs.
        world.tenants.blobs_mut().set_manifest_unread(project, e.job, false);
        world.jobs.finish_listing(e.job);
    }
}
