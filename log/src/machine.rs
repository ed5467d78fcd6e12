//! The state machine that batches are applied to.

use bytes::Bytes;
use forge_event::codec::EventSpans;
use forge_event::{EventBatch, Head, Term};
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

/// The replicated state, implemented by the hub.
///
/// An error or panic while applying a batch halts the node, because a batch can never be skipped.
pub trait Machine: Send + Sync + 'static {
    /// The chain head after the last applied batch.
    fn head(&self) -> Head;

    /// Applies batches in order. The log has already checked that each one extends its predecessor.
    ///
    /// # Errors
    /// If this build cannot interpret a batch. The node then halts.
    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String>;

    /// Takes a cheap immutable copy of the state and returns a closure that serializes it on another thread.
    fn freeze(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send>;

    /// Replaces the state with one serialized by [`Machine::freeze`].
    ///
    /// # Errors
    /// If the bytes cannot be decoded. The node then halts.
    fn restore(&self, bytes: &[u8]) -> Result<(), String>;
}
