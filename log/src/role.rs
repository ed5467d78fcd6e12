//! Node roles, and the cluster status as seen from one node.

use forge_event::{EventIndex, NodeId, Term};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// A node that is more than this many entries behind is lagging.
pub const LAG_ENTRIES_MAX: u64 = 1000;
/// A member that has not responded for this long counts as lost. A member that responds but has stored no new entries
/// for this long counts as stalled.
const HEALTH_TIMEOUT_MS: u64 = 2000;

/// A node's role in the current term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Role {
    pub term: Term,
    /// The leader, if this node knows of one.
    pub leader: Option<NodeId>,
    pub state: RoleState,
}

/// A node's Raft state, such as leader or follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleState {
    /// This node is the leader. Its state is up to date once `last_index_at_election` has been applied.
    Leader {
        last_index_at_election: u64,
        since: Instant,
    },
    Follower,
    Learner,
    Candidate,
    /// The log shut down or failed.
    Stopped,
}

impl Role {
    /// If this node is the leader, returns the index of its last Raft entry at the time of its election. Otherwise
    /// returns `None`.
    pub fn leads(&self) -> Option<u64> {
        match self.state {
            RoleState::Leader { last_index_at_election, .. } => Some(last_index_at_election),
            _ => None,
        }
    }

    /// Returns how long this node has been the leader.
    pub fn leads_ms(&self) -> Option<u64> {
        match self.state {
            RoleState::Leader { since, .. } => Some(u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)),
            _ => None,
        }
    }
}

/// The cluster as seen from one node. Positions are Raft indices, or `None` before the first entry.
#[derive(Clone, Debug)]
pub struct Status {
    pub node: NodeId,
    pub role: Role,
    /// Index of the last entry in the node's Raft log.
    pub last_log: Option<u64>,
    /// Index of the last Raft entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last Raft entry that this node has applied.
    pub applied: Option<u64>,
    /// Index of the last Raft entry that the newest snapshot includes.
    pub snapshot: Option<u64>,
    /// Index of the last entry that has been deleted from the start of the Raft log.
    pub purged: Option<u64>,
    /// All members including this node, ordered by ID.
    pub members: Vec<PeerStatus>,
    /// A change of voters is in progress (joint consensus).
    pub changing: bool,
    /// Whether this node lacks part of the history: it has installed a snapshot, and has not yet fetched the archive
    /// segments before it.
    pub incomplete: bool,
    /// Whether this node's disk has lost entries that it had acknowledged, as when it is restored from an old image. It
    /// does not vote until it has caught up with a leader.
    pub repairing: bool,
    /// Disk space is low, so appends are rejected or delayed.
    pub storage_degraded: bool,
    /// Event ranges that are unavailable on this node because their segment is damaged or missing.
    pub damaged: Vec<(EventIndex, EventIndex)>,
}

impl Status {
    /// Returns the voters. During a change, these are both the old and the new ones.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| member.voter).map(|member| member.node).collect()
    }

    /// Returns how well a member replicates the log. Only the leader knows that, so other nodes get `Health::Unknown`.
    pub fn health(&self, member: &PeerStatus) -> Health {
        let Some(silent_ms) = member.silent_ms(&self.role) else { return Health::Unknown };
        // A member that lacks purged entries has to receive a snapshot, during which it shows no progress. It counts as
        // lagging rather than stalled.
        let needs_snapshot = member.matched < self.purged;
        match member.heard_ms {
            _ if member.node == self.node => Health::Healthy,
            _ if silent_ms > HEALTH_TIMEOUT_MS => Health::Lost,
            None => Health::Unknown,
            Some(_) if needs_snapshot => Health::Lagging,
            Some(_) if member.stalled_ms > HEALTH_TIMEOUT_MS => Health::Stalled,
            Some(_) if member.lag > Some(LAG_ENTRIES_MAX) => Health::Lagging,
            Some(_) => Health::Healthy,
        }
    }
}

/// How well a member replicates the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Health {
    Healthy,
    /// Far behind, but catching up.
    Lagging,
    /// Responds to heartbeats, but stores no entries.
    Stalled,
    /// Does not respond.
    Lost,
    Unknown,
}

/// A member as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    pub node: NodeId,
    pub address: String,
    pub voter: bool,
    /// The last entry known to be durable on the member. This and the fields below are set only on the leader.
    pub matched: Option<u64>,
    /// How many entries the member lags behind the leader.
    pub lag: Option<u64>,
    /// Time since the member's last heartbeat response, or `None` if it has never responded to this leader.
    pub heard_ms: Option<u64>,
    /// How long the member has been responding without storing any of the entries that it lacks.
    pub stalled_ms: u64,
}

impl PeerStatus {
    /// Returns the time since the member last responded, or since the election if it never has. `None` unless `role`
    /// is the leader's.
    pub fn silent_ms(&self, role: &Role) -> Option<u64> {
        role.leads_ms().map(|leads_ms| self.heard_ms.unwrap_or(leads_ms))
    }
}
