//! The state machine that batches are applied to.

use bytes::Bytes;
use forge_event::codec::EventSpans;
use forge_event::{CLUSTER_FORMAT, EventBatch, Head, Term};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// A batch that was committed and extends the hash chain.
#[derive(Clone, Debug)]
pub struct CommittedBatch {
    pub batch: EventBatch,
    /// The encoded batch, exactly as appended.
    pub frame: Bytes,
    /// The byte range of each event in the frame.
    pub spans: EventSpans,
    /// The chain head after this batch.
    pub head: Head,
    pub raft_index: u64,
    pub term: Term,
}

/// An immutable copy of a [`StateMachine`]'s state, as a closure that serializes the copy to a buffered writer. The
/// closure is called again if the disk was full.
pub type FrozenState = Box<dyn Fn(&mut dyn Write) -> io::Result<()> + Send>;

/// The replicated state, implemented by the hub.
///
/// It has two parts. The *state* is in memory and goes into every snapshot. The *projection* is on disk and grows with
/// history, so only snapshots that leave the node carry it. The methods that take a reader or a writer block, and are
/// called off the Raft thread. Each reader is buffered and ends where the corresponding writer's output ended.
///
/// An error or panic while applying a batch halts the node, because a batch can never be skipped.
pub trait StateMachine: Send + Sync + 'static {
    /// The chain head after the last applied batch.
    fn head(&self) -> Head;

    /// The cluster format of the batches that this machine applies. Only tests and simulations override it.
    fn format(&self) -> u8 {
        CLUSTER_FORMAT
    }

    /// Returns whether the last applied batch started an upgrade. Such a batch, the *barrier*, is the last one of the
    /// current cluster format.
    fn is_at_barrier(&self) -> bool {
        false
    }

    /// Applies batches in order. The log has already checked that each one extends its predecessor.
    ///
    /// # Errors
    /// If this build cannot interpret a batch. The node then halts.
    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String>;

    /// Takes a cheap immutable copy of the state and returns a closure that serializes it on another thread.
    fn freeze(&self) -> FrozenState;

    /// Replaces the state with one serialized by [`StateMachine::freeze`], in this cluster format or the previous one.
    ///
    /// # Errors
    /// If the state cannot be read or decoded. The node then halts.
    fn restore(&self, state: &mut dyn Read) -> io::Result<()>;

    /// Writes a consistent dump of the state machine's on-disk data (the projection). The dump must be at least as new
    /// as every local snapshot.
    ///
    /// # Errors
    /// On I/O errors.
    fn export_projection(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Replaces the state machine's on-disk data (the projection), atomically and durably, with a dump written by
    /// [`StateMachine::export_projection`].
    ///
    /// # Errors
    /// If the dump cannot be read, decoded or stored. The node then halts.
    fn import_projection(&self, dump: &mut dyn Read) -> io::Result<()>;

    /// Closes the files of the state machine's on-disk data. The log calls this when it shuts down.
    fn close(&self) {}
}
