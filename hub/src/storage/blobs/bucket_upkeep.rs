//! Regular work for blobs in an object store: keeps the local cache small, and uploads blobs that only this node has. The
//! store is responsible for copies and repairs.

use super::Folder;
use super::bucket::{Bucket, StoreError};
use super::scrub::{Round, UNRECORDED_AGE_MIN};
use crate::handle::Hub;
use forge_event::{Digest, Timestamp};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tracing::info;

/// Cache files younger than this may be in use.
const IN_USE: Duration = Duration::from_secs(60);

/// One round. With `whole`, the object store is checked too.
///
/// # Errors
/// [`StoreError`].
pub(super) async fn round(
    hub: &Hub,
    folder: &Arc<Folder>,
    bucket: &Bucket,
    whole: bool,
    done: &mut Round,
) -> Result<(), StoreError> {
    trim_cache(folder, bucket, hub.clock().now()).await?;
    if !whole {
        return Ok(());
    }
    upload_local_blobs(hub, folder, bucket).await?;
    // One node is enough for the garbage collection.
    if hub.is_leader() {
        let hub = hub.clone();
        done.removed +=
            bucket.remove_unrecorded(UNRECORDED_AGE_MIN, &move |digest| is_recorded(hub.clone(), digest)).await?;
    }
    Ok(())
}

/// Whether an event names a blob. Also true if that is unknown.
fn is_recorded(hub: Hub, digest: Digest) -> BoxFuture<'static, bool> {
    let known = move |hub: &Hub| hub.read(|w| w.projects.blobs.bytes_of(&digest).is_some());
    async move { known(&hub) || hub.barrier().await.is_err() || known(&hub) }.boxed()
}

/// Deletes the oldest files until the cache is small enough. Files that the store does not have are kept.
async fn trim_cache(folder: &Arc<Folder>, bucket: &Bucket, now: Timestamp) -> Result<(), StoreError> {
    let listing = folder.clone();
    let list = move || -> std::io::Result<_> {
        let mut files = Vec::new();
        for (digest, age) in listing.list(now)? {
            files.push((age, digest, listing.bytes(&digest)?.unwrap_or(0)));
        }
        files.sort_by(|a, b| b.cmp(a));
        Ok(files)
    };
    let files = tokio::task::spawn_blocking(list).await.map_err(std::io::Error::other)??;
    let mut total: u64 = files.iter().map(|(_, _, bytes)| bytes).sum();
    for (age, digest, bytes) in files {
        if total <= bucket.cache_bytes || age < IN_USE {
            break;
        }
        if bucket.has(&digest).await? {
            folder.remove(&digest)?;
            total -= bytes;
        }
    }
    Ok(())
}

/// Uploads blobs from before the object store was configured.
async fn upload_local_blobs(hub: &Hub, folder: &Arc<Folder>, bucket: &Bucket) -> Result<(), StoreError> {
    let (listing, now) = (folder.clone(), hub.clock().now());
    let files = tokio::task::spawn_blocking(move || listing.list(now)).await.map_err(std::io::Error::other)??;
    for (digest, _) in files {
        let named = hub.read(|w| w.projects.blobs.bytes_of(&digest).is_some());
        if named && !bucket.has(&digest).await? {
            bucket.put(folder, digest).await?;
            info!(%digest, "a blob moved from this node to the object store");
        }
    }
    Ok(())
}
