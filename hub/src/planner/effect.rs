//! Effects: planning and reducing jobs. They run outside the state machine, at least once, and have a time limit.

use super::{plan, reduce};
use crate::handle::Hub;
use crate::node::core::Offload;
use crate::storage::blobs::View;
use forge_event::*;
use forge_projections::adapter::{Adapter, Blobs, Fault, FinishedStage, JobProgress, NoBlobs};
use std::time::Duration;
use tokio::runtime::Handle;

const EFFECT_WAIT: Duration = Duration::from_secs(600);

/// Runs an effect whose start is committed; gives its outcome as a fact.
pub async fn run(hub: &Hub, effect: EffectId, try_number: u8) -> Fact {
    let (offload, hub) = (hub.offload(), hub.clone());
    // Effects on threads of their own may wait for network operations, which run on this runtime.
    let runtime = (offload == Offload::Threads).then(Handle::current);
    let work = move || match effect {
        EffectId::Plan { job, stage } => plan::run(&hub, runtime, job, stage, try_number),
        EffectId::Reduce { job, version } => reduce::run(&hub, runtime, job, version, try_number),
    };
    let work = async move {
        match offload {
            Offload::Threads => tokio::task::spawn_blocking(work).await,
            Offload::Inline => Ok(work()),
        }
    };
    let failed =
        |code: &str, detail: &str| EffectFailed { effect, try_number, code: code.into(), detail: detail.into() }.into();
    match tokio::time::timeout(EFFECT_WAIT, work).await {
        Ok(Ok(Ok(fact))) => fact,
        Ok(Ok(Err(fault))) => failed(fault.code, &fault.detail),
        Ok(Err(_)) => {
            failed("effect-panicked", "the effect crashed because of a bug in the hub, perhaps triggered by its input")
        }
        Err(_) => failed("effect-timeout", "the effect did not end within 600 s"),
    }
}

pub(super) fn fault(code: &'static str, detail: String) -> Fault {
    Fault { code, detail }
}

/// Calls `ask` with a job's family, its finished stages and its blobs. When a plan or a reduction is due, all stages are
/// finished. Without a `runtime` there are no blobs.
pub(super) fn ask_adapter<R>(
    hub: &Hub,
    runtime: Option<Handle>,
    job: JobId,
    ask: impl FnOnce(&dyn Adapter, &JobProgress<'_>, &dyn Blobs) -> Result<R, Fault>,
) -> Result<R, Fault> {
    let known = hub.read(|w| {
        let state = w.jobs.jobs.get(&job)?;
        let stages = w.valid_stages(job).map(|(number, stage)| (stage.clone(), w.stage_accumulators(job, number)));
        Some((state.submitted.clone(), stages.collect::<Vec<_>>()))
    });
    let (submitted, stages) =
        known.ok_or_else(|| fault("job-unknown", format!("{job} is not in the state of this node")))?;
    let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version);
    let adapter = adapter.ok_or_else(|| fault("unknown-kind", format!("kind {} is not known", submitted.kind)))?;
    let mut accumulators = Vec::new();
    for (stage, accumulator) in &stages {
        let decoded = accumulator.as_ref().and_then(|stored| {
            stored.merged(|bytes| adapter.decode_accumulator(&submitted.spec, &stage.plan_body, bytes))
        });
        let unreadable = || fault("mid-state-unreadable", format!("an accumulator of {job} cannot be read"));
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
        Some(runtime) => ask(adapter, &progress, &View { hub, runtime, job }),
        None => ask(adapter, &progress, &NoBlobs),
    }
}
