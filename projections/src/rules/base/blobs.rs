//! Blobs that a job holds, and the limit on what each of its attempts may upload.

use crate::adapter::{Adapters, UploadLimit};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::scheduler::LeaseEnd;
use crate::world::{RetiredChange, TaskBlob, World};
use alloc::format;
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{
    AgentId, BlobRecorded, BlobsClaimed, Digest, DurationMs, EffectId, EventIndex, JobId, JobInputsListed, LeaseId,
    RequestOrigin,
};

/// How long an attempt that the hub has interrupted may still upload its logs and its checkpoint.
pub const SALVAGE_TIME: DurationMs = DurationMs(3_600_000);

impl World {
    /// Returns whether an agent may read the blobs of a lease: it holds the lease, and the job is unfinished.
    pub fn has_blob_access(&self, agent: AgentId, lease: LeaseId) -> bool {
        self.scheduler.leases().holds(agent, lease)
            && self.jobs.unfinished(lease.job).is_some()
            && !self.verification.trust().is_removed(agent)
    }

    /// Returns the `shard.assigned` event of a lease under which an agent may upload. An interrupted task may still
    /// upload its logs after its lease has ended.
    pub fn upload_grant(&self, agent: AgentId, lease: LeaseId) -> Option<EventIndex> {
        let assigned = if let Some(grant) = self.scheduler.leases().find(agent, lease)
            && self.jobs.unfinished(lease.job).is_some()
        {
            grant.assigned
        } else if let Some(attempt) = self.scheduler.attempts().interrupted(agent, lease)
            && self.at <= attempt.record.ended_at.after(SALVAGE_TIME)
        {
            attempt.assigned
        } else {
            return None;
        };
        if self.verification.trust().is_removed(agent) || self.jobs.deleted().contains_key(&lease.job) {
            return None;
        }
        Some(assigned)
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
        let assigned = self.upload_grant(agent, lease)?;
        let job = &self.jobs[lease.job];
        let stage = job.stage_or_first(lease.shard)?;
        let limit = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version)?.shard_uploads(
            stage.spec(&job.submitted),
            &stage.plan_body,
            stage.local(lease.shard),
        );
        let (used, _) = self.tenants.blobs().other_uploads(lease.job, (assigned, lease.shard), *digest);
        Some(UploadLimit {
            bytes: limit.bytes.saturating_sub(used.bytes),
            blobs: limit.blobs.saturating_sub(used.count),
        })
    }
}

/// Returns whether a blob must be checked against the quota: if it is a pack, new to its project or, for a task's
/// upload, new to that attempt.
fn takes_quota(world: &World, e: &BlobRecorded) -> bool {
    let blobs = world.tenants.blobs();
    if e.is_pack {
        return true;
    }
    if let Some((agent, lease)) = e.uploader
        && world.jobs.get(lease.job).is_some_and(|job| job.has_tasks())
    {
        let Some(assigned) = world.upload_grant(agent, lease) else { return false };
        let (_, same_blob) = blobs.other_uploads(lease.job, (assigned, lease.shard), e.digest);
        return same_blob.is_none();
    }
    blobs.get(e.project, &e.digest).is_none()
}

/// Checks a blob against its project's quota, its job and, if an agent uploads it, the attempt's limit.
pub fn admit(world: &World, e: &BlobRecorded, adapters: &dyn Adapters) -> Admitted {
    let reject = |reason| Rejection::invalid_transition("record the blob", reason);
    if takes_quota(world, e) {
        world.tenants.check_blob_quota(e)?;
    }
    if let Some(id) = e.job {
        ensure(!e.is_implicit, || Rejection::internal("only a client's upload can be implicit"))?;
        // An interrupted task may still upload after its job has ended.
        let job_takes_blob = world
            .jobs
            .get(id)
            .is_some_and(|job| job.project() == e.project && (job.ended.is_none() || e.uploader.is_some()));
        ensure(job_takes_blob, || reject(format!("{id} is not an unfinished job of this project")))?;
    }
    let has_tasks = e.job.is_some_and(|job| world.jobs[job].has_tasks());
    ensure(!e.is_pack || (has_tasks && e.uploader.is_none()), || {
        Rejection::internal("a node makes packs only for jobs with tasks")
    })?;
    let Some((agent, lease)) = e.uploader else { return Ok(()) };
    ensure(e.job == Some(lease.job) && e.name.is_none(), || {
        Rejection::internal("an agent uploads only unnamed blobs of its lease's job")
    })?;
    let allowance = world.upload_allowance(agent, lease, &e.digest, adapters);
    let UploadLimit { bytes, blobs } = allowance.ok_or_else(|| reject(format!("lease {lease} has ended")))?;
    ensure(e.bytes <= bytes && blobs > 0, || Rejection::QuotaExceeded {
        detail: format!(
            "a blob of {} bytes would exceed the upload limit of attempt {lease}: {bytes} bytes and {blobs} blobs remain",
            e.bytes
        ),
    })
}

/// Checks a claim on blobs. Blobs that the project no longer has are ignored; the node detects them afterwards and
/// tells its client.
pub fn admit_claim(world: &World, by: Option<&RequestOrigin>, e: &BlobsClaimed) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    let is_valid = e.digests.len() <= LISTED_INPUTS_MAX && e.digests.is_sorted_by(|a, b| a < b);
    ensure(is_valid, || Rejection::internal("claimed blobs must be sorted, unique and not too many"))
}

/// Checks that the inputs listed for an unfinished job exist in its project.
pub fn admit_listed(world: &World, e: &JobInputsListed) -> Admitted {
    let job =
        world.jobs.unfinished(e.job).ok_or(Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 }))?;
    ensure(e.digests.len() <= LISTED_INPUTS_MAX, || Rejection::internal("too many inputs in one event"))?;
    ensure(!e.is_complete || job.needs_listing, || Rejection::EffectNotCurrent(EffectId::List { job: e.job }))?;
    for digest in &e.digests {
        let exists = world.tenants.blobs().get(job.project(), digest).is_some();
        ensure(exists, || Rejection::not_found(format!("blob {digest}")))?;
    }
    Ok(())
}

/// Makes a job hold more of its project's blobs, which protects them from deletion.
pub fn hold_inputs(world: &mut World, job: JobId, digests: &[Digest]) {
    let project = world.jobs[job].project();
    for digest in digests {
        note_if_added(world, job, *digest);
        world.tenants.blobs_mut().hold_inputs(project, job, &[*digest]);
    }
    move_added_to_disk(world, job);
}

/// Notes a blob that a job is about to hold, if it is for an addition.
fn note_if_added(world: &mut World, id: JobId, digest: Digest) {
    let job = &world.jobs[id];
    if job.require_room_for_tasks().is_ok() {
        world.tenants.blobs_mut().note_added(job.project(), id, digest);
    }
}

/// Moves the records of the blobs that came with an open job's added tasks from the state to disk, except for the
/// latest ones.
fn move_added_to_disk(world: &mut World, job: JobId) {
    let project = world.jobs[job].project();
    let now = world.now();
    let owner = world.tenants.user_of(world.jobs[job].by.key);
    while let Some((digest, evicted)) = world.tenants.blobs_mut().evict_added(project, job, owner, now) {
        let blob = TaskBlob {
            digest,
            bytes: evicted.bytes,
            job,
            recorded: now.index,
            is_private: evicted.is_private,
            is_from_agent: false,
            task: None,
            agent: None,
        };
        world.batch.retired_changes.push(RetiredChange::AddBlob(blob));
    }
}

/// Makes a job hold its listed inputs, and ends the listing with its last part.
pub fn listed(world: &mut World, e: &JobInputsListed) {
    let project = world.jobs[e.job].project();
    hold_inputs(world, e.job, &e.digests);
    if e.is_complete {
        world.tenants.blobs_mut().set_manifest_unread(project, e.job, false);
        world.jobs.finish_listing(e.job);
    }
}

/// Forgets the upload records of leases that are about to end. They would otherwise pile up without limit, because any
/// number of attempts can upload the same blob without using more of the quota.
pub fn forget_uploads(world: &mut World, end: LeaseEnd<'_>) {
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

/// Records a blob from a client, the hub or an agent. The records of what tasks have written go to disk.
pub fn recorded(world: &mut World, by: Option<&RequestOrigin>, e: &BlobRecorded) {
    let now = world.now();
    let has_tasks = e.job.is_some_and(|job| world.jobs[job].has_tasks());
    let owner = e.job.and_then(|job| world.tenants.user_of(world.jobs[job].by.key));
    let assigned = e.uploader.and_then(|(agent, lease)| world.upload_grant(agent, lease));
    if let Some(job) = e.job
        && e.is_pack
    {
        return record_product(world, job, e);
    }
    // Only an agent's blob has an uploader. Any other comes from the hub if it names a job, and otherwise from a
    // client.
    let Some((agent, lease)) = e.uploader else {
        let is_output = e.name.is_some() || has_tasks;
        let Some(job) = e.job else {
            let user = world.tenants.user_of(by.and_then(|by| by.key));
            return world.tenants.blobs_mut().record_upload(e, user, now);
        };
        note_if_added(world, job, e.digest);
        world.tenants.blobs_mut().record(e, owner, is_output, now);
        return move_added_to_disk(world, job);
    };
    let blobs = world.tenants.blobs_mut();
    let assigned = assigned.expect("admitted with this lease");
    let is_new = blobs.count_upload(lease.job, (assigned, lease.shard), e, now);
    if !has_tasks {
        let is_output = false;
        blobs.record(e, owner, is_output, now);
    } else if is_new {
        if world.has_blob_access(agent, lease) {
            world.scheduler.record_upload(agent, e.digest, e.bytes);
        }
        record_product(world, lease.job, e);
    }
}

/// Records a blob with the logs, files or values of a job's tasks.
fn record_product(world: &mut World, job: JobId, e: &BlobRecorded) {
    let owner = world.tenants.user_of(world.jobs[job].by.key);
    world.tenants.blobs_mut().record_of_task(e.project, job, owner, e.bytes);
    let (agent, lease) = e.uploader.unzip();
    let blob = TaskBlob {
        digest: e.digest,
        bytes: e.bytes,
        job,
        recorded: world.now().index,
        is_private: false,
        is_from_agent: true,
        task: lease.map(|lease| lease.shard),
        agent: if world.jobs[job].is_verifiable() { agent } else { None },
    };
    world.batch.retired_changes.push(RetiredChange::AddBlob(blob));
}
