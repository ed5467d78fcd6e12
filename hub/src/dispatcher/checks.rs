//! Runs the checks that read a result's blobs within the node's budget, and fails the jobs whose checks crash it.

use super::Dispatcher;
use crate::budget::{Class, Lane, Meter, WorkError};
use crate::handle::Hub;
use crate::storage::blobs::Owner;
use crate::storage::blobs::View;
use forge_event::*;
use forge_projections::adapter::{Blobs, Fault};
use forge_projections::{Command, CommandError};
use std::sync::Arc;
use std::time::Duration;

/// Delay between attempts to fail a job after a crash.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a check waits for the nodes that have its blobs, before the shard has to be computed again.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `check` on the result with this digest, and returns the bits of the checks that failed.
///
/// # Errors
/// If the checks could not run. This says nothing about whether the result is correct.
pub async fn run(
    dispatcher: &Arc<Dispatcher>,
    (project, job): (ProjectId, JobId),
    result: Digest,
    check: impl Fn(&dyn Blobs) -> Result<u32, Fault> + Send + Sync + 'static,
) -> Result<u32, Fault> {
    let Dispatcher { hub, budget, crashes, .. } = &**dispatcher;
    let id = (job, result);
    if crashes.is_guilty(id) {
        fail_job(hub, job).await;
        return Err(Fault::new(FailureCode::EffectCrashed, ""));
    }
    let shared = dispatcher.clone();
    let runtime = tokio::runtime::Handle::current();
    let work = move |meter: &Meter| {
        let _running = shared.crashes.mark(id);
        let mut view = View::new(&shared.blobs, runtime.clone(), meter.stop(), project, None);
        view.retry_for = STORAGE_TIMEOUT;
        view.owner = Owner::Job(project, job);
        check(&meter.watch(&view))
    };
    let checked = async {
        let _turn = crashes.take_turn(id).await;
        budget.run(Lane { project: Some(project), class: Class::Check }, work).await
    };
    let outcome = tokio::select! { biased;
        outcome = checked => outcome,
        () = hub.eventually(|world| world.jobs.open(job).is_none()) => {
            return Err(Fault::new(FailureCode::JobEnded, "the job has ended"));
        }
    };
    crashes.clear(id);
    let (code, detail) = match outcome {
        Ok(Ok(bits)) => return Ok(bits),
        Ok(Err(fault)) => (fault.code, fault.detail),
        // This becomes the attempt's log, so it has only the measurements.
        Err(WorkError::TooLarge { bytes, bytes_max, cause }) => (
            FailureCode::HubMemoryExceeded,
            format!("{}: {} MiB > {} MiB", cause.pointer, bytes.div_ceil(1 << 20), bytes_max >> 20),
        ),
        Err(WorkError::TimedOut) => (FailureCode::EffectTimeout, String::new()),
        Err(WorkError::Panicked) => (FailureCode::EffectPanicked, String::new()),
        Err(WorkError::QueueFull) => (FailureCode::Overloaded, String::new()),
    };
    tracing::warn!(%job, %code, detail, "failed to validate result");
    Err(Fault::new(code, detail))
}

/// Fails a job whose check is guilty, and returns whether it has certainly ended.
async fn fail_job(hub: &Hub, job: JobId) -> bool {
    let failed = EffectFailed { effect: EffectId::Check { job }, try_number: 1, failure: EffectFailure::Crashed };
    matches!(hub.command(Command::Fact(failed.into())).await, Ok(_) | Err(CommandError::Rejected(_)))
}

/// Fails the jobs whose checks have crashed this node too often, before their agents carry the results to other nodes.
pub async fn report_crashes(hub: &Hub, crashes: &super::CheckCrashes) {
    for check @ (job, _) in crashes.suspects() {
        if crashes.is_guilty(check) {
            tracing::error!(%job, "this node died twice while checking the same result; failing its job");
            while !fail_job(hub, job).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            crashes.clear(check);
        } else if hub.read(|world| world.jobs.has_ended(job)) {
            crashes.clear(check);
        }
    }
}
