//! Reads entries for openraft and the archive, from the cache if possible and otherwise from redb.

use super::record::corrupt;
use super::{LogStore, Shared, catch_panic};
use crate::types::{Entry, Types, Vote};
use futures::{Stream, TryStreamExt, stream};
use openraft::storage::RaftLogReader;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

/// A single read stops after this many bytes.
const SLICE_BYTES_MAX: usize = 1 << 20;

impl LogStore {
    /// Returns up to about 1 MiB of entries from the start of `first..end`, skipping any that were purged.
    ///
    /// # Errors
    /// On I/O errors or corruption, which also mark the store as failed for good, and if the store has been closed.
    pub fn slice(&self, first: u64, end: u64) -> io::Result<Vec<Entry>> {
        let read = catch_panic(|| self.shared.slice(first, end));
        read.inspect_err(|error| self.shared.fail(&format!("cannot read the log: {error}")))
    }
}

impl Shared {
    /// Reads the first entries of `first..end` from either the cache or redb, never from both.
    fn slice(&self, first: u64, end: u64) -> io::Result<Vec<Entry>> {
        loop {
            let (first, disk_end) = {
                let state = self.state();
                let first = first.max(state.log.first);
                let end = end.min(state.log.end());
                if first >= end {
                    return Ok(Vec::new());
                }
                let cached_from = state.log.cached_from();
                if first >= cached_from {
                    return Ok(state.log.read(first, end, SLICE_BYTES_MAX));
                }
                (first, end.min(cached_from))
            };
            let entries = self.table.read(first, disk_end, SLICE_BYTES_MAX)?;
            if !entries.is_empty() {
                return Ok(entries);
            }
            // redb returned nothing. If the entry is still in the part of the log that only redb holds, it was lost.
            if self.state().log.first <= first && first < self.state().log.cached_from() {
                return Err(corrupt(first, "record is missing"));
            }
            // The entries were purged concurrently; retry.
        }
    }
}

/// Returns a range's first index and its exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (mut next_index, end) = bounds(&range);
        let mut all = Vec::new();
        loop {
            let entries = self.slice(next_index, end)?;
            match entries.last() {
                None => return Ok(all),
                Some(last) => next_index = last.log_id.index() + 1,
            }
            all.extend(entries);
        }
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.state().log.vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.slice(start, end)
    }

    /// Streams the entries to apply, which after a restart means everything since the last snapshot.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (first, end) = bounds(&range);
        let slices = stream::try_unfold((self.clone(), first), move |(store, slice_start)| async move {
            let entries = store.slice(slice_start, end)?;
            // An empty slice has no last entry, which ends the stream.
            let next = entries.last().map(|last| last.log_id.index() + 1);
            io::Result::Ok(next.map(|next| (stream::iter(entries.into_iter().map(Ok)), (store, next))))
        });
        Box::pin(slices.try_flatten())
    }
}
