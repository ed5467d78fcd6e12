//! Streaming blob transfers: resumable uploads that are hashed as they arrive, and range downloads.

use super::blobs::digest_in;
use crate::handle::Hub;
use crate::ingress::middleware::Caller;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use crate::storage::blobs::{
    self, BLOB_BYTES_MAX, BlobDir, BlobError, BlobStore, Grant, Operation, StoreError, UploadError,
};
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
use forge_projections::tenants::Project;
use futures::{Stream, StreamExt};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
/// RFC 9530 digests of the response body and of the whole blob.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("content-digest");
const REPR_DIGEST: HeaderName = HeaderName::from_static("repr-digest");
/// Set to `1` by clients that accept a redirect to the object store.
const DIRECT: HeaderName = HeaderName::from_static("forge-direct");
/// Lifetime of a redirect URL. Kept short because revoking the API key does not invalidate it.
const DIRECT_TTL: Duration = Duration::from_secs(60);
/// Idle timeout of an upload, which can then be resumed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// A blob request, authorised by an API key or a signed URL.
pub struct BlobRequest {
    hub: Hub,
    blobs: BlobStore,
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
        let (hub, blobs) = (rest.hub.clone(), rest.blobs.clone());
        let query = parts.uri.query().unwrap_or_default().to_string();
        let (method, headers) = (parts.method.clone(), parts.headers.clone());
        if query.contains("sig=") {
            let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
            let digest = digest_in(name)?;
            let granted = blobs.verify_signed_query(&query, method.as_str(), &digest);
            let grant = granted.map_err(|bad| Problem::new(Code::BadSignature, bad))?;
            if let Some(caller) = parts.extensions.get::<Caller>() {
                caller.set_signed_url();
            }
            let origin = grant.key.map(|key| RequestOrigin { key: Some(key), idempotency: None, request: None });
            return Ok(BlobRequest { hub, blobs, method, headers, project: grant.project, origin, grant: Some(grant) });
        }
        let request = ApiRequest::from_request_parts(parts, rest).await?;
        let project = request.project()?;
        let origin = Some(RequestOrigin { key: Some(request.key), idempotency: None, request: None });
        Ok(BlobRequest { hub, blobs, method, headers, project, origin, grant: None })
    }
}

impl BlobRequest {
    /// Returns the blob's size if, according to this node's state, the caller's project has it.
    fn known_length(&self, digest: &Digest) -> Option<u64> {
        let job = self.grant.as_ref().and_then(|grant| grant.job);
        let known = self.hub.read(|w| w.tenants.blobs().get(self.project, digest).copied());
        // A job's intermediate blobs are visible only to its agents.
        known.filter(|blob| blob.job.is_none() || blob.job == job).map(|blob| blob.bytes)
    }

    /// Returns the blob's size, or `None` if the caller's project does not have it.
    async fn length(&self, digest: &Digest) -> Result<Option<u64>, ApiError> {
        if let Some(bytes) = self.known_length(digest) {
            return Ok(Some(bytes));
        }
        self.hub.barrier().await?;
        Ok(self.known_length(digest))
    }

    /// The namespace of the caller's partial uploads.
    fn owner(&self) -> String {
        self.project.to_string()
    }

    /// Whether the request uses a signed URL for uploading one blob of a fixed size.
    fn is_signed_put(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.operation == Operation::Put)
    }

    /// Whether the request uses a signed URL that lets an agent upload its shards' outputs.
    fn is_from_agent(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.operation == Operation::Keep)
    }

    fn accepts_redirect(&self) -> bool {
        self.method == Method::GET && self.headers.get(&DIRECT).is_some_and(|value| value == "1")
    }

    fn byte_count(&self, name: HeaderName) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.headers.get(&name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        Ok(Some(number.ok_or_else(|| Problem::bad_parameter(name.as_str(), "expected a number of bytes"))?))
    }
}

fn blob_error(error: BlobError) -> ApiError {
    match error {
        BlobError::Missing { digest, unreachable: 0 } => {
            Problem::new(Code::NotFound, format!("no node has a copy of blob {digest}")).into()
        }
        BlobError::Missing { .. } => Problem::new(Code::BlobStoreUnavailable, error.to_string()).into(),
        BlobError::NoMajority => Problem::new(Code::NoLeader, BlobError::NoMajority.to_string()).into(),
        BlobError::Record(error) => ApiError::from(error),
        BlobError::NoStorage => Problem::new(Code::NotSupported, "this node has no blob storage").into(),
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) if is_shortage(&error) => {
            tracing::warn!(%error, "out of file descriptors or memory during blob I/O");
            Problem::new(Code::Overloaded, "the node is out of file descriptors or memory; try again").into()
        }
        BlobError::Store(StoreError::Disk(error)) | BlobError::Io(error) => {
            tracing::error!(%error, "blob disk I/O failed");
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            let code = if is_full { Code::StorageDegraded } else { Code::Internal };
            Problem::new(code, format!("blob disk I/O failed: {error}")).into()
        }
        BlobError::Store(error) => {
            let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            tracing::error!(%error, cause, "object store request failed");
            Problem::new(Code::BlobStoreUnavailable, error.to_string()).into()
        }
    }
}

/// Uploads a blob with a known digest.
///
/// Use `Upload-Offset` to resume an interrupted upload. The body is not read if the project already has the blob.
#[utoipa::path(put, path = "/v1/blobs/{digest}", operation_id = "putBlob", tag = "blobs",
    params(("digest" = String, Path), ("Upload-Offset" = Option<u64>, Header)),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project already has the blob", body = StoredBlob), (status = 201, body = StoredBlob)),
    security(("key" = ["blobs"])))]
pub async fn put(request: BlobRequest, Path(digest): Path<String>, body: Body) -> ApiResult {
    let digest = digest_in(&digest)?;
    let from = request.byte_count(UPLOAD_OFFSET)?.unwrap_or(0);
    let length = request.byte_count(header::CONTENT_LENGTH)?;
    let dir = request.blobs.dir().map_err(blob_error)?.clone();
    let recorded = request.length(&digest).await?;
    // Agents always upload, even if the blob exists. Skipping the upload would reveal that they are doing a spot check.
    if let Some(bytes) = recorded.filter(|_| !request.is_from_agent() && !dir.is_lost(&digest)) {
        match request.blobs.check_readable(digest).await {
            // The blob is recorded but its data is lost, so accept the upload again.
            Err(BlobError::Missing { .. }) => {}
            other => return other.map(|()| stored(&request, StatusCode::OK, digest, bytes)).map_err(blob_error),
        }
    }
    check_offset(&request, &dir, &digest, from)?;
    check_length(&request, from, length, recorded.is_some())?;
    check_upload_count(&request, &dir)?;
    let bytes = receive(&request, &dir, (digest, recorded), from, body).await?;
    let job = request.grant.as_ref().and_then(|grant| grant.job);
    let blob = BlobRecorded { project: request.project, digest, bytes, job };
    let origin = request.origin.filter(|_| job.is_none());
    request.blobs.record(origin, blob).await.map_err(blob_error)?;
    Ok(stored(&request, StatusCode::CREATED, digest, bytes))
}

/// Uploads a blob and returns its digest.
///
/// This kind of upload cannot be resumed.
#[utoipa::path(post, path = "/v1/blobs", operation_id = "createBlob", tag = "blobs",
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project already has the blob", body = StoredBlob), (status = 201, body = StoredBlob)),
    security(("key" = ["blobs"])))]
pub async fn create(request: BlobRequest, body: Body) -> ApiResult {
    let dir = request.blobs.dir().map_err(blob_error)?.clone();
    check_length(&request, 0, request.byte_count(header::CONTENT_LENGTH)?, false)?;
    check_upload_count(&request, &dir)?;
    let name = Digest(request.hub.clock().random());
    let mut length = 0;
    let bytes_max = upload_bytes_max(&request);
    let parts = limited_parts(body, &mut length, bytes_max);
    let received = blobs::receive_unnamed(&dir, &request.owner(), name, parts).await;
    let (digest, bytes) = received.map_err(|error| match error {
        UploadError::Io(error) => blob_error(error.into()),
        _ if length > bytes_max => too_large(bytes_max),
        _ => Problem::new(Code::InvalidRequest, "the upload was interrupted; nothing was stored").into(),
    })?;
    let is_known = request.length(&digest).await?.is_some();
    let blob = BlobRecorded { project: request.project, digest, bytes, job: None };
    request.blobs.record(request.origin, blob).await.map_err(blob_error)?;
    Ok(stored(&request, if is_known { StatusCode::OK } else { StatusCode::CREATED }, digest, bytes))
}

/// # Errors
/// 429 if the project has reached its limit of concurrent uploads on this node.
fn check_upload_count(request: &BlobRequest, dir: &BlobDir) -> Result<(), ApiError> {
    let bytes_max = request.hub.read(|w| w.tenants.project(request.project).map_or(0, Project::uploads_max));
    if dir.uploads(&request.owner()) < bytes_max as usize {
        return Ok(());
    }
    let detail = format!("the project has reached its limit of {bytes_max} concurrent uploads per node; try again");
    Err(Problem::new(Code::RateLimited, detail).into())
}

fn stored(request: &BlobRequest, status: StatusCode, digest: Digest, bytes: u64) -> Response {
    let applied = *request.hub.applied().borrow();
    response::with_log_index(response::json(status, &StoredBlob { digest: digest.to_string(), bytes }), applied)
}

/// An upload must start at 0 or where the previous one was interrupted.
fn check_offset(request: &BlobRequest, dir: &BlobDir, digest: &Digest, from: u64) -> Result<(), ApiError> {
    // The offset is still moving during a concurrent upload of the same blob, which `receive` reports instead.
    if from == 0 || dir.is_busy(&request.owner(), digest) {
        return Ok(());
    }
    let at = dir.uploaded(&request.owner(), digest);
    if from == at { Ok(()) } else { Err(offset_mismatch(at)) }
}

fn offset_mismatch(at: u64) -> ApiError {
    let detail = format!("the upload is at byte {at}; resume with Upload-Offset: {at}, or restart from 0");
    Problem::new(Code::OffsetMismatch, detail).with("upload_offset", at).into()
}

fn too_large(bytes_max: u64) -> ApiError {
    Problem::new(Code::PayloadTooLarge, format!("the upload exceeds the limit of {bytes_max} bytes")).into()
}

/// The error for a body whose size differs from the size in the signed URL.
fn length_mismatch(signed: u64) -> ApiError {
    let detail = format!("the body is not the {signed} bytes that the URL was signed for; nothing was stored");
    Problem::new(Code::DigestMismatch, detail).into()
}

/// Checks the declared size against the limits before reading the body. An existing blob needs no additional quota.
fn check_length(request: &BlobRequest, from: u64, length: Option<u64>, is_known: bool) -> Result<(), ApiError> {
    let whole = length.map(|length| length.saturating_add(from));
    let bytes_max = match &request.grant {
        Some(grant) if grant.operation == Operation::Put => {
            if whole.is_some_and(|whole| whole != grant.bytes) {
                return Err(length_mismatch(grant.bytes));
            }
            grant.bytes
        }
        Some(grant) => grant.bytes,
        None => BLOB_BYTES_MAX,
    };
    if whole.unwrap_or(from) > bytes_max {
        let detail = format!("the blob is {} bytes, which exceeds the limit of {bytes_max}", whole.unwrap_or(from));
        return Err(Problem::new(Code::PayloadTooLarge, detail).into());
    }
    // The leader checks the quota again when the blob is recorded.
    let usage = |w: &World| w.tenants.project(request.project).map(|p| (p.blob_bytes, p.blob_bytes_max()));
    let (used, limit) = request.hub.read(usage).unwrap_or_default();
    if !is_known && used.saturating_add(whole.unwrap_or(from)) > limit {
        let detail = format!(
            "the blob would exceed the quota of project {}: {used} of {limit} bytes are in use",
            request.project
        );
        return Err(Problem::new(Code::QuotaExceeded, detail).into());
    }
    Ok(())
}

/// Returns the project's remaining blob quota, capped at [`BLOB_BYTES_MAX`].
fn upload_bytes_max(request: &BlobRequest) -> u64 {
    let remaining = |project: &Project| project.blob_bytes_max().saturating_sub(project.blob_bytes);
    request.hub.read(|w| w.tenants.project(request.project).map_or(0, remaining)).min(BLOB_BYTES_MAX)
}

/// Streams the body, failing on an idle timeout or once it exceeds `bytes_max` bytes. Adds the bytes read to `length`.
fn limited_parts(body: Body, length: &mut u64, bytes_max: u64) -> impl Stream<Item = Result<Bytes, UploadError>> {
    let parts = futures::stream::try_unfold(body.into_data_stream(), |mut body| async move {
        match tokio::time::timeout(CHUNK_TIMEOUT, body.next()).await {
            Ok(Some(Ok(part))) => Ok(Some((part, body))),
            Ok(None) => Ok(None),
            Ok(Some(Err(_))) | Err(_) => Err(UploadError::Cut),
        }
    });
    parts.map(move |part| {
        *length += part.as_ref().map_or(0, |bytes| bytes.len() as u64);
        if *length > bytes_max { Err(UploadError::Cut) } else { part }
    })
}

/// Stores the body and returns the blob's size. `recorded` is the size if the project already has the blob.
async fn receive(
    request: &BlobRequest,
    dir: &Arc<BlobDir>,
    (digest, recorded): (Digest, Option<u64>),
    from: u64,
    body: Body,
) -> Result<u64, ApiError> {
    let granted = request.grant.as_ref().map(|grant| grant.bytes);
    // The body may have no Content-Length, and a signed URL may allow more than the remaining quota.
    let bytes_max = recorded.unwrap_or_else(|| granted.unwrap_or(BLOB_BYTES_MAX).min(upload_bytes_max(request)));
    let mut length = from;
    let parts = limited_parts(body, &mut length, bytes_max);
    match blobs::receive(dir, &request.owner(), digest, from, parts).await {
        Ok(bytes) => Ok(bytes),
        Err(UploadError::Cut) if length > bytes_max => {
            dir.discard_upload(&request.owner(), &digest).map_err(|error| blob_error(error.into()))?;
            Err(if request.is_signed_put() && granted == Some(bytes_max) {
                length_mismatch(bytes_max)
            } else {
                too_large(bytes_max)
            })
        }
        Err(UploadError::Cut) => {
            let at = dir.uploaded(&request.owner(), &digest);
            let detail = format!("the upload was interrupted; resume with Upload-Offset: {at}");
            Err(Problem::new(Code::InvalidRequest, detail).into())
        }
        Err(UploadError::Mismatch { found }) => {
            let detail = format!("checksum mismatch: expected {digest}, got {found}; nothing was stored");
            Err(Problem::new(Code::DigestMismatch, detail).into())
        }
        Err(UploadError::Offset { at }) => Err(offset_mismatch(at)),
        Err(UploadError::Busy) => {
            Err(Problem::new(Code::RateLimited, "another upload of this blob is in progress; try again").into())
        }
        Err(UploadError::Io(error)) => Err(blob_error(error.into())),
    }
}

/// Downloads a blob or a byte range of it.
#[utoipa::path(get, path = "/v1/blobs/{digest}", operation_id = "getBlob", tag = "blobs",
    params(("digest" = String, Path), ("Range" = Option<String>, Header), ("Forge-Direct" = Option<String>, Header)),
    responses((status = 200, description = "The blob's contents", content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", content_type = "application/octet-stream"),
        (status = 304, description = "Not modified"),
        (status = 416, description = "The range is outside the blob"),
        (status = 307, description = "Redirect to the object store; only with `Forge-Direct: 1`")),
    security(("key" = ["blobs"])))]
pub async fn get(request: BlobRequest, Path(digest): Path<String>) -> ApiResult {
    let digest = digest_in(&digest)?;
    let known = request.length(&digest).await?;
    let Some(bytes) = known else {
        if request.method != Method::HEAD {
            return Err(Problem::not_found(format!("blob {digest}")).into());
        }
        let uploaded = request.blobs.dir().map_or(0, |dir| dir.uploaded(&request.owner(), &digest));
        let mut missing = response::with_type(StatusCode::NOT_FOUND, "application/octet-stream", Body::empty());
        missing.headers_mut().insert(UPLOAD_OFFSET, uploaded.into());
        return Ok(missing);
    };
    if request.method == Method::GET && request.grant.as_ref().is_some_and(|g| g.operation != Operation::Get) {
        return Err(Problem::new(Code::BadSignature, "the URL was signed for a different method").into());
    }
    let bound = request.grant.as_ref().and_then(|grant| grant.range);
    let asked = response::requested_range(&request.headers);
    let range = match asked.map(|text| response::parse_range(text, bytes)) {
        None => bound,
        Some(Some(range)) => Some(range),
        Some(None) => return Ok(response::range_not_satisfiable(bytes)),
    };
    let within = |(first, last): (u64, u64)| bound.is_none_or(|(from, to)| from <= first && last <= to);
    if range.is_some_and(|range| !within(range)) {
        return Err(Problem::new(Code::BadSignature, "the URL was signed for a different range").into());
    }
    let etag = format!("\"{digest}\"");
    if response::etag_matches(&request.headers, &etag) {
        return Ok(with_cache_headers(response::not_modified(), &etag));
    }
    if range.is_none()
        && request.accepts_redirect()
        && let Some(redirect) = redirect_to_store(&request.blobs, &digest).await
    {
        return Ok(redirect);
    }
    let body = if request.method == Method::HEAD {
        request.blobs.check_readable(digest).await.map_err(blob_error)?;
        Body::empty()
    } else {
        Body::from_stream(request.blobs.read(digest, range, bytes).await.map_err(blob_error)?)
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

/// Blobs are content-addressed, so clients can cache them indefinitely.
fn with_cache_headers(mut response: Response, etag: &str) -> Response {
    response::set_header(response.headers_mut(), header::ETAG, etag);
    let forever = HeaderValue::from_static("private, max-age=31536000, immutable");
    response.headers_mut().insert(header::CACHE_CONTROL, forever);
    response
}

/// Formats a digest as an RFC 9530 field value.
fn digest_field(digest: &Digest) -> String {
    format!("blake3=:{}:", BASE64_STANDARD.encode(digest.0))
}

/// Returns a redirect to the blob in the object store, or `None` if the node has to serve the blob itself.
async fn redirect_to_store(blobs: &BlobStore, digest: &Digest) -> Option<Response> {
    let bucket = blobs.bucket()?;
    let url = match bucket.signed_url(digest, DIRECT_TTL).await {
        Ok(url) => url,
        Err(error) => {
            tracing::warn!(%error, "failed to sign an object store URL; proxying the download");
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
    fn blob_is_not_reported_missing_while_a_node_is_unreachable() {
        let code = |unreachable| blob_error(BlobError::Missing { digest: Digest([1; 32]), unreachable }).0.code;
        assert_eq!((code(0), code(1)), (Code::NotFound, Code::BlobStoreUnavailable));
    }

    #[test]
    fn digest_header_is_a_structured_field_byte_sequence() {
        let zeros = format!("blake3=:{}=:", "A".repeat(43));
        assert_eq!(digest_field(&Digest([0; 32])), zeros);
        let counted: [u8; 32] = std::array::from_fn(|at| at as u8);
        assert_eq!(digest_field(&Digest(counted)), "blake3=:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=:");
    }
}
