//! Jobs with tasks in random histories, and at scale. The harness checks their rows after every batch.

use crate::harness::{Hub, fake};
use forge_event::*;
use forge_projections::adapter::TaskVerdict;

/// Turns a submission into one with tasks, whose options follow from the bits of `options`.
pub fn convert(job: &mut JobSubmitted, shards: u64, options: u8) {
    let bit = |number: u8| options >> number & 1 == 1;
    job.spec = fake::task_spec(shards, |name| match name {
        "limit" => Some(2),
        "retries" => bit(0).then_some(2),
        "max_failures" => (bit(1) && bit(2)).then_some(2),
        "max_mem_gib" => bit(3).then_some(16),
        "deterministic" => bit(4).then_some(1),
        _ => None,
    });
    (job.adapter_version, job.verify) = (fake::TASKS.version, None);
    job.requirements = Requirements { mem_bytes_min: 2 << 30, ..Requirements::default() };
}

/// Returns a task's result, which has any verdict.
pub fn result(byte: u8) -> Vec<u8> {
    let verdicts = [TaskVerdict::Succeeded, TaskVerdict::Failed, TaskVerdict::Succeeded, TaskVerdict::OutOfMemory];
    fake::task_result(verdicts[usize::from(byte / 8) % verdicts.len()], u32::from(byte) * 10)
}

/// Returns the request to retry the failed tasks of a job, if it has any and has settled.
pub fn retry(hub: &Hub, id: JobId) -> Option<Fact> {
    let job = hub.leader.jobs.get(id).filter(|job| job.tasks.is_some() && job.shard_count > 0)?;
    let pending = hub.rows.pending(id, job.shard_count);
    let is_possible = hub.leader.jobs.is_settled(id) && !pending.is_empty();
    let reuses = Some(Reuse { job: id, pending, as_of: EventIndex(hub.leader.head.events) });
    is_possible.then(|| hub.api_fact(JobSubmitted { reuses, ..(*job.submitted).clone() }))
}
