//! Executes planning and reduction effects. They run outside the state machine, at least once, within the node's budget.

use super::{Planner, inputs, plan, reduce};
use crate::budget::{Class, Lane, Meter};
use crate::handle::Hub;
use crate::storage::blobs::View;
use forge_api::text;
use forge_event::*;
use forge_projections::adapter::{Adapter, Blobs, Fault, FinishedStage, JobProgress, MemoryCause};
use tokio::runtime::Handle;

/// Maximum length of a failure's message. The leader rejects a longer one, which would leave the effect running.
const DETAIL_BYTES_MAX: usize = 4096;
/// Memory per byte of a stage's accumulators. They are copied and merged, and adapters encode and decode them again.
const ACCUMULATOR_FACTOR: u64 = 8;
const ACCUMULATORS: MemoryCause = MemoryCause { pointer: "/shard_cells", fix: "use fewer, larger shards" };

/// What an effect works with.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub hub: &'a Hub,
    meter: &'a Meter,
    blobs: &'a dyn Blobs,
}

/// Runs an effect whose start has been committed and returns its outcome as a fact.
pub async fn run(planner: &Planner, project: ProjectId, effect: EffectId, try_number: u8) -> Fact {
    let failed = |code: &str, detail: &str| -> Fact {
        EffectFailed { effect, try_number, code: code.into(), detail: text::clean(detail, DETAIL_BYTES_MAX) }.into()
    };
    if let EffectId::Plan { job, stage: 0 } | EffectId::List { job } = effect
        && let Err(fault) = inputs::hold_listed(planner, project, job).await
    {
        return failed(fault.code, &fault.detail);
    }
    if let EffectId::List { job } = effect {
        return JobInputsListed { job, digests: Vec::new(), is_complete: true }.into();
    }
    let Planner { hub, blobs: store, budget } = planner.clone();
    let runtime = Handle::current();
    let work = move |meter: &Meter| {
        let view = View::new(&store, runtime.clone(), meter.stop(), project, Some(effect.job()));
        let blobs = meter.watch(&view);
        let context = Context { hub: &hub, meter, blobs: &blobs };
        match effect {
            EffectId::Plan { job, stage } => plan::run(context, job, stage, try_number),
            EffectId::Reduce { job, version } => reduce::run(context, job, version, try_number),
            EffectId::List { .. } => unreachable!("a listing has ended by now"),
            EffectId::Check { .. } => unreachable!("result checks are never due"),
        }
    };
    let (code, detail) = match budget.run(Lane { project: Some(project), class: Class::Effect }, work).await {
        Ok(Ok(fact)) => return fact,
        Ok(Err(fault)) => (fault.code, fault.detail),
        Err(error) => error.failure(if matches!(effect, EffectId::Plan { .. }) { "planning" } else { "reduction" }),
    };
    failed(code, &detail)
}

pub(super) fn fault(code: &'static str, detail: String) -> Fault {
    Fault { code, detail }
}

/// Calls `call` with a job's adapter, finished stages and blobs. All stages are finished whenever a plan or reduction is
/// due.
pub(super) fn with_adapter<R>(
    Context { hub, meter, blobs }: Context<'_>,
    job: JobId,
    call: impl FnOnce(&dyn Adapter, &JobProgress<'_>, &dyn Blobs) -> Result<R, Fault>,
) -> Result<R, Fault> {
    let known = hub.read(|w| {
        let state = w.jobs.get(job)?;
        let stages = state
            .valid_stages()
            .map(|(number, stage)| (stage.clone(), w.aggregation.accumulators().of_stage(job, number)));
        Some((state.submitted.clone(), stages.collect::<Vec<_>>()))
    });
    let (submitted, stages) = known.ok_or_else(|| fault("job-unknown", format!("job {job} not found on this node")))?;
    let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version);
    let adapter = adapter.ok_or_else(|| fault("unknown-kind", format!("unknown job kind `{}`", submitted.kind)))?;
    let stored =
        stages.iter().filter_map(|(stage, stored)| Some(stored.as_ref()?.bytes().min(stage.accumulator_bytes)));
    meter.hold(ACCUMULATOR_FACTOR * stored.sum::<u64>(), ACCUMULATORS)?;
    let mut accumulators = Vec::new();
    for (stage, accumulator) in &stages {
        let decoded = accumulator.as_ref().and_then(|stored| {
            stored.merged(|bytes| adapter.decode_accumulator(&submitted.spec, &stage.plan_body, bytes))
        });
        let unreadable = || fault("accumulator-unreadable", format!("failed to decode an accumulator of job {job}"));
        accumulators.push(decoded.ok_or_else(unreadable)?);
    }
    let stages = stages.iter().zip(&accumulators).map(|((stage, _), accumulator)| FinishedStage {
        plan: &stage.plan_body,
        shard_count: stage.shards.count(),
        accumulator: accumulator.as_ref(),
    });
    let progress = JobProgress { spec: &submitted.spec, stages: &stages.collect::<Vec<_>>() };
    call(adapter, &progress, blobs)
}
