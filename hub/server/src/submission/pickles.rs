//! Keeps the function and the arguments of Python calls out of the log, so that deleting their job erases them.

use super::inputs::Validated;
use super::{Submitter, replace_spec};
use crate::records::blobs::{limit_problem, storage_problem};
use crate::storage::blobs::{BlobError, Writer};
use forge_api::Problem;
use forge_event::{BlobRecorded, Digest, RequestOrigin};
use forge_projections::{CommandError, Rejection};
use forge_tasks::python::{self, Source};
use serde::Deserialize;
use serde_json::{Value, json};

/// A pickle that has been taken out of a spec, and has yet to be stored.
#[derive(Clone)]
pub(super) struct Pickle {
    pub blob: BlobRecorded,
    pub contents: Vec<u8>,
}

/// Replaces the pickles that are inline in a validated submission with the digests of blobs, and returns those blobs.
///
/// # Errors
/// If the adapter rejects the new spec.
pub(super) fn take(submitter: &Submitter<'_>, validated: &mut Validated) -> Result<Vec<Pickle>, Problem> {
    let fact = &mut validated.fact;
    let mut pickles = Vec::new();
    if fact.kind != python::KIND {
        return Ok(pickles);
    }
    let mut spec: Value = serde_json::from_slice(&fact.spec).expect("a checked spec is JSON");
    for field in ["function", "items"] {
        let Ok(Source::Inline { bytes: mut contents }) = Source::deserialize(&spec[field]) else { continue };
        // The salt keeps anyone from checking a guess against the digest in the log. Colleagues can read the blob, so
        // each pickle has a salt of its own. Repeated calls of one function still share a blob.
        contents.extend(blake3::keyed_hash(&submitter.salt.0, &contents).as_bytes());
        let blob = BlobRecorded {
            project: fact.project,
            digest: Digest::of(&contents),
            bytes: contents.len() as u64,
            name: Some(field.into()),
            is_implicit: true,
            ..BlobRecorded::default()
        };
        spec[field] = json!(blob.digest);
        // Recording a blob keeps it for one more job, so recording it twice would keep it after this job is deleted.
        if pickles.iter().all(|other: &Pickle| other.blob.digest != blob.digest) {
            pickles.push(Pickle { blob, contents });
        }
    }
    replace_spec(fact, validated.adapter, &spec)?;
    Ok(pickles)
}

/// Stores and records pickles at the same time, so that they can share a batch of the log.
///
/// # Errors
/// If the project's blob quota has no room for them, or any error from the blob store.
pub(super) async fn store(submitter: &Submitter<'_>, pickles: Vec<Pickle>) -> Result<(), Problem> {
    futures::future::try_join_all(pickles.into_iter().map(|pickle| store_one(submitter, pickle))).await.map(drop)
}

async fn store_one(submitter: &Submitter<'_>, Pickle { blob, contents }: Pickle) -> Result<(), Problem> {
    let by = Some(RequestOrigin { key: Some(submitter.requester.key), ..RequestOrigin::default() });
    let store = &submitter.requester.blobs;
    if store.has_local_copy(blob.project, &blob.digest) {
        match store.reuse(by, blob.clone()).await {
            // The last job that used the blob has just been deleted.
            Err(BlobError::Record(CommandError::Rejected(Rejection::NotFound(_)))) => {}
            reused => return reused.map(drop).map_err(storage_problem),
        }
    }
    let mut reservation = store.reserve(blob.project, Writer::Hub(None));
    reservation.grow_to(blob.bytes).map_err(limit_problem)?;
    store.write(contents).await.map_err(storage_problem)?;
    store.record(by, blob).await.map(drop).map_err(storage_problem)
}
