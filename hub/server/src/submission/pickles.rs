//! Keeps the function and the arguments of Python calls out of the log, so that deleting their job erases them.

use super::inputs::Validated;
use super::{Submitter, replace_spec};
use crate::records::blobs::{limit_problem, storage_problem};
use crate::storage::blobs::{BlobError, Writer};
use forge_api::Problem;
use forge_event::{BlobRecorded, Digest, JobId, ProjectId, RequestOrigin};
use forge_projections::{CommandError, Rejection};
use forge_tasks::python::{self, Source};
use serde::Deserialize;
use serde_json::{Value, json};

/// The fields of a spec that hold pickles.
#[derive(Deserialize)]
struct Pickles {
    function: Source,
    items: Source,
}

/// Moves the pickles that are inline in a validated submission into blobs. `open_job` is the job that the
/// submission adds tasks to.
///
/// # Errors
/// If the project's blob quota has no room for them, or any error from the blob store.
pub(super) async fn store(
    submitter: &Submitter<'_>,
    validated: &mut Validated,
    open_job: Option<JobId>,
) -> Result<(), Problem> {
    let fact = &mut validated.fact;
    if fact.kind != python::KIND {
        return Ok(());
    }
    let mut spec: Value = serde_json::from_slice(&fact.spec).expect("a checked spec is JSON");
    let Pickles { function, items } = Pickles::deserialize(&spec).expect("a checked spec has both pickles");
    // The two blobs are recorded at the same time, so that they can share a batch of the log.
    let (function, items) = futures::try_join!(
        blob_of(submitter, fact.project, open_job, "function", function),
        blob_of(submitter, fact.project, open_job, "items", items)
    )?;
    spec["function"] = json!(function);
    spec["items"] = json!(items);
    replace_spec(fact, validated.adapter, &spec)
}

/// Returns the blob that holds a pickle, after storing it if the pickle is inline.
async fn blob_of(
    submitter: &Submitter<'_>,
    project: ProjectId,
    open_job: Option<JobId>,
    name: &str,
    source: Source,
) -> Result<Digest, Problem> {
    let mut contents = match source {
        Source::Blob(digest) => return Ok(digest),
        Source::Inline { bytes } => bytes,
    };
    // The salt keeps anyone from checking a guess against the digest in the log. Colleagues can read the blob, so each
    // pickle has a salt of its own. Repeated calls of one function still share a blob.
    contents.extend(blake3::keyed_hash(&submitter.salt.0, &contents).as_bytes());
    let digest = Digest::of(&contents);
    // Recording a blob keeps it for one more job. If that job has it already, the blob would outlive the job.
    let is_held =
        |job| submitter.requester.hub.read(|world| world.tenants.blobs().is_referenced_by(project, &digest, job));
    if open_job.is_some_and(is_held) {
        return Ok(digest);
    }
    let bytes = contents.len() as u64;
    let name = Some(name.into());
    let blob = BlobRecorded { project, digest, bytes, name, is_implicit: true, ..BlobRecorded::default() };
    let by = Some(RequestOrigin { key: Some(submitter.requester.key), ..RequestOrigin::default() });

    let store = &submitter.requester.blobs;
    if store.has_local_copy(project, &digest) {
        match store.reuse(by, blob.clone()).await {
            // The last job that used the blob has just been deleted.
            Err(BlobError::Record(CommandError::Rejected(Rejection::NotFound(_)))) => {}
            reused => return reused.map(|_| digest).map_err(storage_problem),
        }
    }
    let mut reservation = store.reserve(project, Writer::Hub(None));
    reservation.grow_to(bytes).map_err(limit_problem)?;
    store.write(contents).await.map_err(storage_problem)?;
    store.record(by, blob).await.map_err(storage_problem)?;
    Ok(digest)
}
