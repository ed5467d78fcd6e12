//! Runs the checks that read a result's blobs, within the node's limits on memory and time. Also fails any job whose
//! work keeps crashing the node.

use super::Dispatcher;
use crate::budget::{Class, Crashes, Lane, Meter, WorkError};
use crate::handle::Hub;
use crate::storage::blobs::Owner;
use crate::storage::blobs::View;
use forge_event::{Digest, EffectFailed, EffectFailure, EffectId, FailureCode, JobId, ProjectId};
use forge_projections::Command;
use forge_projections::adapter::{Blobs, Fault};
use std::sync::Arc;
use std::time::Duration;

/// Delay between attempts to fail a job after a crash.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs `check` on the result with this digest and the blobs of `owner`, and returns the bits of the checks that failed.
///
/// # Errors
/// If the checks could not run. This says nothing about whether the result is correct.
pub async fn run(
    dispatcher: &Arc<Dispatcher>,
    (project, job): (ProjectId, JobId),
    owner: Owner,
    result_digest: Digest,
    check: impl Fn(&dyn Blobs) -> Result<u32, Fault> + Send + Sync + 'static,
) -> Result<u32, Fault> {
    let Dispatcher { hub, budget, .. } = &**dispatcher;
    let work_id = (job, result_digest);

    let owned_dispatcher = dispatcher.clone();
    let runtime = tokio::runtime::Handle::current();
    let work = move |meter: &Meter| {
        let mut view = View::new(&owned_dispatcher.blobs, runtime.clone(), meter, project, None);

        view.owner = owner;
        check(&meter.watch(&view))
    };
    let user = hub.read(|world| world.tenants.user_of(world.jobs.unfinished(job)?.by.key));
    let checking = budget.run_for_job(Lane { project: Some(project), user, class: Class::Check }, work_id, work);
    let outcome = tokio::select! { biased;
        outcome = checking => outcome,
        () = hub.eventually(|world| world.jobs.unfinished(job).is_none()) => {
            return Err(Fault::new(FailureCode::JobEnded, "the job has ended"));
        }
    };
    let (code, detail) = match outcome {
        Ok(Ok(bits)) => return Ok(bits),
        Ok(Err(fault)) => (fault.code, fault.detail),
        // This text is stored as the attempt's log. It has only the field and the two sizes, because explanations and
        // remedies are added when a failure is shown.
        Err(WorkError::TooLarge { bytes, bytes_max, cause }) => (
            FailureCode::HubMemoryExceeded,
            format!("{}: {} MiB > {} MiB", cause.pointer, bytes.div_ceil(1 << 20), bytes_max >> 20),
        ),
        Err(WorkError::TimedOut) => (FailureCode::EffectTimeout, String::new()),
        Err(WorkError::Panicked) => (FailureCode::EffectPanicked, String::new()),
        Err(WorkError::Crashed) => (FailureCode::EffectCrashed, String::new()),
        Err(WorkError::QueueFull | WorkError::Interrupted(_)) => (FailureCode::Overloaded, String::new()),
    };
    tracing::warn!(%job, %code, detail, "failed to validate result: the hub could not complete its checks");
    Err(Fault::new(code, detail))
}

/// Fails a job whose work keeps crashing this node, and returns whether the job has certainly ended.
async fn fail_job(hub: &Hub, job: JobId) -> bool {
    if hub.barrier().await.is_err() {
        return false;
    }
    let Some(running) = hub.read(|world| Some(world.jobs.unfinished(job)?.running)) else { return true };
    // Report the crash as a failure of the job's running effect or, if there is none, of the check of a result.
    let (effect, try_number) =
        running.map_or((EffectId::Check { job }, 1), |running| (running.effect, running.try_number));
    let failed = EffectFailed { effect, try_number, failure: EffectFailure::Crashed };
    hub.command(Command::Fact(failed.into())).await.is_ok()
}

/// Fails the jobs whose work has crashed this node too often, before it crashes other nodes.
pub async fn report_crashes(hub: &Hub, crashes: &Crashes) {
    for work @ (job, _) in crashes.suspects() {
        if crashes.is_crash_cause(work) {
            tracing::error!(%job, "this node died repeatedly during the same work for this job; failing the job to \
                prevent further crashes");
            while !fail_job(hub, job).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            crashes.clear(work);
        } else if hub.read(|world| world.jobs.has_ended(job)) {
            crashes.clear(work);
        }
    }
}
