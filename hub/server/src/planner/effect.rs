//! Runs *effects*: the work on a job that reads files and so cannot run inside the state machine, such as splitting the
//! job into shards or building its result document. An effect runs at least once, within the node's memory budget.

use super::{Planner, inputs, plan, reduce};
use crate::budget::{Class, Lane, Meter};
use crate::handle::Hub;
use crate::records;
use crate::storage::blobs::{BlobStore, View};
use forge_api::text;
use forge_event::{
    Digest, EffectFailed, EffectFailure, EffectId, Fact, JobId, JobInputsListed, ProjectId, Runs, limits,
};
use forge_projections::adapter::{Adapter, Blobs, FinishedStage, JobProgress, MemoryCause};
use tokio::runtime::Handle;

const REPAIR_PAUSE: std::time::Duration = std::time::Duration::from_secs(2);
/// Bytes of memory to reserve for each stored byte of a stage's accumulators (its aggregated results). The accumulators
/// are copied and merged, and the job kind's code encodes and decodes them again.
const ACCUMULATOR_FACTOR: u64 = 8;
const ACCUMULATORS: MemoryCause = MemoryCause { pointer: "/shard_cells", fix: "use fewer, larger shards" };

/// The services that the planner's work on one job can use while it plans the job or builds its result.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub effect: EffectId,
    pub hub: &'a Hub,
    pub meter: &'a Meter,
    pub blobs: &'a dyn Blobs,
    pub store: &'a BlobStore,
    pub runtime: &'a Handle,
}

/// Runs one piece of the planner's work on a job (an effect), such as planning a stage or building the result document.
/// Returns the fact that records its result or its failure.
pub async fn run(planner: &Planner, project: ProjectId, effect: EffectId, try_number: u8) -> Fact {
    let mut outcome = try_run(planner, project, effect, try_number).await;
    // The effect may have failed only because this node's records of finished jobs are damaged. The node is about to
    // repair them, so keep retrying instead of failing the job.
    while outcome.is_err() && records::are_awaiting_repair(&planner.hub) {
        tokio::time::sleep(REPAIR_PAUSE).await;
        outcome = try_run(planner, project, effect, try_number).await;
    }
    outcome.unwrap_or_else(|mut failure| {
        if let EffectFailure::Reported(reported) = &mut failure {
            // Truncate the text, because the leader would reject an overlong failure and leave the effect running.
            reported.text = text::clean(&reported.text, limits::ATTEMPT_LOG_BYTES_MAX);
        }
        EffectFailed { effect, try_number, failure }.into()
    })
}

/// Runs an effect once, within the node's memory budget. Before a job's first stage is planned, records that the job
/// references its input files, so that they are not deleted.
async fn try_run(
    planner: &Planner,
    project: ProjectId,
    effect: EffectId,
    try_number: u8,
) -> Result<Fact, EffectFailure> {
    if let EffectId::Plan { job, stage: 0 } | EffectId::List { job } = effect {
        inputs::hold_listed(planner, project, job).await?;
    }
    if let EffectId::List { job } = effect {
        return Ok(JobInputsListed { job, digests: Vec::new(), is_complete: true }.into());
    }
    let Planner { hub, blobs: store, budget } = planner.clone();
    let runtime = Handle::current();
    let work = move |meter: &Meter| {
        let view = View::new(&store, runtime.clone(), meter, project, Some(effect.job()));
        let blobs = meter.watch(&view);
        let context = Context { effect, hub: &hub, meter, blobs: &blobs, store: &store, runtime: &runtime };
        match effect {
            EffectId::Plan { job, stage } => plan::run(context, job, stage, try_number),
            EffectId::Reduce { job } => reduce::run(context, job, try_number),
            EffectId::List { .. } => unreachable!("an effect that only lists a job's inputs has returned above"),
            EffectId::Check { .. } => unreachable!("the planner never starts an effect that checks a result"),
        }
    };
    let id = (effect.job(), Digest::of(effect.to_string().as_bytes()));
    budget.run_for_job(Lane { project: Some(project), user: None, class: Class::Effect }, id, work).await?
}

/// Calls `call` with the code of a job's kind, the aggregated results of the job's stages so far, and the job's blobs.
/// Those stages have all finished, because only then is the next stage planned or the result document built.
pub(super) fn with_adapter<R>(
    Context { effect, hub, meter, blobs, .. }: Context<'_>,
    job: JobId,
    call: impl FnOnce(&dyn Adapter, &JobProgress<'_>, &dyn Blobs) -> Result<R, EffectFailure>,
) -> Result<R, EffectFailure> {
    let found = hub.read(|world| {
        // While this effect was queued, results that it reads may have been recalled, which ends the effect. The
        // `JobUnreadable` that then results is harmless, because the leader rejects the outcome of an effect that is no
        // longer running.
        let record = world.jobs.unfinished(job)?;
        if record.needs_start_of(effect) && record.running?.effect != effect {
            return None;
        }
        let mut stages = Vec::new();
        if !record.has_tasks() {
            for (number, stage) in record.valid_stages() {
                stages.push((stage.clone(), world.aggregation.accumulators().of_stage(job, number)));
            }
        }
        Some((record.submitted.clone(), stages))
    });
    let (submitted, stages) = found.ok_or(EffectFailure::JobUnreadable)?;
    let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version);
    let adapter = adapter.ok_or(EffectFailure::JobUnreadable)?;

    let stored_sizes =
        stages.iter().filter_map(|(stage, stored)| Some(stored.as_ref()?.bytes().min(stage.accumulator_bytes)));
    meter.hold(ACCUMULATOR_FACTOR * stored_sizes.sum::<u64>(), ACCUMULATORS)?;
    let mut accumulators = Vec::new();
    for (stage, accumulator) in &stages {
        let decoded = accumulator.as_ref().and_then(|stored| {
            stored.merged(|bytes| adapter.reducer()?.decode_accumulator(&submitted.spec, &stage.plan_body, bytes))
        });
        accumulators.push(decoded.ok_or(EffectFailure::JobUnreadable)?);
    }

    let finished = stages.iter().zip(&accumulators).map(|((stage, _), accumulator)| FinishedStage {
        plan: &stage.plan_body,
        shard_count: stage.shards.count(),
        accumulator: accumulator.as_ref(),
    });
    let progress = JobProgress { spec: &submitted.spec, stages: &finished.collect::<Vec<_>>() };
    call(adapter, &progress, blobs).map_err(|failure| match failure {
        // The adapter numbers the shards without those of discarded stages.
        EffectFailure::WrongOutput(suspects) => {
            let shards = stages.iter().flat_map(|(stage, _)| stage.shards.first..=stage.shards.last);
            let suspects = (0..).zip(shards).filter(|(number, _)| suspects.contains(*number));
            EffectFailure::WrongOutput(Runs::ascending(suspects.map(|(_, shard)| shard)))
        }
        other => other,
    })
}
