//! Records that a job references its input files, so that they are not deleted. The files come from the job's manifest
//! and from its dependencies, and there can be too many to list in the `job.submitted` event.

use super::Planner;
use crate::budget::{Class, Lane, Meter};
use crate::handle::Hub;
use crate::records::job_files::{self, FinishedJob};
use crate::storage::blobs::View;
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{
    Dependency, Digest, EffectFailure, EventIndex, Fact, FailureCode, JobId, JobInputsListed, JobSubmitted, ProjectId,
};
use forge_projections::adapter::{Blobs, Fault, MemoryCause, Plan, TaskAdapter, TreeEntry};
use forge_projections::jobs::JobState;
use forge_projections::{Command, CommandError, Committed, Rejection, rules};
use forge_tasks::command::TREE_ENTRIES_MAX;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::runtime::Handle;

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The file name under which a job gets the result document of a dependency. A dependency that consists of tasks
/// provides only the tasks' output files.
const DOCUMENT_NAME: &str = "result.json";
/// Maximum number of blobs in which a Python job gets the return values of the earlier jobs that are its arguments.
/// Every assignment of a task lists these blobs, and the state has an entry for each.
const ARGUMENT_PARTS_MAX: usize = 512;
const PROVIDED: MemoryCause = MemoryCause { pointer: "/after", fix: "depend on jobs with fewer output files" };

/// Records that a job references its input files, so that they are not deleted. These are the files in the job's
/// manifest and, once its dependencies have all finished, the files that the dependencies provide. Call it before
/// planning the first stage.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub async fn hold_listed(planner: &Planner, project: ProjectId, job: JobId) -> Result<(), EffectFailure> {
    let Planner { hub, blobs: store, budget } = planner.clone();
    let found = hub.read(|world| {
        let record = world.jobs.get(job)?;
        let submitted = &record.submitted;
        let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version)?;
        // With `needs_listing`, the job is still waiting for its dependencies, so this early pass covers only its
        // manifest.
        let after = if record.needs_listing { Vec::new() } else { submitted.after.clone() };
        Some((adapter, adapter.manifest(&submitted.spec), after))
    });
    let Some((adapter, manifest, after)) = found else { return Ok(()) };
    if manifest.is_none() && after.iter().all(|dependency| dependency.folder.is_none()) {
        return Ok(());
    }

    let runtime = Handle::current();
    let reader = hub.clone();
    let list = move |meter: &Meter| -> Result<BTreeSet<Digest>, EffectFailure> {
        let view = View::new(&store, runtime.clone(), meter, project, Some(job));
        let blobs = meter.watch(&view);
        let mut digests = BTreeSet::new();
        if let Some(manifest) = &manifest {
            digests.extend(adapter.listed_inputs(manifest, &blobs)?);
        }
        // Take over only the blobs for which the state records a reference by a dependency. The outputs of a
        // dependency's tasks need no reference, because the dependency cannot be deleted before this job has ended.
        let is_held = |digest: &Digest| {
            reader.read(|world| {
                after.iter().any(|after| world.tenants.blobs().is_referenced_by(project, digest, after.job))
            })
        };
        for files in provided_files(&reader, &after, &blobs)? {
            digests.extend(files.iter().filter_map(|file| Some(file.stored()?.digest)).filter(is_held));
        }
        Ok(digests)
    };
    let id = (job, Digest::of(b"list"));
    let listed =
        budget.run_for_job(Lane { project: Some(project), user: None, class: Class::Effect }, id, list).await??;

    for digests in Vec::from_iter(listed).chunks(LISTED_INPUTS_MAX) {
        let digests: Vec<Digest> = hub.read(|world| {
            digests
                .iter()
                .copied()
                .filter(|digest| !world.tenants.blobs().is_referenced_by(project, digest, job))
                .collect()
        });
        if digests.is_empty() {
            continue;
        }
        let fact = JobInputsListed { job, digests, is_complete: false };
        // `commit` retries without limit, but the planner drops this future when the job or the term ends.
        commit(&hub, fact.into())
            .await
            .map_err(|rejection| Fault::new(FailureCode::BlobMissing, rejection.to_string()))?;
    }
    Ok(())
}

/// Proposes a fact until it is rejected, or committed and applied. Returns its index.
pub(super) async fn commit(hub: &Hub, fact: Fact) -> Result<EventIndex, Rejection> {
    loop {
        match hub.command_as_leader(Command::Fact(fact.clone())).await {
            Ok(Committed { index, .. }) => {
                // This fails only if the node is shutting down.
                let _ = hub.applied().wait_for(|applied| *applied >= index).await;
                return Ok(index);
            }
            Err(CommandError::Rejected(rejection)) => return Err(rejection),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Plans the tasks of a submission, with the files and the values that earlier jobs provide.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub fn plan_tasks(
    hub: &Hub,
    adapter: &dyn TaskAdapter,
    submitted: &JobSubmitted,
    blobs: &dyn Blobs,
) -> Result<Plan, EffectFailure> {
    let mut files = provided_files(hub, &submitted.after, blobs)?;
    let argument_jobs = adapter.argument_jobs(&submitted.spec);
    let mut spare_parts = ARGUMENT_PARTS_MAX.saturating_sub(argument_jobs.len());
    for id in argument_jobs {
        let is_valid_argument = |earlier: &FinishedJob| {
            earlier.job.state == JobState::Succeeded
                && rules::require_ordinary(id, &earlier.job, "read its values").is_ok()
                && (earlier.job.project(), &earlier.job.submitted.kind) == (submitted.project, &submitted.kind)
        };
        let detail = || format!("the argument {id} is not a Python job of this project that has succeeded");
        let argument = FinishedJob::read(hub, id)?
            .filter(is_valid_argument)
            .ok_or_else(|| Fault::new(FailureCode::UnknownJob, detail()))?;
        let parts = argument.provide_values(hub, 1 + spare_parts, blobs)?;
        spare_parts = 1 + spare_parts - parts.len();
        files.push(parts);
    }
    Ok(adapter.plan_with_files(&submitted.spec, files, blobs)?)
}

/// Returns the output files of each dependency, under its folder.
fn provided_files(hub: &Hub, after: &[Dependency], blobs: &dyn Blobs) -> Result<Vec<Vec<TreeEntry>>, EffectFailure> {
    let mut trees = Vec::new();
    let mut count = 0;
    let mut bytes = 0;
    for (id, folder) in after.iter().filter_map(|dependency| Some((dependency.job, dependency.folder.as_ref()?))) {
        let dependency = FinishedJob::read(hub, id)?.ok_or(EffectFailure::DependencyDeleted(id))?;
        let mut files = Vec::new();
        let mut add = |mut file: TreeEntry| {
            count += 1;
            if count > TREE_ENTRIES_MAX {
                return Err(EffectFailure::TooManyInputs { dependency: id, limit: TREE_ENTRIES_MAX as u64 });
            }
            if folder != "." {
                file.path = format!("{folder}/{}", file.path);
            }
            bytes += 2 * (size_of::<TreeEntry>() + file.path.len()) as u64;
            files.push(file);
            // Reserve memory in large steps, because the effect restarts whenever it outgrows its reservation.
            Ok(blobs.reserve(bytes.next_power_of_two(), PROVIDED)?)
        };
        dependency.visit_files(hub, blobs, &mut add)?;
        if !dependency.job.has_tasks()
            && let Some(result) = &dependency.job.result
        {
            // A built-in kind also provides its result document. An inline one has to be stored as a blob first.
            let (digest, bytes) = match result.document {
                Some(_) => blobs.put(&mut std::iter::once(job_files::document(result, blobs)))?,
                None => (result.digest, result.bytes),
            };
            add(TreeEntry::of_blob(DOCUMENT_NAME.into(), digest, bytes))?;
        }
        trees.push(files);
    }
    Ok(trees)
}
