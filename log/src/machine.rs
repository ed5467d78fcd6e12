//! The state machine that turns are applied to.

use bytes::Bytes;
use forge_event::codec::EventSpans;
use forge_event::{EventBatch, Head, Term};
use std::sync::Arc;

/// A committed turn that was accepted.
#[derive(Clone, Debug)]
pub struct CommittedBatch {
    pub batch: EventBatch,
    /// The bytes as they were appended.
    pub frame: Bytes,
    /// The position of each event in the frame.
    pub spans: EventSpans,
    /// The head of the hash chain after this turn.
    pub head: Head,
    pub raft_index: u64,
    pub term: Term,
}

/// The replicated state; the hub implements it.
///
/// Applying a turn must always succeed. If it panics the node stops, because a turn can never be skipped.
pub trait Machine: Send + Sync + 'static {
    /// The head after the last applied turn.
    fn head(&self) -> Head;

    /// Applies turns in order. Each turn follows the one before it; the log has checked this.
    ///
    /// # Errors
    /// If this build cannot interpret a batch. The node stops.
    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String>;

    /// Takes a cheap immutable copy of the state. The closure serialises it on another thread.
    fn freeze(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send>;

    /// Replaces the state by one that [`Machine::freeze`] serialised.
    ///
    /// # Errors
    /// If this program cannot read the bytes. The node stops.
    fn restore(&self, bytes: &[u8]) -> Result<(), String>;
}
