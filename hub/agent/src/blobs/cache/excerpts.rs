//! Downloads small files out of a large blob that holds many files (a pack). A blob is normally downloaded in whole
//! blocks. An *excerpt* is a byte range that is downloaded without the rest of its blocks.
//!
//! An excerpt is written to its place in the blob's sparse file, but cannot be verified against the blob's digest, so its
//! blocks still count as missing. It is read only to copy a file, which is verified against its own digest.

use super::{Entry, blocks};
use forge_protocol::blocks::{BLOCK_BYTES, aligned};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, MutexGuard, PoisonError};
use tokio::sync::OnceCell;

/// Decides whether a byte range is rounded out to whole blocks for downloading. It is rounded out if the extra bytes
/// are at most the range's size divided by this number. Otherwise only the range itself is downloaded.
const WASTE_DIVISOR: u64 = 4;
/// An upper bound on the size of an excerpt, a byte range that is downloaded without the rest of its blocks. Rounding a
/// range out to whole blocks adds less than two blocks, so by the rule of `WASTE_DIVISOR`, any larger range is
/// downloaded as whole blocks.
const EXCERPT_BYTES_MAX: u64 = 2 * BLOCK_BYTES * WASTE_DIVISOR;
/// A file smaller than this is not worth a request of its own. The download is extended to `EXTENDED_BYTES`, so that it
/// also covers the files that follow in the same blob.
const TINY_BYTES: u64 = 4 << 10;
const EXTENDED_BYTES: u64 = 32 << 10;

/// A byte range of a blob that is downloaded and cached without the rest.
#[derive(Debug)]
pub struct Excerpt {
    pub range: Range<u64>,
    /// Set once the range has been written to the blob's file in the cache. Tasks that need the range at the same time
    /// wait on this, and so share one download.
    pub written: OnceCell<()>,
}

/// The byte ranges of one blob that are downloaded without the rest of their blocks.
#[derive(Debug, Default)]
pub(super) struct Excerpts {
    by_range: BTreeMap<(u64, u64), Arc<Excerpt>>,
    /// The total size of the ranges that have been written to the blob's file so far.
    pub bytes: u64,
}

impl Excerpts {
    /// Returns a requested byte range (an excerpt) that contains `range`, or `None` if there is none. An excerpt that
    /// has finished downloading is preferred.
    fn around(&self, range: &Range<u64>) -> Option<&Arc<Excerpt>> {
        let near = self.by_range.range((range.start.saturating_sub(EXCERPT_BYTES_MAX), 0)..=(range.start, u64::MAX));
        let containing = near.map(|(_, excerpt)| excerpt).filter(|excerpt| excerpt.range.end >= range.end);
        containing.max_by_key(|excerpt| excerpt.written.initialized())
    }
}

impl Entry {
    pub(super) fn excerpts(&self) -> MutexGuard<'_, Excerpts> {
        self.excerpts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the excerpt (a download that is not aligned to blocks) that covers `range`. Returns `None` if the blocks
    /// around `range` are present, or are worth downloading whole.
    pub fn excerpt_for(&self, range: &Range<u64>) -> Option<Arc<Excerpt>> {
        if self.bytes <= BLOCK_BYTES || range.end > self.bytes || self.next_download(range).is_none() {
            return None;
        }
        let mut excerpts = self.excerpts();
        if let Some(existing) = excerpts.around(range) {
            return Some(existing.clone());
        }
        let bytes = range.end - range.start;
        let whole_blocks = aligned(range, self.bytes);
        // Download whole blocks instead if that adds few bytes, or if the excerpts so far already total the blob's
        // size. Excerpts can overlap, so without that limit they could add up to many times the blob.
        if whole_blocks.end - whole_blocks.start - bytes <= bytes / WASTE_DIVISOR || excerpts.bytes >= self.bytes {
            return None;
        }
        let end = if bytes < TINY_BYTES { self.bytes.min(range.start + EXTENDED_BYTES) } else { range.end };
        let excerpt = Arc::new(Excerpt { range: range.start..end, written: OnceCell::new() });
        excerpts.by_range.insert((range.start, end), excerpt.clone());
        Some(excerpt)
    }

    /// Returns whether `range` is in the blob's file as part of an excerpt, a download that is not aligned to blocks
    /// and has not been verified.
    pub fn has_excerpt(&self, range: &Range<u64>) -> bool {
        self.excerpts().around(range).is_some_and(|excerpt| excerpt.written.initialized())
    }

    /// Writes unverified bytes of the blob to its `file` at offset `start`, except where they would overwrite blocks
    /// that have been verified.
    pub async fn write_excerpt(&self, file: &File, start: u64, contents: &[u8]) -> io::Result<()> {
        let _download_lock = self.download.lock().await;
        let end = start + contents.len() as u64;
        for block_start in blocks(&(start..end)).map(|block| block as u64 * BLOCK_BYTES) {
            let overlap = start.max(block_start)..end.min(block_start + BLOCK_BYTES);
            if self.next_download(&overlap).is_some() {
                file.write_all_at(
                    &contents[(overlap.start - start) as usize..(overlap.end - start) as usize],
                    overlap.start,
                )?;
            }
        }
        self.excerpts().bytes += end - start;
        Ok(())
    }
}
