//! Blob downloads, in full or by range.

use crate::ingress::blob_request::{BlobRequest, UPLOAD_OFFSET, blob_error, digest_in};
use crate::ingress::download_slots::DownloadSlots;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use crate::ingress::task_access::{self, Bundle};
use crate::storage::blobs::{BlobStore, Operation};
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use forge_api::{Code, Problem, file};
use forge_event::Digest;
use forge_projections::tenants::Blob;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHasher};
use futures::StreamExt;
use std::io;
use std::time::Duration;

/// RFC 9530 digests of the response body and of the whole blob.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("content-digest");
pub const REPR_DIGEST: HeaderName = HeaderName::from_static("repr-digest");
/// How long a URL that redirects a download to the object store is valid. It is short because the URL keeps working
/// after the API key is revoked or the lease ends.
const DIRECT_TTL: Duration = Duration::from_secs(60);

/// Downloads a blob or a byte range of it.
///
/// `Content-Disposition` and `Content-Type` have the file's name and media type, if it has them.
#[utoipa::path(get, path = "/v1/blobs/{digest}", operation_id = "getBlob", tag = "blobs",
    extensions(("x-request-kind" = json!("blob"))),
    params(("digest" = String, Path), ("Range" = Option<String>, Header)),
    responses((status = 200, description = "The blob's contents", content(("application/octet-stream"), ("*/*"))),
        (status = 206, description = "The requested range", content(("application/octet-stream"), ("*/*"))),
        (status = 304, description = "Not modified"),
        (status = 416, description = "The range is outside the blob"),
        (status = 307, description = "Redirect to the object store; only with `Forge-Direct: 1`")),
    security(("key" = ["use-blobs"])))]
pub async fn get(State(rest): State<RestState>, request: BlobRequest, Path(digest): Path<String>) -> ApiResult {
    let digest = digest_in(&digest)?;
    let Some(Blob { bytes, name, media_type, .. }) = request.blob(&digest)? else {
        return match task_access::find_bundle(&rest, &request, digest).await? {
            Some(bundle) => get_bundle(&rest, request, bundle).await,
            None => missing_blob(&request, digest),
        };
    };
    if request.method == Method::GET && request.grant.as_ref().is_some_and(|g| !g.operation.allows("GET")) {
        return Err(Problem::new(Code::BadSignature, "the URL was signed for a different method").into());
    }
    match task_access::check(&rest, &request, digest).await {
        // A forbidden blob looks like a missing one, or an agent could confirm a guess at another attempt's output.
        Err(problem) if problem.code == Code::NotFound => return missing_blob(&request, digest),
        checked => checked?,
    }
    let signed_range = request.grant.as_ref().and_then(|grant| grant.range);
    let range_header = response::requested_range(&request.headers);
    let range = match range_header.map(|text| response::parse_range(text, bytes)) {
        None => signed_range,
        Some(Some(range)) => Some(range),
        Some(None) => return Ok(response::range_not_satisfiable(bytes)),
    };
    let is_allowed = |(first, last): (u64, u64)| signed_range.is_none_or(|(from, to)| from <= first && last <= to);
    if range.is_some_and(|range| !is_allowed(range)) {
        return Err(Problem::new(Code::BadSignature, "the URL was signed for a different range").into());
    }

    let etag = format!("\"{digest}\"");
    if response::etag_matches(&request.headers, &etag) {
        return Ok(with_cache_headers(response::not_modified(), &etag));
    }
    // Redirect to the object store only if the caller may read the whole blob, because the store's URL is not limited
    // to a range. A client that wants a range sends its `Range` header to the store too.
    if signed_range.is_none()
        && let Some(redirect) = redirect_to_store(&request.blobs, &request.method, &request.headers, &digest).await
    {
        return Ok(redirect);
    }

    let is_head = request.method == Method::HEAD;
    let body = body_of(&rest, request, digest, range, bytes).await?;
    let mut response = response::file(body, range, bytes);
    let headers = response.headers_mut();
    response::set_header(headers, header::CONTENT_DISPOSITION, &file::content_disposition(name.as_deref()));
    if let Some(media_type) = media_type {
        response::set_header(headers, header::CONTENT_TYPE, &media_type);
    }
    let whole_digest = digest_field(&digest);
    if range.is_none() && !is_head {
        response::set_header(headers, CONTENT_DIGEST, &whole_digest);
    }
    response::set_header(headers, REPR_DIGEST, &whole_digest);
    Ok(with_cache_headers(response, &etag))
}

/// Serves a bundle, which is a byte range of a stored blob that a task may read, as if it were a blob of its own.
async fn get_bundle(rest: &RestState, request: BlobRequest, bundle: Bundle) -> ApiResult {
    let range = match response::requested_range(&request.headers).map(|text| response::parse_range(text, bundle.bytes))
    {
        Some(None) => return Ok(response::range_not_satisfiable(bundle.bytes)),
        range => range.flatten(),
    };
    let (first, last) = range.unwrap_or((0, bundle.bytes - 1));
    let blob_bytes = size_of_blob(&request, &bundle)?;
    let body =
        body_of(rest, request, bundle.digest, Some((bundle.offset + first, bundle.offset + last)), blob_bytes).await?;
    Ok(response::file(body, range, bundle.bytes))
}

/// Returns the size of the whole stored blob of which `bundle` is a byte range.
fn size_of_blob(request: &BlobRequest, bundle: &Bundle) -> Result<u64, ApiError> {
    let blob = request.blob(&bundle.digest)?.ok_or_else(|| Problem::not_found(format!("blob {}", bundle.digest)))?;
    Ok(blob.bytes)
}

async fn hashes_of_bundle(request: BlobRequest, bundle: Bundle) -> ApiResult {
    let mut hasher = BlockHasher::starting_at(0);
    let range = (bundle.offset, bundle.offset + bundle.bytes - 1);
    let blob_bytes = size_of_blob(&request, &bundle)?;
    let mut chunks = request.blobs.read(bundle.digest, Some(range), blob_bytes).await.map_err(blob_error)?;
    while let Some(chunk) = chunks.next().await {
        hasher.update(&chunk.map_err(|error| Problem::new(Code::BlobStoreUnavailable, error.to_string()))?);
    }
    let hashes = if hasher.offset() > BLOCK_BYTES { hasher.finish().into_flattened() } else { Vec::new() };
    Ok(response::with_type(StatusCode::OK, "application/octet-stream", Body::from(hashes)))
}

/// Responds with 404. The response to a HEAD request also has the offset at which an upload of the blob can resume.
fn missing_blob(request: &BlobRequest, digest: Digest) -> ApiResult {
    if request.method != Method::HEAD {
        return Err(Problem::not_found(format!("blob {digest}")).into());
    }
    let uploaded = request.blobs.dir().map_or(0, |dir| dir.uploaded(&request.partial(digest, None).owner(), &digest));
    let mut missing = response::with_type(StatusCode::NOT_FOUND, "application/octet-stream", Body::empty());
    missing.headers_mut().insert(UPLOAD_OFFSET, uploaded.into());
    Ok(missing)
}

/// Streams a blob of size `bytes`, or an inclusive range of it, for as long as the caller has access.
async fn body_of(
    rest: &RestState,
    request: BlobRequest,
    digest: Digest,
    range: Option<(u64, u64)>,
    bytes: u64,
) -> Result<Body, ApiError> {
    if request.method == Method::HEAD {
        // Only clients' HEAD requests check that the blob is readable. Agents want just the size, and learn of a lost
        // blob from their GET, which can carry an error body.
        if request.lease().is_none() {
            request.blobs.check_readable(digest).await.map_err(blob_error)?;
        }
        return Ok(Body::empty());
    }
    let mut chunks = request.blobs.read(digest, range, bytes).await.map_err(blob_error)?;
    let is_of_task = request.grant.as_ref().is_some_and(|grant| grant.operation == Operation::Task);
    if is_of_task
        && DownloadSlots::applies(bytes, range.map_or(bytes, |(first, last)| last + 1 - first))
        && let Some((agent, lease)) = request.lease()
        && let Some(assigned) = request.hub.read(|world| world.upload_grant(agent, lease))
    {
        chunks = rest.downloads.pace(&request.hub, lease.job, assigned, request.caller.clone(), chunks);
    }
    let access_lost = || io::Error::from(io::ErrorKind::PermissionDenied);
    Ok(Body::from_stream(chunks.map(move |chunk| if request.has_lost_access() { Err(access_lost()) } else { chunk })))
}

/// Returns the hashes with which ranges of a blob can be verified.
///
/// The body has 32 bytes for each block of 256 KiB: the BLAKE3 chaining value of its subtree. It is empty for a blob of
/// at most one block, which is verified by its digest.
#[utoipa::path(get, path = "/v1/blobs/{digest}/blocks", operation_id = "getBlobBlockHashes", tag = "blobs",
    extensions(("x-request-kind" = json!("blob"))),
    params(("digest" = String, Path)),
    responses((status = 200, description = "The hashes of the blob's blocks", content_type = "application/octet-stream")),
    security(("key" = ["use-blobs"])))]
pub async fn block_hashes(
    State(rest): State<RestState>,
    request: BlobRequest,
    Path(digest): Path<String>,
) -> ApiResult {
    let digest = digest_in(&digest)?;
    if request.grant.as_ref().is_some_and(|grant| !grant.operation.allows("GET") || grant.range.is_some()) {
        return Err(Problem::new(Code::BadSignature, "the URL was not signed for downloading the whole blob").into());
    }
    let Some(blob) = request.blob(&digest)? else {
        let bundle = task_access::find_bundle(&rest, &request, digest).await?;
        return hashes_of_bundle(request, bundle.ok_or_else(|| Problem::not_found(format!("blob {digest}")))?).await;
    };
    task_access::check(&rest, &request, digest).await?;
    let hashes = if blob.bytes > BLOCK_BYTES {
        request.blobs.block_hashes(digest, blob.bytes).await.map_err(blob_error)?
    } else {
        Vec::new()
    };
    Ok(response::with_type(StatusCode::OK, "application/octet-stream", Body::from(hashes)))
}

/// Adds the ETag and `Cache-Control`. A blob never changes, but caches must revalidate, because it can be deleted.
fn with_cache_headers(mut response: Response, etag: &str) -> Response {
    response::set_header(response.headers_mut(), header::ETAG, etag);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    response
}

/// Formats a digest as an RFC 9530 field value.
pub fn digest_field(digest: &Digest) -> String {
    format!("blake3=:{}:", BASE64_STANDARD.encode(digest.0))
}

/// Returns a redirect to the blob in the object store, or `None` if the node has to serve the blob itself.
pub async fn redirect_to_store(
    blobs: &BlobStore,
    method: &Method,
    headers: &HeaderMap,
    digest: &Digest,
) -> Option<Response> {
    let is_accepted =
        method == Method::GET && headers.get(forge_api::blob::DIRECT_HEADER).is_some_and(|value| value == "1");
    if !is_accepted {
        return None;
    }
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
    fn digest_header_is_a_structured_field_byte_sequence() {
        let zeros = format!("blake3=:{}=:", "A".repeat(43));
        assert_eq!(digest_field(&Digest([0; 32])), zeros);
        let counted: [u8; 32] = std::array::from_fn(|at| at as u8);
        assert_eq!(digest_field(&Digest(counted)), "blake3=:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=:");
    }
}
