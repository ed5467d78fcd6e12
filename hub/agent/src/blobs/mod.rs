//! Downloads and uploads blobs through signed URLs, and caches downloads on disk.
//!
//! Invariant: every byte has been verified against the blob's digest before a shard reads it. Of a large blob, only the
//! blocks that are read are downloaded. The exception is a small file inside a blob that holds many files (a pack).
//! Such a file is downloaded alone, and verified against its own digest.
//!
//! All calls block and are meant for compute threads. They return soon after their shard is cancelled.

mod cache;
mod fetch;
mod keep;
mod kept;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;

use crate::machine::disk;
use cache::{Cache, Entry, User};
pub(crate) use fetch::Prefetched;
pub(crate) use forge_client::Upload;
use forge_contract::adapter::{self, Fault};
use forge_event::{Digest, FailureCode, JobId, ProjectId};
use forge_kernels::host::Host;
use forge_protocol::CachedBlobs;
use forge_protocol::message::{BlobAccess, BlobGrant};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use transfer::Transfers;
pub(crate) use transfer::is_refusal;

/// The cache directory, relative to the agent's data directory.
pub const FOLDER: &str = "blobs";
/// Maximum number of blobs that a shard keeps open, which protects them from eviction.
const OPEN_MAX: usize = 32;
/// How often the hub is asked whether cached blobs have been deleted.
const INVENTORY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a transfer has failed on all nodes several times.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often a transfer checks whether its shard has been cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of threads that serve the connections of transfers.
const TRANSFER_THREADS_MAX: u32 = 8;

/// The runtime for transfers, which is never shut down. Nothing waits for the compute threads of a stopped agent, and
/// Tokio panics if one of them polls a timer whose runtime has shut down.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let thread_count = crate::machine::cpus().clamp(1, TRANSFER_THREADS_MAX) as usize;
    let runtime =
        Builder::new_multi_thread().thread_name("forge-transfer").worker_threads(thread_count).enable_all().build();
    runtime.expect("an agent that is starting can create threads")
});

/// Blob access shared by all shards of an agent.
#[derive(Debug)]
pub struct Blobs {
    cache: Cache,
    pub(crate) kept: kept::KeptValues,
    transfers: Transfers,
    /// The total number of bytes that have been downloaded in advance for queued shards: the sum of every
    /// [`Prefetched`].
    prefetched_bytes: Arc<AtomicU64>,
    /// When the agent's session began, or `None` while it has none.
    connected_at: Mutex<Option<Instant>>,
    scratch: PathBuf,
    runtime: &'static Runtime,
    /// The state of [`Blobs::inventory`], which asks the hub which cached blobs have been deleted: the position in the
    /// current pass over the cache, and the earliest time for the next pass.
    round: Mutex<(cache::Cursor, Instant)>,
}

impl Blobs {
    /// Opens the cache in the data directory `data`.
    ///
    /// The cache exceeds `cache_bytes_max` only while running shards have more than that open.
    pub fn new(data: &Path, cache_bytes_max: u64) -> Blobs {
        let cache = Cache::open(data.join(FOLDER), cache_bytes_max);
        Blobs {
            cache,
            kept: kept::KeptValues::default(),
            transfers: Transfers::default(),
            prefetched_bytes: Arc::default(),
            connected_at: Mutex::new(Some(Instant::now())),
            scratch: data.join(disk::SCRATCH_FOLDER),
            runtime: LazyLock::force(&RUNTIME),
            round: Mutex::new((None, Instant::now())),
        }
    }

    /// Sets a base URL that new transfers try first, before the nodes that their assignments list. `None` removes the
    /// preference.
    pub(crate) fn prefer(&self, url: Option<String>) {
        self.transfers.prefer(url);
    }

    /// Records whether the agent is connected to the hub. A transfer that fails while the agent is disconnected is
    /// retried instead of failing its shard.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        *self.connected_at.lock().unwrap_or_else(PoisonError::into_inner) = is_connected.then(Instant::now);
    }

    /// Returns how many bytes have been downloaded or uploaded so far.
    pub(crate) fn transferred_bytes(&self) -> u64 {
        self.transfers.transferred_bytes.load(Ordering::Relaxed)
    }

    /// Returns the rate of recent large downloads, in bytes per second.
    pub(crate) fn bandwidth(&self) -> Option<u64> {
        self.transfers.bandwidth()
    }

    /// Returns the next page of cached blobs, about which the agent asks the hub whether they have been deleted.
    /// Returns `None` if the next pass over the cache is not due yet, or there is nothing to ask about.
    pub(crate) fn inventory(&self) -> Option<CachedBlobs> {
        let (cursor, due) = &mut *self.round.lock().unwrap_or_else(PoisonError::into_inner);

        // Without a cursor, the last pass over the cache is complete, and the next must wait until it is due.
        if cursor.is_none() {
            if Instant::now() < *due {
                return None;
            }
            *due = Instant::now() + INVENTORY_INTERVAL;
        }
        self.cache.inventory(cursor)
    }

    /// Shrinks the cache if something else has filled its disk, and drops kept values that are no longer used.
    pub(crate) fn trim(&self) {
        self.kept.drop_idle();
        self.cache.evict(0);
    }

    /// Deletes blobs from the cache, in the background.
    pub(crate) fn evict(self: &Arc<Blobs>, digests: Vec<Digest>) {
        let blobs = self.clone();
        self.runtime.spawn_blocking(move || {
            blobs.kept.forget(&digests);
            digests.iter().for_each(|digest| blobs.cache.delete(digest));
        });
    }
}

/// A [`Host`] that may have an agent's cache behind it, from which files can be linked instead of copied.
pub trait BlobHost: Host {
    /// Returns the shard's blobs, or `None` if the shard has no access to a cache.
    fn shard_blobs(&self) -> Option<&ShardBlobs>;
}

/// Access to the blobs that one shard may read and write.
#[derive(Clone, Debug)]
pub struct ShardBlobs {
    blobs: Arc<Blobs>,
    access: Arc<Mutex<Arc<BlobAccess>>>,
    user: Arc<User>,
    open: Arc<OpenBlobs>,
    cancelled: Arc<AtomicBool>,
    has_lost_lease: Arc<AtomicBool>,
    prefetched: Option<Arc<Prefetched>>,
}

/// The blobs that a shard has opened most recently, oldest first. Keeping them open protects them from eviction.
#[derive(Debug)]
struct OpenBlobs {
    files: Mutex<VecDeque<(Arc<Entry>, Arc<File>)>>,
    blobs: Arc<Blobs>,
}

impl Drop for OpenBlobs {
    fn drop(&mut self) {
        self.close();
    }
}

impl OpenBlobs {
    fn close(&self) {
        let files = std::mem::take(&mut *self.files.lock().unwrap_or_else(PoisonError::into_inner));
        if !files.is_empty() {
            // Open blobs cannot be evicted, so the cache may have grown beyond its limit.
            drop(files);
            self.blobs.cache.evict(0);
        }
    }
}

impl ShardBlobs {
    pub(crate) fn new(blobs: Arc<Blobs>, access: BlobAccess) -> ShardBlobs {
        let open = Arc::new(OpenBlobs { files: Mutex::default(), blobs: blobs.clone() });
        ShardBlobs {
            blobs,
            access: Arc::new(Mutex::new(access.into())),
            has_lost_lease: Arc::default(),
            prefetched: None,
            user: Arc::default(),
            open,
            cancelled: Arc::default(),
        }
    }

    /// Sets the project and the job that the shard belongs to.
    pub(crate) fn of_job(self, project: ProjectId, job: JobId) -> ShardBlobs {
        let user = User { project, job, write_query: self.access().write_query.clone(), is_producer: false };
        ShardBlobs { user: Arc::new(user), ..self }
    }

    pub(crate) fn project(&self) -> ProjectId {
        self.user.project
    }

    /// Makes transfers stop once `cancelled` is set.
    pub(crate) fn cancelled_by(self, cancelled: Arc<AtomicBool>) -> ShardBlobs {
        ShardBlobs { cancelled, ..self }
    }

    /// Returns the directory for temporary files, which is on the same file system as the cache.
    pub(crate) fn scratch_folder(&self) -> &Path {
        &self.blobs.scratch
    }

    /// Downloads `ranges` of a blob, and creates a hard link to its read-only file in the cache. Returns false if the
    /// file system does not support that.
    pub(crate) fn link(&self, digest: &Digest, ranges: &[Range<u64>], path: &Path) -> Result<bool, Fault> {
        let (entry, file) = self.open(digest)?;
        for range in ranges {
            self.ensure(&entry, &file, range.clone())?;
        }
        Ok(entry.link(path).is_ok())
    }

    /// Closes the blobs that the shard has read, which allows them to be evicted.
    pub(crate) fn close(&self) {
        self.open.close();
    }

    /// Makes the next read of a cached blob check its hash again, because the cached copy may be corrupt.
    pub(crate) fn distrust(&self, digest: &Digest) -> Result<(), Fault> {
        self.open(digest)?.0.distrust();
        self.close();
        Ok(())
    }

    /// Uploads a blob without caching it.
    pub(crate) fn upload(&self, digest: &Digest, upload: &Upload) -> Result<(), Fault> {
        self.block_on(self.through_outages(async || self.blobs.transfers.upload(&self.access(), digest, upload).await))
    }

    /// Uploads what a task has written, and keeps trying for as long as the task has its lease.
    ///
    /// # Errors
    /// The hub's error if it permanently rejects the upload, or [`FailureCode::Cancelled`].
    pub(crate) fn deliver(&self, digest: &Digest, upload: &Upload) -> Result<(), Fault> {
        // An empty upload is skipped, because a result needs no blob for a log or a file of zero bytes.
        while upload.bytes() > 0
            && let Err(fault) = self.upload(digest, upload)
        {
            if fault.code != FailureCode::BlobUnreachable {
                return Err(fault);
            }
            if self.has_lost_lease.load(Ordering::Relaxed) {
                return Err(Fault::new(FailureCode::Cancelled, fault.detail));
            }
            tracing::warn!(%digest, "cannot deliver a result, will keep trying: {}", fault.detail);
            self.block_on(async {
                tokio::time::sleep(RETRY_PAUSE).await;
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Records that the task has lost its lease. From then on, a failed upload of its outputs is retried only if the
    /// cause is an outage of the hub.
    pub(crate) fn stop_retrying(&self) {
        self.has_lost_lease.store(true, Ordering::Relaxed);
    }

    fn access(&self) -> Arc<BlobAccess> {
        self.access.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the signed URLs with those of a new session, since the nodes that they name may be gone.
    pub(crate) fn renew(&self, access: BlobAccess) {
        *self.access.lock().unwrap_or_else(PoisonError::into_inner) = access.into();
    }

    fn grant(&self, digest: &Digest) -> Result<BlobGrant, Fault> {
        self.block_on(self.ask_for_grant(digest))
    }

    /// Returns the permission to read a blob, which includes its size. If the assignment does not list the blob, the
    /// size comes from the cache, or else from a node.
    async fn ask_for_grant(&self, digest: &Digest) -> Result<BlobGrant, Fault> {
        if let Some(grant) = self.access().read.iter().find(|grant| grant.digest == *digest) {
            return Ok(grant.clone());
        }
        let not_granted = || {
            Fault::new(
                FailureCode::BlobNotGranted,
                format!("the shard has no access to {digest}: its assignment does not allow it to read that blob"),
            )
        };
        let query = self.access().read_query.clone().ok_or_else(not_granted)?;
        let bytes = match self.blobs.cache.bytes(digest) {
            Some(bytes) => bytes,
            None => {
                self.through_outages(async || self.blobs.transfers.size(&self.access(), *digest, &query).await).await?
            }
        };
        Ok(BlobGrant { digest: *digest, bytes, query })
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    pub(crate) fn check_cancelled(&self) -> Result<(), Fault> {
        if self.is_cancelled() { Err(Fault::new(FailureCode::Cancelled, "the shard was cancelled")) } else { Ok(()) }
    }

    /// Runs a transfer, and retries it for as long as it fails because the hub is overloaded or unavailable, or because
    /// the agent is disconnected.
    ///
    /// If no node answers although the agent has been connected throughout, the error is returned. The cause is then on
    /// this agent's side, such as a blocked port.
    async fn through_outages<T>(&self, transfer: impl AsyncFn() -> Result<T, Fault>) -> Result<T, Fault> {
        let mut is_logged = false;
        loop {
            let started = Instant::now();
            let fault = match transfer().await {
                Ok(outcome) => return Ok(outcome),
                Err(fault) => fault,
            };
            let connected_at = *self.blobs.connected_at.lock().unwrap_or_else(PoisonError::into_inner);
            let was_cut_off = fault.code == FailureCode::BlobUnreachable && connected_at.is_none_or(|at| at > started);
            if fault.code != transfer::POSTPONED && !was_cut_off {
                return Err(fault);
            }
            if !is_logged {
                is_logged = true;
                tracing::warn!("a file transfer is waiting for the hub: {}", fault.detail);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Runs a transfer until it ends or the shard is cancelled.
    fn block_on<T>(&self, transfer: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
        self.blobs.runtime.block_on(async {
            let mut transfer = std::pin::pin!(transfer);
            loop {
                self.check_cancelled()?;
                // The timeout only wakes this loop to check for cancellation. The transfer goes on.
                if let Ok(result) = tokio::time::timeout(CANCEL_POLL_INTERVAL, &mut transfer).await {
                    return result;
                }
            }
        })
    }

    fn open(&self, digest: &Digest) -> Result<(Arc<Entry>, Arc<File>), Fault> {
        self.open_as(digest, || Ok(self.grant(digest)?.bytes))
    }

    /// Opens a blob in the cache, and keeps it open for this shard. Calls `blob_bytes` only if it is not open yet.
    fn open_as(
        &self,
        digest: &Digest,
        blob_bytes: impl Fn() -> Result<u64, Fault>,
    ) -> Result<(Arc<Entry>, Arc<File>), Fault> {
        let mut files = self.open.files.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(opened) = files.iter().rev().find(|(entry, _)| entry.digest == *digest) {
            return Ok(opened.clone());
        }
        let opened = self.blobs.cache.entry_for(&self.user, *digest, blob_bytes()?).map_err(disk_error)?;
        if files.len() == OPEN_MAX {
            files.pop_front();
        }
        files.push_back(opened.clone());
        Ok(opened)
    }

    /// Makes sure that `range` of a blob is in its cache file. If something has to be downloaded, the download also
    /// includes nearby bytes that are likely to be read next.
    fn ensure(&self, entry: &Entry, file: &File, range: Range<u64>) -> Result<(), Fault> {
        if range.end <= entry.bytes && entry.next_download(&range).is_none() {
            return Ok(());
        }
        self.block_on(self.download(&self.grant(&entry.digest)?, entry, file, entry.with_read_ahead(range)))
    }

    /// Downloads what is missing of `range` into the entry's `file`.
    async fn download(&self, grant: &BlobGrant, entry: &Entry, file: &File, range: Range<u64>) -> Result<(), Fault> {
        if range.end > entry.bytes {
            let detail = format!(
                "blob {} has {} bytes, but the shard tried to read up to byte {}",
                entry.digest, entry.bytes, range.end
            );
            return Err(Fault::new(FailureCode::BlobUnreadable, detail));
        }
        self.through_outages(async || self.try_download(grant, entry, file, range.clone()).await).await
    }

    /// Makes one attempt at [`ShardBlobs::download`].
    async fn try_download(
        &self,
        grant: &BlobGrant,
        entry: &Entry,
        file: &File,
        range: Range<u64>,
    ) -> Result<(), Fault> {
        while entry.next_download(&range).is_some() {
            // Only one shard downloads a blob at a time. After waiting for the lock, check again what is missing,
            // because its previous holder may have downloaded the same blocks.
            let _turn = entry.download.lock().await;
            let Some(next) = entry.next_download(&range) else { break };
            self.blobs.cache.reserve(entry, &next);
            self.blobs.transfers.download(&self.access(), grant, next.clone(), &entry.hashes, file).await?;
            entry.add(&next).map_err(disk_error)?;
        }
        Ok(())
    }

    /// Writes `parts` to a temporary file, and returns their digest and the file. They cannot be streamed to the hub,
    /// because an upload needs the digest first and may have to be repeated.
    pub(crate) fn spool(&self, parts: impl Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, Upload), Fault> {
        let unwritable =
            |error: io::Error| disk::fault(FailureCode::ScratchUnwritable, "the scratch directory", &error);
        fs::create_dir_all(self.scratch_folder()).map_err(unwritable)?;
        let mut file = tempfile::tempfile_in(self.scratch_folder()).map_err(unwritable)?;
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            self.check_cancelled()?;
            let part = part?;
            hasher.update(&part);
            file.write_all(&part).map_err(unwritable)?;
        }
        let upload = Upload::File { file: Arc::new(file), bytes: hasher.count() };
        Ok((Digest(hasher.finalize().into()), upload))
    }
}

impl adapter::Blobs for ShardBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.grant(digest).map(|grant| grant.bytes)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.check_cancelled()?;
        let (entry, file) = self.open(digest)?;
        self.ensure(&entry, &file, first..first.saturating_add(buffer.len() as u64))?;
        file.read_exact_at(buffer, first).map_err(disk_error)
    }

    /// Uploads the parts as one blob, and caches it. A single part is sent from memory, and several through a scratch
    /// file.
    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let first = parts.next().transpose()?.unwrap_or_default();
        let (digest, upload) = match parts.next() {
            None => (Digest::of(&first), Upload::Memory(first.into())),
            Some(second) => self.spool([Ok(first), second].into_iter().chain(parts))?,
        };
        self.upload(&digest, &upload)?;
        self.keep(&self.user, digest, &upload);
        Ok((digest, upload.bytes()))
    }
}

fn disk_error(error: io::Error) -> Fault {
    disk::fault(FailureCode::AgentDisk, "blob cache", &error)
}
