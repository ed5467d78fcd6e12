//! Blobs: large inputs and outputs, named by their BLAKE3 digest and stored beside the log.
//!
//! Bytes are hashed on arrival (`folder.rs`) and copied to a majority of the voters (`peers.rs`); only then does the
//! event `blob.recorded` name them. A node without a file fetches it from others. `scrub.rs` repairs damaged files and
//! deletes unrecorded ones.
//!
//! With an object store (`bucket.rs`), the store replaces the majority, and the local files are a cache.

mod bucket;
mod bucket_upkeep;
mod download;
mod folder;
mod garbage;
mod peers;
mod scrub;
mod transfer;
mod url;
mod verify_files;
mod view;

pub use bucket::{Bucket, StoreError};
pub use folder::{Folder, UploadError};
pub use peers::serve;
pub use scrub::run as scrub;
pub use transfer::{receive, receive_unnamed};
pub use url::{Grant, Operation};
pub use view::{UNREADABLE, View};

use crate::handle::Hub;
use forge_event::*;
use forge_network::verify;
use forge_projections::{Command, CommandError, Committed};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The folder in a node's data folder.
pub const FOLDER: &str = "blobs";
pub const BLOB_BYTES_MAX: u64 = 64 << 30;

#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    #[error("this node keeps no blobs")]
    NoFolder,
    #[error("no node that answers has blob {digest}, and {silent} nodes do not answer")]
    Missing { digest: Digest, silent: usize },
    #[error("the blob could not be copied to a majority of the nodes in time")]
    NoMajority,
    #[error("the disk of this node")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("recording the blob: {0:?}")]
    Record(CommandError),
}

impl BlobError {
    /// Whether the error may go away by itself, for example when a node has restarted or a new leader is elected.
    pub fn may_pass(&self) -> bool {
        match self {
            BlobError::Missing { silent, .. } => *silent > 0,
            BlobError::NoMajority => true,
            BlobError::Store(error) => error.may_pass(),
            BlobError::Record(error) => !matches!(error, CommandError::Rejected(_) | CommandError::Internal),
            BlobError::NoFolder | BlobError::Io(_) => false,
        }
    }
}

impl Hub {
    /// The local blobs.
    ///
    /// # Errors
    /// [`BlobError::NoFolder`] on a node without a disk.
    pub fn blobs(&self) -> Result<&Arc<Folder>, BlobError> {
        self.blob_folder().ok_or(BlobError::NoFolder)
    }

    /// The cluster's object store; `None` if the nodes keep the blobs.
    pub fn bucket(&self) -> Option<Bucket> {
        Some(self.blob_bucket()?.within(&self.cluster()))
    }

    /// Fetches a blob to this node if it is not here; gives its length in bytes.
    ///
    /// # Errors
    /// [`BlobError::Missing`] if nobody has it.
    pub async fn fetch_blob(&self, digest: Digest) -> Result<u64, BlobError> {
        let folder = self.blobs()?.clone();
        if let Some(bytes) = folder.bytes(&digest)? {
            return Ok(bytes);
        }
        if let Some(bucket) = self.bucket() {
            match bucket.fetch(&folder, digest).await {
                // The blob may be older than the use of the object store.
                Err(StoreError::Missing) => {}
                fetched => return Ok(fetched?),
            }
        }
        let fetched = peers::fetch(self, digest).await;
        if matches!(fetched, Err(BlobError::Missing { .. })) {
            self.note_lost_blob(&folder, digest);
        }
        fetched
    }

    /// Marks a recorded blob that must be uploaded again. With an object store this is not needed: the store is asked
    /// each time.
    fn note_lost_blob(&self, folder: &Folder, digest: Digest) {
        let is_named = self.read(|w| w.projects.blobs.bytes_of(&digest).is_some());
        if is_named && self.bucket().is_none() && folder.mark_lost(digest) {
            tracing::error!(%digest, "no node that answers has a whole copy of this blob: `forge blob put` takes it again");
        }
    }

    /// Copies a local blob to the object store or to a majority of the voters, then records it.
    ///
    /// # Errors
    /// [`BlobError`]; the local file stays, so repeating is cheap.
    pub async fn record_blob(&self, by: Option<RequestOrigin>, blob: BlobRecorded) -> Result<Committed, BlobError> {
        match self.bucket() {
            Some(bucket) => {
                let (folder, digest) = (self.blobs()?.clone(), blob.digest);
                // A task of its own, so that the upload is completed even if the caller stops waiting.
                let putting = tokio::spawn(async move { bucket.put(&folder, digest).await });
                putting.await.map_err(io::Error::other)??;
            }
            None => peers::replicate(self, blob.digest, blob.bytes).await?,
        }
        let fact = Fact { origin: by, event: blob.into() };
        let committed = self.command(Command::Fact(fact)).await.map_err(BlobError::Record)?;
        self.wait_applied(committed.index, Duration::from_secs(5)).await;
        Ok(committed)
    }

    /// A URL query that grants access, signed by this node.
    pub fn sign_blob(&self, grant: &Grant, digest: &Digest) -> String {
        grant.query(&self.identity().sign(&grant.message(digest)))
    }

    /// Verifies a signed query and gives the access that it grants for this blob.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn verify_signed_query(&self, query: &str, method: &str, digest: &Digest) -> Result<Grant, &'static str> {
        let (grant, signature) = Grant::read(query).ok_or("the query is not a signed one")?;
        let key = self.read(|w| w.cluster.nodes.get(&grant.node).filter(|n| !n.removed).map(|n| n.public_key));
        let key = key.ok_or("the node that signed it is not in this cluster")?;
        if !verify(&key, &grant.message(digest), &signature) {
            return Err("the signature is invalid: the URL was altered");
        }
        // HEAD tells the length of a blob, or how much of an upload has arrived. Agents must not ask whether another one has uploaded
        // the same: then their result is a check.
        let may_ask = method == "HEAD" && grant.operation != Operation::Keep;
        if grant.method() != method && !may_ask {
            return Err("the URL is for another method");
        }
        let now = self.clock().now();
        if now > grant.expires {
            return Err("the URL has expired");
        }
        // If this node does not know the key or job yet, it is new and has not ended.
        let is_live = self.read(|w| {
            let key = grant.key.and_then(|key| w.projects.keys.get(&key)).is_none_or(|key| key.is_live(now.max(w.at)));
            let job = grant.job.and_then(|job| w.jobs.jobs.get(&job)).is_none_or(|job| job.ended.is_none());
            key && job
        });
        if !is_live {
            return Err("the key or the job that it was signed for has ended");
        }
        Ok(grant)
    }
}
