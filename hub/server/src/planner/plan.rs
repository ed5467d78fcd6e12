//! Splits the next stage of a job into shards.

use super::effect::{Context, with_adapter};
use super::inputs::plan_tasks;
use super::lineage;
use forge_event::limits::{INLINE_BYTES_MAX, JOB_SHARDS_MAX};
use forge_event::{EffectFailure, Fact, JobId, Run, StagePlanned};
use forge_projections::adapter::Plan;

/// Plans one stage of a job, and returns the fact that records the plan.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub fn run(context: Context<'_>, job: JobId, stage: u16, try_number: u8) -> Result<Fact, EffectFailure> {
    let found = context.hub.read(|world| world.jobs.get(job).map(|job| (job.shard_count, job.submitted.clone())));
    let (first_shard, submitted) = found.ok_or(EffectFailure::JobUnreadable)?;
    let plan = with_adapter(context, job, |adapter, progress, blobs| match adapter.tasks() {
        Some(tasks) => plan_tasks(context.hub, tasks, &submitted, blobs),
        None => {
            let hints = context.hub.read(|world| world.plan_hints(&submitted, adapter));
            Ok(adapter.plan(progress, hints, blobs)?)
        }
    })?;
    let shards = shards(&plan, first_shard)?;
    if stage == 0 {
        let mut lineage = lineage::of_inputs(context.hub, &submitted)?;
        super::reuse::record(context, job, &plan, &mut lineage)?;
        super::resumption::record(context, job, &mut lineage)?;
        for fact in lineage::facts(context.hub, job, &lineage) {
            super::reuse::commit_part(context, fact.into())?;
        }
    }
    let Plan { last, body, .. } = plan;
    Ok(StagePlanned { job, stage, try_number, shards, last, plan_body: body }.into())
}

/// Returns the plan's shard range, numbered after the shards of earlier stages.
fn shards(plan: &Plan, first: u64) -> Result<Run, EffectFailure> {
    let end = first + plan.shard_count;
    if plan.shard_count == 0 || end > JOB_SHARDS_MAX {
        return Err(EffectFailure::ShardCount(end));
    }
    if plan.body.len() > INLINE_BYTES_MAX {
        return Err(EffectFailure::PlanBytes(plan.body.len() as u64));
    }
    Ok(Run { first: first as u32, last: (end - 1) as u32 })
}
