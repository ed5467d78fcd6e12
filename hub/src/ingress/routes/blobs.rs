//! Which blobs a project has, and signed URLs for them.

use crate::handle::Hub;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::storage::blobs::{Grant, Operation};
use axum::body::Body;
use axum::http::{StatusCode, header};
use forge_api::blob::{self, ExistsRequest, MissingBlobs, SignRequest, SignedOperation, SignedUrl};
use forge_api::{Code, Problem};
use forge_event::{Digest, EventIndex};

/// Lists which of the given blobs the project does not have.
#[utoipa::path(post, path = "/v1/blobs/exists", operation_id = "existBlobs", tag = "blobs", request_body = ExistsRequest,
    responses((status = 200, body = MissingBlobs)), security(("key" = ["blobs"])))]
pub async fn exists(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    let digests = blob::exists(&request.json_body(body).await?)?;
    let hub = request.hub();
    request
        .respond(|world| {
            let lacks = |digest: &&Digest| {
                world.projects.blobs.get(project, digest).is_none_or(|b| b.job.is_some()) || is_lost(hub, digest)
            };
            Ok(MissingBlobs { missing: digests.iter().filter(lacks).map(Digest::to_string).collect() })
        })
        .await
}

/// Signs a URL that allows one operation on one blob.
#[utoipa::path(post, path = "/v1/blobs/sign", operation_id = "signBlob", tag = "blobs", request_body = SignRequest,
    responses((status = 200, body = SignedUrl)), security(("key" = ["blobs"])))]
pub async fn sign(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    let (digest, wanted, ttl) = blob::sign(&request.json_body(body).await?)?;
    let fresh = request.wait_for_consistency().await?;
    let hub = request.hub();
    let (index, known) = hub.read(|w| {
        let known = w.projects.blobs.get(project, &digest).filter(|b| b.job.is_none()).map(|b| b.bytes);
        (w.head.events, known)
    });
    let (operation, bytes, range) = match (wanted, known) {
        (SignedOperation::Put { bytes }, _) => (Operation::Put, bytes, None),
        (SignedOperation::Get { range }, Some(bytes)) => (Operation::Get, bytes, range),
        (SignedOperation::Get { .. }, None) => return Err(Problem::not_found(format!("blob {digest}")).into()),
    };
    if range.is_some_and(|(_, last)| last >= bytes) {
        let detail = format!("the blob ends at byte {bytes}");
        return Err(Problem::fields(vec![forge_projections::FieldFault {
            pointer: "/range".into(),
            code: "out-of-range".into(),
            detail,
            fix: Some(format!("end at byte {} at the latest", bytes.saturating_sub(1))),
        }])
        .into());
    }
    let expires = hub.clock().now().after(ttl);
    let (key, node) = (Some(request.key), hub.node());
    let grant = Grant { operation, project, bytes, range, key, job: None, expires, node };
    let query = hub.sign_blob(&grant, &digest);
    let signed = SignedUrl {
        url: format!("{}/v1/blobs/{digest}?{query}", base(&request)),
        method: grant.method().into(),
        headers: Default::default(),
        expires_at: expires.to_string(),
        exists: known.is_some() && !is_lost(hub, &digest),
    };
    Ok(fresh.mark(response::with_log_index(response::json(StatusCode::OK, &signed), EventIndex(index))))
}

/// True if no node has the blob's bytes any more. It can be uploaded again.
fn is_lost(hub: &Hub, digest: &Digest) -> bool {
    hub.blobs().is_ok_and(|folder| folder.is_lost(digest))
}

/// The URL under which the caller reached this node.
fn base(request: &ApiRequest) -> String {
    let scheme = if request.hub().serves_tls() { "https" } else { "http" };
    let named = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let advertised = || {
        let hub = request.hub();
        hub.read(|w| w.cluster.nodes.get(&hub.node()).map(|n| n.addresses.rest.clone())).unwrap_or_default()
    };
    format!("{scheme}://{}", named.map_or_else(advertised, String::from))
}

/// The digest in a path.
///
/// # Errors
/// 400 if it is none.
pub fn digest_in(path: &str) -> Result<Digest, Problem> {
    path.parse().map_err(|_| {
        let detail = "a blob is named `blake3:` and 64 lower-case hex digits";
        Problem::new(Code::InvalidRequest, detail)
    })
}
