//! Listing, looking up and deleting blobs, and signed URLs.

use crate::bodies;
use crate::ingress::blob_request::digest_in;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::storage::blobs::{Grant, Holder, Operation};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::blob::{self, Blob, ExistsRequest, MissingBlobs, SignRequest, SignedOperation, SignedUrl};
use forge_api::page::{Page, PageParams};
use forge_event::{BlobDeleted, BlobsClaimed, Digest, EventIndex, JobId, ProjectId, RequestOrigin};
use forge_projections::World;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Lists the project's uploads and the outputs of its jobs, newest first.
///
/// Each blob comes with its size and, if it has one, its file name. The outputs of tasks are listed with their tasks
/// instead.
#[utoipa::path(get, path = "/v1/blobs", operation_id = "listBlobs", tag = "blobs",
    params(("job" = Option<String>, Query, description = "Only blobs that this job references"),
        ("unused" = Option<bool>, Query, description = "Only blobs that no job references, or with `false` only those that a job does"),
        PageParams),
    responses((status = 200, body = Page<Blob>)), security(("key" = ["use-blobs"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let project = request.project()?;
    let paging = PageRequest::parse(&request, &["job", "unused"], Direction::Descending)?;
    let job = request.parse_parameter("job", str::parse::<JobId>)?;
    let wants_unused = request.parse_parameter("unused", str::parse::<bool>)?;
    // Search a pinned copy of the state, so that a long scan does not keep new events from being applied.
    request.view().await?.fixed().respond(|world| {
        let blobs = world.tenants.blobs();
        let digests: Box<dyn Iterator<Item = Digest>> = if let Some(job) = job {
            in_page_order(
                blobs.referenced_by(project, job).into_iter().map(|(digest, _)| digest),
                &paging,
                project,
                world,
            )
        } else if wants_unused == Some(true) {
            in_page_order(blobs.unused(project).map(|(_, digest)| digest), &paging, project, world)
        } else if paging.descending {
            Box::new(blobs.of_project_before(project, EventIndex(paging.after.unwrap_or(u64::MAX))))
        } else {
            Box::new(blobs.of_project_from(project, EventIndex(paging.after.unwrap_or(0).saturating_add(1))))
        };
        let found = digests
            .filter(|digest| {
                wants_unused
                    .is_none_or(|wants_unused| wants_unused == blobs.referrers(project, digest).next().is_none())
            })
            .filter_map(|digest| {
                Some((blobs.get(project, &digest)?.recorded.0, bodies::blob(project, &digest, world)?))
            });
        Ok(paging.page_of(found, world.head.events))
    })
}

/// Sorts some of a project's blobs into the order of the list, and drops those of earlier pages.
fn in_page_order(
    digests: impl Iterator<Item = Digest>,
    paging: &PageRequest,
    project: ProjectId,
    world: &World,
) -> Box<dyn Iterator<Item = Digest>> {
    let mut by_index = BTreeMap::new();
    for digest in digests {
        if let Some(blob) = world.tenants.blobs().get(project, &digest)
            && paging.includes(blob.recorded.0)
        {
            by_index.insert(blob.recorded, digest);
        }
    }
    paging.in_order(by_index.into_values())
}

/// Deletes an uploaded blob.
///
/// Fails with `invalid_transition` while an unfinished job uses the blob. It also fails if the blob belongs to a job,
/// either as an output or as an implicit upload, which is an upload that is deleted together with the last job that
/// uses it.
#[utoipa::path(delete, path = "/v1/blobs/{digest}", operation_id = "deleteBlob", tag = "blobs",
    params(("digest" = String, Path)), responses((status = 204, description = "The blob was deleted")),
    security(("key" = ["delete-blobs"])))]
pub async fn delete(request: ApiRequest, Path(digest): Path<String>) -> ApiResult {
    let fact = BlobDeleted { project: request.project()?, digest: digest_in(&digest)? };
    let committed = request.commit(&Value::Null, fact).await?;
    Ok(response::no_content(committed.index, committed.replayed))
}

/// Returns which of the given blobs the project does not have.
///
/// Use it to upload only the files that are new. With `claim`, the blobs that the project does have are kept for your
/// next job, even if the jobs that currently use them are deleted meanwhile.
#[utoipa::path(post, path = "/v1/blobs/exists", operation_id = "findMissingBlobs", tag = "blobs", request_body = ExistsRequest,
    responses((status = 200, body = MissingBlobs)), security(("key" = ["use-blobs"])))]
pub async fn exists(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    let body = request.json_body(body).await?;
    let ExistsRequest { digests, claim } = blob::exists(&body)?;
    // With `claim`, the blobs that exist are protected from deletion, so that the client can skip uploading them. A
    // blob that appears after that step has no such protection, so it is reported as missing.
    let pinned = if claim == Some(true) { Some(pin_existing(&request, &body, &digests).await?) } else { None };
    request
        .respond(|world| {
            let lacks = |digest: &&Digest| {
                let is_unpinned = pinned.as_ref().is_some_and(|pinned| !pinned.contains(digest));
                is_unpinned || world.tenants.blobs().visible(project, digest).is_none() || is_lost(&request, digest)
            };
            Ok(MissingBlobs { missing: digests.iter().filter(lacks).map(Digest::to_string).collect() })
        })
        .await
}

/// Pins each of the blobs that the project already has, which delays their deletion, and returns the pinned ones.
async fn pin_existing(request: &ApiRequest, body: &Value, digests: &[Digest]) -> Result<BTreeSet<Digest>, ApiError> {
    let project = request.project()?;
    request.wait_for_consistency().await?;
    let mut existing = BTreeSet::from_iter(digests.iter().copied().filter(|digest| !is_lost(request, digest)));
    request.hub().read(|world| existing.retain(|digest| world.tenants.blobs().visible(project, digest).is_some()));
    if !existing.is_empty() {
        // Pinning a blob twice only keeps the blob for longer, so this commit needs no idempotency key.
        let origin = RequestOrigin { idempotency: None, ..request.origin(body)? };
        request.commit_as(origin, BlobsClaimed { project, digests: existing.iter().copied().collect() }).await?;
    }
    Ok(existing)
}

/// Creates a signed URL for one operation on one blob.
///
/// Whoever has the URL can download or upload that blob until the URL expires, without an API key. Use it for a link in
/// a web page, or to let another service deliver a file.
#[utoipa::path(post, path = "/v1/blobs/sign", operation_id = "signBlob", tag = "blobs", request_body = SignRequest,
    responses((status = 200, body = SignedUrl)), security(("key" = ["use-blobs"])))]
pub async fn sign(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    let (digest, wanted, ttl) = blob::sign(&request.json_body(body).await?)?;
    let view = request.wait_for_consistency().await?;
    let hub = request.hub();
    let (index, stored_bytes) = hub.read(|world| {
        let stored_bytes = world.tenants.blobs().visible(project, &digest).map(|b| b.bytes);
        (world.head.events, stored_bytes)
    });
    let (operation, bytes, range) = match (wanted, stored_bytes) {
        (SignedOperation::Put { bytes }, _) => (Operation::Put, bytes, None),
        (SignedOperation::Get { range }, Some(bytes)) => (Operation::Get, bytes, range),
        (SignedOperation::Get { .. }, None) => return Err(Problem::not_found(format!("blob {digest}")).into()),
    };
    if range.is_some_and(|(_, last)| last >= bytes) {
        let detail = format!("the range exceeds the blob's size of {bytes} bytes");
        return Err(Problem::fields(vec![forge_projections::FieldFault {
            pointer: "/range".into(),
            code: "out_of_range".into(),
            detail,
            fix: Some(format!("end the range at or before byte {}", bytes.saturating_sub(1))),
        }])
        .into());
    }
    let expires = hub.clock().now().after(ttl);
    let holder = Holder::Client { key: request.key, expires };
    let grant = Grant { operation, project, bytes, range, holder, node: hub.node() };
    let query = request.rest.blobs.sign(&grant, &digest);
    let signed = SignedUrl {
        url: format!("{}/v1/blobs/{digest}?{query}", base(&request)),
        method: grant.method().into(),
        headers: Default::default(),
        expires_at: expires.to_string(),
        exists: stored_bytes.is_some() && !is_lost(&request, &digest),
    };
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &signed), EventIndex(index))))
}

/// Whether every copy of the blob is lost, in which case it can be uploaded again.
fn is_lost(request: &ApiRequest, digest: &Digest) -> bool {
    request.rest.blobs.dir().is_ok_and(|dir| dir.is_lost(digest))
}

/// Returns the base URL that the caller used to reach this node.
fn base(request: &ApiRequest) -> String {
    if let Some(origin) = &request.reached_at {
        return origin.to_string();
    }
    let scheme = if request.rest.serves_tls { "https" } else { "http" };
    let hub = request.hub();
    let advertised = hub.read(|world| world.cluster.node(hub.node()).map(|n| n.addresses.rest.clone()));
    format!("{scheme}://{}", advertised.unwrap_or_default())
}
