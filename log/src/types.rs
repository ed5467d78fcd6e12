//! openraft's types, instantiated for this crate. None of them are public API.

use bytes::Bytes;
use forge_event::Head;
use openraft::OptionalSend;
use openraft::impls::{BasicNode, leader_id_std};
use openraft::raft::responder::Responder;
use serde::{Deserialize, Serialize};
use std::fmt;

openraft::declare_raft_types!(
    /// openraft's type parameters.
    pub Types:
        D = Payload,
        R = ApplyOutcome,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        Responder<T> = WriteResponder<T>,
);

/// An entry of the Raft log.
pub type Entry = openraft::alias::EntryOf<Types>;
/// The term and the index that identify a Raft entry.
pub type LogId = openraft::alias::LogIdOf<Types>;
/// A Raft vote: a term, the node voted for, and whether a quorum has granted it.
pub type Vote = openraft::alias::VoteOf<Types>;
/// The cluster's voters and learners, with their addresses.
pub type Membership = openraft::Membership<u64, BasicNode>;
/// A membership, with the ID of the Raft entry that introduced it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
/// Raft's description of a snapshot, including its last entry and its membership.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;

/// An encoded batch.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload(pub Bytes);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcome of applying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyOutcome {
    /// The batch was applied. The value is the new head of the log's hash chain.
    Accepted(Head),
    /// The batch was ignored, because it did not follow this head, the current end of the log's hash chain.
    Ignored(Head),
    /// The entry was not a batch.
    Nothing,
}

impl fmt::Display for ApplyOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Receives the result of a write. Dropped without being called if the outcome is unknown.
pub struct WriteResponder<T>(Box<dyn FnOnce(T) + Send>);

impl<T> WriteResponder<T> {
    pub fn new(reply: impl FnOnce(T) + Send + 'static) -> Self {
        WriteResponder(Box::new(reply))
    }
}

impl<T: OptionalSend + 'static> Responder<Types, T> for WriteResponder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(term.into(), index)
}

pub fn term_of(id: &LogId) -> u64 {
    id.committed_leader_id().term
}
