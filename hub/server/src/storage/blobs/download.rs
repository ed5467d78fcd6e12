//! Streams blobs from the local disk or the object store. No byte is sent before it has been verified, and a corrupt
//! copy is replaced in mid-stream.

use super::dir::BlobFile;
use super::{BlobError, BlobStore, Parts, transfer};
use bytes::Bytes;
use forge_event::Digest;
use forge_protocol::blocks::BLOCK_BYTES;
use futures::{StreamExt, TryFutureExt, stream};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// Size of each disk read.
const CHUNK_BYTES: u64 = 2 * BLOCK_BYTES;
/// How many copies in a row may turn out to be corrupt before a read fails.
pub(super) const COPIES_MAX: usize = 3;

impl BlobStore {
    /// Streams a blob of size `bytes`, or an inclusive range of it.
    ///
    /// # Errors
    /// [`BlobError`] if the first chunk cannot be read.
    pub async fn read(&self, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Result<Parts, BlobError> {
        let range = range.map_or(0..bytes, |(first, last)| first..last + 1);
        if let Some(parts) = self.read_from_bucket(digest, range.clone(), bytes).await? {
            return Ok(parts);
        }
        let (first, download) = Download { store: self.clone(), digest, range, file: None }.next().await?;
        let rest = stream::try_unfold(download, |download| async move {
            if download.range.is_empty() { Ok(None) } else { download.next().map_err(io::Error::other).await.map(Some) }
        });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }

    /// Streams a range straight from the object store. Returns `None` if a local copy has to be used.
    pub(super) async fn read_from_bucket(
        &self,
        digest: Digest,
        range: Range<u64>,
        bytes: u64,
    ) -> Result<Option<Parts>, BlobError> {
        match self.bucket() {
            Some(bucket) if self.dir()?.bytes(&digest)?.is_none() => {
                Ok(bucket.read(self.dir()?, digest, range, bytes).await?)
            }
            _ => Ok(None),
        }
    }

    /// Returns the concatenated block hashes of a blob of size `bytes`.
    ///
    /// # Errors
    /// [`BlobError`].
    pub async fn block_hashes(&self, digest: Digest, bytes: u64) -> Result<Vec<u8>, BlobError> {
        if let Some(bucket) = self.bucket()
            && let Ok(Some(hashes)) = bucket.block_hashes(digest, bytes).await
        {
            return Ok(hashes.into_flattened());
        }
        Ok(transfer::block_hashes(self.open(digest).await?).await?)
    }

    /// Opens a blob, after fetching it if this node has no copy that can be opened.
    async fn open(&self, digest: Digest) -> Result<Arc<BlobFile>, BlobError> {
        match transfer::open(self.dir()?, digest).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.fetch(digest).await?,
            opened => return Ok(opened?),
        };
        Ok(transfer::open(self.dir()?, digest).await?)
    }

    /// Verifies a blob by reading all of it. If this node's copy turns out to be corrupt, an intact one is fetched to
    /// replace it.
    ///
    /// # Errors
    /// [`BlobError::Missing`] if no reachable node has an intact copy.
    pub async fn check_intact(&self, digest: Digest, bytes: u64) -> Result<(), BlobError> {
        // Checking a large object would mean downloading it, and stores keep checksums of their own.
        if self.bucket().is_some() && self.dir()?.bytes(&digest)?.is_none() {
            return self.check_readable(digest).await;
        }
        let (_, mut download) = Download { store: self.clone(), digest, range: 0..bytes, file: None }.next().await?;
        while !download.range.is_empty() {
            (_, download) = download.next().await?;
        }
        Ok(())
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
            Some(bucket) if !self.dir()?.is_lost(&digest) && bucket.has(&digest).await? => Ok(()),
            _ => self.fetch(digest).await.map(drop),
        }
    }
}

/// A download in progress: the blob, the range that has yet to be read, and the open file.
struct Download {
    store: BlobStore,
    digest: Digest,
    range: Range<u64>,
    file: Option<Arc<BlobFile>>,
}

impl Download {
    /// Reads the next chunk, and returns it with the rest of the download. A corrupt copy is fetched again.
    async fn next(mut self) -> Result<(Bytes, Download), BlobError> {
        for _ in 0..COPIES_MAX {
            let file = match self.file.take() {
                Some(file) => file,
                None => self.store.open(self.digest).await?,
            };
            let chunk = match transfer::read(&file, self.range.clone(), CHUNK_BYTES).await {
                // `NotFound` means that the copy was corrupt and has been quarantined. Opening it again fetches a new
                // one.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read?,
            };
            self.range.start += chunk.len() as u64;
            return Ok((chunk, Download { file: Some(file), ..self }));
        }
        Err(io::Error::other("every new copy of the blob is corrupt when it is read back").into())
    }
}
