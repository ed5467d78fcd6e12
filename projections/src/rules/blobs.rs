//! Blobs that a job holds, and the limit on what each of its attempts may upload.

use crate::adapter::{Adapters, UploadLimit};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::scheduler::LeaseEnd;
use crate::world::World;
use alloc::format;
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::*;

impl World {
    /// Returns whether an agent may access the blobs of a lease: it holds the lease, and the job is open.
    pub fn has_blob_access(&self, agent: AgentId, lease: LeaseId) -> bool {
        self.scheduler.leases().holds(agent, lease)
            && self.jobs.open(lease.job).is_some()
            && !self.verification.trust().is_removed(agent)
    }

    /// Returns what an agent may still upload under a lease, or `None` if it has no access.
    ///
    /// An earlier upload of `digest` is not counted, so that it can be retried. All others count even if the project
    /// already had the blob, because a difference would reveal a spot check.
    pub fn upload_allowance(
        &self,
        agent: AgentId,
        lease: LeaseId,
        digest: &Digest,
        adapters: &dyn Adapters,
    ) -> Option<UploadLimit> {
        let grant = self.scheduler.leases().find(agent, lease).filter(|_| self.has_blob_access(agent, lease))?;
        let job = &self.jobs[lease.job];
        let stage = job.stage_of(lease.shard)?;
        let limit =
            job.adapter(adapters).shard_uploads(&job.submitted.spec, &stage.plan_body, stage.local(lease.shard));
        let uploads = self.tenants.blobs().uploads(lease.job, (grant.assigned, lease.shard));
        Some(uploads.filter(|(uploaded, _)| uploaded != digest).fold(limit, |left, (_, bytes)| UploadLimit {
            bytes: left.bytes.saturating_sub(bytes),
            blobs: left.blobs.saturating_sub(1),
        }))
    }
}

pub(super) fn admit(world: &World, e: &BlobRecorded, adapters: &dyn Adapters) -> Admitted {
    let reject = |reason| Rejection::invalid_transition("record the blob", reason);
    if let Some(id) = e.job {
        ensure(world.jobs.open(id).is_some_and(|job| job.project() == e.project), || {
            reject(format!("{id} is not an open job of this project"))
        })?;
    }
    let Some((agent, lease)) = e.uploader else { return Ok(()) };
    ensure(e.job == Some(lease.job) && e.name.is_none(), || {
        Rejection::internal("an agent uploads only unnamed blobs of its lease's job")
    })?;
    let left = world.upload_allowance(agent, lease, &e.digest, adapters);
    let UploadLimit { bytes, blobs } = left.ok_or_else(|| reject(format!("lease {lease} has ended")))?;
    ensure(e.bytes <= bytes && blobs > 0, || Rejection::QuotaExceeded {
        detail: format!(
            "a blob of {} bytes would exceed the upload limit of attempt {lease}: {bytes} bytes and {blobs} blobs remain",
            e.bytes
        ),
    })
}

pub(super) fn admit_listed(world: &World, e: &JobInputsListed) -> Admitted {
    let job = world.jobs.open(e.job).ok_or(Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 }))?;
    ensure(e.digests.len() <= LISTED_INPUTS_MAX, || Rejection::internal("too many inputs in one event"))?;
    ensure(!e.is_complete || job.needs_listing, || Rejection::EffectNotCurrent(EffectId::List { job: e.job }))?;
    let missing = e.digests.iter().find(|digest| world.tenants.blobs().get(job.project(), digest).is_none());
    missing.map_or(Ok(()), |digest| Err(Rejection::not_found(format!("blob {digest}"))))
}

pub(super) fn listed(world: &mut World, e: &JobInputsListed) {
    let project = world.jobs[e.job].project();
    world.tenants.blobs_mut().hold_inputs(project, e.job, &e.digests);
    if e.is_complete {
        world.tenants.blobs_mut().set_manifest_unread(project, e.job, false);
        world.jobs.finish_listing(e.job);
    }
}

/// Forgets the uploads of leases that are about to end. The blob quota does not limit these records, because any number of
/// attempts can upload the same blob.
pub(super) fn forget_uploads(world: &mut World, end: LeaseEnd<'_>) {
    let LeaseEnd { agent, job, attempt, shards, .. } = end;
    if !world.tenants.blobs().has_uploads(job) {
        return;
    }
    for shard in shards.iter() {
        if let Some(grant) = world.scheduler.leases().find(agent, LeaseId { job, shard, attempt }) {
            world.tenants.blobs_mut().forget_uploads(job, (grant.assigned, shard));
        }
    }
}

pub(super) fn recorded(world: &mut World, e: &BlobRecorded) {
    let now = world.now();
    let is_output = e.name.is_some() || e.job.is_some_and(|job| world.jobs[job].tasks.is_some());
    world.tenants.blobs_mut().record(e, is_output, now);
    let Some((agent, lease)) = e.uploader else { return };
    let assigned = world.scheduler.leases().find(agent, lease).expect("admitted with this lease").assigned;
    world.tenants.blobs_mut().count_upload(lease.job, (assigned, lease.shard), e);
}
