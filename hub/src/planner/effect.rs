//! Executes planning and reduction effects. They run outside the state machine, at least once, with a timeout.

use super::{Offload, Planner, plan, reduce};
use crate::storage::blobs::View;
use forge_event::*;
use forge_projections::adapter::{Adapter, Blobs, Fault, FinishedStage, JobProgress, NoBlobs};
use std::time::Duration;
use tokio::runtime::Handle;

const EFFECT_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs an effect whose start has been committed and returns its outcome as a fact.
pub async fn run(planner: &Planner, effect: EffectId, try_number: u8) -> Fact {
    let (offload, planner) = (planner.offload, planner.clone());
    // Effects on blocking threads use this runtime for network I/O.
    let runtime = (offload == Offload::Threads).then(Handle::current);
    let work = move || match effect {
        EffectId::Plan { job, stage } => plan::run(&planner, runtime, job, stage, try_number),
        EffectId::Reduce { job, version } => reduce::run(&planner, runtime, job, version, try_number),
    };
    let work = async move {
        match offload {
            Offload::Threads => tokio::task::spawn_blocking(work).await,
            Offload::Inline => Ok(work()),
        }
    };
    let failed =
        |code: &str, detail: &str| EffectFailed { effect, try_number, code: code.into(), detail: detail.into() }.into();
    match tokio::time::timeout(EFFECT_TIMEOUT, work).await {
        Ok(Ok(Ok(fact))) => fact,
        Ok(Ok(Err(fault))) => failed(fault.code, &fault.detail),
        Ok(Err(_)) => failed("effect-panicked", "internal error in the hub, possibly triggered by the job's input"),
        Err(_) => failed("effect-timeout", "planning or reduction timed out after 600 s"),
    }
}

pub(super) fn fault(code: &'static str, detail: String) -> Fault {
    Fault { code, detail }
}

/// Calls `call` with a job's adapter, finished stages and blobs. All stages are finished whenever a plan or reduction is
/// due. Blobs are unavailable without a `runtime`.
pub(super) fn with_adapter<R>(
    Planner { hub, blobs, .. }: &Planner,
    runtime: Option<Handle>,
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
    let job = Some((submitted.project, job));
    match runtime {
        Some(runtime) => call(adapter, &progress, &View { store: blobs, runtime, job }),
        None => call(adapter, &progress, &NoBlobs),
    }
}
