//! The archive: keeps the log's history in immutable, compressed files, so that the Raft log can be purged.
//!
//! Raft normally discards the entries that a snapshot covers, but audits, exports and queries about the past need every
//! event. Keeping them in the Raft log would make it grow without limit, and that log is verified in full at each
//! start. A background task on every node therefore copies applied batches into *segments*, which are files of
//! consecutive batches. Writing a segment is called *sealing* it. A segment ends with the first batch that reaches the
//! next multiple of 65,536 events, so all nodes choose the same boundaries without coordinating, and any node's segment
//! can replace another's. Raft entries that hold no applied batch are left out.
//!
//! A reader sees one sequence of batches, which is checked against the hash chain. The parts are, in order:
//!
//! ```text
//! base (after pruning) | segments | partial segment (after installing a snapshot) | Raft log
//! ```
//!
//! # Example
//!
//! The batch in Raft entry 30,000 has events 65,530 to 65,540. After applying that batch, nodes A, B and C each seal a
//! segment with events 1 to 65,540. The second segment will end with the batch that has event 131,072.
//!
//! Later, A takes a snapshot at entry 50,000, which is event 100,000. A node keeps the 10,000 entries before its
//! snapshot, and every entry that it or a majority of voters has not archived. A thus purges only up to entry 30,000.
//!
//! A new node D then installs that snapshot, so D's Raft log starts at entry 50,001. D asks its peers, the leader
//! first, for the history that it lacks. D copies the first segment, and stores events 65,541 to 100,000 as a *partial
//! segment*. Until then, D seals nothing, and reading those events on D fails with [`ReadError::Incomplete`]. Once
//! event 131,072 has been applied, D seals the second segment from the partial segment and its own Raft log, and
//! deletes the partial segment.
//!
//! # Damage and pruning
//!
//! A segment's contents are verified when they are read or scrubbed, not at startup. A corrupt file is moved aside, and
//! reading the events of a corrupt or missing segment fails with [`ReadError::Damaged`]. Other segments stay readable,
//! and sealing continues. Every 10 s, the task tries to rebuild such a segment from the Raft log, or else to copy it
//! from a peer.
//!
//! *Pruning* replaces all segments up to a segment boundary with the *base*, a snapshot of the state at that boundary.
//! Reading earlier events then fails with [`ReadError::Pruned`]. The base is listed, scrubbed and fetched like a
//! segment, so a node that asks a peer for events that the peer has pruned gets the peer's base instead. The archive
//! also keeps and repairs the snapshot at the end of each earlier cluster format (`handovers.rs`).
//!
//! # Invariants
//!
//! * The list of segments is contiguous from event 1. A damaged or missing segment keeps its position in the list.
//! * A new segment is listed only after it has been written, read back and verified. Sealing keeps no other state, so
//!   it simply starts again after a crash.
//! * The base is durable before any segment that it replaces is deleted.
//! * A full disk only postpones sealing, and the batches stay in the Raft log. Any other failure to write a new segment
//!   marks the log's store as failed, which halts the node.

mod damage;
mod format;
mod handovers;
mod prune;
mod pull;
mod read;
mod seal;
mod segment;
#[cfg(test)]
mod tests;

use crate::apply::AppliedProgress;
use crate::files::Files;
use crate::handover::Handover;
use crate::log::{ReadError, SealedSegment};
use crate::raft::Metrics;
use crate::store::LogStore;
use forge_event::{Digest, EventIndex, Head, NodeId};
use forge_network::Transport;
pub(crate) use segment::SegmentFile;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Semaphore, watch};

/// The last archived batch.
pub(crate) struct ArchiveEnd {
    pub head: Head,
    /// The batch's Raft index, or `None` if the archive is empty.
    pub raft_index: Option<u64>,
}

impl ArchiveEnd {
    fn after(file: Option<&SegmentFile>) -> ArchiveEnd {
        match file {
            Some(file) => ArchiveEnd { head: file.sealed.head, raft_index: Some(file.sealed.raft_index) },
            None => ArchiveEnd { head: Head::default(), raft_index: None },
        }
    }
}

/// The archive of one node.
pub struct Archive {
    pub(crate) files: Arc<dyn Files>,
    store: LogStore,
    segment_events: u64,
    local: Mutex<LocalSegments>,
    count: watch::Sender<u64>,
    /// The points in the log at which an upgrade ended an earlier cluster format, oldest first.
    handovers: watch::Receiver<Vec<Handover>>,
    /// A semaphore with one permit, so that only one base (the snapshot that replaces pruned segments) is written at a
    /// time.
    pruning: Arc<Semaphore>,
}

#[derive(Default)]
struct LocalSegments {
    /// The segments, contiguous from the first event, including damaged and missing files. After pruning, the first is
    /// the base snapshot.
    segments: Vec<SegmentFile>,
    /// The first event of each damaged or missing segment.
    damaged: BTreeSet<EventIndex>,
    /// A prefix of the next segment: the batches up to an installed snapshot, which were never in this node's Raft
    /// log. Deleted once the full segment exists.
    partial: Option<SegmentFile>,
    /// The snapshots from upgrades that have been checked, keyed by their last event. `None` if the snapshot is damaged
    /// or missing.
    handovers: BTreeMap<EventIndex, Option<SegmentFile>>,
    /// Starting points for reading the Raft log after the last segment. Maps the last event of some batches that
    /// readers have passed to each batch's Raft index and hash chain head. A search of the Raft log cannot replace
    /// this, because that log also contains batches that were never applied.
    bookmarks: BTreeMap<u64, (u64, Head)>,
}

impl LocalSegments {
    /// Returns the number of segments, not counting the snapshot that replaces pruned events.
    fn count(&self) -> u64 {
        self.segments.len() as u64 - u64::from(self.base().is_some())
    }
}

/// The background task that writes new archive segments, fetches missing ones from peers and repairs damaged ones.
pub(crate) struct ArchiveTask {
    pub archive: Arc<Archive>,
    pub progress: AppliedProgress,
    pub transport: Arc<dyn Transport>,
    pub raft: Metrics,
    pub node: NodeId,
}

impl Archive {
    /// Lists the segments on disk. Their contents are verified lazily, on read.
    pub(crate) fn open(files: Arc<dyn Files>, store: LogStore, progress: &AppliedProgress) -> io::Result<Archive> {
        let local = segment::list(&files)?;
        for lost in local.damaged_segments() {
            let first = lost.sealed.first().0;
            let last = lost.sealed.last().0;
            tracing::error!(
                file = lost.name,
                first,
                last,
                "archive segment is missing; its events are unavailable on this node"
            );
        }
        let archive = Archive {
            files,
            store,
            segment_events: progress.segment_events,
            count: watch::Sender::new(local.count()),
            handovers: progress.handovers.subscribe(),
            pruning: Arc::new(Semaphore::new(1)),
            local: Mutex::new(local),
        };
        Ok(archive)
    }

    fn local(&self) -> MutexGuard<'_, LocalSegments> {
        self.local.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The end of the archive, including the partial segment.
    pub(crate) fn end(&self) -> ArchiveEnd {
        let local = self.local();
        ArchiveEnd::after(local.partial.as_ref().or(local.segments.last()))
    }

    /// The end of the last complete segment.
    fn sealed_end(&self) -> ArchiveEnd {
        ArchiveEnd::after(self.local().segments.last())
    }

    /// Whether there is a gap between the archive and the Raft log, as happens after installing a snapshot.
    pub(crate) fn is_incomplete(&self) -> bool {
        let next = self.end().raft_index.map_or(0, |index| index + 1);
        !self.store.holds_from(next)
    }

    /// Returns the Raft index at the end of the last segment that ends at or before event `archived`.
    pub(crate) fn index_of(&self, archived: EventIndex) -> Option<u64> {
        let local = self.local();
        local
            .segments
            .iter()
            .rev()
            .find(|segment| segment.sealed.last() <= archived)
            .map(|segment| segment.sealed.raft_index)
    }

    /// Returns the intact segments that end after event `after`. The snapshot that replaces pruned events is not
    /// included.
    pub(crate) fn segments(&self, after: EventIndex) -> Vec<SealedSegment> {
        let local = self.local();
        let start = local.segments.partition_point(|file| file.sealed.last() <= after);
        let files = local.segments[start..]
            .iter()
            .filter(|file| !file.is_base() && !local.damaged.contains(&file.sealed.first()));
        files.map(|file| file.sealed).collect()
    }

    /// Returns the archive's files in order, whether or not they are intact: the snapshot that replaces pruned events,
    /// the complete segments, and the partial segment.
    pub(crate) fn files_held(&self) -> Vec<SegmentFile> {
        let local = self.local();
        local.segments.iter().chain(&local.partial).cloned().collect()
    }

    /// Returns the intact file with this digest.
    pub(crate) fn file_with(&self, digest: &Digest) -> Option<SegmentFile> {
        let local = self.local();
        let mut files = local.intact_segments().chain(&local.partial).chain(local.handovers.values().flatten());
        files.find(|file| file.sealed.digest == *digest).cloned()
    }

    pub(crate) fn count(&self) -> watch::Receiver<u64> {
        self.count.subscribe()
    }

    /// Appends a segment, which must directly follow the last one.
    fn add(&self, segment: SegmentFile) {
        let mut local = self.local();
        let first = local.segments.last().map_or(1, |previous| previous.sealed.last().0 + 1);
        assert_eq!(segment.sealed.first().0, first, "segments must be contiguous");
        local.bookmarks.retain(|event, _| *event > segment.sealed.head.events);
        local.segments.push(segment);
        let count = local.count();
        drop(local);
        self.count.send_replace(count);
    }

    /// Replaces the partial segment and returns the previous one.
    fn set_partial(&self, partial: Option<SegmentFile>) -> Option<SegmentFile> {
        std::mem::replace(&mut self.local().partial, partial)
    }
}

fn corrupt(what: impl Into<String>) -> ReadError {
    ReadError::Corrupt { what: what.into() }
}

fn io_error(what: &str, source: io::Error) -> ReadError {
    ReadError::Io { what: what.into(), source: Arc::new(source) }
}
