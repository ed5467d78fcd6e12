//! The event batch that is being applied: its position in the log, its random seed (salt), its encoded events, and its
//! changes to the records on disk.

use super::RetiredChange;
use crate::ledger::Entry;
use crate::random::Random;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::{Digest, Event, EventIndex, JobId, ProjectId, codec};

/// What applying an event reveals that the event itself does not contain, such as its project, its causes and its
/// ledger entries. Exports of the log include this.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventMetadata {
    pub project: Option<ProjectId>,
    /// The event's sequence number within its project.
    pub seq: u64,
    /// The last event without which this decision would not have been made.
    pub cause: Option<EventIndex>,
    /// All events that caused the decision, in ascending order, if there are several.
    pub causes: Vec<EventIndex>,
    /// The ledger entries that the event posted.
    pub entries: Vec<Entry>,
}

/// The event batch that is being applied. Work that its events leave for its decisions is not stored here, but in each
/// subsystem.
///
/// Invariant: this value depends only on the state at the start of the batch and on the batch's events so far. The
/// exception is `current_job`, which the leader also sets before it admits a fact, and which no rule reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentBatch {
    salt: [u8; 32],
    /// The position of the current event.
    pub index: EventIndex,
    pub metadata: EventMetadata,
    /// The job that `admit` or `apply` worked on last, and at which event. It is the suspect if they panic.
    pub current_job: Option<(EventIndex, JobId)>,
    /// The batch's changes to the records that each node keeps on disk, outside the replicated state, such as finished
    /// jobs and task outcomes. The rules never read this.
    pub retired_changes: Vec<RetiredChange>,

    /// The events so far, each encoded after 32 spare bytes.
    bytes: Vec<u8>,
    /// Where each event is in `bytes`.
    spans: Vec<Range<usize>>,
}

const DIGEST_BYTES: usize = 32;

impl CurrentBatch {
    /// Starts a new batch after event `index`, reusing the buffers that every batch needs.
    pub fn begin(&mut self, salt: [u8; 32], index: EventIndex) {
        self.end();
        let CurrentBatch { bytes, spans, .. } = core::mem::take(self);
        *self = CurrentBatch { salt, index, bytes, spans, ..CurrentBatch::default() };
    }

    /// Drops the encoded events, so that clones of the state do not copy them.
    pub fn end(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Moves on to the next event. `encoded` is its canonical encoding, if the caller has it.
    pub fn push(&mut self, event: &Event, encoded: Option<&[u8]>) {
        self.index = EventIndex(self.index.0 + 1);
        // Leave room for a digest in front of the event, so that the two can be hashed without copying.
        self.bytes.extend_from_slice(&[0; DIGEST_BYTES]);
        let start = self.bytes.len();
        match encoded {
            Some(bytes) => self.bytes.extend_from_slice(bytes),
            None => codec::append(event, &mut self.bytes),
        }
        self.spans.push(start..self.bytes.len());
    }

    /// Returns the encoding of each event so far.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.spans.iter().map(|span| &self.bytes[span.clone()])
    }

    /// Returns BLAKE3(`previous` ‖ the current event). The spare bytes before the event avoid a copy.
    pub fn digest_after(&mut self, previous: &Digest) -> Digest {
        let span = self.spans.last().expect("an event is pushed before it is applied");
        let start = span.start - DIGEST_BYTES;
        self.bytes[start..span.start].copy_from_slice(&previous.0);
        Digest::of(&self.bytes[start..span.end])
    }

    /// Returns a random number that is fixed for the batch.
    pub fn seed(&self) -> u64 {
        u64::from_le_bytes(*self.salt.first_chunk().expect("the salt has 32 bytes"))
    }

    /// Returns a random number generator for the current event. It is seeded from the random salt that the leader chose
    /// for this batch, so an agent cannot predict the numbers when it signs its results.
    pub fn random(&self) -> Random {
        let seed = blake3::keyed_hash(&self.salt, &self.index.0.to_le_bytes());
        Random(u64::from_le_bytes(*seed.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }

    /// Records a cause of the current decision.
    ///
    /// The cause is an earlier event, and goes into the current event's metadata, for explanations. `None` is ignored.
    pub fn record_cause(&mut self, cause: impl Into<Option<EventIndex>>) {
        let Some(new_cause) = cause.into() else { return };
        // `cause` is the latest one. `causes` lists them all in order, but stays empty until there are two.
        let EventMetadata { cause, causes, .. } = &mut self.metadata;
        if let Some(first) = *cause
            && first != new_cause
            && causes.is_empty()
        {
            causes.push(first);
        }
        if !causes.is_empty()
            && let Err(position) = causes.binary_search(&new_cause)
        {
            causes.insert(position, new_cause);
        }
        *cause = (*cause).max(Some(new_cause));
    }
}
