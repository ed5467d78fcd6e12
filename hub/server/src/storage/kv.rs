//! The node-local key-value store (redb). It holds an index of the log's archived segments, and the progress of the
//! scrubber, which checks stored data for damage.
//!
//! It is only a cache: if it is missing or unreadable, it is replaced with an empty one and rebuilt. All methods block.

use forge_event::{Digest, EventIndex, Timestamp};
use forge_log::SealedSegment;
use redb::{Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition};
use std::fs;
use std::io;
use std::path::Path;
use tracing::warn;

/// Name of the database file within the data directory.
pub const FILE: &str = "kv.redb";
/// Size of redb's page cache.
const PAGE_CACHE_BYTES: usize = 1 << 20;
/// The fields of [`ScrubProgress`], in its only entry.
const SCRUB: TableDefinition<(), (u64, bool, u64, [u8; 32])> = TableDefinition::new("scrub");
/// The index of the log's archive: one entry for each segment and each search key that the segment's events mention. A
/// segment is identified by the index of its first event.
const KEYS: TableDefinition<(u64, &str), ()> = TableDefinition::new("keys");
/// Maps the first event of each fully indexed segment to its digest. Before format 5, this table was called `segments`,
/// and also listed segments of which only the events after an upgrade were indexed.
const SEGMENTS: TableDefinition<u64, &[u8; 32]> = TableDefinition::new("whole_segments");

/// How far the scrubber's latest pass has got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubProgress {
    pub started_at: Timestamp,
    pub is_running: bool,
    /// The log's archive has been verified up to this event.
    pub last_event: EventIndex,
    /// The blobs have been verified up to this digest.
    pub last_blob: Digest,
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
                Err(error) => warn!(%error, "local database is unreadable; recreating it (kv.redb is only a cache)"),
            }
            fs::remove_file(path)?;
        }
        Kv::open_or_create(path)
    }

    /// Opens or creates the database and its tables.
    fn open_or_create(path: &Path) -> io::Result<Kv> {
        let kv = Kv(Database::builder().set_cache_size(PAGE_CACHE_BYTES).create(path).map_err(io::Error::other)?);
        kv.change(|change| {
            change.open_table(KEYS).map_err(io::Error::other)?;
            change.open_table(SEGMENTS).map_err(io::Error::other)?;
            change.open_table(SCRUB).map_err(io::Error::other).map(drop)
        })?;
        Ok(kv)
    }

    fn change(&self, write: impl FnOnce(&redb::WriteTransaction) -> io::Result<()>) -> io::Result<()> {
        let change = self.0.begin_write().map_err(io::Error::other)?;
        write(&change)?;
        change.commit().map_err(io::Error::other)
    }

    /// Returns the scrubber's saved progress, or the default if there is none.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn scrub_progress(&self) -> io::Result<ScrubProgress> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        let table = view.open_table(SCRUB).map_err(io::Error::other)?;
        let Some(saved) = table.get(()).map_err(io::Error::other)? else { return Ok(ScrubProgress::default()) };
        let (started_at, is_running, last_event, last_blob) = saved.value();
        Ok(ScrubProgress {
            started_at: Timestamp(started_at),
            is_running,
            last_event: EventIndex(last_event),
            last_blob: Digest(last_blob),
        })
    }

    /// Saves the scrubber's progress.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn save_scrub_progress(&self, progress: ScrubProgress) -> io::Result<()> {
        let fields = (progress.started_at.0, progress.is_running, progress.last_event.0, progress.last_blob.0);
        self.change(|change| {
            let mut table = change.open_table(SCRUB).map_err(io::Error::other)?;
            table.insert((), fields).map_err(io::Error::other).map(drop)
        })
    }

    /// Adds an archived log segment to the index, with the search keys that its events mention. Uses a single fsync.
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

    /// Returns whether an archived log segment may mention at least one search key from each of the `groups`. If not, a
    /// search can skip the segment. Always `true` for a segment that has not been indexed.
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
    fn corrupt_database_is_replaced() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join(FILE);
        fs::write(&path, b"no database at all").expect("disk I/O");
        let kv = Kv::open(&path).expect("recreate database");
        assert_eq!(kv.scrub_progress().expect("disk I/O"), ScrubProgress::default());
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
