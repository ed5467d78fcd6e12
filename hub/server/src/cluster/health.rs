//! The health of the nodes and the failure tolerance, which cover files as well as the log.

use super::peers::{MemberStatus, NodeInfo, Peers};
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

impl Peers {
    /// Returns what a node has last said about itself, unless it has been silent since.
    pub fn info_of(&self, node: NodeId) -> Option<NodeInfo> {
        if node == self.hub.node() { Some(self.node_info()) } else { self.statuses().of(node).map(|seen| seen.info) }
    }

    /// Returns the version of a connected node if it has another cluster format than this one.
    pub fn incompatible_version(&self, node: NodeId) -> Option<Version> {
        self.hub.log().peer_version(node).filter(|version| version.format != self.hub.format())
    }

    /// Returns a node's state, given the leader's view of the members if there is one.
    pub fn state_of(&self, node: NodeId, leader_view: &[MemberStatus], status: &Status) -> MemberState {
        match (leader_view.iter().find(|member| member.node == node), self.info_of(node)) {
            _ if self.incompatible_version(node).is_some() => MemberState::Incompatible,
            _ if self.statuses().is_stopped(node) => MemberState::Lost,
            (Some(member), info) => member_state(member.health, info.as_ref(), status),
            (None, Some(info)) if info.is_repairing => MemberState::Repairing,
            (None, Some(_)) if self.hub.working_leader().is_none() => MemberState::Leaderless,
            (None, None) if self.statuses().had_time_to_poll() => MemberState::Lost,
            (None, _) => MemberState::Unknown,
        }
    }

    /// Returns how many voters can fail for good without the loss of the quorum or of a file.
    pub fn quorum(&self, leader_view: &[MemberStatus], status: &Status) -> Quorum {
        let voters = || status.members.iter().filter(|member| member.voter).map(|member| member.node);
        let is_member =
            |node: &NodeId| self.hub.read(|world| world.cluster.node(*node).is_some_and(|node| !node.removed));
        let is_healthy = |node: &NodeId| self.state_of(*node, leader_view, status) == MemberState::Healthy;
        let healthy = voters().filter(is_member).filter(is_healthy).count() as u64;
        let majority = voters().count() as u64 / 2 + 1;
        Quorum { size: majority, healthy, failure_tolerance: healthy.saturating_sub(majority) }
    }
}
