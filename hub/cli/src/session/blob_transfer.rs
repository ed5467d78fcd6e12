//! Blob uploads and downloads. An interrupted transfer resumes on another node.

use super::client::Client;
use super::failed_attempts::problem_of;
use crate::terminal::fail::{Failure, OTHER};
use bytes::Bytes;
use forge_api::file::{OCTET_STREAM, content_disposition, name_in};
use forge_api::{Code, Problem};
use forge_event::Digest;
use futures::TryStreamExt;
use reqwest::{Method, Response, StatusCode};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use tokio_util::io::ReaderStream;

/// Timeout for a whole upload, or for a download to start (the node may have to fetch the blob first). Matches the
/// hub's own limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// Timeout between two chunks of a download.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// Size of each read from a file that is uploaded. The default of 4 KiB costs both sides several times the CPU time.
const READ_BYTES: usize = 1 << 20;

/// What the hub knows about a blob.
#[derive(serde::Serialize)]
pub struct BlobStat {
    pub digest: Digest,
    pub bytes: u64,
    pub name: Option<String>,
    pub media_type: String,
}

fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

fn file_failure(file: &Path, error: &std::io::Error) -> Failure {
    Failure::new(OTHER, "file", format!("{}: {error}", file.display()))
}

impl Client {
    /// Uploads a file under its name, resuming a partial upload if there is one. Returns the file size in bytes.
    ///
    /// # Errors
    /// Fails if the hub rejects the upload, no node responds, or the file cannot be read.
    pub async fn put_blob(&self, digest: &str, file: &Path) -> Result<u64, Failure> {
        self.put_blob_counting(digest, file, &Arc::default()).await
    }

    /// Like [`Client::put_blob`], and keeps the number of bytes that have been sent in `sent`.
    ///
    /// # Errors
    /// See [`Client::put_blob`].
    pub async fn put_blob_counting(&self, digest: &str, file: &Path, sent: &Arc<AtomicU64>) -> Result<u64, Failure> {
        let length = tokio::fs::metadata(file).await.map_err(|e| file_failure(file, &e))?.len();
        self.at_any_node(RESPONSE_TIMEOUT, async |_| self.resume_upload(digest, file, length, sent.clone()).await)
            .await?;
        Ok(length)
    }

    async fn resume_upload(&self, digest: &str, file: &Path, length: u64, sent: Arc<AtomicU64>) -> Result<(), Failure> {
        let path = format!("/v1/blobs/{digest}");
        let existing = self.within(RESPONSE_TIMEOUT, self.request_to_current_node(Method::HEAD, &path).send()).await?;
        let offset = header(&existing, "upload-offset").and_then(|offset| offset.parse::<u64>().ok());
        // If the project already has the blob, the request has no body and only sets the name.
        let from =
            if existing.status().is_success() { length } else { offset.filter(|from| *from <= length).unwrap_or(0) };
        let name = file.file_name().map(|name| name.to_string_lossy());
        let mut open = tokio::fs::File::open(file).await.map_err(|e| file_failure(file, &e))?;
        open.seek(std::io::SeekFrom::Start(from)).await.map_err(|e| file_failure(file, &e))?;
        sent.store(from, Ordering::Relaxed);
        let chunks = ReaderStream::with_capacity(open, READ_BYTES).inspect_ok(move |chunk: &Bytes| {
            sent.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        });
        let request = self
            .request_to_current_node(Method::PUT, &path)
            .header("content-type", OCTET_STREAM)
            .header("content-disposition", content_disposition(name.as_deref()))
            .header("content-length", length - from)
            .header("upload-offset", from)
            .body(reqwest::Body::wrap_stream(chunks));
        let response = self.within(RESPONSE_TIMEOUT, request.send()).await?;
        error_for_status(response).await.map(drop)
    }

    /// Uploads a blob that is small enough to be kept in memory, and to be sent again from its start.
    ///
    /// # Errors
    /// Fails if the hub rejects the upload or no node responds.
    pub async fn put_bytes(&self, digest: &Digest, name: &str, contents: Bytes) -> Result<(), Failure> {
        self.at_any_node(RESPONSE_TIMEOUT, async |_| {
            let request = self
                .request_to_current_node(Method::PUT, &format!("/v1/blobs/{digest}"))
                .header("content-type", OCTET_STREAM)
                .header("content-disposition", content_disposition(Some(name)))
                .body(contents.clone());
            error_for_status(self.within(RESPONSE_TIMEOUT, request.send()).await?).await.map(drop)
        })
        .await
    }

    /// Writes the `bytes` that `path` serves to an empty file.
    ///
    /// # Errors
    /// Fails if the hub rejects the request, no node responds, the file cannot be written, or the size differs.
    pub async fn download_into(&self, path: &str, bytes: u64, mut file: &std::fs::File) -> Result<(), Failure> {
        let mut at = 0;
        let wrong_size = || Failure::new(OTHER, "invalid-response", format!("{path} does not have {bytes} bytes"));
        self.at_any_node(RESPONSE_TIMEOUT, async |failed_count| {
            if at == bytes {
                return Ok(());
            }
            let mut request = self.request_to_current_node(Method::GET, path);
            if at > 0 {
                request = request.header("range", format!("bytes={at}-"));
            }
            let mut response = error_for_status(self.within(RESPONSE_TIMEOUT, request.send()).await?).await?;
            while let Some(chunk) = self.within(CHUNK_TIMEOUT, response.chunk()).await? {
                at = Some(at + chunk.len() as u64).filter(|end| *end <= bytes).ok_or_else(wrong_size)?;
                file.write_all(&chunk).map_err(|e| Failure::new(OTHER, "file", format!("saving {path}: {e}")))?;
                *failed_count = 0;
            }
            if at == bytes { Ok(()) } else { Err(wrong_size()) }
        })
        .await
    }

    /// Downloads a blob to `file` and verifies its digest. Returns its size in bytes.
    ///
    /// # Errors
    /// Fails if the hub rejects the request, no node responds, the file cannot be written, or the digest differs.
    pub async fn get_blob(&self, digest: &Digest, file: &Path) -> Result<u64, Failure> {
        self.download(&format!("/v1/blobs/{digest}"), digest, file).await
    }

    /// Like [`Client::get_blob`], for any `path` that serves the contents with this digest.
    ///
    /// # Errors
    /// See [`Client::get_blob`].
    pub async fn download(&self, path: &str, digest: &Digest, file: &Path) -> Result<u64, Failure> {
        let partial = file.with_file_name(format!(".forge-{}-{}.part", std::process::id(), &digest.hex()[..16]));
        let (mut hasher, mut at) = (blake3::Hasher::new(), 0u64);
        let mut out = tokio::fs::File::create(&partial).await.map_err(|e| file_failure(&partial, &e))?;
        let received = self.at_any_node(RESPONSE_TIMEOUT, async |failed_count| {
            let before = at;
            let received = self.resume_download(path, &mut out, &mut hasher, &mut at).await;
            if at > before {
                *failed_count = 0;
            }
            received
        });
        if let Err(failure) = received.await {
            drop(tokio::fs::remove_file(&partial).await);
            return Err(failure);
        }
        out.sync_all().await.map_err(|e| file_failure(&partial, &e))?;
        if hasher.finalize().as_bytes() != &digest.0 {
            drop(tokio::fs::remove_file(&partial).await);
            return Err(Failure::new(OTHER, "digest-mismatch", format!("checksum mismatch in download of {digest}")));
        }
        tokio::fs::rename(&partial, file).await.map_err(|e| file_failure(file, &e))?;
        Ok(at)
    }

    async fn resume_download(
        &self,
        path: &str,
        out: &mut tokio::fs::File,
        hasher: &mut blake3::Hasher,
        at: &mut u64,
    ) -> Result<(), Failure> {
        let mut request = self.request_to_current_node(Method::GET, path);
        if *at > 0 {
            request = request.header("range", format!("bytes={at}-"));
        }
        let response = self.within(RESPONSE_TIMEOUT, request.send()).await?;
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // The previous attempt was interrupted after the last byte.
            return Ok(());
        }
        let mut response = error_for_status(response).await?;
        while let Some(chunk) = self.within(CHUNK_TIMEOUT, response.chunk()).await? {
            hasher.update(&chunk);
            out.write_all(&chunk).await.map_err(|e| Failure::new(OTHER, "file", e.to_string()))?;
            *at += chunk.len() as u64;
        }
        Ok(())
    }

    /// Describes a blob, or returns `None` if the project does not have it.
    ///
    /// # Errors
    /// Fails if the hub rejects the request or no node responds.
    pub async fn stat_blob(&self, digest: Digest) -> Result<Option<BlobStat>, Failure> {
        let path = format!("/v1/blobs/{digest}");
        self.at_any_node(RESPONSE_TIMEOUT, async |_| {
            let response =
                self.within(RESPONSE_TIMEOUT, self.request_to_current_node(Method::HEAD, &path).send()).await?;
            match response.status() {
                StatusCode::NOT_FOUND => Ok(None),
                status if status.is_success() => {
                    let bytes = header(&response, "content-length").and_then(|bytes| bytes.parse().ok());
                    let name = header(&response, "content-disposition").and_then(name_in);
                    let media_type = header(&response, "content-type").unwrap_or(OCTET_STREAM).into();
                    Ok(bytes.map(|bytes| BlobStat { digest, bytes, name, media_type }))
                }
                // A HEAD response has no body, so there is no problem document to report.
                StatusCode::SERVICE_UNAVAILABLE => {
                    Err(Problem::new(Code::BlobStoreUnavailable, "the blob store is unavailable").into())
                }
                status => Err(Problem::new(Code::Internal, format!("the hub responded with {status}")).into()),
            }
        })
        .await
    }
}

/// Converts an error response into a [`Failure`].
async fn error_for_status(response: Response) -> Result<Response, Failure> {
    if response.status().is_success() { Ok(response) } else { Err(problem_of(response).await.into()) }
}
