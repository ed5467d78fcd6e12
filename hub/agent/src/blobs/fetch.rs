//! Downloads a shard's inputs into the cache before the shard reads them. Several blobs are fetched at a time, and only
//! the parts of each that the shard needs.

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
/// The most blobs that are downloaded at a time for one shard that is still waiting in the agent's queue. Many such
/// prefetches run at once, and together they must stay far below the usual limit of 1,024 open files.
const PREFETCH_BLOBS_MAX: usize = 4;
/// Limits how much is downloaded before it is read, to the cache's size divided by this number. The limit applies to
/// each running shard, and to all queued shards together. Downloading more would evict data that has not been read yet.
const CACHE_DIVISOR: u64 = 4;

/// Counts the bytes that have been downloaded in advance for one queued shard. They count towards the agent's `total`,
/// which is limited, until this value is dropped.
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
    /// Marks this shard's downloads as prefetches, so that [`ShardBlobs::fetch`] skips whatever exceeds the agent's
    /// budget for prefetching. Returns the counter of the bytes that this shard takes from that budget.
    pub(crate) fn limit_to_prefetch(&mut self) -> Arc<Prefetched> {
        let prefetched = Prefetched { bytes: 0.into(), total: self.blobs.prefetched_bytes.clone() };
        self.prefetched.insert(Arc::new(prefetched)).clone()
    }

    /// Downloads the missing parts of these byte ranges of blobs into the cache. The first range is always fetched, and
    /// the later ones only while the total stays within a fraction of the cache's size.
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

    /// Fills `buffer` with bytes of a blob from offset `first`, if they were downloaded as an excerpt: a range that is
    /// not aligned to blocks, and so has not been verified. Returns `false` if they were not. The caller must verify
    /// the bytes. If they are wrong, [`ShardBlobs::fetch`] replaces them.
    pub(crate) fn read_excerpt(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<bool, Fault> {
        let (entry, file) = self.open(digest)?;
        if !entry.has_excerpt(&(first..first.saturating_add(buffer.len() as u64))) {
            return Ok(false);
        }
        file.read_exact_at(buffer, first).map(|()| true).map_err(disk_error)
    }

    /// Downloads an unaligned byte range of a blob into the blob's `file` in the cache, unless it is there already.
    /// Concurrent calls share one download.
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

    /// Implements [`ShardBlobs::fetch`]. For each range, `excerpt_for` may return an exact byte range to download (an
    /// excerpt). If it returns `None`, the whole blocks around the range are downloaded.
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

/// Sorts byte ranges and joins those that are at most one block apart, so that neighbouring files in one blob are
/// downloaded with a single request.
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
