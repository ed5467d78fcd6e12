//! The [`Log`] trait and its result and error types.

use crate::backup::{BackupSegments, BackupWriter, Capture};
use crate::disk_timer::DiskTimer;
use crate::handover::Handover;
use crate::machine::FrozenState;
use crate::role::{Role, Status};
use bytes::Bytes;
use forge_event::archive::{Header, MAGIC, Trailer, encode_header, encode_trailer};
use forge_event::codec::{BatchHeader, DecodeError, EventSpans, decode_header};
use forge_event::{Digest, EventBatch, EventIndex, Head, NodeId, Term, Version};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The outcome of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// The batch is durable on a majority, and this node has applied it.
    Committed { head: Head, raft_index: u64 },
    /// The batch was not appended and never will be.
    Rejected(AppendRejection),
    /// The batch may or may not be committed, now or later. Only the committed state can tell.
    Unknown,
}

/// Why an append was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendRejection {
    /// This node is not the leader in the given term.
    NotLeader { leader: Option<NodeId> },
    /// This node is the leader, but has not heard from a majority recently or is transferring leadership. Try again on
    /// this node.
    RetryHere,
    /// Every node ignored the batch, because it did not follow `head`, the current end of the log's hash chain.
    Ignored { head: Head },
    /// The disk is almost full.
    StorageDegraded,
    /// The batch exceeds `BATCH_BYTES_MAX`.
    TooLong,
    /// The log shut down before the batch was queued.
    Stopped,
}

/// The log cannot serve the request right now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    #[error("no leader is known; try again")]
    NoLeader,
    #[error("the operation timed out; try again")]
    Deadline,
    #[error("this node's log has stopped")]
    Stopped,
    #[error("cannot write to this node's disk: {reason}")]
    Storage { reason: String },
}

/// A membership change failed, or its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("this node is not the leader{}", leader.map(|leader| format!("; the leader is {leader}")).unwrap_or_default())]
    NotLeader { leader: Option<NodeId> },
    #[error("another membership change is in progress; try again when it has finished")]
    Busy,
    #[error("{node} is not a member of the cluster, or is not a voter as this change requires")]
    UnknownNode { node: NodeId },
    #[error("the cluster is already initialized")]
    Formed,
    #[error("the membership change timed out; check the cluster status")]
    Deadline,
    #[error("this node's log has stopped")]
    Stopped,
    #[error("membership change rejected: {reason}")]
    Rejected { reason: String },
}

/// Why history cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    #[error("event {from} is not available yet: this node is still fetching segments of the log from its peers")]
    Incomplete { from: EventIndex },
    #[error("event {asked} is past the end of the log (last event: {last})")]
    BeyondEnd { asked: EventIndex, last: EventIndex },
    #[error(
        "events {first} to {last} are unavailable on this node: their archive segment is damaged or missing; try \
         another node"
    )]
    Damaged { first: EventIndex, last: EventIndex },
    #[error("the log has been pruned up to event {last}")]
    Pruned { last: EventIndex },
    #[error("the events up to {last} were written by release {version}, and this build cannot replay them")]
    OtherFormat { last: EventIndex, version: Version },
    #[error("{reason}")]
    Unsupported { reason: String },
    #[error("{what} is corrupt")]
    Corrupt { what: String },
    #[error("cannot read {what}")]
    Io { what: String, source: Arc<io::Error> },
}

/// A reader of a snapshot file. Its `limit()` is the file's size.
pub type SnapshotBytes = io::Take<Box<dyn io::Read + Send>>;

/// A batch read from the log.
#[derive(Clone, Debug)]
pub struct ReadBatch {
    pub batch: EventBatch,
    pub frame: Bytes,
    /// The byte range of each event in the frame.
    pub spans: EventSpans,
    /// The chain head after this batch.
    pub head: Head,
}

/// A batch read from the log whose events have not been decoded, so that it may have any cluster format.
#[derive(Clone, Debug)]
pub struct ReadFrame {
    pub header: BatchHeader,
    pub frame: Bytes,
    /// The chain head after this batch.
    pub head: Head,
}

impl ReadFrame {
    /// Reads the first batch in `bytes`. The caller checks which head it extends.
    ///
    /// # Errors
    /// If the frame or the batch's header is invalid.
    pub fn first_in(bytes: &Bytes) -> Result<ReadFrame, DecodeError> {
        let (header, length) = decode_header(bytes)?;
        let frame = bytes.slice(..length);
        Ok(ReadFrame { header, head: header.expected.after(&frame, header.len), frame })
    }
}

/// Metadata of an archive segment, as stored in its `.note` sidecar file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SealedSegment {
    /// The cluster ID: the digest of the log's first batch.
    pub cluster: Digest,
    /// The head of the log's hash chain before the segment's first batch. `head` is the head after its last batch.
    pub before: Head,
    pub head: Head,
    /// The Raft index of the last batch.
    pub raft_index: u64,
    /// BLAKE3 of the file.
    pub digest: Digest,
    /// Size of the file.
    pub bytes: u64,
}

impl SealedSegment {
    /// The index of the segment's first event.
    pub fn first(&self) -> EventIndex {
        EventIndex(self.before.events + 1)
    }

    /// The index of the segment's last event.
    pub fn last(&self) -> EventIndex {
        EventIndex(self.head.events)
    }
}

/// A fatal error in this node's log. The process exits with code 74.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("fatal log error: {what}")]
pub struct Fault {
    pub what: String,
}

/// A replicated log of event batches.
///
/// All returned futures are cancel safe.
pub trait Log: Send + Sync + 'static {
    /// Appends an encoded batch as the leader of `term`. Batches are queued in call order, and dropping the future
    /// does not withdraw the batch.
    fn append(&self, term: Term, frame: Vec<u8>) -> BoxFuture<'static, Appended>;

    fn role(&self) -> watch::Receiver<Role>;

    /// Watches the last applied Raft index, which starts at 0.
    fn applied(&self) -> watch::Receiver<u64>;

    /// Waits until `index` is applied. Returns `false` if the log stops first.
    fn wait_applied(&self, index: u64) -> BoxFuture<'static, bool> {
        let mut applied = self.applied();
        Box::pin(async move { applied.wait_for(|at| *at >= index).await.is_ok() })
    }

    /// Waits until this node has applied everything that was committed at the time of the call.
    fn read_barrier(&self, deadline: Duration) -> BoxFuture<'static, Result<(), NotReady>>;

    /// Forms a new cluster with this node as its only member.
    fn bootstrap(&self, address: String) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Adds a non-voting member, or changes a member's address. Idempotent.
    fn add_learner(&self, node: NodeId, address: String) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Makes exactly these members voters, and the rest learners. Idempotent, and completes any change that a previous
    /// leader left unfinished.
    fn set_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Removes a member. Idempotent.
    fn remove(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Starts transferring leadership to `node`. Watch [`Log::role`] for the outcome.
    fn transfer(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>>;

    fn status(&self) -> Status;

    /// Takes a snapshot and returns its Raft index. If an upgrade has ended this build's cluster format, also marks the
    /// snapshot as the one from which the next format takes over.
    fn snapshot(&self) -> BoxFuture<'static, Result<u64, NotReady>>;

    /// Resolves once an upgrade has ended this build's cluster format, and the log is ready to be opened by a build
    /// with the next format.
    fn handover(&self) -> BoxFuture<'static, Result<(), NotReady>> {
        Box::pin(std::future::pending())
    }

    /// If this node has reached batches that were written in a newer cluster format, returns the version that wrote
    /// them.
    fn superseded_by(&self) -> Option<Version> {
        None
    }

    /// Returns the points at which upgrades ended earlier cluster formats, oldest first. Points that have been pruned
    /// are left out.
    fn handovers(&self) -> Vec<Handover> {
        Vec::new()
    }

    /// Returns the version of another node, as long as it is connected to this one.
    fn peer_version(&self, _node: NodeId) -> Option<Version> {
        None
    }

    /// Opens the newest local snapshot whose last event is after `after` and at most `upto`, for a
    /// [`SnapshotReader`](crate::SnapshotReader). The snapshot has only the in-memory state, not the state machine's
    /// on-disk data. There is always one at [`Log::pruned`] and at each of the [`Log::handovers`], unless it is
    /// damaged. May block.
    ///
    /// # Errors
    /// On I/O errors, or if a snapshot's header is corrupt.
    fn snapshot_between(&self, _after: EventIndex, _upto: EventIndex) -> io::Result<Option<SnapshotBytes>> {
        Ok(None)
    }

    /// Replaces this node's segments and snapshots up to `head` with `state`, which must be the state at `head`.
    ///
    /// # Errors
    /// If no local segment ends at `head`, or on I/O errors. No event is removed before the state is durable.
    fn prune(&self, _head: Head, _state: FrozenState) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Returns the last event that this node has pruned, or 0.
    fn pruned(&self) -> EventIndex {
        EventIndex(0)
    }

    /// Writes the files from which [`restore`](crate::restore) creates a copy of this log, apart from its segments.
    /// Blocks.
    ///
    /// The copy ends at the first position in the log at which `capture` succeeds in copying the state machine.
    ///
    /// # Errors
    /// On I/O errors, or if this node is still fetching its log.
    fn backup(&self, _out: &mut dyn BackupWriter, _capture: Capture<'_>) -> io::Result<BackupSegments> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the path, relative to the log's directory, and the size of one of the [`BackupSegments`].
    fn segment_file(&self, _digest: &Digest) -> Option<(String, u64)> {
        None
    }

    /// Purges Raft entries that are both covered by a snapshot and archived. `archived` is the last event that a
    /// majority of voters has archived.
    fn purge(&self, archived: EventIndex) -> BoxFuture<'static, Result<(), NotReady>>;

    /// Returns the local segments that end after event `after`, in order.
    fn segments(&self, after: EventIndex) -> Vec<SealedSegment>;

    /// Verifies the first file of the archive that ends after event `after`, and has it repaired if it is damaged.
    /// Returns its last event and its size in bytes, or `None` if there is no such file. Blocks.
    fn scrub(&self, _after: EventIndex) -> Option<(EventIndex, u64)> {
        None
    }

    /// Watches the number of local segments.
    fn segment_count(&self) -> watch::Receiver<u64>;

    /// Watches whether disk space is low.
    fn storage_degraded(&self) -> watch::Receiver<bool>;

    /// Returns the timer of this node's writes to its log.
    fn write_timer(&self) -> Arc<DiskTimer> {
        Arc::default()
    }

    /// With `true`, makes this node stop sending and accepting Raft messages, so that the other nodes see it as down.
    /// With `false`, it takes part again. This works even if the disk hangs.
    fn set_withdrawn(&self, _is_withdrawn: bool) {}

    /// Releases some of the preallocated disk space, if there is any, so that a full disk accepts appends again for a
    /// while.
    fn make_room(&self) {}

    /// Streams batches from the one that contains event `from` to the current end of the log. The events of an
    /// earlier cluster format are converted, and must not be applied.
    fn read(&self, from: EventIndex) -> BoxStream<'static, Result<ReadBatch, ReadError>>;

    /// Like [`Log::read`], but decodes only the headers, so it works for every cluster format.
    fn read_frames(&self, from: EventIndex) -> BoxStream<'static, Result<ReadFrame, ReadError>> {
        self.read(from)
            .map_ok(|read| ReadFrame { header: read.batch.header(), frame: read.frame, head: read.head })
            .boxed()
    }

    /// Streams an archive file of the batches that contain events `from..=to`; `from` must exist. The bytes are
    /// identical on every node. If the log ends before `to`, the file has no trailer.
    fn export(
        &self,
        cluster: Digest,
        from: EventIndex,
        to: EventIndex,
    ) -> BoxStream<'static, Result<Bytes, ReadError>> {
        // The log's head before the first batch. It is set by that batch, and goes in the header and the trailer.
        let mut before = None;
        let mut has_sent_last = false;
        let parts = self.read_frames(from).map_ok(move |read| {
            let is_first = before.is_none();
            let before = *before.get_or_insert(read.header.expected);
            let mut chunks: Vec<Bytes> = Vec::new();
            if is_first {
                chunks.push(encode_header(&Header { magic: MAGIC, cluster, before }).into());
            }
            chunks.push(read.frame);
            let is_last = read.head.events >= to.0;
            if is_last {
                chunks.push(encode_trailer(&Trailer::between(&before, read.head)).into());
            }
            (chunks, is_last)
        });
        // End the stream after the last part, which is still sent.
        let parts = parts.take_while(move |part| {
            let is_wanted = !has_sent_last;
            has_sent_last = matches!(part, Ok((_, true)));
            ready(is_wanted)
        });
        parts.map_ok(|(chunks, _)| stream::iter(chunks).map(Ok)).try_flatten().boxed()
    }

    /// Resolves if the log fails irrecoverably.
    fn fatal(&self) -> BoxFuture<'static, Fault>;

    /// Stops the log. Queued appends resolve to [`Appended::Unknown`].
    fn shutdown(&self) -> BoxFuture<'static, ()>;

    /// Like [`Log::shutdown`], but first writes a snapshot from which a build with the next cluster format can take
    /// over. That happens only if this node is the only member, or an upgrade has ended the current format.
    fn shutdown_with_snapshot(&self) -> BoxFuture<'static, ()> {
        self.shutdown()
    }
}
