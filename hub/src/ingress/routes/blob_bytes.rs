//! Upload and download of a blob's bytes: streamed, hashed on the way, resumable, by range.

use super::blobs::digest_in;
use crate::handle::Hub;
use crate::ingress::middleware::Caller;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use crate::storage::blobs::{self, BLOB_BYTES_MAX, BlobError, Folder, Grant, Operation, StoreError, UploadError};
use axum::body::Body;
use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use forge_api::blob::StoredBlob;
use forge_api::{Code, Problem};
use forge_event::*;
use forge_log::is_shortage;
use forge_projections::World;
use forge_projections::projects::Project;
use futures::{Stream, StreamExt};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
/// RFC 9530: digests of this response's bytes, and of the whole blob.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("content-digest");
const REPR_DIGEST: HeaderName = HeaderName::from_static("repr-digest");
/// `1`: the client accepts a redirect to the object store.
const DIRECT: HeaderName = HeaderName::from_static("forge-direct");
/// Lifetime of such a redirect. It is short because the store does not learn when the API key is revoked.
const DIRECT_TTL: Duration = Duration::from_secs(60);
/// An upload is interrupted after this time without data. It can be resumed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// A request for a blob, authorised by an API key or a signed URL.
pub struct BlobRequest {
    hub: Hub,
    method: Method,
    headers: HeaderMap,
    project: ProjectId,
    origin: Option<RequestOrigin>,
    /// What the signed URL allows.
    grant: Option<Grant>,
}

impl FromRequestParts<RestState> for BlobRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, rest: &RestState) -> Result<BlobRequest, ApiError> {
        let hub = rest.hub.clone();
        let query = parts.uri.query().unwrap_or_default().to_string();
        let (method, headers) = (parts.method.clone(), parts.headers.clone());
        if query.contains("sig=") {
            let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
            let digest = digest_in(name)?;
            let granted = hub.verify_signed_query(&query, method.as_str(), &digest);
            let grant = granted.map_err(|bad| Problem::new(Code::BadSignature, bad))?;
            if let Some(caller) = parts.extensions.get::<Caller>() {
                caller.set_signed_url();
            }
            let origin = grant.key.map(|key| RequestOrigin { key: Some(key), idempotency: None, request: None });
            return Ok(BlobRequest { hub, method, headers, project: grant.project, origin, grant: Some(grant) });
        }
        let request = ApiRequest::from_request_parts(parts, rest).await?;
        let project = request.project()?;
        let origin = Some(RequestOrigin { key: Some(request.key), idempotency: None, request: None });
        Ok(BlobRequest { hub, method, headers, project, origin, grant: None })
    }
}

impl BlobRequest {
    /// The blob's length, if this node knows that the caller's project has it.
    fn known_length(&self, digest: &Digest) -> Option<u64> {
        let job = self.grant.as_ref().and_then(|grant| grant.job);
        let known = self.hub.read(|w| w.projects.blobs.get(self.project, digest).copied());
        // Intermediate blobs of a job are visible to its agents only.
        known.filter(|blob| blob.job.is_none() || blob.job == job).map(|blob| blob.bytes)
    }

    /// The blob's length; `None` if the caller's project does not have it.
    async fn length(&self, digest: &Digest) -> Result<Option<u64>, ApiError> {
        if let Some(bytes) = self.known_length(digest) {
            return Ok(Some(bytes));
        }
        self.hub.barrier().await?;
        Ok(self.known_length(digest))
    }

    /// Partial uploads are kept per owner.
    fn owner(&self) -> String {
        self.project.to_string()
    }

    /// True for a signed URL, which allows the upload of one blob of a given length.
    fn is_signed_put(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.operation == Operation::Put)
    }

    /// True for a signed URL with which an agent uploads what its shards produce.
    fn is_from_agent(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.operation == Operation::Keep)
    }

    fn accepts_redirect(&self) -> bool {
        self.method == Method::GET && self.headers.get(&DIRECT).is_some_and(|value| value == "1")
    }

    fn byte_count(&self, name: HeaderName) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.headers.get(&name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        Ok(Some(number.ok_or_else(|| Problem::bad_parameter(name.as_str(), "it is a number of bytes"))?))
    }
}

fn blob_error(error: BlobError) -> ApiError {
    match error {
        BlobError::Missing { digest, silent: 0 } => {
            Problem::not_found(format!("copy of blob {digest} on any node")).into()
        }
        BlobError::Missing { .. } => Problem::new(Code::BlobStoreUnavailable, error.to_string()).into(),
        BlobError::NoMajority => Problem::new(Code::NoLeader, BlobError::NoMajority.to_string()).into(),
        BlobError::Record(error) => ApiError::from(error),
        BlobError::NoFolder => Problem::new(Code::NotSupported, "this node keeps no blobs").into(),
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) if is_shortage(&error) => {
            tracing::warn!(%error, "no descriptor or memory for a blob");
            Problem::new(Code::Overloaded, "the node has as many files open as it may; try again").into()
        }
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) => {
            tracing::error!(%error, "the disk of the blobs");
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            let code = if is_full { Code::StorageDegraded } else { Code::Internal };
            Problem::new(code, format!("the node's disk did not take or give the blob: {error}")).into()
        }
        BlobError::Store(error) => {
            let why = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            tracing::error!(%error, why, "the object store of the blobs");
            Problem::new(Code::BlobStoreUnavailable, error.to_string()).into()
        }
    }
}

/// Uploads a blob. `Upload-Offset` resumes an interrupted upload. If the project has the blob already, the body is not read.
#[utoipa::path(put, path = "/v1/blobs/{digest}", operation_id = "putBlob", tag = "blobs",
    params(("digest" = String, Path), ("Upload-Offset" = Option<u64>, Header)),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project has it already", body = StoredBlob), (status = 201, body = StoredBlob)),
    security(("key" = ["blobs"])))]
pub async fn put(request: BlobRequest, Path(digest): Path<String>, body: Body) -> ApiResult {
    let digest = digest_in(&digest)?;
    let from = request.byte_count(UPLOAD_OFFSET)?.unwrap_or(0);
    let length = request.byte_count(header::CONTENT_LENGTH)?;
    let folder = request.hub.blobs().map_err(blob_error)?.clone();
    let recorded = request.length(&digest).await?;
    // An agent sends a blob of its job even if another agent did: then its result is a check, and it must not learn that.
    if let Some(bytes) = recorded.filter(|_| !request.is_from_agent() && !folder.is_lost(&digest)) {
        match request.hub.check_blob_readable(digest).await {
            // The log names the blob but its bytes are lost: accept them again.
            Err(BlobError::Missing { .. }) => {}
            other => return other.map(|()| stored(&request, StatusCode::OK, digest, bytes)).map_err(blob_error),
        }
    }
    check_offset(&request, &folder, &digest, from)?;
    check_length(&request, from, length, recorded.is_some())?;
    check_upload_count(&request, &folder)?;
    let bytes = receive(&request, &folder, (digest, recorded), from, body).await?;
    let job = request.grant.as_ref().and_then(|grant| grant.job);
    let blob = BlobRecorded { project: request.project, digest, bytes, job };
    let origin = request.origin.filter(|_| job.is_none());
    request.hub.record_blob(origin, blob).await.map_err(blob_error)?;
    Ok(stored(&request, StatusCode::CREATED, digest, bytes))
}

/// Uploads a blob whose digest the client does not know. It cannot be resumed.
#[utoipa::path(post, path = "/v1/blobs", operation_id = "createBlob", tag = "blobs",
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project has it already", body = StoredBlob), (status = 201, body = StoredBlob)),
    security(("key" = ["blobs"])))]
pub async fn create(request: BlobRequest, body: Body) -> ApiResult {
    let folder = request.hub.blobs().map_err(blob_error)?.clone();
    check_length(&request, 0, request.byte_count(header::CONTENT_LENGTH)?, false)?;
    check_upload_count(&request, &folder)?;
    let name = Digest(request.hub.clock().random());
    let mut length = 0;
    let most = most_bytes(&request);
    let parts = limited_parts(body, &mut length, most);
    let received = blobs::receive_unnamed(&folder, &request.owner(), name, parts).await;
    let (digest, bytes) = received.map_err(|error| match error {
        UploadError::Io(error) => blob_error(error.into()),
        _ if length > most => Problem::new(Code::PayloadTooLarge, format!("more than {most} bytes")).into(),
        _ => Problem::new(Code::InvalidRequest, "the body was cut; nothing was kept of it").into(),
    })?;
    let is_known = request.length(&digest).await?.is_some();
    let blob = BlobRecorded { project: request.project, digest, bytes, job: None };
    request.hub.record_blob(request.origin, blob).await.map_err(blob_error)?;
    Ok(stored(&request, if is_known { StatusCode::OK } else { StatusCode::CREATED }, digest, bytes))
}

/// # Errors
/// 429 while the project has as many uploads on this node as it may.
fn check_upload_count(request: &BlobRequest, folder: &Folder) -> Result<(), ApiError> {
    let most = request.hub.read(|w| w.projects.projects.get(&request.project).map_or(0, Project::uploads_max));
    if folder.uploads(&request.owner()) < most as usize {
        return Ok(());
    }
    let detail = format!("the project may have {most} uploads under way on a node; try again when one is done");
    Err(Problem::new(Code::RateLimited, detail).into())
}

fn stored(request: &BlobRequest, status: StatusCode, digest: Digest, bytes: u64) -> Response {
    let applied = *request.hub.applied().borrow();
    response::with_log_index(response::json(status, &StoredBlob { digest: digest.to_string(), bytes }), applied)
}

/// An upload starts at 0 or where the last one was interrupted.
fn check_offset(request: &BlobRequest, folder: &Folder, digest: &Digest, from: u64) -> Result<(), ApiError> {
    // While another upload of the blob runs, its offset changes: [`receive`] reports that upload instead.
    if from == 0 || folder.is_busy(&request.owner(), digest) {
        return Ok(());
    }
    let at = folder.uploaded(&request.owner(), digest);
    if from == at { Ok(()) } else { Err(offset_mismatch(at)) }
}

fn offset_mismatch(at: u64) -> ApiError {
    let detail = format!("the upload stands at byte {at}; go on with Upload-Offset: {at}, or begin anew at 0");
    Problem::new(Code::OffsetMismatch, detail).with("upload_offset", at).into()
}

/// The error for a body whose length is not the one that the URL was signed for.
fn length_mismatch(signed: u64) -> ApiError {
    let detail = format!("the URL is for {signed} bytes, the body has another number; nothing was kept of it");
    Problem::new(Code::DigestMismatch, detail).into()
}

/// Checks the announced length against the limits, before any bytes are read. A known blob takes no more room.
fn check_length(request: &BlobRequest, from: u64, length: Option<u64>, is_known: bool) -> Result<(), ApiError> {
    let whole = length.map(|length| length.saturating_add(from));
    let most = match &request.grant {
        Some(grant) if grant.operation == Operation::Put => {
            if whole.is_some_and(|whole| whole != grant.bytes) {
                return Err(length_mismatch(grant.bytes));
            }
            grant.bytes
        }
        Some(grant) => grant.bytes,
        None => BLOB_BYTES_MAX,
    };
    if whole.unwrap_or(from) > most {
        let detail = format!("the blob has {} bytes, at most {most} are taken here", whole.unwrap_or(from));
        return Err(Problem::new(Code::PayloadTooLarge, detail).into());
    }
    // The leader checks the quota again when the blob is recorded.
    let room = |w: &World| w.projects.projects.get(&request.project).map(|p| (p.blob_bytes, p.blob_bytes_max()));
    let (taken, limit) = request.hub.read(room).unwrap_or_default();
    if !is_known && taken.saturating_add(whole.unwrap_or(from)) > limit {
        let detail = format!("project {} keeps {taken} bytes of blobs; its limit is {limit}", request.project);
        return Err(Problem::new(Code::QuotaExceeded, detail).into());
    }
    Ok(())
}

/// What the project has room for, at most [`BLOB_BYTES_MAX`].
fn most_bytes(request: &BlobRequest) -> u64 {
    let room = |project: &Project| project.blob_bytes_max().saturating_sub(project.blob_bytes);
    request.hub.read(|w| w.projects.projects.get(&request.project).map_or(0, room)).min(BLOB_BYTES_MAX)
}

/// A body's bytes, cut if none come for a while, or once they pass `most`. Adds up their `length`.
fn limited_parts(body: Body, length: &mut u64, most: u64) -> impl Stream<Item = Result<Bytes, UploadError>> {
    let parts = futures::stream::try_unfold(body.into_data_stream(), |mut body| async move {
        match tokio::time::timeout(CHUNK_TIMEOUT, body.next()).await {
            Ok(Some(Ok(part))) => Ok(Some((part, body))),
            Ok(None) => Ok(None),
            Ok(Some(Err(_))) | Err(_) => Err(UploadError::Cut),
        }
    });
    parts.map(move |part| {
        *length += part.as_ref().map_or(0, |bytes| bytes.len() as u64);
        if *length > most { Err(UploadError::Cut) } else { part }
    })
}

/// Stores the body; returns the blob's length. `recorded`: its length, if the project has it already.
async fn receive(
    request: &BlobRequest,
    folder: &Arc<Folder>,
    (digest, recorded): (Digest, Option<u64>),
    from: u64,
    body: Body,
) -> Result<u64, ApiError> {
    let granted = request.grant.as_ref().map(|grant| grant.bytes);
    // A body need not say its length, and a URL may be signed for more than the project has room for.
    let most = recorded.unwrap_or_else(|| granted.unwrap_or(BLOB_BYTES_MAX).min(most_bytes(request)));
    let mut length = from;
    let parts = limited_parts(body, &mut length, most);
    match blobs::receive(folder, &request.owner(), digest, from, parts).await {
        Ok(bytes) => Ok(bytes),
        Err(UploadError::Cut) if length > most => {
            folder.discard_upload(&request.owner(), &digest).map_err(|error| blob_error(error.into()))?;
            let too_large = || Problem::new(Code::PayloadTooLarge, format!("more than {most} bytes")).into();
            Err(if request.is_signed_put() && granted == Some(most) { length_mismatch(most) } else { too_large() })
        }
        Err(UploadError::Cut) => {
            let at = folder.uploaded(&request.owner(), &digest);
            let detail = format!("the body was cut; go on with Upload-Offset: {at}");
            Err(Problem::new(Code::InvalidRequest, detail).into())
        }
        Err(UploadError::Mismatch { found }) => {
            let detail = format!("the bytes hash to {found}, the path says {digest}; nothing was kept");
            Err(Problem::new(Code::DigestMismatch, detail).into())
        }
        Err(UploadError::Offset { at }) => Err(offset_mismatch(at)),
        Err(UploadError::Busy) => {
            Err(Problem::new(Code::RateLimited, "another upload of this blob is under way; try again").into())
        }
        Err(UploadError::Io(error)) => Err(blob_error(error.into())),
    }
}

/// Downloads a blob or a range of it.
#[utoipa::path(get, path = "/v1/blobs/{digest}", operation_id = "getBlob", tag = "blobs",
    params(("digest" = String, Path), ("Range" = Option<String>, Header), ("Forge-Direct" = Option<String>, Header)),
    responses((status = 200, description = "The bytes", content_type = "application/octet-stream"),
        (status = 206, description = "The asked range", content_type = "application/octet-stream"),
        (status = 304, description = "Not modified"),
        (status = 416, description = "The blob has no such bytes"),
        (status = 307, description = "With `Forge-Direct: 1`: the whole blob, at the object store")),
    security(("key" = ["blobs"])))]
pub async fn get(request: BlobRequest, Path(digest): Path<String>) -> ApiResult {
    let digest = digest_in(&digest)?;
    let known = request.length(&digest).await?;
    let Some(bytes) = known else {
        if request.method != Method::HEAD {
            return Err(Problem::not_found(format!("blob {digest}")).into());
        }
        let uploaded = request.hub.blobs().map_or(0, |folder| folder.uploaded(&request.owner(), &digest));
        let mut missing = response::with_type(StatusCode::NOT_FOUND, "application/octet-stream", Body::empty());
        missing.headers_mut().insert(UPLOAD_OFFSET, uploaded.into());
        return Ok(missing);
    };
    if request.method == Method::GET && request.grant.as_ref().is_some_and(|g| g.operation != Operation::Get) {
        return Err(Problem::new(Code::BadSignature, "the URL is for another method").into());
    }
    let bound = request.grant.as_ref().and_then(|grant| grant.range);
    let asked = response::asked_range(&request.headers);
    let range = match asked.map(|text| response::parse_range(text, bytes)) {
        None => bound,
        Some(Some(range)) => Some(range),
        Some(None) => return Ok(response::range_not_satisfiable(bytes)),
    };
    let within = |(first, last): (u64, u64)| bound.is_none_or(|(from, to)| from <= first && last <= to);
    if range.is_some_and(|range| !within(range)) {
        return Err(Problem::new(Code::BadSignature, "the URL is for another range").into());
    }
    let etag = format!("\"{digest}\"");
    if response::etag_matches(&request.headers, &etag) {
        return Ok(with_cache_headers(response::not_modified(), &etag));
    }
    if range.is_none()
        && request.accepts_redirect()
        && let Some(redirect) = redirect_to_store(&request.hub, &digest).await
    {
        return Ok(redirect);
    }
    let body = if request.method == Method::HEAD {
        request.hub.check_blob_readable(digest).await.map_err(blob_error)?;
        Body::empty()
    } else {
        Body::from_stream(request.hub.read_blob(digest, range, bytes).await.map_err(blob_error)?)
    };
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = response::with_type(status, "application/octet-stream", body);
    let length = range.map_or(bytes, |(first, last)| last - first + 1);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, length.into());
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    let whole = digest_field(&digest);
    if range.is_none() && request.method == Method::GET {
        response::set_header(headers, CONTENT_DIGEST, &whole);
    }
    response::set_header(headers, REPR_DIGEST, &whole);
    if let Some((first, last)) = range {
        response::set_header(headers, header::CONTENT_RANGE, &format!("bytes {first}-{last}/{bytes}"));
    }
    Ok(with_cache_headers(response, &etag))
}

/// Clients may cache a blob for ever: the bytes of a digest never change.
fn with_cache_headers(mut response: Response, etag: &str) -> Response {
    response::set_header(response.headers_mut(), header::ETAG, etag);
    let forever = HeaderValue::from_static("private, max-age=31536000, immutable");
    response.headers_mut().insert(header::CACHE_CONTROL, forever);
    response
}

/// The digest in the form of RFC 9530.
fn digest_field(digest: &Digest) -> String {
    format!("blake3=:{}:", BASE64_STANDARD.encode(digest.0))
}

/// A redirect to the blob in the object store; `None` without one.
async fn redirect_to_store(hub: &Hub, digest: &Digest) -> Option<Response> {
    let bucket = hub.bucket()?;
    let url = match bucket.signed_url(digest, DIRECT_TTL).await {
        Ok(url) => url,
        Err(error) => {
            tracing::warn!(%error, "nothing can be signed for the object store; the bytes pass here");
            return None;
        }
    };
    let mut response = response::with_type(StatusCode::TEMPORARY_REDIRECT, "application/octet-stream", Body::empty());
    response::set_header(response.headers_mut(), header::LOCATION, &url);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_that_a_silent_node_may_have_is_not_missing() {
        let code = |silent| blob_error(BlobError::Missing { digest: Digest([1; 32]), silent }).0.code;
        assert_eq!((code(0), code(1)), (Code::NotFound, Code::BlobStoreUnavailable));
    }

    #[test]
    fn a_digest_is_written_as_a_byte_sequence() {
        let zeros = format!("blake3=:{}=:", "A".repeat(43));
        assert_eq!(digest_field(&Digest([0; 32])), zeros);
        let counted: [u8; 32] = std::array::from_fn(|at| at as u8);
        assert_eq!(digest_field(&Digest(counted)), "blake3=:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=:");
    }
}
