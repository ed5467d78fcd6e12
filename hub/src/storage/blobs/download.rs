//! Reads blobs for a client, from the local file or the object store.

use super::bucket::{Parts, StoreError};
use super::{BlobError, Folder, transfer};
use crate::handle::Hub;
use forge_event::Digest;
use futures::StreamExt;
use std::io;
use std::sync::Arc;

/// Bytes read from disk at once.
const CHUNK_BYTES: u64 = 256 * 1024;

impl Hub {
    /// Reads a blob of this length, or a range of it. A whole blob is hashed; if the digest is wrong, the stream fails
    /// before its end.
    ///
    /// # Errors
    /// [`BlobError`], before anything is read.
    pub async fn read_blob(&self, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Result<Parts, BlobError> {
        let folder = self.blobs()?.clone();
        if folder.bytes(&digest)?.is_none()
            && let Some(bucket) = self.bucket()
        {
            match bucket.read(digest, range, bytes).await {
                // The blob may be older than the use of the object store.
                Err(StoreError::Missing) => {}
                read => return Ok(read?),
            }
        }
        self.fetch_blob(digest).await?;
        Ok(of_file(folder, digest, range, bytes))
    }

    /// Checks that a blob can be read from here.
    ///
    /// # Errors
    /// [`BlobError`].
    pub async fn check_blob_readable(&self, digest: Digest) -> Result<(), BlobError> {
        if self.blobs()?.bytes(&digest)?.is_some() {
            return Ok(());
        }
        match self.bucket() {
            Some(bucket) if bucket.has(&digest).await? => Ok(()),
            _ => self.fetch_blob(digest).await.map(drop),
        }
    }
}

fn of_file(folder: Arc<Folder>, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Parts {
    let (at, end) = range.map_or((0, bytes), |(first, last)| (first, last + 1));
    let hasher = range.is_none().then(blake3::Hasher::new);
    let steps = futures::stream::try_unfold((at, hasher), move |(at, hasher)| {
        let folder = folder.clone();
        async move {
            if at >= end {
                return Ok(None);
            }
            let count = (end - at).min(CHUNK_BYTES);
            let (chunk, hasher) = transfer::read(&folder, digest, at, count as usize, hasher).await?;
            let is_last = at + count == end;
            if is_last && hasher.as_ref().is_some_and(|hasher| hasher.finalize().as_bytes() != &digest.0) {
                tracing::error!(%digest, "a blob is damaged; it was quarantined and will be fetched from another node");
                let moved = tokio::task::spawn_blocking(move || folder.quarantine(&digest));
                moved.await.map_err(io::Error::other)??;
                return Err(io::Error::new(io::ErrorKind::InvalidData, "damaged on disk"));
            }
            Ok(Some((chunk, (at + count, hasher))))
        }
    });
    steps.boxed()
}
