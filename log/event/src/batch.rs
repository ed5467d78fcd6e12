//! Atomic batches of events.

use crate::chain::Head;
use crate::codec::BatchHeader;
use crate::digest::Digest;
use crate::event::Event;
use crate::id::{EventIndex, KeyId};
use crate::time::Timestamp;
use crate::{Clocks, Elapsed, Version};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Version of the rules that derived a batch's decisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct RulesVersion(pub u32);

/// The API key and request that caused an event.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct RequestOrigin {
    pub key: Option<KeyId>,
    /// BLAKE3 of the client's Idempotency-Key.
    pub idempotency: Option<Digest>,
    /// BLAKE3 of the method, path, project and canonical body.
    pub request: Option<Digest>,
}

/// A fact and its origin.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Fact {
    /// `None` unless an API request caused the fact.
    pub origin: Option<RequestOrigin>,
    pub event: Event,
}

impl<E: Into<Event>> From<E> for Fact {
    fn from(event: E) -> Fact {
        Fact { origin: None, event: event.into() }
    }
}

/// The unit of appending to the log: facts, followed by the decisions derived from them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventBatch {
    /// The build of the leader that wrote the batch.
    pub version: Version,
    /// The head of the log's hash chain that this batch extends. If the log has a different head when the batch is
    /// applied, every node ignores the batch.
    pub expected: Head,
    /// The date and time of the batch. It follows the wall clock, and so can jump.
    pub at: Timestamp,
    /// The monotonic clock, which never decreases.
    pub elapsed: Elapsed,
    /// Random bytes from the leader, used to choose the results that are spot-checked.
    pub salt: [u8; 32],
    pub rules_version: RulesVersion,
    pub facts: Vec<Fact>,
    pub decisions: Vec<Event>,
}

impl EventBatch {
    /// Returns the batch's header, whose encoding never changes, so that every release can read it.
    pub fn header(&self) -> BatchHeader {
        let EventBatch { version, expected, at, rules_version, .. } = *self;
        BatchHeader { version, expected, at, rules_version, len: self.len() }
    }

    /// Returns the batch's date and monotonic time.
    pub fn clocks(&self) -> Clocks {
        Clocks { at: self.at, elapsed: self.elapsed }
    }

    /// Returns the number of event indices that the batch occupies. That is one per event, except in the batch of a
    /// cluster recovery, which also skips indices so that the IDs of lost events are never reused.
    pub fn len(&self) -> u64 {
        match self.facts.first().map(|fact| &fact.event) {
            Some(Event::ClusterRecovered(e)) => e.incarnation.0.saturating_sub(self.first().0).max(self.event_count()),
            _ => self.event_count(),
        }
    }

    fn event_count(&self) -> u64 {
        (self.facts.len() + self.decisions.len()) as u64
    }

    /// Returns whether the batch has no events.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The index of the first event.
    pub fn first(&self) -> EventIndex {
        EventIndex(self.expected.events.saturating_add(1))
    }

    /// Returns the index of the last event. It differs from [`EventBatch::last`] only in the batch of a cluster
    /// recovery, which also occupies the indices that the recovery skips.
    pub fn last_event(&self) -> EventIndex {
        EventIndex(self.expected.events.saturating_add(self.event_count()))
    }

    /// The last index that the batch occupies, which precedes [`EventBatch::first`] if the batch is empty.
    pub fn last(&self) -> EventIndex {
        EventIndex(self.expected.events.saturating_add(self.len()))
    }

    /// Iterates over the events and their indices, facts first.
    pub fn events(&self) -> impl Iterator<Item = (EventIndex, &Event)> {
        let events = self.facts.iter().map(|fact| &fact.event).chain(&self.decisions);
        // Saturate, because an untrusted file can claim any starting head.
        (0..).map(|offset| EventIndex(self.first().0.saturating_add(offset))).zip(events)
    }
}
