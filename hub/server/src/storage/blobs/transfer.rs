//! Async streaming of local blobs. File I/O and hashing run on the blocking thread pool.

use super::dir::BlobFile;
use super::dir::Upload;
use super::{BlobDir, UploadError};
use crate::blocking::{block_on, spawn_blocking};
use bytes::Bytes;
use forge_event::Digest;
use forge_protocol::blocks::BLOCK_BYTES;
use futures::{Stream, StreamExt};
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// An upload arrives in chunks of a few KiB. They are collected into batches of exactly this size, because handing each
/// one to the disk thread would cost more than hashing and writing it, and because BLAKE3 and the page cache are fastest
/// on aligned ranges.
const BATCH_BYTES: usize = 512 << 10;
/// How long a partial batch waits for the next chunk.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of concurrent uploads per node.
pub const UPLOADS_MAX: u32 = 256;
/// Enforces [`UPLOADS_MAX`]. An upload that times out waiting for a permit can be resumed later.
static UPLOADS: Semaphore = Semaphore::const_new(UPLOADS_MAX as usize);
const UPLOAD_PERMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs file I/O on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Opens a local blob; see [`BlobFile`].
pub(super) async fn open(dir: &Arc<BlobDir>, digest: Digest) -> io::Result<Arc<BlobFile>> {
    let dir = dir.clone();
    blocking(move || BlobFile::open(&dir, digest).map(Arc::new)).await
}

/// Returns the concatenated block hashes of a local blob.
pub(super) async fn block_hashes(file: Arc<BlobFile>) -> io::Result<Vec<u8>> {
    blocking(move || Ok(file.block_hashes()?.as_flattened().to_vec())).await
}

/// Reads and verifies the start of `range`, up to the next multiple of `step_bytes`.
pub(super) async fn read(file: &Arc<BlobFile>, range: Range<u64>, step_bytes: u64) -> io::Result<Bytes> {
    let file = file.clone();
    let end = range.end.min((range.start + 1).next_multiple_of(step_bytes));
    blocking(move || file.read(range.start..end)).await
}

/// Receives a blob starting at offset `from` and returns its size. If `parts` fails, the upload can be resumed.
///
/// # Errors
/// Any error from `parts`, [`BlobDir::upload`] or `Upload::finish`.
pub async fn receive(
    dir: &Arc<BlobDir>,
    owner: &str,
    digest: Digest,
    from: u64,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
) -> Result<u64, UploadError> {
    write(dir, owner, digest, from, parts, |upload| upload.finish()).await
}

/// Like [`receive`], but for one part of a blob that is uploaded in several parts. The data remains a partial upload,
/// and is not stored as a blob yet.
///
/// # Errors
/// Any error from `parts` or [`BlobDir::upload`].
pub async fn receive_part(
    dir: &Arc<BlobDir>,
    owner: &str,
    digest: Digest,
    from: u64,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
) -> Result<(), UploadError> {
    write(dir, owner, digest, from, parts, |_| Ok(())).await
}

/// Streams files one after another, and closes each at its end.
pub(super) fn concatenate(files: Vec<std::fs::File>) -> super::Parts {
    let read = |file| tokio_util::io::ReaderStream::with_capacity(tokio::fs::File::from_std(file), BATCH_BYTES);
    futures::stream::iter(files).flat_map(read).boxed()
}

/// Receives a blob of unknown digest and returns its digest and size. `name` is any unused digest, which names the
/// temporary file.
///
/// # Errors
/// Any error from `parts` or from the disk.
pub async fn receive_unnamed(
    dir: &Arc<BlobDir>,
    owner: &str,
    name: Digest,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
) -> Result<(Digest, u64), UploadError> {
    let received = write(dir, owner, name, 0, parts, |upload| upload.finish_unnamed()).await;
    if received.is_err() {
        // Without a digest, the upload cannot be resumed.
        dir.discard_upload(owner, &name)?;
    }
    received
}

/// Writes `parts` to an upload on a blocking thread, starting at offset `from`, and calls `finish` once they have all
/// arrived.
async fn write<T: Send + 'static>(
    dir: &Arc<BlobDir>,
    owner: &str,
    digest: Digest,
    from: u64,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
    finish: fn(Upload<'_>) -> Result<T, UploadError>,
) -> Result<T, UploadError> {
    // Each upload occupies a blocking thread, and the rest of the node needs those too.
    let slot = timeout(UPLOAD_PERMIT_TIMEOUT, UPLOADS.acquire()).await.map_err(|_| UploadError::Cut)?;
    let _slot = slot.map_err(io::Error::other)?;
    // `None` tells the writer that the upload is complete. If the channel closes without it, the upload was cut off.
    let (to_disk, mut queue) = mpsc::channel::<Option<Bytes>>(1);
    let is_replica = owner == super::peers::OWNER;
    let target = dir.clone();
    let owner = owner.to_owned();
    let writing = spawn_blocking(move || {
        let mut upload = target.upload(&owner, digest, from)?;
        while let Some(part) = block_on(&Handle::current(), queue.recv()) {
            match part {
                Some(bytes) => upload.append(&bytes)?,
                None => return finish(upload),
            }
        }
        Err(UploadError::Cut)
    });

    let mut parts = pin!(parts);
    let mut rest = Bytes::new();
    // Feed the writer. The loop yields an error even after a complete upload, but that error is used only if the writer
    // reports that it was cut off.
    let error_if_cut = loop {
        let (batch, end) = next_batch(&mut parts, &mut rest).await;
        if to_disk.send(Some(batch)).await.is_err() {
            break UploadError::Cut;
        }
        match end {
            None => {}
            Some(Err(error)) => break error,
            Some(Ok(())) => {
                // If the writer has failed, its error is returned below.
                let _ = to_disk.send(None).await;
                break UploadError::Cut;
            }
        }
    };
    drop(to_disk);

    match writing.await.map_err(io::Error::other)? {
        Err(UploadError::Cut) => Err(error_if_cut),
        Err(UploadError::Io(error)) => {
            if is_replica {
                dir.report_failure(&error);
            } else {
                dir.report_new_blob_failure(&error);
            }
            Err(error.into())
        }
        written => written,
    }
}

/// Collects the next batch, starting with the `rest` of the last chunk. Also returns how the stream ended, if it has.
async fn next_batch(
    parts: &mut (impl Stream<Item = Result<Bytes, UploadError>> + Unpin),
    rest: &mut Bytes,
) -> (Bytes, Option<Result<(), UploadError>>) {
    let mut batch = Vec::new();
    while batch.len() < BATCH_BYTES {
        if rest.is_empty() {
            // Wait indefinitely for the first bytes, but only briefly for more: a timeout ends the batch.
            let next = if batch.is_empty() { Ok(parts.next().await) } else { timeout(BATCH_DELAY, parts.next()).await };
            match next {
                Err(_) => break,
                Ok(None) => return (batch.into(), Some(Ok(()))),
                Ok(Some(Err(error))) => return (batch.into(), Some(Err(error))),
                Ok(Some(Ok(chunk))) => *rest = chunk,
            }
        }
        // Peers send whole blocks, which are large and aligned already, and need not be copied.
        if batch.is_empty() && (rest.len() as u64).is_multiple_of(BLOCK_BYTES) {
            return (std::mem::take(rest), None);
        }
        let room = BATCH_BYTES - batch.len();
        batch.reserve_exact(room);
        batch.extend_from_slice(&rest.split_to(room.min(rest.len())));
    }
    (batch.into(), None)
}
