//! The turn: an atomic batch of events.

use crate::chain::Head;
use crate::digest::Digest;
use crate::event::Event;
use crate::id::{EventIndex, KeyId};
use crate::time::Timestamp;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Version of the rules by which a turn's decisions were derived.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct RulesVersion(pub u32);

/// The API key and request that caused an event.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct RequestOrigin {
    pub key: Option<KeyId>,
    /// BLAKE3 of the client's Idempotency-Key.
    pub idempotency: Option<Digest>,
    /// BLAKE3 of method, path, project and canonical body.
    pub request: Option<Digest>,
}

/// A fact and its origin.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Fact {
    /// `None` if no request caused it.
    pub origin: Option<RequestOrigin>,
    pub event: Event,
}

impl<E: Into<Event>> From<E> for Fact {
    fn from(event: E) -> Fact {
        Fact { origin: None, event: event.into() }
    }
}

/// An atomic batch: facts, then the decisions derived from them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EventBatch {
    /// The end of the log that this turn continues. If the log ends elsewhere, every node ignores the turn.
    pub expected: Head,
    /// Never earlier than the turn before.
    pub at: Timestamp,
    /// Random bytes from the leader.
    #[serde(deserialize_with = "crate::digest::raw")]
    pub salt: [u8; 32],
    pub rules_version: RulesVersion,
    pub facts: Vec<Fact>,
    pub decisions: Vec<Event>,
}

impl EventBatch {
    /// Number of events.
    pub fn len(&self) -> u64 {
        (self.facts.len() + self.decisions.len()) as u64
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Position of its first event.
    pub fn first(&self) -> EventIndex {
        EventIndex(self.expected.events.saturating_add(1))
    }

    /// Position of its last event. Before [`EventBatch::first`] if there is none.
    pub fn last(&self) -> EventIndex {
        EventIndex(self.expected.events.saturating_add(self.len()))
    }

    /// Its events with their positions, facts first.
    pub fn events(&self) -> impl Iterator<Item = (EventIndex, &Event)> {
        let events = self.facts.iter().map(|f| &f.event).chain(&self.decisions);
        (self.first().0..).map(EventIndex).zip(events)
    }
}
