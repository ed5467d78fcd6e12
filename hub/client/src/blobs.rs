//! Blob uploads and downloads. An interrupted transfer resumes on another node.

use crate::client::Client;
use crate::error::{Error, Result};
use crate::transfer::{Transfer, with_idle_timeout};
use bytes::Bytes;
use forge_api::blob::IMPLICIT_HEADER;
use forge_api::file::{OCTET_STREAM, content_disposition, name_in};
use forge_api::{Code, Problem};
use forge_event::Digest;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use reqwest::{Method, Response, StatusCode};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::AsyncSeekExt;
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

/// How long the hub keeps an upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    UntilDeleted,
    /// As long as the jobs that use it.
    WithJobs,
}

/// Receives the chunks of a download, in order and once each.
type Sink<'a> = &'a mut (dyn FnMut(&[u8]) -> Result<()> + Send);

/// Computes the digest of a file. Blocks the thread.
pub fn hash_file(file: &Path) -> Result<Digest> {
    let mut hasher = blake3::Hasher::new();
    File::open(file).and_then(|open| hasher.update_reader(open).map(drop)).map_err(Error::file(file))?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}

/// Returns an unused path for a download that will be renamed to `file` once it is complete.
///
/// # Errors
/// Fails if that would replace something other than a regular file, such as `/dev/stdout`.
pub fn partial_path(file: &Path) -> Result<PathBuf> {
    if file.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Error::file(file)(std::io::Error::other("it is not a regular file; choose another name")));
    }
    Ok(file.with_file_name(format!(".forge-{:016x}.part", rand::random::<u64>())))
}

impl Client {
    /// Uploads a file unless the project already has it. Returns its digest and its size in bytes.
    pub async fn upload(&self, file: &Path, keep: Keep) -> Result<(Digest, u64)> {
        let digest = hash_file(file)?;
        Ok((digest, self.put_file(digest, file, keep, Arc::default()).await?))
    }

    /// Uploads a file under its name, resuming a partial upload if there is one, and counts the bytes in `sent`.
    /// Returns the file's size in bytes.
    pub fn put_file<'a>(
        &'a self,
        digest: Digest,
        file: &'a Path,
        keep: Keep,
        sent: Arc<AtomicU64>,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let length = tokio::fs::metadata(file).await.map_err(Error::file(file))?.len();
            let path = format!("/v1/blobs/{digest}");
            let mut transfer = self.transfer(&path);
            while let Err(error) = resume_upload(&transfer, file, keep, length, sent.clone()).await {
                transfer.fail_over(error).await?;
            }
            Ok(length)
        })
    }

    /// Uploads an input of a job that is small enough to be kept in memory, and to be sent again from its start.
    pub async fn put_bytes(&self, digest: &Digest, name: Option<&str>, contents: Bytes) -> Result<()> {
        let path = format!("/v1/blobs/{digest}");
        let mut transfer = self.transfer(&path);
        while let Err(error) = transfer.send(put(&transfer, Keep::WithJobs, name).body(contents.clone())).await {
            transfer.fail_over(error).await?;
        }
        Ok(())
    }

    /// Downloads a blob to `file`, which appears only once its digest is verified. Returns its size in bytes.
    pub async fn get_blob(&self, digest: &Digest, file: &Path) -> Result<u64> {
        self.download(&format!("/v1/blobs/{digest}"), digest, file).await
    }

    /// Like [`Client::get_blob`], for any `path` that serves the contents with this digest.
    pub async fn download(&self, path: &str, digest: &Digest, file: &Path) -> Result<u64> {
        let (partial, failed) = (partial_path(file)?, Error::file(file));
        let saved = async {
            let (mut out, mut hasher) = (File::create(&partial).map_err(failed)?, blake3::Hasher::new());
            let mut write = |chunk: &[u8]| hasher.write_all(chunk).and(out.write_all(chunk)).map_err(failed);
            let bytes = self.receive(path, &mut write).await?;
            if hasher.finalize() != digest.0 {
                return Err(Error::DigestMismatch(*digest));
            }
            tokio::fs::File::from_std(out).sync_all().await.map_err(failed)?;
            tokio::fs::rename(&partial, file).await.map(|()| bytes).map_err(failed)
        };
        saved.await.inspect_err(|_| drop(std::fs::remove_file(&partial)))
    }

    /// Describes a blob, or returns `None` if the project does not have it.
    pub async fn stat_blob(&self, digest: Digest) -> Result<Option<BlobStat>> {
        let path = format!("/v1/blobs/{digest}");
        let mut transfer = self.transfer(&path);
        loop {
            match transfer.probe(transfer.request(Method::HEAD)).await.and_then(|response| stat(digest, &response)) {
                Err(error) => transfer.fail_over(error).await?,
                found => return found,
            }
        }
    }

    /// Passes what `path` serves to `sink`, and returns its size. The caller has to verify it.
    pub fn receive<'a>(&'a self, path: &'a str, sink: Sink<'a>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (mut transfer, mut at) = (self.transfer(path), 0);
            while let Err(error) = resume_download(&mut transfer, &mut at, sink).await {
                transfer.fail_over(error).await?;
            }
            Ok(at)
        })
    }

    fn transfer<'a>(&'a self, path: &'a str) -> Transfer<'a> {
        Transfer::new(self, path, RESPONSE_TIMEOUT, RESPONSE_TIMEOUT)
    }
}

fn put(transfer: &Transfer<'_>, keep: Keep, name: Option<&str>) -> reqwest::RequestBuilder {
    let request = transfer.request(Method::PUT).header("content-type", OCTET_STREAM);
    let request = if keep == Keep::WithJobs { request.header(IMPLICIT_HEADER, "1") } else { request };
    request.header("content-disposition", content_disposition(name))
}

async fn resume_upload(
    transfer: &Transfer<'_>,
    file: &Path,
    keep: Keep,
    length: u64,
    sent: Arc<AtomicU64>,
) -> Result<()> {
    let existing = transfer.probe(transfer.request(Method::HEAD)).await?;
    let offset = header(&existing, "upload-offset").and_then(|offset| offset.parse::<u64>().ok());
    // If the project already has the blob, the request has no body and only sets the name.
    let from = if existing.status().is_success() { length } else { offset.filter(|from| *from <= length).unwrap_or(0) };
    let mut open = tokio::fs::File::open(file).await.map_err(Error::file(file))?;
    open.seek(std::io::SeekFrom::Start(from)).await.map_err(Error::file(file))?;
    sent.store(from, Ordering::Relaxed);
    let chunks = ReaderStream::with_capacity(open, READ_BYTES).inspect_ok(move |chunk: &Bytes| {
        sent.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });
    let request = put(transfer, keep, file.file_name().map(|name| name.to_string_lossy()).as_deref());
    let request = request.header("content-length", length - from).header("upload-offset", from);
    transfer.send(request.body(reqwest::Body::wrap_stream(chunks))).await.map(drop)
}

async fn resume_download(transfer: &mut Transfer<'_>, at: &mut u64, sink: Sink<'_>) -> Result<()> {
    let request = transfer.request(Method::GET);
    let request = if *at > 0 { request.header("range", format!("bytes={at}-")) } else { request };
    let mut chunks = match transfer.send(request).await {
        // The previous attempt was interrupted after the last byte.
        Err(Error::Problem(problem)) if problem.status == StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
        response => with_idle_timeout(response?.bytes_stream(), CHUNK_TIMEOUT),
    };
    while let Some(chunk) = chunks.try_next().await? {
        sink(&chunk)?;
        *at += chunk.len() as u64;
        transfer.failed_count = 0;
    }
    Ok(())
}

fn stat(digest: Digest, response: &Response) -> Result<Option<BlobStat>> {
    // A HEAD response has no body, so there is no problem document to report.
    let problem = match response.status() {
        StatusCode::NOT_FOUND => return Ok(None),
        status if status.is_success() => {
            let bytes = header(response, "content-length").and_then(|bytes| bytes.parse().ok());
            let name = header(response, "content-disposition").and_then(name_in);
            let media_type = header(response, "content-type").unwrap_or(OCTET_STREAM).into();
            return Ok(bytes.map(|bytes| BlobStat { digest, bytes, name, media_type }));
        }
        StatusCode::SERVICE_UNAVAILABLE => Problem::new(Code::BlobStoreUnavailable, "the blob store is unavailable"),
        status => Problem::new(Code::Internal, format!("the hub responded with {status}")),
    };
    Err(Error::Problem(problem))
}

fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}
