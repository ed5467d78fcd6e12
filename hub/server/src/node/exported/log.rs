//! A read-only [`Log`] backed by an export file.

use super::parts;
use bytes::Bytes;
use forge_event::archive::Cursor;
use forge_event::codec::decode_up_to;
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

/// An exported log, presented as a `Log` that can only be read.
pub struct ExportedLog {
    /// The snapshots between the parts of the export, and the one that it begins with, if any.
    snapshots: Vec<(Handover, Bytes)>,
    /// The event after which the export begins.
    start: EventIndex,
    /// The index of each batch's last event, and the batch's frame.
    batches: Arc<[(u64, Bytes)]>,
    role: watch::Sender<Role>,
    /// The number of batches.
    applied: watch::Sender<u64>,
    segments: watch::Sender<u64>,
    degraded: watch::Sender<bool>,
}

impl ExportedLog {
    /// Indexes `export` up to `end`.
    ///
    /// # Errors
    /// Fails if the export is corrupt or has no part that ends there.
    pub fn open(export: &Bytes, end: Head) -> io::Result<ExportedLog> {
        let mut rest = &export[..];
        let mut snapshots = Vec::new();
        let mut batches = Vec::new();
        let mut start = None;
        loop {
            // If no part ends at `end`, the input runs out, and opening the empty file ends the loop with an error.
            let (snapshot, file) = parts::split_off(&mut rest)?;
            if !snapshot.is_empty() {
                let reader = SnapshotReader::open(snapshot)?;
                snapshots
                    .push((Handover { head: reader.head(), version: reader.version() }, export.slice_ref(snapshot)));
            }
            let (mut cursor, header) = Cursor::open(file).map_err(io::Error::other)?;
            let mut head = header.before;
            let start = *start.get_or_insert(EventIndex(head.events));
            while let Some(batch) = cursor.skip(&file[cursor.offset()..]).map_err(io::Error::other)? {
                head = batch.head;
                batches.push((head.events, export.slice_ref(batch.frame)));
            }
            if head == end {
                return Ok(ExportedLog {
                    role: watch::Sender::new(Role { term: 0, leader: None, state: RoleState::Learner }),
                    applied: watch::Sender::new(batches.len() as u64),
                    segments: watch::Sender::new(0),
                    degraded: watch::Sender::new(false),
                    batches: batches.into(),
                    snapshots,
                    start,
                });
            }
        }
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
        let found = self.snapshots.iter().rfind(|(point, _)| after < point.last() && point.last() <= upto);
        Ok(found.cloned().map(|(_, bytes)| {
            let length = bytes.len() as u64;
            let reader: Box<dyn Read + Send> = Box::new(io::Cursor::new(bytes));
            reader.take(length)
        }))
    }

    fn pruned(&self) -> EventIndex {
        self.start
    }

    fn handovers(&self) -> Vec<Handover> {
        // A snapshot is a handover if the export ends in a later format. A frame starts with its format.
        let format = self.batches.last().map(|(_, frame)| frame[0]);
        self.snapshots.iter().map(|(point, _)| *point).filter(|point| Some(point.version.format) < format).collect()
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
        if self.start.0 > 0 && from <= self.start {
            return stream::iter([Err(ReadError::Pruned { last: self.start })]).boxed();
        }
        let batches = self.batches.clone();
        let first = batches.partition_point(|(last, _)| *last < from.0);
        let read = move |index: usize| {
            let frame = batches[index].1.clone();
            let decoded = decode_up_to(CLUSTER_FORMAT, &frame);
            let (batch, spans, _) = decoded.map_err(|_| ReadError::Corrupt { what: format!("batch {}", index + 1) })?;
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
