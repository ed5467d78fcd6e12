//! A read-only [`Log`] backed by an export file.

use super::parts;
use crate::handle::horizon;
use bytes::Bytes;
use forge_event::archive::Cursor;
use forge_event::codec::decode_with_spans;
use forge_event::{CLUSTER_FORMAT, EventIndex, Head, NodeId, Term};
use forge_log::{
    AppendRejection, Appended, Fault, Handover, Log, MembershipError, NotReady, ReadBatch, ReadError, Role, RoleState,
    SealedSegment, SnapshotBytes, SnapshotReader, Status,
};
use futures::future::{BoxFuture, pending, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// One part of an exported log, presented as a `Log` that can only be read. A part is the events between two upgrades
/// of the cluster, preceded by a snapshot unless they start at the beginning of the log.
pub struct ExportedLog {
    /// The snapshot that the part begins with, and its last event.
    snapshot: Option<(Bytes, EventIndex)>,
    /// Describes the upgrade with which the part begins, if `snapshot` was written in the previous cluster format.
    handover: Option<Handover>,
    /// The part's archive file, which holds the event batches after the snapshot.
    file: Bytes,
    /// For each batch, the index of its last event and the offset of its frame in the file.
    batches: Arc<[(u64, usize)]>,
    role: watch::Sender<Role>,
    /// The number of batches.
    applied: watch::Sender<u64>,
    segments: watch::Sender<u64>,
    degraded: watch::Sender<bool>,
}

impl ExportedLog {
    /// Indexes the part of `export` that ends at `end`.
    ///
    /// # Errors
    /// Fails if the export is corrupt or has no such part.
    pub fn open(export: &Bytes, end: Head) -> io::Result<ExportedLog> {
        let mut rest = &export[..];
        loop {
            // If no part ends at `end`, the input runs out, and opening the empty file ends the loop with an error.
            let (snapshot, file) = parts::split_off(&mut rest)?;
            let (mut cursor, header) = Cursor::open(file).map_err(io::Error::other)?;
            let mut head = header.before;
            let mut batches = Vec::new();
            while let Some(batch) = cursor.skip(&file[cursor.offset()..]).map_err(io::Error::other)? {
                head = batch.head;
                batches.push((head.events, batch.offset));
            }
            if head == end {
                return ExportedLog::new(export.slice_ref(snapshot), export.slice_ref(file), batches);
            }
        }
    }

    /// Wraps one part of an export. `snapshot` may be empty. `batches` has each batch's last event index and its offset
    /// in `file`.
    fn new(snapshot: Bytes, file: Bytes, batches: Vec<(u64, usize)>) -> io::Result<ExportedLog> {
        let start = if snapshot.is_empty() {
            None
        } else {
            let reader = SnapshotReader::open(&snapshot[..])?;
            Some(Handover { head: reader.head(), version: reader.version() })
        };
        let snapshot = start.map(|start| (snapshot, start.last()));
        // The snapshot counts as a handover only if another cluster format wrote it, that is, at an upgrade.
        let handover = start.filter(|start| start.version.format != CLUSTER_FORMAT);
        let batch_count = batches.len() as u64;
        Ok(ExportedLog {
            batches: batches.into(),
            role: watch::Sender::new(Role { term: 0, leader: None, state: RoleState::Learner }),
            applied: watch::Sender::new(batch_count),
            segments: watch::Sender::new(0),
            degraded: watch::Sender::new(false),
            snapshot,
            handover,
            file,
        })
    }
}

fn rejected() -> BoxFuture<'static, Result<(), MembershipError>> {
    ready(Err(MembershipError::Stopped)).boxed()
}

impl Log for ExportedLog {
    fn append(&self, _term: Term, _frame: Vec<u8>) -> BoxFuture<'static, Appended> {
        ready(Appended::Rejected(AppendRejection::Stopped)).boxed()
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    fn read_barrier(&self, _deadline: Duration) -> BoxFuture<'static, Result<(), NotReady>> {
        ready(Ok(())).boxed()
    }

    fn bootstrap(&self, _address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        rejected()
    }

    fn add_learner(&self, _node: NodeId, _address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        rejected()
    }

    fn set_voters(&self, _voters: BTreeSet<NodeId>) -> BoxFuture<'static, Result<(), MembershipError>> {
        rejected()
    }

    fn remove(&self, _node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        rejected()
    }

    fn transfer(&self, _node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        rejected()
    }

    fn status(&self) -> Status {
        let end = Some(*self.applied.borrow()).filter(|count| *count > 0);
        Status {
            node: NodeId(0),
            role: *self.role.borrow(),
            last_log: end,
            committed: end,
            applied: end,
            snapshot: None,
            purged: None,
            members: Vec::new(),
            changing: false,
            incomplete: false,
            repairing: false,
            storage_degraded: false,
            damaged: Vec::new(),
        }
    }

    fn snapshot(&self) -> BoxFuture<'static, Result<u64, NotReady>> {
        ready(Err(NotReady::Stopped)).boxed()
    }

    fn snapshot_between(&self, after: EventIndex, upto: EventIndex) -> io::Result<Option<SnapshotBytes>> {
        let found = self.snapshot.clone().filter(|(_, last)| after < *last && *last <= upto);
        Ok(found.map(|(bytes, _)| {
            let length = bytes.len() as u64;
            let reader: Box<dyn Read + Send> = Box::new(io::Cursor::new(bytes));
            reader.take(length)
        }))
    }

    fn pruned(&self) -> EventIndex {
        self.snapshot.as_ref().map_or(EventIndex(0), |(_, last)| *last)
    }

    fn handovers(&self) -> Vec<Handover> {
        self.handover.into_iter().collect()
    }

    fn purge(&self, _archived: EventIndex) -> BoxFuture<'static, Result<(), NotReady>> {
        ready(Err(NotReady::Stopped)).boxed()
    }

    fn segments(&self, _after: EventIndex) -> Vec<SealedSegment> {
        Vec::new()
    }

    fn segment_count(&self) -> watch::Receiver<u64> {
        self.segments.subscribe()
    }

    fn storage_degraded(&self) -> watch::Receiver<bool> {
        self.degraded.subscribe()
    }

    fn read(&self, from: EventIndex) -> BoxStream<'static, Result<ReadBatch, ReadError>> {
        if self.snapshot.is_some() && from <= self.pruned() {
            return stream::iter([Err(horizon::error_at(self, from))]).boxed();
        }
        let file = self.file.clone();
        let batches = self.batches.clone();
        let first = batches.partition_point(|(last, _)| *last < from.0);
        let read = move |index: usize| {
            let (_, start) = batches[index];
            let decoded = decode_with_spans(&file[start..]);
            let (batch, spans, length) =
                decoded.map_err(|_| ReadError::Corrupt { what: format!("batch {}", index + 1) })?;
            let frame = file.slice(start..start + length);
            let head = batch.expected.after(&frame, batch.len());
            Ok(ReadBatch { batch, frame, spans, head })
        };
        stream::iter((first..self.batches.len()).map(read)).boxed()
    }

    fn fatal(&self) -> BoxFuture<'static, Fault> {
        pending().boxed()
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}
