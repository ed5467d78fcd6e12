//! The cluster, its nodes and their health.

use forge_event::named;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

named! {
    /// A node's role in Raft.
    #[derive(ToSchema)]
    pub enum MemberRole {
        /// Still catching up, or never started.
        Learner = "learner",
        Follower = "follower",
        Leader = "leader",
        /// Removed, but the cluster still needs its vote.
        Leaving = "leaving",
    }
}

named! {
    /// A node's health, as seen by the node that served the request.
    #[derive(ToSchema)]
    pub enum MemberState {
        /// Replicating and caught up. Only healthy voters count towards the failure tolerance.
        Healthy = "healthy",
        /// Far behind, but catching up.
        Lagging = "lagging",
        /// Responding, but not storing log entries, for example because its disk is full.
        Stalled = "stalled",
        /// Rolled back to an earlier copy of its data. It does not vote until it has caught up.
        Repairing = "repairing",
        /// Running, but there is no leader to replicate from.
        Leaderless = "leaderless",
        /// Shut down or not responding.
        Lost = "lost",
        Unknown = "unknown",
    }
}

/// A node of the cluster. `last_log` and `lag` count Raft entries, not events.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Member {
    #[schema(example = "n1")]
    pub id: String,
    /// `HOST:PORT` of the REST API.
    pub addr: String,
    pub role: MemberRole,
    /// The number of voters is kept odd. A non-voting follower is promoted when a voter is lost.
    pub voter: bool,
    pub state: MemberState,
    pub last_log: Option<u64>,
    pub lag: Option<u64>,
    /// Milliseconds since the node last responded to a heartbeat.
    pub last_contact_ms: Option<u64>,
    /// Round-trip time from the node that served the request; null for that node itself.
    pub rtt_ms: Option<f64>,
    /// Free bytes on the disk that holds the node's log.
    pub disk_free: Option<u64>,
    /// Software version; null while the node is unreachable.
    pub version: Option<String>,
    /// `HOST:PORT` that agents connect to.
    pub agents: String,
    /// `HOST:PORT` that other nodes connect to.
    pub peers: String,
    /// The node has archived and verified the log up to this index.
    pub archived_index: u64,
}

/// Health of the Raft quorum.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quorum {
    /// Number of voters required for a majority.
    pub size: u64,
    /// Number of voters that are replicating and caught up.
    pub healthy: u64,
    /// Number of additional voters that can fail without losing the quorum.
    pub failure_tolerance: u64,
}

/// Status of the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    pub id: String,
    /// The node that served the request.
    pub node: String,
    pub leader: Option<String>,
    pub term: u64,
    /// Index of the last event that this node knows to be committed.
    pub committed: u64,
    /// Index of the last event applied to this node's state.
    pub applied: u64,
    pub members: Vec<Member>,
    pub quorum: Quorum,
    /// Whether a membership change is in progress.
    pub changing: bool,
    /// Whether this node is missing part of the log's history.
    pub incomplete: bool,
    pub storage_degraded: bool,
    /// Damage on the node that served the request; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<Damage>,
}

/// Damaged or missing files, which the node tries to restore from its peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// Inclusive ranges of unreadable events.
    pub events: Vec<[u64; 2]>,
    /// Number of blobs without an intact copy on any reachable node. Upload them again to restore them.
    pub blobs: u64,
}

/// How far the node that served the request has pruned the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Pruning {
    /// The last event that has been deleted, or 0.
    pub pruned_index: u64,
    /// Whether the node is still carrying out a request to prune further.
    pub pending: bool,
    /// What can be pruned before the time in `before`; null if that is nothing.
    pub prunable: Option<Prunable>,
}

/// A range of archive segments that can be pruned.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Prunable {
    /// Indices of the first and the last event.
    pub first: u64,
    pub last: u64,
    /// Time of the last event.
    pub last_at: String,
    pub segments: u64,
    /// Compressed size on each node.
    pub bytes: u64,
}

/// Digest of a node's state at a log index.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct StateDigest {
    pub index: u64,
    pub digest: String,
    pub parts: BTreeMap<String, String>,
}

/// Software version and identity of a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Version {
    pub version: String,
    pub rules_version: u32,
    pub node: String,
    pub cluster: String,
}

/// Confirms that a node was removed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeRemoval {
    pub id: String,
    pub removed: bool,
}

/// The leader after a leadership transfer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Leadership {
    pub leader: String,
    pub term: u64,
}

/// Result of a liveness or readiness probe.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Health {
    pub ok: bool,
    /// Outcome of each readiness check; absent for the liveness probe.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, bool>,
}
