//! Periodic maintenance when blobs live in an object store: evicts from the local cache and uploads local-only blobs.
//! The store itself handles replication and repair.

use super::bucket::{Bucket, StoreError};
use super::{BlobDir, BlobStore, Owner};
use crate::handle::{DiskState, Hub};
use forge_event::{Digest, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(10);
/// Cached files younger than this may be in use and are never evicted.
const IN_USE: Duration = Duration::from_secs(60);

/// Maintains the cache periodically if there is an object store, until the future is dropped.
pub(super) async fn run(store: &BlobStore) {
    let Ok(dir) = store.dir() else { return };
    let mut done = Done::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(bucket) = store.bucket() else { return };
        if let Err(error) = round(&store.hub, dir, &bucket, &mut done).await {
            warn!(%error, "maintenance of the object store's cache failed");
        }
    }
}

/// What earlier rounds of cache maintenance have done, so that the next round need not repeat it.
#[derive(Default)]
struct Done {
    /// The blob directory's `change_count` when the cache was last found to be within its size limit.
    change_count: Option<u64>,
    /// The blob directory's `scrub_count`, its number of complete verification passes, when local blobs were last
    /// uploaded to the object store. They are checked again after each pass.
    scrub_count: u64,
}

/// Trims the cache, and uploads what the object store lacks.
async fn round(hub: &Hub, dir: &Arc<BlobDir>, bucket: &Bucket, done: &mut Done) -> Result<(), StoreError> {
    let change_count = dir.change_count();
    if done.change_count != Some(change_count) || dir.disk_state(0) != DiskState::Ample {
        let cached_bytes = trim_cache(dir, bucket, hub.clock().uncorrected()).await?;
        if cached_bytes <= bucket.cache_bytes {
            done.change_count = Some(change_count);
        }
    }
    for digest in dir.unrestored()? {
        restore(dir, bucket, digest).await?;
    }
    if done.scrub_count != dir.scrub_count() {
        done.scrub_count = dir.scrub_count();
        upload_local_blobs(hub, dir, bucket).await?;
    }
    Ok(())
}

/// Replaces a blob that is missing or corrupt in the object store with this node's copy, unless that copy has been
/// deleted.
pub(super) async fn restore(dir: &Arc<BlobDir>, bucket: &Bucket, digest: Digest) -> Result<(), StoreError> {
    if dir.bytes(&digest)?.is_some() {
        bucket.put(dir, digest).await?;
    }
    Ok(dir.clear_unrestored(&digest)?)
}

/// Evicts the oldest files until the cache fits its limit and the disk. Files that are missing from the store, or known
/// to be corrupt there, are kept. Returns the size of what is left.
async fn trim_cache(dir: &Arc<BlobDir>, bucket: &Bucket, now: Timestamp) -> Result<u64, StoreError> {
    let listing = dir.clone();
    let list = move || -> std::io::Result<_> {
        let mut files = Vec::new();
        for (digest, age) in listing.list(now)? {
            files.push((age, digest, listing.bytes(&digest)?.unwrap_or(0)));
        }
        // Oldest first.
        files.sort_by(|a, b| b.cmp(a));
        Ok(files)
    };
    let files = tokio::task::spawn_blocking(list).await.map_err(std::io::Error::other)??;
    let unrestored = BTreeSet::from_iter(dir.unrestored()?);
    let mut total: u64 = files.iter().map(|(_, _, bytes)| bytes).sum();
    for (age, digest, bytes) in files {
        let fits = total <= bucket.cache_bytes && dir.disk_state(0) == DiskState::Ample;
        if fits || age < IN_USE {
            break;
        }
        if !unrestored.contains(&digest) && bucket.has(&digest).await? {
            dir.remove(&digest)?;
            total -= bytes;
        }
    }
    Ok(total)
}

/// Uploads blobs that were stored before the object store was configured.
pub(super) async fn upload_local_blobs(hub: &Hub, dir: &Arc<BlobDir>, bucket: &Bucket) -> Result<(), StoreError> {
    let listing = dir.clone();
    let now = hub.clock().uncorrected();
    let files = tokio::task::spawn_blocking(move || listing.list(now)).await.map_err(std::io::Error::other)??;
    for (digest, _) in files {
        let is_recorded = Owner::Cluster.bytes_of(hub, &digest)?.is_some();
        if is_recorded && !bucket.has(&digest).await? {
            bucket.put(dir, digest).await?;
            info!(%digest, "migrated local blob to the object store");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn copy_of_a_corrupt_object_is_evicted_only_once_it_is_restored() {
        let root = tempfile::tempdir().expect("create temp dir");
        let dir = Arc::new(BlobDir::open(root.path().join("blobs")).expect("disk I/O"));
        let bucket = Bucket::in_memory();
        let (digest, bytes) = dir.store(&mut [Ok(vec![7; 100])].into_iter()).expect("disk I/O");
        bucket.put(&dir, digest).await.expect("upload");
        let much_later = Timestamp(u64::MAX);

        dir.mark_unrestored(&digest).expect("disk I/O");
        trim_cache(&dir, &bucket, much_later).await.expect("trim");
        assert_eq!(dir.bytes(&digest).expect("disk I/O"), Some(bytes));

        restore(&dir, &bucket, digest).await.expect("restore");
        trim_cache(&dir, &bucket, much_later).await.expect("trim");
        assert_eq!(dir.bytes(&digest).expect("disk I/O"), None);
    }
}
