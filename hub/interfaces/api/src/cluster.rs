//! The cluster, its nodes and their health.

use crate::readable::{bytes, counted, grouped};
use forge_event::named;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The warning about a cluster with exactly two nodes, which both the cluster's status and the check before an upgrade
/// show.
pub const TWO_NODES_WARNING: &str =
    "The two nodes need each other: writes stop while either is down. Add a third node to tolerate a failure";

named! {
    /// A node's role in Raft.
    #[derive(ToSchema)]
    pub enum MemberRole {
        /// Still catching up, or never started.
        Learner = "learner",
        Follower = "follower",
        Leader = "leader",
        /// The node has been removed, but stays for now because the cluster still needs its vote or its files.
        Leaving = "leaving",
        ..
    }
}

named! {
    /// A node's health, as seen by the node that served the request.
    #[derive(ToSchema)]
    pub enum MemberState {
        /// Caught up, with a copy of every file.
        Healthy = "healthy",
        /// Far behind, but catching up.
        Lagging = "lagging",
        /// Caught up with the log, but still checking or copying files.
        Syncing = "syncing",
        /// Unable to store or read files. See the member's `files.error`.
        Degraded = "degraded",
        /// Responding, but not storing log entries, for example because its disk is full or hangs.
        Stalled = "stalled",
        /// The node's data was rolled back to an earlier copy, for example by restoring a disk snapshot. It does not
        /// vote until it has caught up.
        Repairing = "repairing",
        /// Running, but there is no leader to replicate from.
        Leaderless = "leaderless",
        /// Running, but unable to reach the leader, which other nodes can reach.
        Disconnected = "disconnected",
        /// Running a release whose cluster format (the version of the log and the state) differs from the cluster's.
        Incompatible = "incompatible",
        /// Shut down or not responding.
        Lost = "lost",
        #[serde(other)]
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
    /// Whether the node votes, which it does once it has caught up with the log and the files.
    pub voter: bool,
    pub state: MemberState,
    /// Index of the last entry in the node's Raft log.
    pub last_log: Option<u64>,
    /// Number of Raft entries by which the node is behind the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the node last responded to a heartbeat.
    pub last_contact_ms: Option<u64>,
    /// Round-trip time from the node that served the request; null for that node itself.
    pub rtt_ms: Option<f64>,
    /// Round-trip time from this node to each of the others that it can reach, by node ID.
    pub peer_rtt_ms: std::collections::BTreeMap<String, f64>,
    /// Free bytes on the disk that holds the node's log.
    pub disk_free_bytes: Option<u64>,
    /// The node's directory whose disk has stopped responding: `data`, `log` or `blobs`. Absent if all disks respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hanging_disk: Option<String>,
    /// Software version; null while the node is unreachable.
    pub version: Option<String>,
    /// The cluster format of the node's release. Nodes work together only if they have the same format.
    pub cluster_format: Option<u8>,
    /// `HOST:PORT` that agents connect to.
    pub agents: String,
    /// `HOST:PORT` that other nodes connect to.
    pub peers: String,
    /// The node has archived and verified the log up to this index.
    pub archived_index: u64,
    /// How many of the cluster's blobs the node has a copy of. Null while the node is unreachable.
    pub files: Option<MemberFiles>,
}

/// A node's copies of the cluster's blobs, as of its last check. The counts are 0 with an object store.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberFiles {
    /// Number of blobs that the node should have.
    pub total: u64,
    /// Number of blobs that the node has yet to copy. `missing_bytes` is their total size.
    pub missing: u64,
    pub missing_bytes: u64,
    /// Number of missing blobs that the node has failed to copy, usually because only an unreachable node has them.
    pub blocked: u64,
    /// Why the node cannot store or read files.
    pub error: Option<String>,
}

impl Member {
    /// Formats the round-trip times in milliseconds, as in `n2 81, n3 152`. Returns `None` if there are none.
    pub fn round_trips(&self) -> Option<String> {
        let each = self.peer_rtt_ms.iter().map(|(node, ms)| format!("{node} {}", ms.ceil()));
        each.reduce(|all, next| format!("{all}, {next}"))
    }
}

impl MemberFiles {
    /// Describes the progress in a few words.
    pub fn progress(&self) -> String {
        let present = grouped(self.total - self.missing);
        let total = grouped(self.total);
        if self.missing == 0 { total } else { format!("{present} of {total} ({} to go)", bytes(self.missing_bytes)) }
    }

    /// Describes what needs an operator's attention, as a phrase to follow the node's name: `needs 3 files that …`.
    pub fn problem(&self) -> Option<String> {
        if let Some(error) = &self.error {
            Some(format!("cannot store or read files: {error}"))
        } else if self.blocked > 0 {
            Some(format!("needs {} that no reachable node has", counted(self.blocked, "file")))
        } else {
            None
        }
    }
}

/// Health of the Raft quorum.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quorum {
    /// Number of voters required for a majority.
    pub size: u64,
    /// Number of voters that are caught up and have every file.
    pub healthy: u64,
    /// How many more voting nodes can fail while the cluster keeps working and loses no file. The remaining nodes must
    /// still form a majority whose disks work and that can all reach each other.
    pub failure_tolerance: u64,
}

/// Status of the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    pub id: String,
    /// The node that served the request.
    pub node: String,
    /// The ID of the leader, or null if no leader has a majority. It is set even if the node that served the request
    /// cannot reach the leader itself.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// Index of the last event that this node knows to be committed.
    pub committed: u64,
    /// Index of the last event applied to this node's state.
    pub applied: u64,
    pub members: Vec<Member>,
    pub quorum: Quorum,
    /// The pairs of running nodes that cannot reach each other.
    #[serde(default)]
    #[schema(example = json!([["n2", "n3"]]))]
    pub broken_links: Vec<Vec<String>>,
    /// The declared addresses at which a node of another cluster answers. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(example = json!(["hub3.example.org:7402"]))]
    pub other_clusters: Vec<String>,
    /// Whether a membership change is in progress.
    pub changing: bool,
    /// Whether the cluster has just been created from a declared list of nodes, and accepts no work until all of those
    /// nodes have joined and can vote.
    #[serde(default)]
    pub forming: bool,
    /// Whether this node is missing part of the log's history.
    pub incomplete: bool,
    pub storage_degraded: bool,
    pub rules: RulesHealth,
    /// Conditions that are holding up jobs or soon will, such as a full disk, with one sentence for each.
    pub warnings: Vec<String>,
    /// Damage on the node that served the request; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<Damage>,
}

impl Cluster {
    /// Returns whether the cluster works: it has a leader that accepts writes, and most voters' disks respond.
    pub fn is_available(&self) -> bool {
        let can_store = |member: &&Member| member.voter && member.hanging_disk.is_none();
        let has_disks = self.members.iter().filter(can_store).count() as u64 >= self.quorum.size;
        self.leader.is_some() && !self.forming && self.rules.state != RulesState::Halted && has_disks
    }

    /// Returns whether a node is not healthy or does not vote yet, a link is broken, or data is damaged or lost.
    pub fn is_degraded(&self) -> bool {
        let is_whole = self.members.iter().all(|member| member.voter && member.state == MemberState::Healthy);
        !is_whole || !self.broken_links.is_empty() || !self.other_clusters.is_empty() || self.damage.is_some()
    }
}

named! {
    /// Whether the rules, which make all of the hub's decisions, have hit a bug.
    #[derive(ToSchema)]
    pub enum RulesState {
        Healthy = "healthy",
        /// The rules hit a bug in the last 24 hours. It affected only the jobs or requests that triggered it.
        Contained = "contained",
        /// The hub skips some of its decision steps because of a bug. `suspended_steps` names them.
        Degraded = "degraded",
        /// The leader rejects all writes.
        Halted = "halted",
        ..
    }
}

/// Whether the hub's decision logic (the rules) has hit a bug, and what the consequences are.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RulesHealth {
    pub state: RulesState,
    /// The decision steps that are being skipped, such as `retirement`.
    pub suspended_steps: Vec<String>,
    /// The most recent bug in the hub's decision logic. Null unless one was recorded in the last 24 hours.
    pub last_fault: Option<RulesFault>,
}

/// A bug that occurred in the hub's decision logic (the rules), as its `rules.faulted` event records it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RulesFault {
    pub index: u64,
    pub at: String,
    pub message: String,
    /// The jobs that triggered the bug, and have failed as a result. A job is listed only until it is retired from the
    /// hub's live state.
    pub jobs: Vec<String>,
}

impl RulesHealth {
    /// Describes the bug and its consequences, or returns `None` if the rules are healthy.
    pub fn problem(&self) -> Option<String> {
        if self.state == RulesState::Halted {
            return Some(
                "The leader rejects all writes because of a bug in the rules that make the hub's decisions. See its \
                 log output."
                    .into(),
            );
        }
        let RulesFault { index, at, message, jobs } = self.last_fault.as_ref()?;
        let mut text = format!("The hub's decision rules hit a bug at {at} (event {index}): {message}.");
        for (label, names) in [("Failed jobs", jobs), ("Suspended steps", &self.suspended_steps)] {
            if !names.is_empty() {
                text += &format!(" {label}: {}.", names.join(", "));
            }
        }
        Some(text)
    }
}

/// Damaged or missing files, which the node tries to restore from its peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// Inclusive ranges of unreadable events.
    pub events: Vec<[u64; 2]>,
    /// Number of blobs of which no node has an intact copy.
    pub blobs: u64,
    /// Up to 100 of the blobs of which no node has an intact copy.
    pub lost: Vec<LostBlob>,
}

/// A blob of which no node has an intact copy. Uploading it again restores it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LostBlob {
    pub digest: String,
    pub bytes: u64,
    /// The file's name. Null for the logs and outputs of tasks.
    pub name: Option<String>,
    pub projects: Vec<String>,
    /// IDs of up to 100 jobs that have this blob as an input or output.
    pub jobs: Vec<String>,
}

/// How far the node that served the request has pruned the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Pruning {
    /// The last event that has been deleted, or 0.
    pub pruned_index: u64,
    /// The last event that cannot be read, because it has been deleted or precedes an upgrade, or 0.
    pub unreadable_index: u64,
    /// Whether the node is still carrying out a request to prune further.
    pub pending: bool,
    /// The part of the log that is older than the `before` parameter and can be pruned. Null if there is none.
    pub prunable: Option<Prunable>,
}

/// A range of old events, stored in whole archive segments, that can be deleted from the log.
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
    /// The release.
    pub version: String,
    /// The cluster format, which determines the releases that this node works with.
    pub cluster_format: u8,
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
    /// The Raft term.
    pub term: u64,
}

named! {
    /// How far an upgrade to the next cluster format has come.
    #[derive(ToSchema)]
    pub enum UpgradeState {
        /// No node has a release with another format installed.
        Current = "current",
        /// A check has failed, and nothing was changed.
        Blocked = "blocked",
        /// All checks have passed, and nothing was changed.
        Ready = "ready",
        /// The cluster has stopped writing in the old format, and the nodes are restarting with the new release or
        /// waiting to be replaced.
        Switching = "switching",
        ..
    }
}

/// The outcome of checking or starting an upgrade.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Upgrade {
    pub state: UpgradeState,
    /// The release and the cluster format to upgrade to.
    pub release: String,
    pub cluster_format: u8,
    /// The nodes that have responded to the check.
    pub nodes: Vec<NodeReleases>,
    /// What blocks the upgrade, with one sentence for each obstacle. If the upgrade was started with a `target` and is
    /// `switching`, these name the nodes that must not be replaced yet.
    pub obstacles: Vec<String>,
    /// The kinds of jobs that have to finish before the upgrade.
    pub incompatible_kinds: Vec<String>,
}

/// The release that a node runs, and the one that it would run after a restart.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeReleases {
    pub id: String,
    pub running: String,
    pub installed: String,
}

/// Result of a liveness or readiness probe.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Health {
    pub ok: bool,
    /// Outcome of each readiness check; absent for the liveness probe.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, bool>,
    /// Whether the hub's decision logic has hit a bug. Only `halted` makes a node unready. Absent for the liveness
    /// probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<RulesState>,
}
