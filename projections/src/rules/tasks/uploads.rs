//! The logs, files and values that tasks upload. A job can have millions, so their records go to disk.

use crate::rules::base::blobs;
use crate::tenants::BlobRole;
use crate::world::{RetiredChange, TaskBlob, World};
use forge_event::{AgentId, BlobRecorded, JobId, LeaseId};

/// Returns whether an attempt is uploading a blob for the first time. The state does not know which blobs other
/// attempts have uploaded, so such a blob counts against the quota.
pub fn is_new(world: &World, e: &BlobRecorded, agent: AgentId, lease: LeaseId) -> bool {
    let Some(assigned) = world.upload_grant(agent, lease) else { return false };
    let (_, same_blob) = world.tenants.blobs().other_uploads(lease.job, (assigned, lease.shard), e.digest);
    same_blob.is_none()
}

/// Records a blob that the hub or an agent has stored for a job.
///
/// A *pack* is a blob into which one of the hub's nodes has combined the small outputs of many tasks.
pub fn recorded(world: &mut World, job: JobId, e: &BlobRecorded) {
    if e.is_pack {
        return record_on_disk(world, job, e);
    }
    let Some((agent, lease)) = e.uploader else {
        return blobs::record_from_hub(world, job, e, BlobRole::Output);
    };
    // A blob that this attempt has uploaded before is not recorded again.
    if blobs::count_upload(world, e, agent, lease) {
        // The scheduler prefers agents that have a later job's inputs in their cache. It is not told of a blob that an
        // attempt uploads after its lease has ended.
        if world.has_blob_access(agent, lease) {
            world.scheduler.record_upload(agent, e.digest, e.bytes);
        }
        record_on_disk(world, job, e);
    }
}

/// Records a blob with the logs, files or values of a job's tasks.
///
/// The state only counts its bytes. The record itself goes to disk, through `retired_changes`.
fn record_on_disk(world: &mut World, job: JobId, e: &BlobRecorded) {
    let owner = world.tenants.user_of(world.jobs[job].by.key);
    world.tenants.blobs_mut().record_of_task(e.project, job, owner, e.bytes);
    let (agent, lease) = e.uploader.unzip();
    let blob = TaskBlob {
        digest: e.digest,
        bytes: e.bytes,
        job,
        recorded: world.now().index,
        is_private: false,
        // This is set for a pack too, which consists of what agents have delivered.
        is_from_agent: true,
        task: lease.map(|lease| lease.shard),
        agent: if world.jobs[job].task_verification().is_some() { agent } else { None },
    };
    world.batch.retired_changes.push(RetiredChange::AddBlob(blob));
}
