//! The in-memory part of the log: its bounds, the vote and the most recent entries.

use crate::types::{Entry, LogId, Vote};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use std::collections::VecDeque;

/// Entries that have been flushed to redb stay cached up to this total size.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// Approximate memory overhead per entry, excluding its payload.
const ENTRY_BYTES: usize = 128;

/// The part of the Raft log that is kept in memory: its bounds, the vote and the most recent entries.
///
/// Invariant: every entry that has not been flushed to redb is in `cache`.
#[derive(Default)]
pub struct LogCache {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    /// The index of the first entry, or `end()` if the log is empty.
    pub first: u64,
    /// The most recent entries, ending at `last`.
    cache: VecDeque<Cached>,
    cache_bytes: usize,
}

struct Cached {
    entry: Entry,
    bytes: usize,
    /// Sequence number of the append that added the entry.
    append: u64,
}

impl LogCache {
    /// The index after the last entry.
    pub fn end(&self) -> u64 {
        self.last.map_or(0, |id| id.index + 1)
    }

    /// The index of the first cached entry.
    pub fn cached_from(&self) -> u64 {
        self.cache.front().map_or(self.end(), |c| c.entry.index())
    }

    /// Caches an entry that arrived in the append with the sequence number `append`. The cache is emptied first if the
    /// entry does not follow the last cached one.
    pub fn push(&mut self, entry: Entry, append: u64) {
        let id = entry.log_id();
        if self.cache.back().is_some_and(|c| c.entry.index() + 1 != id.index()) {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        let is_log_empty = self.first == self.end();
        if is_log_empty {
            self.first = id.index;
        }
        let payload_bytes = if let EntryPayload::Normal(payload) = &entry.payload { payload.0.len() } else { 0 };
        let bytes = ENTRY_BYTES + payload_bytes;
        self.cache_bytes += bytes;
        self.last = Some(id);
        self.cache.push_back(Cached { entry, bytes, append });
    }

    /// Notes that redb has all appends up to `last_flushed_append`, and evicts flushed entries beyond the size limit.
    pub fn flushed(&mut self, last_flushed_append: u64) {
        while self.cache_bytes > CACHE_BYTES_MAX
            && let Some(front) = self.cache.front()
            && front.append <= last_flushed_append
        {
            self.cache_bytes -= front.bytes;
            self.cache.pop_front();
        }
    }

    /// Returns entries from `first..end`, stopping after `bytes_max` but returning at least one. `first` must be
    /// cached.
    pub fn read(&self, first: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let from = self.cached_from();
        assert!(first >= from, "entry {first} is not cached; the cache starts at {from}");
        let mut bytes = 0;
        let mut entries = Vec::new();
        for cached in self.cache.iter().skip((first - from) as usize).take_while(|c| c.entry.index() < end) {
            bytes += cached.bytes;
            entries.push(cached.entry.clone());
            if bytes >= bytes_max {
                break;
            }
        }
        entries
    }

    /// Removes the entries after `last`, or all entries if it is `None`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        self.last = last.or(self.purged);
        self.first = self.first.min(self.end());
        while self.cache.back().is_some_and(|cached| cached.entry.index() >= self.end()) {
            self.cache_bytes -= self.cache.pop_back().map_or(0, |cached| cached.bytes);
        }
    }

    /// Removes the entries up to and including `upto`.
    pub fn purge(&mut self, upto: LogId) {
        while self.cache.front().is_some_and(|cached| cached.entry.index() <= upto.index) {
            self.cache_bytes -= self.cache.pop_front().map_or(0, |cached| cached.bytes);
        }
        // If the purge reaches beyond the last entry, the now empty log continues after `upto`.
        if self.end() <= upto.index {
            self.last = Some(upto);
        }
        self.purged = Some(upto);
        self.first = upto.index + 1;
    }
}
