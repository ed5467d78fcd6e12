//! Uploads local files as blobs, and downloads blobs to local files.

use crate::client::Client;
use crate::download::WHOLE;
use crate::error::{Error, Result};
use crate::transfer::{Transfer, header};
use crate::upload::{Keep, Upload, UploadOptions};
use bytes::Bytes;
use forge_api::file::{OCTET_STREAM, name_in};
use forge_api::{Code, Problem};
use forge_event::Digest;
use reqwest::{Method, Response, StatusCode};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// What the hub knows about a blob.
#[derive(serde::Serialize)]
pub struct BlobStat {
    pub digest: Digest,
    pub bytes: u64,
    pub name: Option<String>,
    pub media_type: String,
}

/// Computes the digest of a file. Blocks the thread.
///
/// # Errors
/// `Error::File` if the file cannot be read.
pub fn hash_file(file: &Path) -> Result<Digest> {
    let mut hasher = blake3::Hasher::new();
    File::open(file).and_then(|open| hasher.update_reader(open).map(drop)).map_err(Error::file(file))?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}

/// Returns an unused path for a download that will be renamed to `file` once it is complete.
///
/// # Errors
/// Fails if `file` exists and is not a regular file, such as `/dev/stdout`, because the rename would replace it.
pub fn partial_path(file: &Path) -> Result<PathBuf> {
    if file.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Error::file(file)(std::io::Error::other(
            "the download destination is not a regular file; choose another name",
        )));
    }
    Ok(file.with_file_name(format!(".forge-{:016x}.part", rand::random::<u64>())))
}

/// Opens the partial file for a download to `file`, and returns it with its path. Its name is predictable, so that a
/// later download can resume it. If a file of that name belongs to another user or is locked by another download,
/// `fallback_path` is used instead.
fn open_partial(fallback_path: PathBuf, file: &Path, digest: &Digest) -> std::io::Result<(PathBuf, File)> {
    let name_hash = Digest::of(&[file.file_name().unwrap_or_default().as_encoded_bytes(), &digest.0].concat());
    let resumable = file.with_file_name(format!(".forge-{:.16}.part", name_hash.hex()));
    let mut options = File::options();
    options.read(true).append(true);
    let fresh = options.clone().create_new(true).open(&fallback_path)?;

    // Resume only from this user's own regular file, because another user can predict the name. Otherwise the file has
    // to be created. The file that was just created reveals this user's ID.
    let user = fresh.metadata()?.uid();
    let is_own = resumable.symlink_metadata().is_ok_and(|found| found.is_file() && found.uid() == user);
    if let Ok(out) = options.create_new(!is_own).open(&resumable)
        && out.try_lock().is_ok()
    {
        std::fs::remove_file(fallback_path)?;
        return Ok((resumable, out));
    }
    Ok((fallback_path, fresh))
}

impl Client {
    /// Uploads a file unless the project already has it. Returns its digest and its size in bytes.
    ///
    /// # Errors
    /// If the file cannot be read, or the request fails.
    pub async fn upload(&self, file: &Path, keep: Keep) -> Result<(Digest, u64)> {
        let digest = hash_file(file)?;
        Ok((digest, self.put_file(digest, file, keep, Arc::default()).await?))
    }

    /// Uploads a file under its name, resuming a partial upload if there is one, and counts the bytes in `sent`.
    /// Returns the file's size in bytes.
    ///
    /// # Errors
    /// If the file cannot be read or does not match `digest`, or the request fails.
    pub async fn put_file(&self, digest: Digest, file: &Path, keep: Keep, sent: Arc<AtomicU64>) -> Result<u64> {
        let handle = File::open(file).map_err(Error::file(file))?;
        let name = file.file_name().map(|name| name.to_string_lossy());
        let bytes = handle.metadata().map_err(Error::file(file))?.len();
        let options = UploadOptions { name: name.as_deref(), keep, sent };
        self.put(&format!("/v1/blobs/{digest}"), &Upload::File { file: handle.into(), bytes }, options)
            .await
            .map(|()| bytes)
    }

    /// Uploads an input of a job from memory.
    ///
    /// # Errors
    /// If the hub rejects the upload, or no node responds in time.
    pub async fn put_bytes(&self, digest: &Digest, name: Option<&str>, contents: Bytes) -> Result<()> {
        let options = UploadOptions { name, ..UploadOptions::default() };
        self.put(&format!("/v1/blobs/{digest}"), &Upload::Memory(contents), options).await
    }

    /// Downloads a blob to `file`, which appears only once its digest is verified. Returns its size in bytes.
    ///
    /// An interrupted download leaves a hidden file next to it, from which the next one resumes.
    ///
    /// # Errors
    /// If the request fails, the contents do not match `digest`, or the file cannot be written.
    pub async fn get_blob(&self, digest: &Digest, file: &Path) -> Result<u64> {
        // Skip the download if the file already has these contents, provided that the hub has the blob.
        if file.is_file()
            && hash_file(file).is_ok_and(|found| found == *digest)
            && let Ok(Some(blob)) = self.stat_blob(*digest).await
        {
            return Ok(blob.bytes);
        }
        self.download(&format!("/v1/blobs/{digest}"), digest, file).await
    }

    /// Like [`Client::get_blob`], for any `path` that serves the contents with this digest.
    ///
    /// # Errors
    /// If the request fails, the contents do not match `digest`, or the file cannot be written.
    pub async fn download(&self, path: &str, digest: &Digest, file: &Path) -> Result<u64> {
        let file_error = Error::file(file);
        let (partial, out) = open_partial(partial_path(file)?, file, digest).map_err(file_error)?;
        let download_and_rename = async {
            let is_resumed = out.metadata().map_err(file_error)?.len() > 0;
            let bytes = match self.download_rest(path, digest, &out, file).await {
                // The wrong bytes may be from the object store or from the earlier download, so start over once.
                Err(Error::DigestMismatch(_)) if self.avoid_store() || is_resumed => {
                    out.set_len(0).map_err(file_error)?;
                    self.download_rest(path, digest, &out, file).await?
                }
                done => done?,
            };
            tokio::fs::File::from_std(out.try_clone().map_err(file_error)?).sync_all().await.map_err(file_error)?;
            tokio::fs::rename(&partial, file).await.map(|()| bytes).map_err(file_error)
        };
        download_and_rename.await.inspect_err(|error| {
            // Keep the partial file only if a later download can resume from it.
            let is_outage = matches!(error, Error::Unavailable(_) | Error::ConnectionLost(_));
            if !is_outage || out.metadata().is_ok_and(|found| found.len() == 0) {
                drop(std::fs::remove_file(&partial));
            }
        })
    }

    /// Downloads the bytes that the partial file `out` still lacks, and verifies the digest of the whole file.
    async fn download_rest(&self, path: &str, digest: &Digest, mut out: &File, file: &Path) -> Result<u64> {
        let mut hasher = blake3::Hasher::new();
        let file_error = Error::file(file);
        let existing_bytes = hasher.update_reader(out).map_err(file_error)?.count();
        let mut write = |chunk: &[u8]| {
            hasher.update(chunk);
            out.write_all(chunk).map_err(file_error)
        };
        self.receive(path, existing_bytes..WHOLE.end, &mut write).await?;
        if hasher.finalize() == digest.0 { Ok(hasher.count()) } else { Err(Error::DigestMismatch(*digest)) }
    }

    /// Describes a blob, or returns `None` if the project does not have it.
    ///
    /// # Errors
    /// If the hub rejects the request, no node responds in time, or the response is malformed.
    pub async fn stat_blob(&self, digest: Digest) -> Result<Option<BlobStat>> {
        self.stat(&format!("/v1/blobs/{digest}"), digest).await
    }

    /// Like [`Client::stat_blob`], for the `path` of a signed URL.
    ///
    /// # Errors
    /// If the hub rejects the request, no node responds in time, or the response is malformed.
    pub async fn stat(&self, path: &str, digest: Digest) -> Result<Option<BlobStat>> {
        let mut transfer = Transfer::new(self, path);
        loop {
            match transfer.ask(transfer.request(Method::HEAD)).await.and_then(|response| stat(digest, &response)) {
                Err(error) => transfer.retry(error).await?,
                found => return found,
            }
        }
    }
}

/// Reads a blob's description from the response to a `HEAD` request. Returns `None` if it was not found.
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
    Err(Error::Problem(Problem { status: response.status().as_u16(), ..problem }))
}
