//! Planning an unfinished job again, because an upgrade has changed its kind.
//!
//! A release has one version of each built-in kind, and results of different versions must not be mixed. So the job
//! keeps its ID, its files and its place, but all of its stages are discarded. That costs its project nothing extra:
//! as with stages that were planned from wrong results, what the job has paid is refunded or counts towards the new
//! plan.
//!
//! The `cluster.upgraded` event stops all such jobs at once. A batch has room for only so many events, so each job then
//! waits for its own `job.replanned`.

use crate::adapter::Adapters;
use crate::jobs::Job;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::{enforce_shard_quota, fail};
use crate::rules::builtin::billing::refund_discarded_stages;
use crate::rules::lifecycle::jobs::funding;
use crate::rules::lifecycle::scheduling::apply::end_without_result;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use alloc::format;
use alloc::vec::Vec;
use forge_event::{Diagnostic, EffectFailure, EffectId, Failure, FailureCode, JobId, JobReplanned, RequeueReason};

/// Stops the unfinished jobs whose version of their kind this build lacks.
pub(super) fn stop_outdated_jobs(world: &mut World, adapters: &dyn Adapters) {
    let is_outdated = |job: &Job| job.adapter(adapters).version() != job.submitted.adapter_version;
    let outdated = world.jobs.iter().filter(|(_, job)| job.ended.is_none() && is_outdated(job));
    for id in Vec::from_iter(outdated.map(|(id, _)| id)) {
        world.working_on(id);
        stop(world, id);
    }
}

/// Ends a job's leases, and drops everything that its stages have computed.
fn stop(world: &mut World, id: JobId) {
    let grants = world.scheduler.leases().of_job(id).map(|(agent, grant)| (agent, grant.attempt, grant.shards.clone()));
    for (agent, attempt, shards) in Vec::from_iter(grants) {
        let end = LeaseEnd { agent, job: id, attempt, shards: &shards, freed_by: world.batch.index };
        end_without_result(world, end, RequeueReason::Cancelled, None);
    }
    let job = &world.jobs[id];
    let project = job.project();
    for (stage, _) in job.valid_stages() {
        world.aggregation.accumulators_mut().remove_stage(project, (id, stage));
    }
    world.aggregation.partial_shards_mut().remove_job(id);
    world.aggregation.chains_mut().disregard(id);
    world.verification.remove_job(id);
    world.ledger.discard_all_stages(id, job);
    world.scheduler.remove_job(id);
    world.jobs.discard_all_stages(id);
    let job = &world.jobs[id];
    if job.funding.is_some() {
        world.scheduler.add_job(id, job, world.tenants.user_of(job.by.key).unwrap_or_default());
    }
    enforce_shard_quota(world, project);
    funding::refresh(world, project);
}

/// Has the stopped jobs planned again. One whose spec this release refuses fails, with the reason.
pub fn replan(d: &mut Decider<'_>) {
    while let Some(id) = d.world.jobs.first_outdated()
        && !d.is_full()
    {
        d.working_on(id);
        let job = &d.world.jobs[id];
        let stage = job.stages.len() as u16;
        let refusal = checked_spec(job, d.adapters).err();
        d.emit(JobReplanned { job: id, adapter_version: job.adapter(d.adapters).version() });
        refund_discarded_stages(d, id);
        if let Some(refusal) = refusal {
            fail(d, id, Failure::Effect(EffectId::Plan { job: id, stage }, EffectFailure::Reported(refusal)));
        }
    }
}

/// Applies a `job.replanned` event.
pub fn replanned(world: &mut World, e: &JobReplanned, adapters: &dyn Adapters) {
    let job = &world.jobs[e.job];
    let spec = checked_spec(job, adapters).unwrap_or_else(|_| job.submitted.spec.clone());
    world.batch.record_cause(job.updated);
    world.jobs.replan(e.job, e.adapter_version, spec);
}

/// Returns a job's spec as this release would have accepted it.
fn checked_spec(job: &Job, adapters: &dyn Adapters) -> Result<Vec<u8>, Diagnostic> {
    let spec = serde_json::from_slice(&job.submitted.spec).unwrap_or_default();
    let checked = job.adapter(adapters).check_spec(&spec, job.submitted.shard_cells);
    checked.map(|checked| checked.spec).map_err(|faults| {
        let details = Vec::from_iter(faults.iter().map(|fault| format!("{}: {}", fault.pointer, fault.detail)));
        let code = faults.first().map_or(FailureCode::Internal, |fault| fault.code);
        Diagnostic { code, text: format!("this release refuses the job's spec; {:.500}", details.join("; ")) }
    })
}
