//! Garbage collection in the shared object store: deletes blobs that the log does not reference.
//!
//! Uploads and deletions run on different nodes, and S3 has no locks. The following protocol protects a blob that is
//! uploaded while it is being collected:
//!
//! * A blob is always uploaded before it is recorded, even if it already exists, which refreshes its timestamp.
//! * The collector lists the unrecorded blobs, and gives their uploaders [`SWEEP_GRACE`](super::SWEEP_GRACE) to record
//!   them. For each one it then writes a *mark*, and checks that the blob is still unrecorded and has the same timestamp.
//! * After uploading, and again after recording, the uploader looks for a mark. If there is none, the collector has yet
//!   to check, and will spare the blob. If there is one, a deletion may be in progress. Deletions are time-limited, so
//!   the uploader waits that long and uploads again. Marks outlive any upload.
//!
//! Ages are computed from the store's own timestamps, so clock skew between nodes does not matter.

use super::bucket::{Bucket, REQUEST_TIMEOUT, StoreError, within};
use forge_event::Digest;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The collector must finish deleting a blob within `DELETE_TIMEOUT` of announcing that with a deletion mark. An
/// uploader that sees the mark allows the longer `DELETE_GRACE` before it uploads the blob again.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);
const DELETE_GRACE: Duration = Duration::from_secs(15);
/// Resolution of the store's timestamps. S3 reports whole seconds.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(1);
/// How long a deletion mark, the object that warns uploaders of a deletion, is kept. It must outlast the gap between an
/// upload's last byte and the uploader's check for a mark.
const MARK_AGE_MIN: Duration = Duration::from_secs(900);
/// Maximum number of blobs deleted per pass.
const REMOVED_MAX: usize = 100_000;
/// Maximum number of concurrent deletions.
const CONCURRENT_DELETES_MAX: usize = 16;

/// Returns whether the log references a blob. Errs on the side of `true` if that cannot be determined.
pub(super) type IsRecorded<'a> = dyn Fn(Digest) -> BoxFuture<'a, bool> + Send + Sync + 'a;

impl Bucket {
    fn mark_key(&self, digest: &Digest) -> Path {
        self.root.clone().join("doomed").join(digest.hex())
    }

    /// Checks whether garbage collection may be deleting a blob that has just been uploaded. Returns how long to wait
    /// before uploading it again, or `None` if the blob is safe.
    pub(super) async fn reupload_delay(&self, digest: &Digest) -> Result<Option<Duration>, StoreError> {
        let Some(mark) = self.meta(&self.mark_key(digest)).await? else { return Ok(None) };
        let Some(blob) = self.meta(&self.key(digest)).await? else { return Ok(Some(Duration::ZERO)) };
        let uploaded_after_mark = (blob.last_modified - mark.last_modified).to_std().unwrap_or_default();
        let grace_left = DELETE_GRACE.saturating_sub(uploaded_after_mark);
        // The margin covers timestamp rounding.
        Ok(if grace_left.is_zero() { None } else { Some(grace_left + TIMESTAMP_RESOLUTION) })
    }

    /// Lists up to [`REMOVED_MAX`] blobs in the object store for which `is_known` is false. Also removes old deletion
    /// marks.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) async fn list_unrecorded(
        &self,
        is_known: impl Fn(&Digest) -> bool,
    ) -> Result<Vec<(Digest, ObjectMeta)>, StoreError> {
        // Write an object to learn the store's own time from its timestamp.
        let clock = self.root.clone().join("clock");
        within(REQUEST_TIMEOUT, self.store.put(&clock, "forge".into())).await?;
        let now = self.meta(&clock).await?.ok_or(StoreError::Missing)?;
        self.remove_old_marks(&now).await?;
        let mut listing = self.store.list(Some(&self.root.clone().join("blob")));
        let mut found = Vec::new();
        while found.len() < REMOVED_MAX
            && let Some(meta) = within(REQUEST_TIMEOUT, async { listing.next().await.transpose() }).await?
        {
            let digest = meta.location.filename().and_then(forge_event::digest::unhex::<32>).map(Digest);
            if let Some(digest) = digest
                && !is_known(&digest)
            {
                found.push((digest, meta));
            }
        }
        Ok(found)
    }

    /// Deletes the listed blobs that have been neither recorded nor uploaded again, and returns their number.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) async fn remove_unrecorded(
        &self,
        listed: Vec<(Digest, ObjectMeta)>,
        is_recorded: &IsRecorded<'_>,
    ) -> Result<u64, StoreError> {
        let mut removing = FuturesUnordered::new();
        let mut removed = 0;
        for (digest, meta) in listed {
            removing.push(self.remove(digest, meta, is_recorded));
            if removing.len() == CONCURRENT_DELETES_MAX {
                removed += u64::from(removing.try_next().await? == Some(true));
            }
        }
        while let Some(was_removed) = removing.try_next().await? {
            removed += u64::from(was_removed);
        }
        Ok(removed)
    }

    /// Deletes a blob from the object store, after writing a deletion mark that warns uploaders. Spares the blob if the
    /// log has recorded it, or it has been uploaded again, since it was `listed`. Returns whether it was deleted.
    async fn remove(
        &self,
        digest: Digest,
        listed: ObjectMeta,
        is_recorded: &IsRecorded<'_>,
    ) -> Result<bool, StoreError> {
        // Check the log before writing a deletion mark, because a needless mark would delay the blob's next upload.
        if is_recorded(digest).await {
            return Ok(false);
        }
        let started = Instant::now();
        let key = self.key(&digest);
        let work = async {
            self.store.put(&self.mark_key(&digest), "forge".into()).await?;
            let Some(meta) = self.meta(&key).await? else { return Ok(false) };
            // Spare the blob if it has been uploaded again or recorded since it was listed. Compare with `>` rather
            // than `!=`, because a HEAD request may round down the timestamp that the listing gave.
            if meta.last_modified > listed.last_modified || is_recorded(digest).await {
                return Ok(false);
            }
            // If the process was suspended past the time limit, it is no longer safe to delete.
            if started.elapsed() >= DELETE_TIMEOUT {
                return Ok(false);
            }
            if meta.size > super::bucket::PART_BYTES as u64 {
                self.store.delete(&self.hashes_key(&digest)).await?;
            }
            self.store.delete(&key).await?;
            Ok(true)
        };
        timeout(DELETE_TIMEOUT, work).await.unwrap_or(Err(StoreError::Timeout))
    }

    /// Removes the deletion marks older than [`MARK_AGE_MIN`]. `now` is a fresh object, which gives the store's time.
    async fn remove_old_marks(&self, now: &ObjectMeta) -> Result<(), StoreError> {
        let mut listing = self.store.list(Some(&self.root.clone().join("doomed")));
        while let Some(meta) = within(REQUEST_TIMEOUT, async { listing.next().await.transpose() }).await? {
            if is_older(&meta, now, MARK_AGE_MIN) {
                within(REQUEST_TIMEOUT, self.store.delete(&meta.location)).await?;
            }
        }
        Ok(())
    }
}

fn is_older(meta: &ObjectMeta, now: &ObjectMeta, age: Duration) -> bool {
    (now.last_modified - meta.last_modified).to_std().is_ok_and(|elapsed| elapsed >= age)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    async fn put(bucket: &Bucket, digest: &Digest) {
        bucket.store.put(&bucket.key(digest), "x".into()).await.expect("upload");
    }

    async fn collect(bucket: &Bucket, is_recorded: &IsRecorded<'_>) -> u64 {
        let listed = bucket.list_unrecorded(|_| false).await.expect("store request");
        bucket.remove_unrecorded(listed, is_recorded).await.expect("store request")
    }

    #[tokio::test]
    async fn only_blobs_that_stay_unrecorded_and_unchanged_are_deleted() {
        let bucket = Bucket::in_memory();
        let [kept, renewed, lost] = [1, 2, 3].map(|byte| Digest([byte; 32]));
        for digest in [kept, renewed, lost] {
            put(&bucket, &digest).await;
        }
        let listed = bucket.list_unrecorded(|digest| *digest == kept).await.expect("store request");
        put(&bucket, &renewed).await;
        let removed = bucket.remove_unrecorded(listed, &|_| Box::pin(async { false })).await;
        assert_eq!(removed.expect("store request"), 1);
        assert!(bucket.has(&kept).await.expect("store request"));
        assert!(bucket.has(&renewed).await.expect("store request"));
        assert!(!bucket.has(&lost).await.expect("store request"));
        assert_eq!(bucket.reupload_delay(&kept).await.expect("store request"), None);
    }

    #[tokio::test]
    async fn blob_recorded_during_collection_is_kept() {
        let bucket = Bucket::in_memory();
        let digest = Digest([1; 32]);
        put(&bucket, &digest).await;
        let calls = Mutex::new(0);
        // The collector asks twice whether the blob is recorded: before and after it writes its deletion mark. Answer
        // no and then yes, as if the blob had been recorded in between.
        let is_recorded = |_| -> BoxFuture<'_, bool> {
            let mut calls = calls.lock().expect("lock");
            *calls += 1;
            let second = *calls == 2;
            Box::pin(async move { second })
        };
        assert_eq!(collect(&bucket, &is_recorded).await, 0);
        assert!(bucket.has(&digest).await.expect("store request"));
    }

    #[tokio::test]
    async fn marked_blob_is_uploaded_again() {
        let bucket = Bucket::in_memory();
        let digest = Digest([1; 32]);
        put(&bucket, &digest).await;
        assert_eq!(collect(&bucket, &|_| Box::pin(async { false })).await, 1);
        // A deleted blob is re-uploaded immediately. One that still exists may be about to be deleted, so wait first.
        assert_eq!(bucket.reupload_delay(&digest).await.expect("store request"), Some(Duration::ZERO));
        put(&bucket, &digest).await;
        let wait = bucket.reupload_delay(&digest).await.expect("store request").expect("a deletion may be in progress");
        assert!(wait > DELETE_TIMEOUT && wait <= DELETE_GRACE + TIMESTAMP_RESOLUTION, "{wait:?}");
    }
}
