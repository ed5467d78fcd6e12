//! Blobs that a job holds, and the limit on what each of its attempts may upload.
//!
//! A blob cannot be deleted while a job *holds* it. An attempt's uploads are recorded under its shard and its
//! `shard.assigned` event, which is called `assigned` here. An *open* job accepts further tasks, and each such
//! *addition* can bring more blobs.

use crate::adapter::{Adapters, UploadLimit};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::scheduler::LeaseEnd;
use crate::tenants::BlobRole;
use crate::world::{RetiredChange, TaskBlob, World};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{AgentId, BlobRecorded, Digest, DurationMs, EventIndex, JobId, LeaseId};

/// How long an attempt that the hub has interrupted may still upload its logs and its checkpoint.
pub const SALVAGE_TIME: DurationMs = DurationMs(3_600_000);

impl World {
    /// Returns whether an agent may read the blobs of a lease: it holds the lease, and the job is unfinished.
    pub fn has_blob_access(&self, agent: AgentId, lease: LeaseId) -> bool {
        self.scheduler.leases().holds(agent, lease)
            && self.jobs.unfinished(lease.job).is_some()
            && !self.verification.trust().is_removed(agent)
    }

    /// Checks whether an agent may upload blobs under a lease, and if so returns the lease's `shard.assigned` event,
    /// under which the uploads are recorded. Returns `None` if the agent may not upload.
    ///
    /// A task that the hub has interrupted may still upload its logs for a while after its lease has ended.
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
    /// already had the blob. Otherwise an agent could tell from its remaining limit that someone else had produced the
    /// same output, and so that its shard was a spot check: a recomputation of another agent's result.
    pub fn upload_limit(
        &self,
        agent: AgentId,
        lease: LeaseId,
        digest: &Digest,
        adapters: &dyn Adapters,
    ) -> Option<UploadLimit> {
        let assigned = self.upload_grant(agent, lease)?;
        let job = &self.jobs[lease.job];
        let stage = job.stage_or_first(lease.shard)?;
        // The job's adapter sets the limit for one attempt. `local` gives the shard's index within its stage.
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

/// Adds references from a job to some of its project's blobs, which protects those blobs from deletion.
pub fn reference_inputs(world: &mut World, job: JobId, digests: &[Digest]) {
    let project = world.jobs[job].project();
    for digest in digests {
        note_if_added(world, job, *digest);
        world.tenants.blobs_mut().reference_inputs(project, job, &[*digest]);
    }
    move_added_to_disk(world, job);
}

/// If the job is open and already accepts added tasks, marks `digest` as a blob that belongs to added tasks, so that
/// its record can later be moved from the state to disk. Call it before the job references the blob.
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
    // `evict_added` takes the oldest of these blobs out of the state, as long as the job has too many.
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
        // Each node writes these changes to its own database.
        world.batch.retired_changes.push(RetiredChange::AddBlob(blob));
    }
}

/// Forgets the upload records of leases that are about to end. They would otherwise pile up without limit, because any
/// number of attempts can upload the same blob without using more of the quota.
pub fn forget_uploads(world: &mut World, end: LeaseEnd<'_>) {
    let LeaseEnd { agent, job, attempt, shards, .. } = end;
    if !world.tenants.blobs().has_uploads(job) {
        return;
    }
    // Uploads are recorded under the event that granted the lease, which can be looked up only while the lease is live.
    for shard in shards.iter() {
        if let Some(grant) = world.scheduler.leases().find(agent, LeaseId { job, shard, attempt }) {
            world.tenants.blobs_mut().forget_uploads(job, (grant.assigned, shard));
        }
    }
}

/// Checks that a result or document which is stored in the log is present, is small enough, and has this `digest` and
/// this length in `bytes`.
pub fn check_inline(inline: Option<&[u8]>, digest: &Digest, bytes: u64) -> Admitted {
    let too_large = || {
        Rejection::invalid(
            "",
            "too_large_inline",
            "a result must be inline and at most 64 KiB; store larger data in blobs",
        )
    };
    let inline = inline.filter(|inline| inline.len() <= INLINE_BYTES_MAX).ok_or_else(too_large)?;
    ensure(inline.len() as u64 == bytes && Digest::of(inline) == *digest, || {
        Rejection::internal("the result does not match its digest or its stated length")
    })
}

/// Records a blob that the hub itself has stored for a job.
pub fn record_from_hub(world: &mut World, job: JobId, e: &BlobRecorded, role: BlobRole) {
    let now = world.now();
    let owner = world.tenants.user_of(world.jobs[job].by.key);
    note_if_added(world, job, e.digest);
    world.tenants.blobs_mut().record(e, owner, role, now);
    move_added_to_disk(world, job);
}

/// Counts an agent's upload against the limit of its attempt. Returns whether the blob is new to that attempt.
pub fn count_upload(world: &mut World, e: &BlobRecorded, agent: AgentId, lease: LeaseId) -> bool {
    let now = world.now();
    let assigned = world.upload_grant(agent, lease).expect("admitted with this lease");
    world.tenants.blobs_mut().count_upload(lease.job, (assigned, lease.shard), e, now)
}
