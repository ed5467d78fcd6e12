//! Fills the cache with what a shard is going to read: several blobs at a time, and of each only what it needs.

use super::cache::{Entry, Excerpt, WHOLE_BYTES_MAX};
use super::{ShardBlobs, disk_error};
use forge_contract::adapter::Fault;
use forge_event::Digest;
use forge_protocol::blocks::BLOCK_BYTES;
use forge_protocol::message::BlobGrant;
use forge_tasks::command::Slice;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Maximum number of blobs that one shard fetches at a time.
const BLOBS_MAX: usize = 32;
/// Maximum number of blobs that one prefetch downloads at a time. Many prefetches run at once, and together they must
/// stay far below the usual limit of 1,024 open files.
const PREFETCH_BLOBS_MAX: usize = 4;
/// A running shard fetches no more than this fraction of the cache ahead, and so do all prefetches together. More would
/// evict what has not been read yet.
const CACHE_DIVISOR: u64 = 4;

/// The bytes that have been prefetched for one shard. They count towards the agent's `total` until this is dropped.
#[derive(Debug)]
pub(crate) struct Prefetched {
    bytes: AtomicU64,
    total: Arc<AtomicU64>,
}

impl Prefetched {
    /// Counts `bytes` and returns true, unless the total would then exceed `total_max`.
    fn try_add(&self, bytes: u64, total_max: u64) -> bool {
        let add = |total: u64| total.checked_add(bytes).filter(|total| *total <= total_max);
        let fits = self.total.try_update(Relaxed, Relaxed, add).is_ok();
        if fits {
            self.bytes.fetch_add(bytes, Relaxed);
        }
        fits
    }
}

impl Drop for Prefetched {
    fn drop(&mut self) {
        self.total.fetch_sub(*self.bytes.get_mut(), Relaxed);
    }
}

impl ShardBlobs {
    /// Has [`ShardBlobs::fetch`] skip whatever exceeds the agent's budget for prefetching.
    pub(crate) fn limit_to_prefetch(&mut self) -> Arc<Prefetched> {
        let prefetched = Prefetched { bytes: 0.into(), total: self.blobs.prefetched_bytes.clone() };
        self.prefetched.insert(Arc::new(prefetched)).clone()
    }

    /// Downloads what is missing of the first slice, and of as many more as the cache has room for.
    ///
    /// # Errors
    /// Fails if a slice cannot be downloaded or written to the cache.
    pub(crate) fn fetch(&self, slices: impl IntoIterator<Item = Slice>) -> Result<(), Fault> {
        self.fetch_with(slices, |_, _| None)
    }

    /// Like [`ShardBlobs::fetch`], for files that will be read with [`ShardBlobs::read_excerpt`] if they are small.
    pub(crate) fn fetch_files(&self, files: impl IntoIterator<Item = Slice>) -> Result<(), Fault> {
        self.fetch_with(files, Entry::excerpt_for)
    }

    /// Fills `buffer` from an excerpt of a blob, and returns whether there is one. The caller must verify the bytes. If they
    /// are wrong, [`ShardBlobs::fetch`] replaces them.
    pub(crate) fn read_excerpt(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<bool, Fault> {
        let (entry, file) = self.open(digest)?;
        if !entry.has_excerpt(&(first..first.saturating_add(buffer.len() as u64))) {
            return Ok(false);
        }
        file.read_exact_at(buffer, first).map(|()| true).map_err(disk_error)
    }

    /// Downloads an excerpt into the entry's `file`, unless it is there already. Concurrent calls share one download.
    async fn download_excerpt(
        &self,
        grant: &BlobGrant,
        entry: &Entry,
        file: &File,
        excerpt: &Excerpt,
    ) -> Result<(), Fault> {
        let Excerpt { range, written } = excerpt;
        let download = async {
            self.blobs.cache.reserve(entry, range);
            let receive = async || self.blobs.transfers.excerpt(&self.access(), grant, range.clone()).await;
            let contents = self.through_outages(receive).await?;
            entry.write_excerpt(file, range.start, &contents).await.map_err(disk_error)
        };
        written.get_or_try_init(|| download).await.copied()
    }

    /// Implements [`ShardBlobs::fetch`]. Where `excerpt_for` returns an excerpt, that is downloaded instead of whole
    /// blocks.
    fn fetch_with(
        &self,
        slices: impl IntoIterator<Item = Slice>,
        excerpt_for: fn(&Entry, &Range<u64>) -> Option<Arc<Excerpt>>,
    ) -> Result<(), Fault> {
        let mut wanted = BTreeMap::<Digest, Vec<Range<u64>>>::new();
        let mut total = 0u64;
        let bytes_max = self.blobs.cache.bytes_max() / CACHE_DIVISOR;
        for Slice { digest, offset, bytes } in slices.into_iter().filter(|slice| slice.bytes > 0) {
            total = total.saturating_add(bytes);
            if !wanted.is_empty() && total > bytes_max {
                break;
            }
            wanted.entry(digest).or_default().push(offset..offset.saturating_add(bytes));
        }
        let downloads = stream::iter(wanted).map(async |(digest, ranges)| {
            let grant = self.ask_for_grant(&digest).await?;
            let (entry, file) = self.open_as(&digest, || Ok(grant.bytes))?;
            for range in merged(ranges) {
                // A prefetch downloads only missing ranges that fit in its budget. An ordinary fetch has no such
                // condition.
                let reserve_prefetch = |prefetched: &Prefetched| {
                    range.end <= entry.bytes
                        && entry.next_download(&range).is_some()
                        && prefetched.try_add(range.end - range.start, bytes_max)
                };
                if self.prefetched.as_deref().is_none_or(reserve_prefetch) {
                    match excerpt_for(&entry, &range) {
                        Some(excerpt) => self.download_excerpt(&grant, &entry, &file, &excerpt).await?,
                        None => self.download(&grant, &entry, &file, range).await?,
                    }
                }
            }
            Ok(())
        });
        let blobs_max = if self.prefetched.is_some() { PREFETCH_BLOBS_MAX } else { BLOBS_MAX };
        self.block_on(downloads.buffer_unordered(blobs_max).try_collect())
    }

    /// Downloads the blobs that the assignment lists, except those that are too large to be downloaded whole.
    ///
    /// # Errors
    /// Fails if a blob cannot be downloaded or written to the cache.
    pub(crate) fn fetch_listed(&self) -> Result<(), Fault> {
        let access = self.access();
        let whole = access.read.iter().filter(|grant| grant.bytes <= WHOLE_BYTES_MAX);
        self.fetch(whole.map(|grant| Slice { digest: grant.digest, offset: 0, bytes: grant.bytes }))
    }
}

/// Joins ranges that are at most a block apart, so that the files of a pack take one request.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    // `dedup_by` removes `next` if the closure returns true, by which time `last` covers it.
    ranges.dedup_by(|next, last| {
        let is_near = next.start <= last.end.saturating_add(BLOCK_BYTES);
        if is_near {
            last.end = last.end.max(next.end);
        }
        is_near
    });
    ranges
}
