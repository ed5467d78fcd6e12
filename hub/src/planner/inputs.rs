//! Has a job hold the files that its manifest lists. There can be too many for `job.submitted`.

use super::Planner;
use crate::budget::{Class, Lane, Meter};
use crate::storage::blobs::View;
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::*;
use forge_projections::adapter::Fault;
use forge_projections::{Command, CommandError};
use std::time::Duration;
use tokio::runtime::Handle;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Records the files in the manifest of a job, if it has one. Call it before planning the first stage.
///
/// # Errors
/// A fault that becomes the job's `error`.
pub async fn hold_listed(planner: &Planner, project: ProjectId, job: JobId) -> Result<(), Fault> {
    let Planner { hub, blobs: store, budget } = planner.clone();
    let manifest = hub.read(|world| {
        let submitted = &world.jobs.get(job)?.submitted;
        let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version)?;
        Some((adapter, adapter.manifest(&submitted.spec)?))
    });
    let Some((adapter, manifest)) = manifest else { return Ok(()) };
    let runtime = Handle::current();
    let list = move |meter: &Meter| {
        let view = View::new(&store, runtime.clone(), meter.stop(), project, Some(job));
        adapter.listed_inputs(&manifest, &meter.watch(&view))
    };
    let listed = budget.run(Lane { project: Some(project), class: Class::Effect }, list).await.map_err(|error| {
        let (code, detail) = error.failure("reading the manifest");
        Fault { code, detail }
    })??;
    for digests in listed.chunks(LISTED_INPUTS_MAX) {
        let fact = JobInputsListed { job, digests: digests.to_vec() };
        // The planner drops this future when the job or the term ends.
        while let Err(error) = hub.command_as_leader(Command::Fact(fact.clone().into())).await {
            if let CommandError::Rejected(rejection) = error {
                return Err(Fault::new("blob-missing", format!("a file in the manifest is missing: {rejection}")));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}
