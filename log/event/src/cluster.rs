//! Cluster events: leadership, membership, upgrades, archiving and state digests.

use crate::digest::Digest;
use crate::id::{EventIndex, NodeId, Term};
use crate::named;
use crate::time::Timestamp;
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node's listen addresses, as `HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Addresses {
    pub rest: String,
    pub agents: String,
    pub peers: String,
}

/// A node became the leader for a Raft term.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeaderStarted {
    pub node: NodeId,
    pub term: Term,
    /// The release that the node runs.
    pub release: String,
}

/// The cluster is switching to the next format. The batch with this event is the *barrier*: the last batch of the
/// current format, unless a recovery follows it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct UpgradeStarted {
    /// The next format, and the release that was installed for it.
    pub format: u8,
    pub release: String,
    /// The kinds whose current adapter that release lacks. No job of these kinds may be unfinished.
    pub incompatible_kinds: Vec<String>,
}

/// The state has been imported from the previous format. The first batch of a format has this event, followed by the
/// state's digests.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterUpgraded {
    pub previous_format: u8,
    pub format: u8,
}

/// A token was created with which a new node can join the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeInvited {
    pub token_digest: Digest,
    pub expires_at: Timestamp,
}

/// A token for a new node was revoked.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeInviteRevoked {
    /// The token's `node.invited` event.
    pub invite: EventIndex,
}

/// The cluster was founded for this many nodes, and accepts no work until that many vote.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterDeclared {
    pub node_count: u32,
}

/// As many nodes vote as the cluster was founded for, so it accepts work from now on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterFormed {
    pub voters: Vec<NodeId>,
}

/// A node became a member of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeAdmitted {
    pub node: NodeId,
    /// The `node.invited` event of its token. `None` for the first node, and for one that has the cluster's secret.
    pub invite: Option<EventIndex>,
    pub addresses: Addresses,
    /// The Ed25519 key that authenticates the node on every connection.
    pub public_key: [u8; 32],
}

/// A node's addresses changed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeMoved {
    pub node: NodeId,
    pub addresses: Addresses,
}

/// A node was removed from the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeRemoved {
    pub node: NodeId,
}

/// The leader cannot reach the node. Its agents have 10 s to reconnect to another node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeLost {
    pub node: NodeId,
    pub term: Term,
}

/// The cluster starts a new incarnation from one node's log, whose later events may have been lost. All other nodes are
/// removed, and all agent sessions end.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterRecovered {
    pub node: NodeId,
    /// The node's wall-clock time.
    pub wall: Timestamp,
    /// The index at which the next batch starts. It identifies the incarnation. The indices in between are skipped, so
    /// that the IDs of lost events are never reused.
    pub incarnation: EventIndex,
}

/// A node has stored the events `first..=last` in an archive segment.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SegmentArchived {
    pub node: NodeId,
    pub first: EventIndex,
    pub last: EventIndex,
    /// BLAKE3 of the archive file.
    pub digest: Digest,
}

/// Every node deletes its archive up to `last`, which is the end of a segment.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LogPruned {
    /// The events that the operator has exported, starting with the first one that was not pruned before.
    pub first: EventIndex,
    pub last: EventIndex,
    /// The log time of event `last`.
    pub at: Timestamp,
    /// The digest of the chain head after event `last`.
    pub head: Digest,
}

named! {
    /// A separately hashed part of the replicated state.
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

/// Digests of the replicated state. A node whose own digests differ halts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct StateRooted {
    pub upto: EventIndex,
    /// One digest per part, in the order of [`Part::ALL`].
    pub roots: Vec<Digest>,
}
