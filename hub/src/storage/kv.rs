//! `Kv`: a node's local database (redb), with two indexes: of verified blob files, and of the log's segments.
//!
//! It is a cache. If it is lost, damaged or has another version, an empty one replaces it, and the work is repeated.
//! All calls block.

use forge_event::{Digest, Timestamp};
use forge_log::SealedSegment;
use redb::{Database, ReadableDatabase, ReadableTableMetadata, TableDefinition};
use std::fs;
use std::io;
use std::path::Path;
use tracing::warn;

/// The file in a node's data folder.
pub const FILE: &str = "kv.redb";
/// redb's page cache. Units: bytes.
const PAGE_CACHE_BYTES: usize = 1 << 20;
/// Length of the file, time of change, time of verification; times in ms.
const BLOBS: TableDefinition<&[u8; 32], (u64, u64, u64)> = TableDefinition::new("blobs 1");
const STATE: TableDefinition<&str, u64> = TableDefinition::new("marks 1");
/// Which segment mentions which key; a segment is identified by its first event.
const KEYS: TableDefinition<(&str, u64), ()> = TableDefinition::new("terms 1");
/// First event and digest of segments that are completely indexed.
const SEGMENTS: TableDefinition<u64, &[u8; 32]> = TableDefinition::new("segments 1");
const SCRUB_STARTED: &str = "scrub pass began";

/// A blob file as it was when its digest was last verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verified {
    pub bytes: u64,
    /// When the file was last modified.
    pub changed: Timestamp,
    pub at: Timestamp,
}

/// The local database.
#[derive(Debug)]
pub struct Kv(Database);

impl Kv {
    /// Opens the database, or replaces it by an empty one if it cannot be read.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn open(path: &Path) -> io::Result<Kv> {
        if path.exists() {
            match Kv::at(path) {
                Ok(kv) => return Ok(kv),
                Err(error) => warn!(%error, "the local database cannot be read; an empty one replaces it"),
            }
            fs::remove_file(path)?;
        }
        Kv::at(path)
    }

    fn at(path: &Path) -> io::Result<Kv> {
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

    /// When a blob's file was verified; `None` if that is not known.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn verified(&self, digest: &Digest) -> io::Result<Option<Verified>> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        let blobs = view.open_table(BLOBS).map_err(io::Error::other)?;
        let known = blobs.get(&digest.0).map_err(io::Error::other)?.map(|found| found.value());
        let times = |(bytes, changed, at)| Verified { bytes, changed: Timestamp(changed), at: Timestamp(at) };
        Ok(known.map(times))
    }

    /// Stores or removes (`None`) verifications. One fsync.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn record_verified(&self, seen: &[(Digest, Option<Verified>)]) -> io::Result<()> {
        self.change(|change| {
            let mut blobs = change.open_table(BLOBS).map_err(io::Error::other)?;
            for (digest, verified) in seen {
                let noted = match verified {
                    Some(v) => blobs.insert(&digest.0, (v.bytes, v.changed.0, v.at.0)),
                    None => blobs.remove(&digest.0),
                };
                noted.map_err(io::Error::other)?;
            }
            Ok(())
        })
    }

    /// Number of verified blobs.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn blob_count(&self) -> io::Result<u64> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        view.open_table(BLOBS).map_err(io::Error::other)?.len().map_err(io::Error::other)
    }

    /// When the current scrub of all blob files started; `None` between scrubs.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn scrub_started(&self) -> io::Result<Option<Timestamp>> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        let state = view.open_table(STATE).map_err(io::Error::other)?;
        let began = state.get(SCRUB_STARTED).map_err(io::Error::other)?;
        Ok(began.map(|at| Timestamp(at.value())))
    }

    /// Notes that a scrub starts now.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn start_scrub(&self, now: Timestamp) -> io::Result<()> {
        self.change(|change| {
            let mut state = change.open_table(STATE).map_err(io::Error::other)?;
            state.insert(SCRUB_STARTED, now.0).map_err(io::Error::other).map(drop)
        })
    }

    /// Notes that the scrub is complete, and forgets files that it did not find.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn finish_scrub(&self, began: Timestamp) -> io::Result<()> {
        self.change(|change| {
            let mut blobs = change.open_table(BLOBS).map_err(io::Error::other)?;
            blobs.retain(|_, (_, _, at)| at >= began.0).map_err(io::Error::other)?;
            let mut state = change.open_table(STATE).map_err(io::Error::other)?;
            state.remove(SCRUB_STARTED).map_err(io::Error::other).map(drop)
        })
    }

    /// Stores all keys that a segment mentions. One fsync.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn index(&self, segment: &SealedSegment, keys: impl Iterator<Item = String>) -> io::Result<()> {
        self.change(|change| {
            let mut noted = change.open_table(KEYS).map_err(io::Error::other)?;
            for key in keys {
                noted.insert((key.as_str(), segment.first().0), ()).map_err(io::Error::other)?;
            }
            let mut segments = change.open_table(SEGMENTS).map_err(io::Error::other)?;
            segments.insert(segment.first().0, &segment.digest.0).map_err(io::Error::other).map(drop)
        })
    }

    /// Whether all keys of a segment are stored.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_indexed(&self, segment: &SealedSegment) -> io::Result<bool> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        is_indexed(&view, segment)
    }

    /// Whether a segment may mention at least one key of each group. True for segments that are not indexed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn may_contain(&self, segment: &SealedSegment, groups: &[Vec<String>]) -> io::Result<bool> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        if !is_indexed(&view, segment)? {
            return Ok(true);
        }
        let keys = view.open_table(KEYS).map_err(io::Error::other)?;
        for group in groups {
            let mut held = false;
            for key in group {
                held |= keys.get((key.as_str(), segment.first().0)).map_err(io::Error::other)?.is_some();
            }
            if !held {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Number of indexed segments.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn segment_count(&self) -> io::Result<u64> {
        let view = self.0.begin_read().map_err(io::Error::other)?;
        view.open_table(SEGMENTS).map_err(io::Error::other)?.len().map_err(io::Error::other)
    }
}

/// Compares the digest, because the folder may have held another log before.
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
        let (before, head) = (head(first - 1), head(first + 9));
        SealedSegment { cluster: Digest::default(), before, head, raft_index: 1, digest: Digest::of(bytes), bytes: 1 }
    }

    #[test]
    fn an_unindexed_segment_may_contain_anything() {
        let folder = tempfile::tempdir().expect("a folder");
        let kv = Kv::open(&folder.path().join(FILE)).expect("a disk");
        let (one, two) = (segment(1, b"one"), segment(11, b"two"));
        let holds = |segment: &SealedSegment, groups: &[&[&str]]| {
            let groups: Vec<Vec<String>> = groups.iter().map(|g| g.iter().map(|t| t.to_string()).collect()).collect();
            kv.may_contain(segment, &groups).expect("a disk")
        };
        assert!(holds(&one, &[&["job j1"]]));
        kv.index(&one, ["job j1", "type job.submitted"].map(String::from).into_iter()).expect("a disk");
        assert!(holds(&one, &[]) && holds(&one, &[&["job j1"], &["type agent.lost", "type job.submitted"]]));
        assert!(
            !holds(&one, &[&["job j1"], &["type agent.lost"]]) && !holds(&one, &[&["job j2"]]) && !holds(&one, &[&[]])
        );
        assert!(holds(&two, &[&["job j2"]]), "not indexed");
        assert!(holds(&segment(1, b"of another log"), &[&["job j2"]]));
        assert_eq!((kv.is_indexed(&one).expect("a disk"), kv.segment_count().expect("a disk")), (true, 1));
    }
}
