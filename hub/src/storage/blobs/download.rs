//! Streams blobs to clients from the local disk or the object store.

use super::bucket::{Parts, StoreError};
use super::{BlobDir, BlobError, BlobStore, transfer};
use crate::blocking::spawn_blocking;
use forge_event::Digest;
use futures::StreamExt;
use std::io;
use std::sync::Arc;

/// Size of each disk read.
const CHUNK_BYTES: u64 = 256 * 1024;

impl BlobStore {
    /// Streams a blob of size `bytes`, or a range of it. A full read is verified: on a checksum mismatch, the stream
    /// fails before its last chunk.
    ///
    /// # Errors
    /// [`BlobError`] if the blob cannot be opened.
    pub async fn read(&self, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Result<Parts, BlobError> {
        let dir = self.dir()?.clone();
        if dir.bytes(&digest)?.is_none()
            && let Some(bucket) = self.bucket()
        {
            match bucket.read(digest, range, bytes).await {
                // The blob may predate the switch to an object store.
                Err(StoreError::Missing) => {}
                read => return Ok(read?),
            }
        }
        self.fetch(digest).await?;
        Ok(stream_file(dir, digest, range, bytes))
    }

    /// Checks that this node can serve a blob, fetching it from a peer if necessary.
    ///
    /// # Errors
    /// [`BlobError`].
    pub async fn check_readable(&self, digest: Digest) -> Result<(), BlobError> {
        if self.dir()?.bytes(&digest)?.is_some() {
            return Ok(());
        }
        match self.bucket() {
            Some(bucket) if bucket.has(&digest).await? => Ok(()),
            _ => self.fetch(digest).await.map(drop),
        }
    }
}

fn stream_file(dir: Arc<BlobDir>, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Parts {
    let (at, end) = range.map_or((0, bytes), |(first, last)| (first, last + 1));
    let hasher = range.is_none().then(blake3::Hasher::new);
    let steps = futures::stream::try_unfold((at, hasher), move |(at, hasher)| {
        let dir = dir.clone();
        async move {
            if at >= end {
                return Ok(None);
            }
            let count = (end - at).min(CHUNK_BYTES);
            let (chunk, hasher) = transfer::read(&dir, digest, at, count as usize, hasher).await?;
            let is_last = at + count == end;
            if is_last && hasher.as_ref().is_some_and(|hasher| hasher.finalize().as_bytes() != &digest.0) {
                tracing::error!(%digest, "blob is corrupt; quarantining it and refetching from another node");
                let moved = spawn_blocking(move || dir.quarantine(&digest));
                moved.await.map_err(io::Error::other)??;
                return Err(io::Error::new(io::ErrorKind::InvalidData, "blob is corrupt on disk"));
            }
            Ok(Some((chunk, (at + count, hasher))))
        }
    });
    steps.boxed()
}
