//! Garbage collection in the shared object store: deletes blobs that no event names.
//!
//! Uploads and deletions happen on different nodes, and S3 has no locks. These rules keep a blob that is uploaded at
//! the moment of its deletion:
//!
//! * A blob is always uploaded before it is recorded, even if it exists. So its date is recent.
//! * Only old, unrecorded blobs are deleted. The collector first writes a *mark*, then checks the blob's date and the
//!   state again.
//! * After an upload, the uploader looks for a mark. Without one, the collector has not checked yet and will see the
//!   recent date. With one, the deletion may be in progress; it is limited in time, so the uploader waits and uploads
//!   again. Marks are kept longer than any upload takes.
//!
//! Ages are differences between the store's own times, so wrong clocks of the nodes do not matter.

use super::bucket::{Bucket, REQUEST_WAIT, StoreError, within};
use forge_event::Digest;
use futures::StreamExt;
use futures::future::BoxFuture;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time from a mark to the end of the deletion, and the time that uploaders allow for it.
const REMOVING: Duration = Duration::from_secs(5);
const REMOVING_MAX: Duration = Duration::from_secs(15);
/// Resolution of the store's times: S3 gives whole seconds.
const GRAIN: Duration = Duration::from_secs(1);
/// Marks are kept for this long, which is more than an upload takes from its last byte to its look for a mark.
const MARK_AGE_MIN: Duration = Duration::from_secs(900);
/// Blobs deleted in one round.
const REMOVED_MAX: u64 = 10_000;

/// Whether an event names a blob; also `true` if this cannot be found out now.
pub(super) type IsRecorded<'a> = dyn Fn(Digest) -> BoxFuture<'a, bool> + Send + Sync + 'a;

impl Bucket {
    fn mark(&self, digest: &Digest) -> Path {
        self.root.clone().join("doomed").join(digest.hex())
    }

    /// After an upload: how long to wait before uploading again, because the blob may be being deleted. `None` if it is
    /// safe.
    pub(super) async fn put_again_after(&self, digest: &Digest) -> Result<Option<Duration>, StoreError> {
        let Some(mark) = self.meta(&self.mark(digest)).await? else { return Ok(None) };
        let Some(blob) = self.meta(&self.key(digest)).await? else { return Ok(Some(Duration::ZERO)) };
        let later = (blob.last_modified - mark.last_modified).to_std().unwrap_or_default();
        let early = REMOVING_MAX.saturating_sub(later);
        // The margin covers the rounding of the store's times.
        Ok((!early.is_zero()).then_some(early + GRAIN))
    }

    /// Deletes unrecorded blobs older than `age_min`; gives their number.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) async fn remove_unrecorded(
        &self,
        age_min: Duration,
        is_recorded: &IsRecorded<'_>,
    ) -> Result<u64, StoreError> {
        let clock = self.root.clone().join("clock");
        within(REQUEST_WAIT, self.store.put(&clock, "forge".into())).await?;
        let now = self.meta(&clock).await?.ok_or(StoreError::Missing)?;
        self.remove_old_marks(&now).await?;
        let mut listing = self.store.list(Some(&self.root.clone().join("blob")));
        let mut removed = 0;
        while let Some(meta) = within(REQUEST_WAIT, async { listing.next().await.transpose() }).await? {
            let digest = meta.location.filename().and_then(forge_event::digest::unhex::<32>).map(Digest);
            let Some(digest) = digest.filter(|_| is_older(&meta, &now, age_min)) else { continue };
            if !is_recorded(digest).await && self.remove(&digest, &now, age_min, is_recorded).await? {
                removed += 1;
            }
            if removed >= REMOVED_MAX {
                break;
            }
        }
        Ok(removed)
    }

    async fn remove(
        &self,
        digest: &Digest,
        now: &ObjectMeta,
        age_min: Duration,
        is_recorded: &IsRecorded<'_>,
    ) -> Result<bool, StoreError> {
        let (began, key) = (Instant::now(), self.key(digest));
        let work = async {
            self.store.put(&self.mark(digest), "forge".into()).await?;
            let Some(meta) = self.meta(&key).await? else { return Ok(false) };
            if !is_older(&meta, now, age_min) || is_recorded(*digest).await {
                return Ok(false);
            }
            // A process that was suspended in between must not delete any more.
            if began.elapsed() >= REMOVING {
                return Ok(false);
            }
            self.store.delete(&key).await?;
            Ok(true)
        };
        timeout(REMOVING, work).await.unwrap_or(Err(StoreError::Late))
    }

    async fn remove_old_marks(&self, now: &ObjectMeta) -> Result<(), StoreError> {
        let mut listing = self.store.list(Some(&self.root.clone().join("doomed")));
        while let Some(meta) = within(REQUEST_WAIT, async { listing.next().await.transpose() }).await? {
            if is_older(&meta, now, MARK_AGE_MIN) {
                within(REQUEST_WAIT, self.store.delete(&meta.location)).await?;
            }
        }
        Ok(())
    }
}

fn is_older(meta: &ObjectMeta, now: &ObjectMeta, age: Duration) -> bool {
    (now.last_modified - meta.last_modified).to_std().is_ok_and(|passed| passed >= age)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    async fn put(bucket: &Bucket, digest: &Digest) {
        bucket.store.put(&bucket.key(digest), "x".into()).await.expect("it is put");
    }

    #[tokio::test]
    async fn only_old_unrecorded_blobs_are_deleted() {
        let bucket = Bucket::in_memory();
        let (kept, lost) = (Digest([1; 32]), Digest([2; 32]));
        put(&bucket, &kept).await;
        put(&bucket, &lost).await;
        let is_recorded = |digest| -> BoxFuture<'_, bool> { Box::pin(async move { digest == kept }) };
        let hour = Duration::from_secs(3600);
        assert_eq!(bucket.remove_unrecorded(hour, &is_recorded).await.expect("it answers"), 0);
        assert_eq!(bucket.remove_unrecorded(Duration::ZERO, &is_recorded).await.expect("it answers"), 1);
        assert!(bucket.has(&kept).await.expect("it answers"));
        assert!(!bucket.has(&lost).await.expect("it answers"));
        assert_eq!(bucket.put_again_after(&kept).await.expect("it answers"), None);
    }

    #[tokio::test]
    async fn a_blob_that_is_recorded_during_the_check_stays() {
        let bucket = Bucket::in_memory();
        let digest = Digest([1; 32]);
        put(&bucket, &digest).await;
        let asked = Mutex::new(0);
        // The second check, after the mark was written, finds the event.
        let is_recorded = |_| -> BoxFuture<'_, bool> {
            let mut asked = asked.lock().expect("nobody panics");
            *asked += 1;
            let second = *asked == 2;
            Box::pin(async move { second })
        };
        assert_eq!(bucket.remove_unrecorded(Duration::ZERO, &is_recorded).await.expect("it answers"), 0);
        assert!(bucket.has(&digest).await.expect("it answers"));
    }

    #[tokio::test]
    async fn a_blob_that_may_be_deleted_is_uploaded_again() {
        let bucket = Bucket::in_memory();
        let digest = Digest([1; 32]);
        put(&bucket, &digest).await;
        let removed = bucket.remove_unrecorded(Duration::ZERO, &|_| Box::pin(async { false })).await;
        assert_eq!(removed.expect("it answers"), 1);
        // If the blob is gone, upload it again at once. If it exists, it may be deleted soon: wait first.
        assert_eq!(bucket.put_again_after(&digest).await.expect("it answers"), Some(Duration::ZERO));
        put(&bucket, &digest).await;
        let wait = bucket.put_again_after(&digest).await.expect("it answers").expect("it may be removed just now");
        assert!(wait > REMOVING && wait <= REMOVING_MAX + GRAIN, "{wait:?}");
    }
}
