//! Streams the bytes of local blobs. Files are read, written and hashed on threads for blocking work.

use super::folder::Upload;
use super::{Folder, UploadError};
use bytes::Bytes;
use forge_event::Digest;
use futures::{Stream, StreamExt};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Parts that may wait for the disk.
const WAITING_PARTS_MAX: usize = 8;
/// Uploads that a node takes at once. Others wait for a while, and can then be continued.
static UPLOADS: Semaphore = Semaphore::const_new(256);
const UPLOAD_WAIT: Duration = Duration::from_secs(30);

/// Reads `count` bytes of a blob from byte `at` on, and hashes them if there is a `hasher`.
pub(super) async fn read(
    folder: &Arc<Folder>,
    digest: Digest,
    at: u64,
    count: usize,
    mut hasher: Option<blake3::Hasher>,
) -> io::Result<(Bytes, Option<blake3::Hasher>)> {
    let folder = folder.clone();
    let work = move || {
        let mut buffer = vec![0; count];
        folder.read(&digest, at, &mut buffer)?;
        if let Some(hasher) = &mut hasher {
            hasher.update(&buffer);
        }
        Ok((Bytes::from(buffer), hasher))
    };
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Receives a blob, or the rest of one from byte `from` on; gives its length. If `parts` fails, the upload can be continued.
///
/// # Errors
/// That of `parts`, or [`UploadError`] as in [`Folder::upload`] and `Upload::finish`.
pub async fn receive(
    folder: &Arc<Folder>,
    owner: &str,
    digest: Digest,
    from: u64,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
) -> Result<u64, UploadError> {
    write(folder, owner, digest, from, parts, |upload| upload.finish()).await
}

/// Receives a blob whose digest the sender does not know; gives it with the blob's length. `name` is any unused digest, for the
/// file until then.
///
/// # Errors
/// That of `parts`, or of the disk.
pub async fn receive_unnamed(
    folder: &Arc<Folder>,
    owner: &str,
    name: Digest,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
) -> Result<(Digest, u64), UploadError> {
    let received = write(folder, owner, name, 0, parts, |upload| upload.finish_unnamed()).await;
    if received.is_err() {
        // Nobody could continue it.
        folder.discard_upload(owner, &name)?;
    }
    received
}

async fn write<T: Send + 'static>(
    folder: &Arc<Folder>,
    owner: &str,
    digest: Digest,
    from: u64,
    parts: impl Stream<Item = Result<Bytes, UploadError>>,
    finish: fn(Upload<'_>) -> Result<T, UploadError>,
) -> Result<T, UploadError> {
    // Each upload keeps a thread, and the node needs others.
    let slot = timeout(UPLOAD_WAIT, UPLOADS.acquire()).await.map_err(|_| UploadError::Cut)?;
    let _slot = slot.map_err(io::Error::other)?;
    let (to_disk, mut queue) = mpsc::channel::<Option<Bytes>>(WAITING_PARTS_MAX);
    let (folder, owner) = (folder.clone(), owner.to_owned());
    let writing = spawn_blocking(move || {
        let mut upload = folder.upload(&owner, digest, from)?;
        while let Some(part) = queue.blocking_recv() {
            match part {
                Some(bytes) => upload.append(&bytes)?,
                None => return finish(upload),
            }
        }
        Err(UploadError::Cut)
    });
    let mut parts = pin!(parts);
    let mut failure = UploadError::Cut;
    loop {
        match parts.next().await.transpose() {
            Ok(part) => {
                let is_last = part.is_none();
                if to_disk.send(part).await.is_err() || is_last {
                    break;
                }
            }
            Err(error) => {
                failure = error;
                break;
            }
        }
    }
    drop(to_disk);
    match writing.await.map_err(io::Error::other)? {
        Err(UploadError::Cut) => Err(failure),
        written => written,
    }
}
