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

/// The cluster is switching to the next cluster format, which is the version of the events and the state that all nodes
/// must share. The batch with this event is the *barrier*: the last batch of the current format, unless a recovery
/// follows it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct UpgradeStarted {
    /// The next cluster format. `release` is the release that was installed for it.
    pub format: u8,
    pub release: String,
    /// The job kinds whose current version the new release cannot run. No job of these kinds may be unfinished.
    pub incompatible_kinds: Vec<String>,
}

/// The cluster has finished an upgrade, and its state has been converted from the previous cluster format. This event
/// is in the first batch of the new format, and is followed by the state's digests.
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

/// The cluster was founded with a declared number of nodes. It accepts no work until that many nodes have joined as
/// voters.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterDeclared {
    pub node_count: u32,
}

/// The cluster has reached the number of voters that was declared when it was founded, so it accepts work from now on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterFormed {
    pub voters: Vec<NodeId>,
}

/// A node became a member of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct NodeAdmitted {
    pub node: NodeId,
    /// The `node.invited` event of the node's join token. `None` for the first node, and for a node that joined with
    /// the cluster's shared secret instead of a token.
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

/// The cluster was recovered or restored from one node's log, which may lack the latest events. All other nodes are
/// removed, and all agent sessions end. This starts a new *incarnation* of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ClusterRecovered {
    pub node: NodeId,
    /// The node's wall-clock time.
    pub wall: Timestamp,
    /// The event index at which the next batch starts. It also identifies this incarnation, the cluster's life since
    /// this recovery. The indices in between are skipped, so that the IDs of lost events are never reused.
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

/// Every node deletes the archived events up to `last`, which is the last event of an archive segment.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LogPruned {
    /// The first event that has not been pruned before. The operator has exported the events from here to `last`.
    pub first: EventIndex,
    pub last: EventIndex,
    /// The timestamp of event `last`.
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
