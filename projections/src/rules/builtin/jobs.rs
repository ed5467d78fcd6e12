//! What planning and finishing mean for a job of a built-in kind.

use crate::adapter::{Adapters, Inputs, TaskNeeds};
use crate::jobs::{Job, JobState};
use crate::rules::base::blobs;
use crate::tenants::{BlobRole, Outputs};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{BlobRecorded, JobId};

/// Estimates what an agent has to download for one shard of a job.
///
/// A shard typically reads only one of the job's input blobs, so their mean size serves as the estimate.
pub fn shard_needs(world: &World, job: &Job) -> TaskNeeds {
    let inputs = &job.submitted.inputs;
    let blobs = inputs.iter().filter_map(|digest| world.tenants.blobs().get(job.project(), digest));
    let mean_bytes = blobs.map(|blob| blob.bytes).sum::<u64>().checked_div(inputs.len() as u64);
    let typical_input = mean_bytes.map(|bytes| (crate::digest::digest_of(inputs), bytes));
    TaskNeeds { inputs: Inputs::new(typical_input, Vec::new()), ..TaskNeeds::default() }
}

/// Returns whether a job of a built-in kind has to wait while its project's blob quota is used up.
///
/// Only a job that uses blobs and was submitted while the quota was full waits. A job that has started is never
/// stopped, because it frees its intermediate files only by ending.
pub fn waits_for_blob_quota(world: &World, id: JobId, adapters: &dyn Adapters) -> bool {
    let job = &world.jobs[id];
    let is_unstarted = job.blob_quota.is_awaited || id == JobId::from_event(world.batch.index);
    is_unstarted && job.stages.last().is_none_or(|stage| job.uses_blobs(stage, job.adapter(adapters)))
}

/// Frees the accumulators and checkpoints of a job that has just finished, and its files unless it has succeeded.
pub fn finished(world: &mut World, id: JobId) {
    let job = &world.jobs[id];
    for (stage, _) in job.valid_stages() {
        world.aggregation.accumulators_mut().remove_stage(job.project(), (id, stage));
    }
    world.aggregation.partial_shards_mut().remove_job(id);
    let outputs = if job.state == JobState::Succeeded { Outputs::Keep } else { Outputs::Release };
    world.tenants.blobs_mut().finish_job(job.project(), id, outputs, world.at);
}

/// Records a blob that the hub or an agent has stored for a job. The blob counts as one of the job's output files only
/// if the hub has stored it and given it a name.
pub fn blob_recorded(world: &mut World, job: JobId, e: &BlobRecorded) {
    // Only an agent's blob has an uploader, so this branch is for the hub's.
    let Some((agent, lease)) = e.uploader else {
        let role = if e.name.is_some() { BlobRole::Output } else { BlobRole::Other };
        return blobs::record_from_hub(world, job, e, role);
    };
    // An agent's blob is recorded twice: here against the upload limit of its attempt, and below as a blob of the
    // project.
    blobs::count_upload(world, e, agent, lease);
    let owner = world.tenants.user_of(world.jobs[job].by.key);
    let now = world.now();
    world.tenants.blobs_mut().record(e, owner, BlobRole::Other, now);
}

/// Estimates how long one of a job's shards takes, from the speed of an agent that is running one if there is any.
pub fn typical_shard_ms(world: &World, id: JobId) -> u64 {
    let job = &world.jobs[id];
    let shard_ns = match world.scheduler.leases().of_job(id).next() {
        Some((agent, _)) => world.scheduler.expected_ns(job, agent, job.shard_cost_ns()),
        None => job.shard_cost_ns(),
    };
    shard_ns / 1_000_000
}
