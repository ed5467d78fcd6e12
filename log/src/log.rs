//! The interface of the log.

use crate::role::{Role, Status};
use bytes::Bytes;
use forge_event::archive::{Header, MAGIC, Trailer, encode_header, encode_trailer};
use forge_event::codec::EventSpans;
use forge_event::{Digest, EventBatch, EventIndex, Head, NodeId, Term};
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
    /// A majority has the turn on disk, and this node has applied it.
    Committed { head: Head, raft_index: u64 },
    /// The turn is not in the log, and never will be.
    Rejected(AppendRejection),
    /// The turn may be in the log, now or later. Only the committed state can tell.
    Unknown,
}

/// Why a turn is not in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendRejection {
    /// This node does not lead in that term.
    NotLeader { leader: Option<NodeId> },
    /// This node leads but cannot append at the moment: it has not heard a majority yet, or hands leadership over.
    RetryHere,
    /// Every node ignored the turn, because it did not follow this head.
    Ignored { head: Head },
    /// The disk is almost full.
    StorageDegraded,
    /// The turn is longer than `BATCH_BYTES_MAX`.
    TooLong,
    /// The log was shut down before the turn was queued.
    Stopped,
}

/// The log cannot do this now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    #[error("no leader is known; retry")]
    NoLeader,
    #[error("it was not done within its deadline; retry")]
    Deadline,
    #[error("the log of this node has stopped")]
    Stopped,
}

/// A change of members failed, or its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("this node does not lead; the leader is {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    #[error("another change of members is under way; retry when it is done")]
    Busy,
    #[error("{node} is not a member that can take part in this change")]
    UnknownNode { node: NodeId },
    #[error("the cluster is formed already")]
    Formed,
    #[error("the change did not finish within its deadline; read the status")]
    Deadline,
    #[error("the log of this node has stopped")]
    Stopped,
    #[error("the change of members was refused: {why}")]
    Refused { why: String },
}

/// Older turns cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    #[error("this node does not hold event {from} yet: it pulls older segments from its peers")]
    Incomplete { from: EventIndex },
    #[error("event {asked} is behind the end of the log, {last}")]
    BeyondEnd { asked: EventIndex, last: EventIndex },
    #[error("events {first} to {last} cannot be read on this node: their file is damaged or missing; ask another node")]
    Damaged { first: EventIndex, last: EventIndex },
    #[error("{reason}")]
    Unsupported { reason: String },
    #[error("{what} does not verify")]
    Corrupt { what: String },
    #[error("cannot read {what}")]
    Io { what: String, source: Arc<io::Error> },
}

/// A turn that was read from the log.
#[derive(Clone, Debug)]
pub struct ReadBatch {
    pub batch: EventBatch,
    pub frame: Bytes,
    /// The position of each event in the frame.
    pub spans: EventSpans,
    /// The head of the hash chain after this turn.
    pub head: Head,
}

/// An archive file of turns that follow each other. A `.note` file beside it holds this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SealedSegment {
    /// Id of the cluster: the digest of its first turn.
    pub cluster: Digest,
    /// The heads before its first turn and after its last.
    pub before: Head,
    pub head: Head,
    /// The Raft index of its last turn.
    pub raft_index: u64,
    /// BLAKE3 of the file.
    pub digest: Digest,
    /// Length of the file.
    pub bytes: u64,
}

impl SealedSegment {
    /// Its first event.
    pub fn first(&self) -> EventIndex {
        EventIndex(self.before.events + 1)
    }

    /// Its last event.
    pub fn last(&self) -> EventIndex {
        EventIndex(self.head.events)
    }
}

/// A fatal error of this node's log. The process exits with code 74.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the log failed and must not go on: {what}")]
pub struct Fault {
    pub what: String,
}

/// A replicated log of turns.
///
/// Futures may be dropped at any time.
pub trait Log: Send + Sync + 'static {
    /// Appends the frame of a turn, as leader of `term`. Turns are queued in the order of the calls. Dropping the future
    /// does not withdraw the turn.
    fn append(&self, term: Term, frame: Vec<u8>) -> BoxFuture<'static, Appended>;

    fn role(&self) -> watch::Receiver<Role>;

    /// The last applied Raft index; 0 before the first.
    fn applied(&self) -> watch::Receiver<u64>;

    /// Waits until `index` is applied; false if the log stops before.
    fn wait_applied(&self, index: u64) -> BoxFuture<'static, bool> {
        let mut applied = self.applied();
        Box::pin(async move { applied.wait_for(|at| *at >= index).await.is_ok() })
    }

    /// Waits until this node has applied everything that any node had committed at the time of the call.
    fn read_barrier(&self, deadline: Duration) -> BoxFuture<'static, Result<(), NotReady>>;

    /// Forms a new cluster with this node as its only member.
    fn bootstrap(&self, address: String) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Adds a non-voting member, or changes a member's address. Idempotent.
    fn add_learner(&self, node: NodeId, address: String) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Makes exactly these members the voters; the others stay without vote. Idempotent. Also completes a change that an
    /// earlier leader left unfinished.
    fn set_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Removes a member. Idempotent.
    fn remove(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>>;

    /// Asks `node` to take over leadership. [`Log::role`] shows whether it did.
    fn transfer(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>>;

    fn status(&self) -> Status;

    /// Writes a snapshot; gives its Raft index.
    fn snapshot(&self) -> BoxFuture<'static, Result<u64, NotReady>>;

    /// The state of the latest snapshot on this node's disk that ends after event `after`, and at `upto` at the latest. May block.
    ///
    /// # Errors
    /// If the disk fails, or the snapshot is damaged.
    fn state_between(&self, _after: EventIndex, _upto: EventIndex) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Removes the entries from the Raft log that a snapshot covers and that are archived. `archived` is the last event that
    /// a majority of voters archived.
    fn purge(&self, archived: EventIndex) -> BoxFuture<'static, Result<(), NotReady>>;

    /// The archive files on this node's disk that end after event `after`, in order.
    fn segments(&self, after: EventIndex) -> Vec<SealedSegment>;

    /// The number of archive files on this node's disk.
    fn segment_count(&self) -> watch::Receiver<u64>;

    /// Whether disk space is short.
    fn storage_degraded(&self) -> watch::Receiver<bool>;

    /// The turns from the one with event `from` to the present end of the log.
    fn read(&self, from: EventIndex) -> BoxStream<'static, Result<ReadBatch, ReadError>>;

    /// An archive file of the turns with events `from..=to`, of which at least one is in the log. Its bytes are equal on every
    /// node. If the log ends before `to`, the file has no trailer.
    fn export(
        &self,
        cluster: Digest,
        from: EventIndex,
        to: EventIndex,
    ) -> BoxStream<'static, Result<Bytes, ReadError>> {
        let (mut before, mut is_over) = (None, false);
        let parts = self.read(from).map_ok(move |read| {
            let is_first = before.is_none();
            let before = *before.get_or_insert(read.batch.expected);
            let header = is_first.then(|| encode_header(&Header { magic: MAGIC, cluster, before }).into());
            let is_last = read.head.events >= to.0;
            let trailer = is_last.then(|| encode_trailer(&Trailer::between(&before, read.head)).into());
            (header.into_iter().chain([read.frame]).chain(trailer), is_last)
        });
        let parts = parts.take_while(move |part| {
            let is_wanted = !is_over;
            is_over = matches!(part, Ok((_, true)));
            ready(is_wanted)
        });
        parts.map_ok(|(parts, _)| stream::iter(parts.map(Ok))).try_flatten().boxed()
    }

    /// Resolves if the log fails. It cannot recover then.
    fn fatal(&self) -> BoxFuture<'static, Fault>;

    /// Stops the log. Queued appends resolve to [`Appended::Unknown`].
    fn shutdown(&self) -> BoxFuture<'static, ()>;
}
