//! Determines the health of each node, and how many node failures the cluster can tolerate. Both take files, disks and
//! network links into account, as well as the log.

use super::peers::{MemberStatus, NodeInfo, Peers};
use super::topology::Topology;
use forge_api::cluster::{MemberState, Quorum};
use forge_event::{NodeId, Version};
use forge_log::{Health, Status};

/// Combines what the leader sees of a member with what the member says about itself.
pub fn member_state(health: Health, info: Option<&NodeInfo>, status: &Status) -> MemberState {
    match (health, info) {
        (Health::Lost, _) => MemberState::Lost,
        (_, Some(info)) if info.is_repairing => MemberState::Repairing,
        (_, Some(info)) if info.is_storage_degraded || info.is_halted => MemberState::Stalled,
        (Health::Stalled, _) => MemberState::Stalled,
        (_, Some(info)) if info.blobs.problem().is_some() || info.damaged_records.is_some() => MemberState::Degraded,
        (Health::Lagging, _) => MemberState::Lagging,
        (Health::Unknown, _) | (_, None) => MemberState::Unknown,
        (Health::Healthy, Some(info)) if info.blobs.is_complete(status) => MemberState::Healthy,
        (Health::Healthy, _) => MemberState::Syncing,
    }
}

/// Returns whether a node's own report shows no problem. This ignores whether the node keeps up with the log, which
/// only the leader can tell.
pub(super) fn is_sound(info: &NodeInfo, status: &Status) -> bool {
    member_state(Health::Healthy, Some(info), status) == MemberState::Healthy
}

impl Peers {
    /// Returns the latest status that a node has reported about itself, or `None` if it has stopped responding since
    /// then.
    pub fn info_of(&self, node: NodeId) -> Option<NodeInfo> {
        if node == self.hub.node() { Some(self.node_info()) } else { self.statuses().of(node).map(|seen| seen.info) }
    }

    /// Returns the version of a connected node if its cluster format differs from this node's, and otherwise `None`.
    pub fn incompatible_version(&self, node: NodeId) -> Option<Version> {
        self.hub.log().peer_version(node).filter(|version| version.format != self.hub.format())
    }

    /// Collects what this node knows about the health of all nodes. `leader_view` is the leader's view of the members,
    /// or empty if there is none.
    pub fn health(&self, leader_view: Vec<MemberStatus>) -> ClusterHealth<'_> {
        let topology = self.topology();
        let leader = self.hub.working_leader().or_else(|| topology.leader());
        ClusterHealth { peers: self, status: self.hub.log().status(), topology, leader, leader_view }
    }
}

/// What a node knows about the health of all nodes, at one moment.
pub struct ClusterHealth<'a> {
    peers: &'a Peers,
    pub status: Status,
    pub topology: Topology,
    /// The working leader, even if only other nodes can reach it.
    pub leader: Option<NodeId>,
    pub leader_view: Vec<MemberStatus>,
}

impl ClusterHealth<'_> {
    /// Returns a node's state.
    pub fn state_of(&self, node: NodeId) -> MemberState {
        let report = self.topology.report(node);
        if self.peers.incompatible_version(node).is_some() {
            MemberState::Incompatible
        } else if self.peers.statuses().is_stopped(node) {
            MemberState::Lost
        } else if report.is_some_and(|report| report.slowest_disk.hangs()) {
            MemberState::Stalled
        } else if self.leader.is_some_and(|leader| self.topology.cannot_reach(node, leader)) {
            MemberState::Disconnected
        } else {
            self.replication_state(node)
        }
    }

    /// Returns how well a node keeps up with the log and the files.
    fn replication_state(&self, node: NodeId) -> MemberState {
        let report = self.topology.report(node);
        let info = self.peers.info_of(node);
        let health = match self.leader_view.iter().find(|member| member.node == node) {
            Some(member) => member.health,
            // Without the leader's view, take a node's word that it is in contact with the leader.
            None if self.leader.is_some() && report.is_some_and(|report| report.leader.is_some()) => Health::Healthy,
            None if info.as_ref().is_some_and(|info| info.is_repairing) => return MemberState::Repairing,
            None if info.is_none() && report.is_none() && self.peers.statuses().had_time_to_poll() => Health::Lost,
            None if self.leader.is_none() && (info.is_some() || report.is_some()) => return MemberState::Leaderless,
            None => return MemberState::Unknown,
        };
        // A node that this one cannot reach is known only by its report.
        if health == Health::Healthy && info.is_none() && report.is_some_and(|report| report.is_sound) {
            return MemberState::Healthy;
        }
        member_state(health, info.as_ref(), &self.status)
    }

    /// Returns the size of the quorum, the number of healthy voters, and how many voters could fail permanently without
    /// losing the quorum or any file.
    pub fn quorum(&self) -> Quorum {
        let voters = self.status.voters();
        let is_member = |node| self.peers.hub.read(|world| world.cluster.node(node).is_some_and(|node| !node.removed));
        let mut healthy = 0;
        let mut sound = Vec::new();
        for node in voters.iter().copied().filter(|node| is_member(*node)) {
            match self.state_of(node) {
                MemberState::Healthy => healthy += 1,
                // This node is cut off only from the current leader, and catches up as soon as a node that it can reach
                // leads.
                MemberState::Disconnected if self.topology.report(node).is_some_and(|report| report.is_sound) => {}
                _ => continue,
            }
            sound.push(node);
        }
        let majority = voters.len() / 2 + 1;
        let failure_tolerance = self.topology.failure_tolerance(&sound, majority) as u64;
        Quorum { size: majority as u64, healthy, failure_tolerance }
    }

    /// Describes each disk that hangs and each broken link, with one sentence for each.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for report in self.topology.reports().filter(|report| report.slowest_disk.hangs()) {
            let directory = report.slowest_disk.directory.name();
            let seconds = report.slowest_disk.time.as_secs();
            warnings.push(format!(
                "The disk of {} hangs: a write to its {directory} directory has taken {seconds} s",
                report.node
            ));
        }
        for [a, b] in self.topology.broken_links() {
            let problem = match self.leader {
                Some(leader) if leader == a => self.topology.describe_disconnection(b, leader),
                Some(leader) if leader == b => self.topology.describe_disconnection(a, leader),
                _ => format!("{a} and {b} cannot reach each other"),
            };
            warnings.push(format!("{problem}; check the network and firewalls between {a} and {b}"));
        }
        warnings
    }
}
