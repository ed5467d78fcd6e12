//! The node-local key-value store (redb), which indexes verified blob files and log segments.
//!
//! It is only a cache: if it is missing or unreadable, it is replaced with an empty one and rebuilt. All methods block.

use forge_event::{Digest, EventIndex, Timestamp};
use forge_log::SealedSegment;
use redb::{Database, ReadableDatabase, ReadableTableMetadata, TableDefinition};
use std::fs;
use std::io;
use std::path::Path;
use tracing::warn;

/// Name of the database file within the data directory.
pub const FILE: &str = "kv.redb";
/// Size of redb's page cache.
const PAGE_CACHE_BYTES: usize = 1 << 20;
/// Maps a digest to the file's size, modification time and verification time (Unix milliseconds).
const BLOBS: TableDefinition<&[u8; 32], (u64, u64, u64)> = TableDefinition::new("blobs");
const STATE: TableDefinition<&str, u64> = TableDefinition::new("state");
/// Pairs of a segment and a key that it mentions. A segment is identified by its first event.
const KEYS: TableDefinition<(u64, &str), ()> = TableDefinition::new("keys");
/// Maps the first event of each fully indexed segment to its digest.
const SEGMENTS: TableDefinition<u64, &[u8; 32]> = TableDefinition::new("segments");
const SCRUB_STARTED: &str = "scrub_started";

/// The state of a blob file when its digest was last verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verified {
    pub bytes: u64,
    /// The file's modification time.
    pub changed: Timestamp,
    pub at: Timestamp,
}

/// The local database.
#[derive(Debug)]
pub struct Kv(Database);

impl Kv {
    /// Opens the database, replacing it with an empty one if it is unreadable.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn open(path: &Path) -> io::Result<Kv> {
        if path.exists() {
            match Kv::open_or_create(path) {
                Ok(kv) => return Ok(kv),
                Err(error) => warn!(%error, "local database is unreadable; recreating it"),
            }
            fs::remove_file(path)?;
        }
        Kv::open_or_create(path)
    }

    /// Opens or creates the database and its tables.
    fn open_or_create(path: &Path) -> io::Result<Kv> {
        let kv = Kv(Database::builder().set_cache_size(PAGE_CACHE_BYTES).create(path).map_err(io::Error::other)?);
        kv.change(|change| {
            change.open_table(BLOBS).map_err(io::Error::other)?;
            change.open_table(KEYS).map_err(io::Error::other)?;
            change.open_table(SEGMENTS).map_err(io::Error::other)?;
            change.open_table(STATE).map_err(io::Error::other).map(drop)
        })?;
        Ok(kv)
    }

    fn change(&self, write: impl FnOnce(&redb::WriteTransaction) -> io::Result<()>) -> io::Result<()> {
        let change = self.0.begin_write().map_err(io::Error::other)?;
        write(&change)?;
        change.commit().map_err(io::Error::other)
    }

    /// Returns a blob's last verification, if there is one.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn verified(&self, digest: &Digest) -> io::Result<Option<Verified>> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        let blobs = view.open_table(BLOBS).map_err(io::Error::other)?;
        let Some(found) = blobs.get(&digest.0).map_err(io::Error::other)? else { return Ok(None) };
        let (bytes, changed, at) = found.value();
        Ok(Some(Verified { bytes, changed: Timestamp(changed), at: Timestamp(at) }))
    }

    /// Inserts verifications, or removes those that are `None`, with a single fsync.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn record_verified(&self, verifications: &[(Digest, Option<Verified>)]) -> io::Result<()> {
        self.change(|change| {
            let mut blobs = change.open_table(BLOBS).map_err(io::Error::other)?;
            for (digest, verified) in verifications {
                let outcome = match verified {
                    Some(v) => blobs.insert(&digest.0, (v.bytes, v.changed.0, v.at.0)),
                    None => blobs.remove(&digest.0),
                };
                outcome.map_err(io::Error::other)?;
            }
            Ok(())
        })
    }

    /// Returns the number of verified blobs.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn blob_count(&self) -> io::Result<u64> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        view.open_table(BLOBS).map_err(io::Error::other)?.len().map_err(io::Error::other)
    }

    /// Returns when the current full scrub started, or `None` if none is in progress.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn scrub_started(&self) -> io::Result<Option<Timestamp>> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        let state = view.open_table(STATE).map_err(io::Error::other)?;
        let started = state.get(SCRUB_STARTED).map_err(io::Error::other)?;
        Ok(started.map(|at| Timestamp(at.value())))
    }

    /// Records the start of a scrub.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn start_scrub(&self, now: Timestamp) -> io::Result<()> {
        self.change(|change| {
            let mut state = change.open_table(STATE).map_err(io::Error::other)?;
            state.insert(SCRUB_STARTED, now.0).map_err(io::Error::other).map(drop)
        })
    }

    /// Records the end of a scrub and forgets the files it did not find.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn finish_scrub(&self, started: Timestamp) -> io::Result<()> {
        self.change(|change| {
            let mut blobs = change.open_table(BLOBS).map_err(io::Error::other)?;
            blobs.retain(|_, (_, _, verified_at)| verified_at >= started.0).map_err(io::Error::other)?;
            let mut state = change.open_table(STATE).map_err(io::Error::other)?;
            state.remove(SCRUB_STARTED).map_err(io::Error::other).map(drop)
        })
    }

    /// Stores the keys that a segment mentions, with a single fsync.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn index(&self, segment: &SealedSegment, keys: impl Iterator<Item = String>) -> io::Result<()> {
        self.change(|change| {
            let mut entries = change.open_table(KEYS).map_err(io::Error::other)?;
            for key in keys {
                entries.insert((segment.first().0, key.as_str()), ()).map_err(io::Error::other)?;
            }
            let mut segments = change.open_table(SEGMENTS).map_err(io::Error::other)?;
            segments.insert(segment.first().0, &segment.digest.0).map_err(io::Error::other).map(drop)
        })
    }

    /// Removes the segments up to event `pruned` from the index.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn forget_segments(&self, pruned: EventIndex) -> io::Result<()> {
        if pruned.0 == 0 {
            return Ok(());
        }
        self.change(|change| {
            let mut keys = change.open_table(KEYS).map_err(io::Error::other)?;
            keys.retain_in(..(pruned.0 + 1, ""), |_, ()| false).map_err(io::Error::other)?;
            let mut segments = change.open_table(SEGMENTS).map_err(io::Error::other)?;
            segments.retain_in(..=pruned.0, |_, _| false).map_err(io::Error::other)
        })
    }

    /// Returns whether a segment has been indexed.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn is_indexed(&self, segment: &SealedSegment) -> io::Result<bool> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        is_indexed(&view, segment)
    }

    /// Returns whether a segment may mention at least one key from each group. Always `true` for unindexed segments.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn may_contain(&self, segment: &SealedSegment, groups: &[Vec<String>]) -> io::Result<bool> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        if !is_indexed(&view, segment)? {
            return Ok(true);
        }
        let keys = view.open_table(KEYS).map_err(io::Error::other)?;
        for group in groups {
            let mut is_mentioned = false;
            for key in group {
                is_mentioned |= keys.get((segment.first().0, key.as_str())).map_err(io::Error::other)?.is_some();
            }
            if !is_mentioned {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the number of indexed segments.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn segment_count(&self) -> io::Result<u64> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        view.open_table(SEGMENTS).map_err(io::Error::other)?.len().map_err(io::Error::other)
    }
}

/// Returns whether a segment has been indexed. Compares digests too, because the directory may have held a different
/// log.
fn is_indexed(view: &redb::ReadTransaction, segment: &SealedSegment) -> io::Result<bool> {
    let segments = view.open_table(SEGMENTS).map_err(io::Error::other)?;
    let known = segments.get(segment.first().0).map_err(io::Error::other)?;
    Ok(known.is_some_and(|digest| *digest.value() == segment.digest.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Head;

    fn segment(first: u64, bytes: &[u8]) -> SealedSegment {
        let head = |events| Head { events, ..Head::default() };
        let before = head(first - 1);
        let head = head(first + 9);
        SealedSegment { cluster: Digest::default(), before, head, raft_index: 1, digest: Digest::of(bytes), bytes: 1 }
    }

    #[test]
    fn an_unindexed_segment_may_contain_anything() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let kv = Kv::open(&dir.path().join(FILE)).expect("disk I/O");
        let one = segment(1, b"one");
        let two = segment(11, b"two");
        let holds = |segment: &SealedSegment, groups: &[&[&str]]| {
            let groups: Vec<Vec<String>> = groups.iter().map(|g| g.iter().map(|t| t.to_string()).collect()).collect();
            kv.may_contain(segment, &groups).expect("disk I/O")
        };
        assert!(holds(&one, &[&["job j1"]]));
        kv.index(&one, ["job j1", "type job.submitted"].map(String::from).into_iter()).expect("disk I/O");
        assert!(holds(&one, &[]) && holds(&one, &[&["job j1"], &["type agent.lost", "type job.submitted"]]));
        assert!(
            !holds(&one, &[&["job j1"], &["type agent.lost"]]) && !holds(&one, &[&["job j2"]]) && !holds(&one, &[&[]])
        );
        assert!(holds(&two, &[&["job j2"]]), "not indexed");
        assert!(holds(&segment(1, b"of another log"), &[&["job j2"]]));
        assert_eq!((kv.is_indexed(&one).expect("disk I/O"), kv.segment_count().expect("disk I/O")), (true, 1));

        kv.index(&two, ["job j2".to_string()].into_iter()).expect("disk I/O");
        kv.forget_segments(one.last()).expect("disk I/O");
        let keys = kv.0.begin_read().expect("disk I/O").open_table(KEYS).expect("disk I/O").len().expect("disk I/O");
        assert_eq!((keys, kv.segment_count().expect("disk I/O")), (1, 1), "only the second segment should remain");
    }
}
