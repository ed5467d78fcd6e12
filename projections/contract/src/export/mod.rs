//! The public JSON form of events.

mod convert;
mod data;
mod erase;
mod request;

pub use data::{Context, EventData, LedgerPosting, PaidShards, VerificationCounts};
pub use request::{VerifyMode, canonical_request};

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, EventBatch, EventIndex, KeyId, ProjectId, RequestOrigin, RulesVersion, Timestamp, UserId};

/// Position and time of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventPlace {
    pub index: EventIndex,
    /// The number of the event batch (the log entry) that contains the event, starting at 1.
    pub batch: u64,
    pub at: Timestamp,
    pub rules_version: RulesVersion,
}

impl EventPlace {
    /// Returns the position and time of the event at `index` in `batch`.
    pub fn of(index: EventIndex, batch: &EventBatch) -> EventPlace {
        EventPlace { index, batch: batch.expected.batches + 1, at: batch.at, rules_version: batch.rules_version }
    }
}

/// Everything that can be published about an event. `forge_api::event::LogEntry` selects what a reader may see.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Exported {
    pub place: EventPlace,
    pub name: &'static str,
    pub derived: bool,
    pub subject: Option<String>,
    pub project: Option<ProjectId>,
    pub key: Option<KeyId>,
    /// The ID and the name of the user whose API key caused the event.
    pub user: Option<(UserId, String)>,
    /// The event's sequence number within its project. `None` if the event belongs to no project, or if it was not
    /// exported by replaying the log.
    pub seq: Option<u64>,
    pub cause: Option<EventIndex>,
    /// The indexes of all events that caused this one, in ascending order, if there is more than one.
    pub causes: Vec<EventIndex>,
    /// The request that caused a fact.
    pub by: Option<RequestOrigin>,
    /// The digest at the head of the log's hash chain after the event's batch. It is set only on the last event of a
    /// batch.
    pub head: Option<Digest>,
    /// The digests at the head of the log's hash chain before and after the event's batch. `None` unless the event was
    /// exported by replaying the log.
    pub chain: Option<(Digest, Digest)>,
    pub data: EventData,
}

impl Exported {
    /// Adds the hashes of the event's batch, after which the log's hash is `head`.
    #[must_use]
    pub fn in_chain(self, batch: &EventBatch, head: Digest) -> Exported {
        // Only the last event of a batch carries the head of the hash chain.
        let is_last = self.place.index == batch.last_event();
        Exported { chain: Some((batch.expected.digest, head)), head: is_last.then_some(head), ..self }
    }
}
