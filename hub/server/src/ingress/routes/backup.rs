//! Backups of the whole cluster, for `forge backup create`.

use crate::ingress::blob_request::{blob_error, digest_in};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::records;
use crate::storage::backup::BackupSource;
use crate::storage::blobs::Owner;
use crate::storage::blobs::{BlobDir, BlobError};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::{Code, Problem};
use forge_event::Digest;
use futures::{Stream, StreamExt};
use std::io::SeekFrom;
use tokio::fs::File;
use tokio::io::AsyncSeekExt;
use tokio_util::io::ReaderStream;

const OCTET_STREAM: &str = "application/octet-stream";
/// Size of each read from a segment.
const READ_BYTES: usize = 256 << 10;

fn source(request: &ApiRequest) -> Result<&BackupSource, Problem> {
    request.rest.backups.as_ref().ok_or_else(|| Problem::new(Code::NotSupported, "an exported log cannot be backed up"))
}

/// Returns a response body. While it is being sent, this node does not remove the files of deleted blobs.
fn body<S>(request: &ApiRequest, chunks: S) -> Body
where
    S: Stream<Item = std::io::Result<bytes::Bytes>> + Send + 'static,
{
    let pause = request.rest.blobs.dir().ok().map(BlobDir::pause_sweeps);
    Body::from_stream(chunks.inspect(move |_| {
        // Naming the guard moves it into the closure, so that it lives as long as the stream.
        let _held = &pause;
    }))
}

/// Streams a backup of this node, which includes its private keys.
///
/// The backup lists the blobs and archive segments that belong to it. Use `forge backup create`, which fetches those too.
#[utoipa::path(get, path = "/v1/backup", operation_id = "getBackup", tag = "cluster",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("consistency" = Option<String>, Query, description = "Use `local` to back up this node's copy even if there is no leader")),
    responses((status = 200, description = "The backup's files", content_type = "application/octet-stream")),
    security(("key" = ["operate-cluster"])))]
pub async fn stream(request: ApiRequest) -> ApiResult {
    let source = source(&request)?;
    request.wait_for_consistency().await?;
    let busy = || Problem::new(Code::Overloaded, "the node has reached its limit of concurrent backups; try again");
    let mut chunks = source.start().ok_or_else(busy)?;
    tracing::warn!(target: "audit", key = %request.key, "sending a backup, which includes this node's private keys");
    let chunks = futures::stream::poll_fn(move |cx| chunks.poll_recv(cx).map(|chunk| chunk.map(Ok)));
    Ok(response::with_type(StatusCode::OK, OCTET_STREAM, body(&request, chunks)))
}

/// Downloads a blob of any project, or an archive segment, that a backup lists.
#[utoipa::path(get, path = "/v1/backup/objects/{digest}", operation_id = "getBackupObject", tag = "cluster",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("digest" = String, Path), ("Range" = Option<String>, Header), ("consistency" = Option<String>, Query, description = "Use `local` to read this node's copy even if there is no leader")),
    responses((status = 200, description = "The object's contents", content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", content_type = "application/octet-stream"),
        (status = 416, description = "The range is outside the object")),
    security(("key" = ["operate-cluster"])))]
pub async fn object(request: ApiRequest, Path(digest): Path<String>) -> ApiResult {
    let digest = digest_in(&digest)?;
    request.wait_for_consistency().await?;
    let (bytes, log_segment_file) = find(&request, digest).await?;
    let range = match response::requested_range(&request.headers).map(|text| response::parse_range(text, bytes)) {
        Some(None) => return Ok(response::range_not_satisfiable(bytes)),
        range => range.flatten(),
    };
    let (first, length) = range.map_or((0, bytes), |(first, last)| (first, last - first + 1));
    let body = match log_segment_file {
        Some(mut file) => {
            file.seek(SeekFrom::Start(first)).await.map_err(|error| blob_error(error.into()))?;
            body(&request, ReaderStream::with_capacity(tokio::io::AsyncReadExt::take(file, length), READ_BYTES))
        }
        None => body(&request, request.rest.blobs.read(digest, range, bytes).await.map_err(blob_error)?),
    };
    Ok(response::file(body, range, bytes))
}

/// Looks up an object of a backup, which is a blob or a segment of the log. Returns its size and, for a segment, its
/// open file.
async fn find(request: &ApiRequest, digest: Digest) -> Result<(u64, Option<File>), ApiError> {
    let source = source(request)?;
    let hub = request.hub();
    // If the records of jobs are damaged, ignore the error and try the other places.
    if let Some(bytes) = Owner::Cluster
        .bytes_of(hub, &digest)
        .or_else(|error| if records::are_damaged(hub) { Ok(None) } else { Err(blob_error(error.into())) })?
    {
        return Ok((bytes, None));
    }
    if let Some((name, bytes)) = hub.log().segment_file(&digest)
        && let Ok(file) = File::open(source.log_dir.join(name)).await
    {
        return Ok((bytes, Some(file)));
    }
    // A blob that has been deleted since the backup began may not have been removed from storage yet.
    match request.rest.blobs.fetch(digest).await {
        Ok(bytes) => Ok((bytes, None)),
        Err(BlobError::Missing { .. }) => Err(Problem::not_found(format!("object {digest}")).into()),
        Err(error) => Err(blob_error(error)),
    }
}
