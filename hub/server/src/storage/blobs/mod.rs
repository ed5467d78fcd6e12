//! Blob storage: large inputs and outputs, addressed by BLAKE3 digest and replicated between nodes outside the log.
//!
//! A blob can have 64 GiB, far too much for the Raft log, so the log has only a small `blob.recorded` event. The files
//! and the event then have to agree without a shared transaction. Recording first could leave an event whose only copy
//! is lost. Copying first leaves unrecorded files after a failed upload, and whatever deletes those files must spare
//! the ones that are about to be recorded. [`BlobStore::record`] copies first, and protects the copies with *pins*: a
//! node does not delete a file while it stores or confirms that file, or for [`SWEEP_GRACE`] (20 s) afterwards.
//!
//! 1. The *origin*, the node that receives the upload, hashes the blob and syncs it to disk (`dir/`). Until the blob is
//!    recorded, a [`Reservation`] covers its share of the project's quota.
//! 2. The origin offers the blob to all other voters at once (`peers.rs`). Each receives what it lacks, verifies the
//!    digest, and confirms. A blob of 4 MiB or more is also passed along a chain of voters while it is still arriving
//!    (`relay.rs`), but only a direct confirmation counts.
//! 3. A confirmation is valid for 4 s, and the origin has it renewed every 2 s while it waits. Once a majority of
//!    voters has the blob, counting the origin if it votes, the origin commits `blob.recorded`. That command times out
//!    after 10 s, so it ends before any confirmed copy loses its pin. Slower transfers continue in the background.
//! 4. If the voters have changed meanwhile, or more than 10 s have passed since the majority was reached, the origin
//!    repeats the replication before it reports success.
//!
//! # Example
//!
//! A client uploads a blob to A, one of five voters. D and E are down. B confirms after 3 s, but C needs 60 s. B's
//! first pin would have expired by then, so A keeps asking B to confirm again. At 60 s, A, B and C form a majority, and
//! A records the blob. When D returns, D finds the record in the state and fetches the file. Had C's transfer failed,
//! the upload would have failed with [`BlobError::NoMajority`], and A and B would have deleted their copies once the
//! pins had expired.
//!
//! # Repair and deletion
//!
//! Every node keeps every blob, so the log does not track copies. Two loops compare the disk with the recorded blobs
//! (`catalog.rs`), normally 5 s apart and only after a change. They follow no events, so downtime needs no special
//! case.
//!
//! * `repair.rs` fetches missing files and replaces those found corrupt, eight at a time. A reader that lacks a blob
//!   does not wait for the loop, but calls [`BlobStore::fetch`], which asks all peers and downloads from the first that
//!   has the blob. A blob counts as lost only if every peer has answered that it has no copy.
//! * `sweep.rs` deletes the files that have neither a record nor a pin.
//!
//! With an object store (`bucket/`), an upload to the store takes the place of the majority, and local files are only a
//! cache. Pins cannot protect a shared store, so `garbage.rs` has its own protocol for deleting from it.
//!
//! # Invariants
//!
//! * A new blob is durable on a majority of voters, or in the object store, before the log refers to it.
//! * A node confirms only a copy whose digest has been verified.
//! * Before the sweeper deletes a file, it waits until this node has applied every `blob.recorded` that the leader has
//!   accepted, and looks for a record again. It deletes no blob without a leader, in the node's first 20 s, while the
//!   node serves a backup, or while `jobs.redb`, which records the blobs of tasks, is damaged.

mod bucket;
mod bucket_maintenance;
mod catalog;
mod dir;
mod download;
mod garbage;
mod monitor;
mod node_removal;
mod peers;
mod relay;
mod repair;
mod reservation;
mod sweep;
mod transfer;
mod unrecorded;
mod url;
mod view;

pub use bucket::{Bucket, BucketConfig, Parts, StoreError};
pub use catalog::{Owner, visit_all};
pub use dir::{BlobDir, Part, Prefix, SWEEP_GRACE, UploadError};
pub use peers::serve;
pub use relay::{LARGE_BLOB_BYTES_MIN, RELAY_OWNER};
pub use reservation::{LimitError, Reservation, Writer};
pub use transfer::{UPLOADS_MAX, receive, receive_part, receive_unnamed};
pub use unrecorded::Partial;
pub use url::{Grant, Holder, Operation};
pub use view::View;

use crate::handle::{Hub, settled_voters};
use crate::telemetry::metrics::Metrics;
use forge_event::{AgentId, BlobRecorded, Digest, Fact, NodeId, ProjectId, RequestOrigin};
use forge_network::{Identity, Transport, verify};
use forge_projections::adapter::Slice;
use forge_projections::{Command, CommandError, Committed};
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Name of the blob directory within the data directory.
pub const DIR: &str = "blobs";
pub const BLOB_BYTES_MAX: u64 = 64 << 30;
/// The error message for an agent's signed URL whose lease has ended.
pub const LEASE_ENDED: &str = "the URL's lease has ended";

/// Why a blob could not be read, replicated or recorded.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    #[error("this node has no blob storage")]
    NoStorage,
    #[error("blob {digest} {}", if *unreachable == 0 { "is lost: no node has an intact copy" } else { "is on no node that can be reached" })]
    Missing { digest: Digest, unreachable: usize },
    #[error("failed to replicate the blob to a quorum of nodes")]
    NoMajority,
    #[error("local disk I/O failed")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to record the blob: {0:?}")]
    Record(CommandError),
}

impl BlobError {
    /// Returns whether retrying may succeed, for example after a node restarts or an operator frees a disk.
    pub fn is_transient(&self) -> bool {
        match self {
            BlobError::Missing { unreachable, .. } => *unreachable > 0,
            BlobError::NoMajority | BlobError::Store(_) | BlobError::Io(_) => true,
            BlobError::Record(error) => !matches!(error, CommandError::Rejected(_) | CommandError::Internal),
            BlobError::NoStorage => false,
        }
    }
}

/// A blob that is stored on a majority of the voters or in the object store, and can therefore be recorded in the log.
pub struct Replicated {
    digest: Digest,
    bytes: u64,
    /// The voters when the copies were made, or `None` if they were changing.
    voters: Option<Vec<NodeId>>,
    at: Instant,
}

/// A node's access to the cluster's blobs, wherever they are stored. Cheap to clone.
#[derive(Clone)]
pub struct BlobStore {
    hub: Hub,
    /// Signs URLs.
    identity: Arc<Identity>,
    transport: Arc<dyn Transport>,
    dir: Option<Arc<BlobDir>>,
    bucket: Option<Bucket>,
    unrecorded: Arc<Mutex<unrecorded::Unrecorded>>,
    relays: Arc<relay::Relays>,
}

impl BlobStore {
    /// Creates the node's blob store. `dir` is `None` for exported logs. `bucket` is `None` if blobs are replicated
    /// across the nodes.
    pub fn new(
        hub: Hub,
        identity: Arc<Identity>,
        transport: Arc<dyn Transport>,
        dir: Option<BlobDir>,
        bucket: Option<Bucket>,
    ) -> BlobStore {
        if let Some(dir) = &dir {
            relay::delete_leftovers(dir);
        }
        let unrecorded = Arc::new(Mutex::new(dir.as_ref().map(reservation::left_on_disk).unwrap_or_default()));
        BlobStore { hub, identity, transport, dir: dir.map(Arc::new), bucket, unrecorded, relays: Arc::default() }
    }

    /// Fetches missing and corrupt blobs, deletes unrecorded ones and monitors the disk, until the future is dropped.
    pub async fn maintain(self, metrics: Arc<Metrics>) {
        let verified_for = watch::Sender::new(BTreeSet::new());
        futures::join!(
            repair::run(&self, &metrics, verified_for.subscribe()),
            node_removal::run(&self, &verified_for),
            monitor::run(&self),
            sweep::run(&self),
            bucket_maintenance::run(&self)
        );
    }

    /// Returns the local blob directory.
    ///
    /// # Errors
    /// [`BlobError::NoStorage`] on a node without a disk.
    pub fn dir(&self) -> Result<&Arc<BlobDir>, BlobError> {
        self.dir.as_ref().ok_or(BlobError::NoStorage)
    }

    /// Returns the cluster's object store, if one is configured.
    pub fn bucket(&self) -> Option<Bucket> {
        Some(self.bucket.as_ref()?.within(&self.hub.cluster()))
    }

    /// Ensures that a blob is stored locally and returns its size.
    ///
    /// # Errors
    /// [`BlobError::Missing`] if no reachable node has it.
    pub async fn fetch(&self, digest: Digest) -> Result<u64, BlobError> {
        let dir = self.dir()?.clone();
        if let Some(bytes) = dir.bytes(&digest)? {
            return Ok(bytes);
        }
        if let Some(bucket) = self.bucket() {
            match bucket.fetch(&dir, digest).await {
                // A node may have it cached, or from before the switch to an object store.
                Err(StoreError::Missing | StoreError::Damaged) => {}
                fetched => return Ok(fetched?),
            }
        }

        let fetched = peers::fetch(self, digest).await;
        match (&fetched, self.bucket()) {
            // A peer had the blob that the object store has lost, so put it back there.
            (Ok(_), Some(bucket)) => {
                dir.mark_unrestored(&digest)?;
                if let Err(error) = bucket_maintenance::restore(&dir, &bucket, digest).await {
                    tracing::warn!(%digest, %error, "failed to restore a blob to the object store; will retry");
                }
            }
            // Every peer answered, and none has it. Before declaring a recorded blob lost, check that the object store
            // works, and whether a quarantined local copy is intact after all.
            (Err(BlobError::Missing { unreachable: 0, .. }), _) if !dir.is_lost(&digest) => {
                let Some(bytes) = Owner::Cluster.bytes_of(&self.hub, &digest)? else { return fetched };
                if let Some(bucket) = self.bucket() {
                    bucket.check_blobs(self.hub.clock().random()).await?;
                }
                let local = dir.clone();
                if transfer::blocking(move || Ok(local.restore_if_intact(&digest))).await? {
                    return Ok(bytes);
                }
                if dir.mark_lost(digest) {
                    tracing::error!(%digest, "blob is lost: no node has an intact copy; see `forge cluster status`");
                }
            }
            _ => {}
        }
        fetched
    }

    /// Returns whether a project has this blob, the blob is not private to one user, and this node has its file.
    pub fn has_local_copy(&self, project: ProjectId, digest: &Digest) -> bool {
        self.hub.read(|world| world.tenants.blobs().get(project, digest).is_some_and(|blob| !blob.is_private))
            && self.dir().is_ok_and(|dir| matches!(dir.bytes(digest), Ok(Some(_))))
    }

    /// Returns a small part of a blob, if this node has an intact copy. Blocks.
    pub fn read_local(&self, Slice { digest, offset, bytes }: Slice) -> Option<bytes::Bytes> {
        dir::BlobFile::open(self.dir().ok()?, digest).ok()?.read(offset..offset + bytes).ok()
    }

    /// Writes a small blob to the local directory, and returns its digest. The file is soon deleted again unless the
    /// blob is recorded in the log with `record`.
    ///
    /// # Errors
    /// [`BlobError::Io`] or [`BlobError::NoStorage`].
    pub async fn write(&self, contents: Vec<u8>) -> Result<Digest, BlobError> {
        let dir = self.dir()?.clone();
        let written = transfer::blocking(move || {
            let mut blob = dir.create()?;
            blob.append(&contents)?;
            blob.finish()
        });
        match written.await {
            Ok((digest, _)) => Ok(digest),
            Err(error) => {
                self.dir()?.report_new_blob_failure(&error);
                Err(error.into())
            }
        }
    }

    /// Replicates a local blob to the object store or a quorum of voters, then records it in the log.
    ///
    /// # Errors
    /// [`BlobError`]. The local file is kept for [`SWEEP_GRACE`], so retrying is cheap.
    pub async fn record(&self, by: Option<RequestOrigin>, blob: BlobRecorded) -> Result<Committed, BlobError> {
        let _pin = self.dir()?.pin(blob.digest);
        let replicated = self.replicate(blob.digest, blob.bytes).await?;
        let committed = self.commit(by, blob).await?;
        self.confirm(&replicated).await?;
        Ok(committed)
    }

    /// Copies a local blob to the object store or a quorum of voters. Once it is recorded, call [`BlobStore::confirm`].
    async fn replicate(&self, digest: Digest, bytes: u64) -> Result<Replicated, BlobError> {
        let dir = self.dir()?;
        let _pin = dir.pin(digest);
        dir.bytes(&digest)?.ok_or(BlobError::Missing { digest, unreachable: 0 })?;
        let voters = settled_voters(&self.hub.log().status());
        if let Some(bucket) = self.bucket() {
            let dir = dir.clone();
            // Spawned so that the upload completes even if the caller is cancelled.
            tokio::spawn(async move { bucket.put(&dir, digest).await }).await.map_err(io::Error::other)??;
        } else {
            peers::replicate(self, digest, bytes).await?;
        }
        Ok(Replicated { digest, bytes, voters, at: Instant::now() })
    }

    /// Makes sure that a blob that has just been recorded in the log still has enough copies. Replicates it again if
    /// the voters have changed, or if the first copies may have been deleted meanwhile.
    ///
    /// # Errors
    /// [`BlobError`].
    pub async fn confirm(&self, blob: &Replicated) -> Result<(), BlobError> {
        let is_at_risk = match self.bucket() {
            // A deletion that began before the commit may still remove the blob. See `garbage.rs`.
            Some(bucket) => bucket.reupload_delay(&blob.digest).await?.is_some(),
            // A new voter may have synced its files before this blob was recorded, and would then lack it.
            None => blob.voters.is_none() || settled_voters(&self.hub.log().status()) != blob.voters,
        };
        // If this node was suspended between storing and recording the blob, the sweeper may have deleted the copies.
        if is_at_risk || blob.at.elapsed() > SWEEP_GRACE / 2 {
            self.replicate(blob.digest, blob.bytes).await?;
        }
        Ok(())
    }

    /// Records a new upload of a blob that the project already has, and that this node can read, so that the client
    /// need not send its contents again.
    ///
    /// # Errors
    /// [`BlobError::Record`], with [`Rejection::NotFound`](forge_projections::Rejection::NotFound) if it has been
    /// deleted.
    /// [`BlobError::NoMajority`] if too few voters confirm a copy.
    pub async fn reuse(&self, by: Option<RequestOrigin>, blob: BlobRecorded) -> Result<Committed, BlobError> {
        let BlobRecorded { digest, bytes, .. } = blob;
        let commit = self.commit(by, BlobRecorded { is_reused: true, ..blob });
        if self.bucket.is_some() {
            return commit.await;
        }
        // The voters may have changed since the first upload, so that this node has the only copy.
        let (committed, replicated) = futures::future::join(commit, peers::replicate_again(self, digest, bytes)).await;
        let committed = committed?;
        replicated?;
        Ok(committed)
    }

    async fn commit(&self, by: Option<RequestOrigin>, blob: BlobRecorded) -> Result<Committed, BlobError> {
        let fact = Fact { origin: by, event: blob.into() };
        let committed = self.hub.command(Command::Fact(fact)).await.map_err(BlobError::Record)?;
        self.hub.wait_applied(committed.index, Duration::from_secs(5)).await;
        Ok(committed)
    }

    /// Returns a query string that grants access to a blob, signed by this node.
    pub fn sign(&self, grant: &Grant, digest: &Digest) -> String {
        grant.query(&self.identity.sign(&grant.message(digest)))
    }

    /// Returns the project that a signed URL's `query` names, if a node of this cluster has signed it for the agent
    /// `to`. It does not matter whether the URL is still valid.
    pub fn project_granted(&self, query: &str, to: AgentId) -> Option<ProjectId> {
        let (grant, signature) = Grant::read(query)?;
        let key = self.hub.read(|world| Some(world.cluster.node(grant.node)?.public_key))?;
        let is_own = matches!(grant.holder, Holder::Agent { agent, .. } if agent == to);
        if is_own && verify(&key, &grant.message(&Digest::default()), &signature) { Some(grant.project) } else { None }
    }

    /// Verifies a signed query string and returns the access it grants to this blob.
    ///
    /// For an agent's URL, the caller must also confirm the lease, which needs an up-to-date state.
    ///
    /// # Errors
    /// The reason for denying access.
    pub fn verify_signed_query(&self, query: &str, method: &str, digest: &Digest) -> Result<Grant, &'static str> {
        let (grant, signature) = Grant::read(query).ok_or("the query string is not a valid signed URL")?;
        let signer = self.hub.read(|world| world.cluster.node(grant.node).map(|n| (n.public_key, n.removed)));
        // A removed node's URLs stay valid until it has also left the Raft group.
        let is_leaving = || self.hub.log().status().members.iter().any(|member| member.node == grant.node);
        let key = match signer {
            Some((key, is_removed)) if !is_removed || is_leaving() => key,
            _ => return Err("the URL was signed by a node that is not in this cluster"),
        };
        if !verify(&key, &grant.message(digest), &signature) {
            return Err("invalid URL signature");
        }
        if !grant.operation.allows(method) {
            return Err("the URL was signed for a different HTTP method");
        }

        // Deny access only on what this node knows. The signature is valid, so a key, agent or job that this node has
        // not seen must be too new for it, and is treated as live.
        let now = self.hub.clock().now();
        self.hub.read(|world| match grant.holder {
            Holder::Client { expires, .. } if now > expires => Err("the URL has expired"),
            Holder::Client { key, .. } => {
                let is_live = world.tenants.key(key).is_none_or(|key| key.is_live(now.max(world.at)));
                if is_live { Ok(()) } else { Err("the URL's API key is no longer valid") }
            }
            Holder::Agent { agent, lease } => {
                let is_over = world.jobs.has_ended(lease.job) && world.upload_grant(agent, lease).is_none();
                if is_over || world.verification.trust().is_removed(agent) { Err(LEASE_ENDED) } else { Ok(()) }
            }
        })?;
        Ok(grant)
    }
}
