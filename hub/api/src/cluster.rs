//! Bodies about the cluster and its nodes.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// A node. Positions in Raft's log are Raft indices.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Member {
    #[schema(example = "n1")]
    pub id: String,
    /// REST's `HOST:PORT`.
    pub addr: String,
    /// `learner` (still catching up, or never started), `follower`, `leader`, or `leaving`: removed, but the cluster still needs
    /// its vote for a moment.
    pub role: String,
    /// The number of voters is odd. A follower that does not vote replaces a voter that is lost.
    pub voter: bool,
    /// `ok`, `lagging`, `lost` or `unknown`.
    pub state: String,
    pub last_log: Option<u64>,
    pub lag: Option<u64>,
    /// Milliseconds since its last heartbeat response.
    pub heard_ms: Option<u64>,
    /// Round trip time to the node that answered the request; null for that node itself.
    pub rtt_ms: Option<f64>,
    /// Free bytes on the disk of its log.
    pub disk_free: Option<u64>,
    /// Version of its program; null while it does not respond.
    pub version: Option<String>,
    pub agents: String,
    pub peers: String,
    /// The node has archived and verified the log up to this index.
    pub archived_index: u64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quorum {
    /// Voters needed.
    pub size: u64,
    pub healthy: u64,
    /// How many more voters may fail.
    pub tolerates: u64,
}

/// `GET /v1/cluster`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    pub id: String,
    /// The node that answered the request.
    pub node: String,
    pub leader: Option<String>,
    pub term: u64,
    /// Last committed event that this node knows.
    pub committed: u64,
    /// Last event in this node's state.
    pub applied: u64,
    pub feature_level: u32,
    pub members: Vec<Member>,
    pub quorum: Quorum,
    pub changing: bool,
    pub incomplete: bool,
    pub storage_degraded: bool,
    /// Damaged or missing files of the node that answered; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<Damage>,
}

/// Damaged or missing files. The node fetches copies from other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// First and last event of each range that cannot be read.
    pub events: Vec<[u64; 2]>,
    /// Number of blobs of which no reachable node has an intact copy. They can be uploaded again.
    pub blobs: u64,
}

/// `GET /v1/state/digest`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct StateDigest {
    pub index: u64,
    pub digest: String,
    #[schema(value_type = Object)]
    pub parts: Map<String, Value>,
}

/// `GET /version`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Version {
    pub version: String,
    pub rules_version: u32,
    pub node: String,
    pub cluster: String,
}
