//! Access to blobs for workload families. Calls block, so they run on threads for effects and checks.

use super::{BlobError, StoreError};
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::*;
use forge_projections::adapter::{Blobs, Fault};
use futures::TryStreamExt;
use std::io;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Error code if the storage failed, as opposed to the blob being wrong.
pub const UNREADABLE: &str = "blob-unreadable";

/// How long to wait for nodes or an object store that do not answer. An effect has ten minutes, and fails after its second
/// attempt.
const STORAGE_WAIT: Duration = Duration::from_secs(240);

/// The blobs of a hub.
#[derive(Debug)]
pub struct View<'h> {
    pub hub: &'h Hub,
    /// The runtime for network operations.
    pub runtime: Handle,
    /// Blobs that the family writes are stored for this job, and deleted when it ends, unless its result names them. `None`
    /// checks a result: blobs are only hashed, and the object store must answer at once.
    pub job: Option<(ProjectId, JobId)>,
}

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

fn unwritable(error: &BlobError) -> Fault {
    Fault::new("blob-unwritable", error.to_string())
}

/// From this size on, the head of a blob is read from the object store without fetching the whole blob. File formats
/// describe their content there. Units: bytes.
const LONG_BYTES_MIN: u64 = 64 << 20;
const HEAD_BYTES_MAX: u64 = 1 << 20;

impl View<'_> {
    /// Waits for an operation on blobs, and repeats it while its error may pass and this node leads. Otherwise another node
    /// does the work.
    fn retry<T>(&self, mut ask: impl AsyncFnMut() -> Result<T, BlobError>) -> Result<T, BlobError> {
        let deadline = Instant::now() + self.job.map_or(Duration::ZERO, |_| STORAGE_WAIT);
        self.runtime.block_on(async {
            loop {
                match ask().await {
                    Err(error) if error.may_pass() && self.hub.is_leader() && Instant::now() < deadline => {
                        tracing::debug!(%error, "a blob operation is repeated");
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    answer => return answer,
                }
            }
        })
    }

    /// Reads from the head of a long blob; false if the blob must be fetched and verified instead.
    fn read_head(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<bool, BlobError> {
        let end = first.saturating_add(buffer.len() as u64);
        let (Some(bucket), Some(bytes)) = (self.hub.bucket(), self.recorded_bytes(digest)) else { return Ok(false) };
        if buffer.is_empty() || end > HEAD_BYTES_MAX || bytes < LONG_BYTES_MIN {
            return Ok(false);
        }
        if self.hub.blobs()?.bytes(digest)?.is_some() {
            return Ok(false);
        }
        let read = async || {
            let parts = bucket.read(*digest, Some((first, end - 1)), bytes).await;
            match parts {
                Err(StoreError::Missing) => Ok(None),
                parts => Ok(Some(parts?.try_collect::<Vec<Bytes>>().await?.concat())),
            }
        };
        let Some(read) = self.retry(read)? else { return Ok(false) };
        if read.len() != buffer.len() {
            return Err(StoreError::Damaged.into());
        }
        buffer.copy_from_slice(&read);
        Ok(true)
    }

    /// The blob's length according to the state. Units: bytes.
    fn recorded_bytes(&self, digest: &Digest) -> Option<u64> {
        self.hub.read(|w| w.projects.blobs.bytes_of(digest))
    }

    fn fetch(&self, digest: &Digest) -> Result<u64, Fault> {
        let folder = self.hub.blobs().map_err(|e| Fault::new("blob-missing", e.to_string()))?;
        match folder.bytes(digest) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => {
                let need = async || self.hub.fetch_blob(*digest).await;
                self.retry(need).map_err(|error| match error {
                    BlobError::Missing { .. } => Fault::new("blob-missing", error.to_string()),
                    other => Fault::new(UNREADABLE, other.to_string()),
                })
            }
            Err(error) => Err(Fault::new(UNREADABLE, error.to_string())),
        }
    }
}

impl Blobs for View<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        match self.recorded_bytes(digest).filter(|bytes| *bytes >= LONG_BYTES_MIN && self.hub.bucket().is_some()) {
            Some(bytes) => Ok(bytes),
            None => self.fetch(digest),
        }
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let folder = self.hub.blobs().map_err(|e| Fault::new("blob-missing", e.to_string()))?;
        if self.read_head(digest, first, buffer).map_err(|e| Fault::new(UNREADABLE, e.to_string()))? {
            return Ok(());
        }
        loop {
            self.fetch(digest)?;
            match folder.read(digest, first, buffer) {
                // The cache deleted the file just now to make room.
                Err(error) if error.kind() == io::ErrorKind::NotFound && self.hub.bucket().is_some() => {}
                read => return read.map_err(|e| Fault::new(UNREADABLE, e.to_string())),
            }
        }
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let Some((project, job)) = self.job else {
            let (mut hasher, mut bytes) = (blake3::Hasher::new(), 0);
            for part in parts {
                let part = part?;
                hasher.update(&part);
                bytes += part.len() as u64;
            }
            return Ok((Digest(*hasher.finalize().as_bytes()), bytes));
        };
        let folder = self.hub.blobs().map_err(|e| unwritable(&e))?;
        let mut fault = None;
        let kept = folder.store(&mut parts.map(|part| {
            part.map_err(|error| {
                fault = Some(error);
                io::Error::other("the family failed")
            })
        }));
        let (digest, bytes) = kept.map_err(|error| fault.unwrap_or_else(|| unwritable(&error.into())))?;
        if !self.hub.read(|w| w.projects.blobs.is_kept(project, &digest, job)) {
            let blob = BlobRecorded { project, digest, bytes, job: Some(job) };
            self.retry(async || self.hub.record_blob(None, blob.clone()).await).map_err(|e| unwritable(&e))?;
        }
        Ok((digest, bytes))
    }
}
