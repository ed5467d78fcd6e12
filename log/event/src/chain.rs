//! The hash chain that links batches.

use crate::digest::Digest;
use serde::{Deserialize, Serialize};

/// A position in the log, with a digest of everything before it.
///
/// Only accepted batches count; other Raft entries do not.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Head {
    pub batches: u64,
    pub events: u64,
    /// BLAKE3(previous digest ‖ frame of the last batch), or all zeros for an empty log.
    pub digest: Digest,
}

impl Head {
    /// Returns the head after appending `frame`, which contains `events` events.
    pub fn after(&self, frame: &[u8], events: u64) -> Head {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.digest.0).update(frame);
        // Saturate, because an untrusted file can claim any starting head.
        let batches = self.batches.saturating_add(1);
        let events = self.events.saturating_add(events);
        Head { batches, events, digest: Digest(*hasher.finalize().as_bytes()) }
    }
}
