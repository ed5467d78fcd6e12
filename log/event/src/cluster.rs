//! Cluster events: leadership, membership, archiving and state digests.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::time::Timestamp;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The addresses on which a node listens, as `HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Addresses {
    pub rest: String,
    pub agents: String,
    pub peers: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaderStarted {
    pub node: NodeId,
    pub term: Term,
    /// The leader's clock.
    pub wall: Timestamp,
    /// Added to every lease deadline: the time without a leader, and 10 s for agents to return. 0 if there was no such time.
    pub extend_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeInvited {
    pub token_digest: Digest,
    pub expires_at: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeAdmitted {
    pub node: NodeId,
    pub invite: Option<EventIndex>,
    pub addresses: Addresses,
    /// The Ed25519 key that the node must prove on every connection.
    pub public_key: [u8; 32],
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeMoved {
    pub node: NodeId,
    pub addresses: Addresses,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeRemoved {
    pub node: NodeId,
}

/// The leader does not reach the node. Its agents have 10 s to connect elsewhere.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeLost {
    pub node: NodeId,
    pub term: Term,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SegmentArchived {
    pub node: NodeId,
    pub first: EventIndex,
    pub last: EventIndex,
    /// BLAKE3 of the archive file.
    pub digest: Digest,
}

named! {
    /// A part of the replicated state, with a digest of its own.
    pub enum Part {
        Cluster = "cluster",
        Tenants = "tenants",
        Agents = "agents",
        Jobs = "jobs",
        Scheduler = "scheduler",
        Aggregation = "aggregation",
        Ledger = "ledger",
        Verification = "verification",
    }
}

/// Digests of the state. A node with other digests stops.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct StateRooted {
    pub upto: EventIndex,
    /// In the order of [`Part::ALL`]. `verification` is missing while it is empty.
    pub roots: Vec<Digest>,
}
