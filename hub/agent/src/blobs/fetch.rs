//! Fills the cache with what a shard is going to read: several blobs at a time, and of each only the blocks that it needs.

use super::ShardBlobs;
use super::cache::WHOLE_BYTES_MAX;
use forge_adapters::command::Slice;
use forge_event::Digest;
use forge_projections::adapter::Fault;
use forge_protocol::blocks::BLOCK_BYTES;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of blobs that one shard fetches at a time.
const BLOBS_MAX: usize = 32;
/// A shard fetches no more than this fraction of the cache ahead, or it would evict what it has not read yet.
const CACHE_DIVISOR: u64 = 4;

impl ShardBlobs {
    /// Downloads what is missing of the first slice, and of as many more as the cache has room for.
    ///
    /// # Errors
    /// Those of reading the slices.
    pub(crate) fn fetch(&self, slices: impl IntoIterator<Item = Slice>) -> Result<(), Fault> {
        let (mut wanted, mut total) = (BTreeMap::<Digest, Vec<Range<u64>>>::new(), 0u64);
        for Slice { digest, offset, bytes } in slices.into_iter().filter(|slice| slice.bytes > 0) {
            total = total.saturating_add(bytes);
            if !wanted.is_empty() && total > self.blobs.cache.bytes_max() / CACHE_DIVISOR {
                break;
            }
            wanted.entry(digest).or_default().push(offset..offset.saturating_add(bytes));
        }
        let downloads = stream::iter(wanted).map(async |(digest, ranges)| {
            let grant = self.ask_for_grant(&digest).await?;
            let (entry, file) = self.open_as(&digest, || Ok(grant.bytes))?;
            for range in merged(ranges) {
                self.download(&grant, &entry, &file, range).await?;
            }
            Ok(())
        });
        self.block_on(downloads.buffer_unordered(BLOBS_MAX).try_collect())
    }

    /// Downloads the blobs that the assignment lists, except those that are too large to be downloaded whole.
    ///
    /// # Errors
    /// Those of reading them.
    pub(crate) fn fetch_listed(&self) -> Result<(), Fault> {
        let access = self.access();
        let whole = access.read.iter().filter(|grant| grant.bytes <= WHOLE_BYTES_MAX);
        self.fetch(whole.map(|grant| Slice { digest: grant.digest, offset: 0, bytes: grant.bytes }))
    }
}

/// Joins ranges that are at most a block apart, so that the files of a pack take one request.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_near = next.start <= last.end.saturating_add(BLOCK_BYTES);
        last.end = if is_near { last.end.max(next.end) } else { last.end };
        is_near
    });
    ranges
}
