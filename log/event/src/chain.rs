//! The hash chain over turns.

use crate::digest::Digest;
use serde::{Deserialize, Serialize};

/// A position in the log, with a digest of everything before it.
///
/// Counts only accepted turns, not other entries of the Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Head {
    pub batches: u64,
    pub events: u64,
    /// BLAKE3(previous digest ‖ frame of the last turn); zeros at the start.
    pub digest: Digest,
}

impl Head {
    /// The head after one more turn.
    pub fn after(&self, frame: &[u8], events: u64) -> Head {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.digest.0).update(frame);
        // Saturating, because a hostile file may start from any head.
        let (batches, events) = (self.batches.saturating_add(1), self.events.saturating_add(events));
        Head { batches, events, digest: Digest(*hasher.finalize().as_bytes()) }
    }
}
