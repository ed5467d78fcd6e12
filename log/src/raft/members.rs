//! Membership changes and cluster status.

use super::Core;
use super::replicas::StallTracker;
use super::roles::Metrics;
use crate::apply::Applier;
use crate::log::MembershipError;
use crate::role::{PeerStatus, Status};
use crate::types::Types;
use forge_event::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ChangeMembers, Instant as _, Raft, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};

type Change = ChangeMembers<u64, BasicNode>;

/// Values for openraft's `retain` argument: whether nodes that stop being voters remain as learners.
const KEEP_FORMER_VOTERS: bool = true;
const REMOVE_FORMER_VOTERS: bool = false;

/// Forms a new cluster whose only member is `node`.
///
/// # Errors
/// If this node already belongs to a cluster, or Raft rejects the membership or has stopped.
pub async fn bootstrap(raft: Raft<Types, Applier>, node: NodeId, address: String) -> Result<(), MembershipError> {
    let members = BTreeMap::from([(node.0, BasicNode::new(address))]);
    raft.initialize(members).await.map_err(|error| match error {
        RaftError::APIError(InitializeError::NotAllowed(_)) => MembershipError::Formed,
        RaftError::APIError(other) => MembershipError::Rejected { reason: other.to_string() },
        RaftError::Fatal(_) => MembershipError::Stopped,
    })
}

/// Adds `node` as a non-voting member, or updates its address if it is already a member.
///
/// # Errors
/// If Raft does not commit the change, for example because this node is not the leader.
pub async fn add_learner(raft: Raft<Types, Applier>, node: NodeId, address: String) -> Result<(), MembershipError> {
    let existing = member(&raft.metrics(), node);
    let nodes = BTreeMap::from([(node.0, BasicNode::new(address.clone()))]);
    let change = match existing {
        Some((current_address, _)) if current_address == address => return Ok(()),
        // openraft warns that `SetNodes` can route messages to the wrong node. Pinned keys rule that out here.
        Some(_) => Change::SetNodes(nodes),
        None => Change::AddNodes(nodes),
    };
    outcome(node, raft.change_membership(change, KEEP_FORMER_VOTERS).await)
}

/// Replaces the set of voters. Former voters remain as learners.
///
/// # Errors
/// If `voters` is empty or names a non-member, this node is not the leader, or Raft does not commit the change.
pub async fn set_voters(raft: Raft<Types, Applier>, voters: BTreeSet<NodeId>) -> Result<(), MembershipError> {
    let Some(first) = voters.first().copied() else {
        return Err(MembershipError::Rejected { reason: "a cluster needs at least one voter".into() });
    };
    if let Some(error) = not_leading(&raft) {
        return Err(error);
    }
    let wanted: BTreeSet<u64> = voters.iter().map(|node| node.0).collect();
    let voter_sets = raft.metrics().borrow_watched().membership_config.membership().get_joint_config().clone();
    // Nothing has to change if these are the voters already. An unfinished change has two sets, and never matches.
    if matches!(&voter_sets[..], [voters] if *voters == wanted) {
        return Ok(());
    }
    let non_member = voters.iter().find(|node| member(&raft.metrics(), **node).is_none());
    let node_to_report = *non_member.unwrap_or(&first);
    outcome(node_to_report, raft.change_membership(Change::ReplaceAllVoters(wanted), KEEP_FORMER_VOTERS).await)
}

/// Removes a voter or a learner from the cluster. Does nothing if `node` is not a member.
///
/// # Errors
/// If this node is not the leader, or Raft does not commit the change.
pub async fn remove(raft: Raft<Types, Applier>, node: NodeId) -> Result<(), MembershipError> {
    let Some((_, is_voter)) = member(&raft.metrics(), node) else { return not_leading(&raft).map_or(Ok(()), Err) };
    let nodes = BTreeSet::from([node.0]);
    let change = if is_voter { Change::RemoveVoters(nodes) } else { Change::RemoveNodes(nodes) };
    outcome(node, raft.change_membership(change, REMOVE_FORMER_VOTERS).await)
}

/// Starts a transfer of leadership to `node`, without waiting for it to complete.
///
/// # Errors
/// If this node is not the leader, `node` is not a voter, or Raft has stopped.
pub async fn transfer(raft: Raft<Types, Applier>, node: NodeId) -> Result<(), MembershipError> {
    if let Some(error) = not_leading(&raft) {
        return Err(error);
    }
    match member(&raft.metrics(), node) {
        Some((_, is_voter)) if is_voter => {
            raft.trigger().transfer_leader(node.0).await.map_err(|_| MembershipError::Stopped)
        }
        _ => Err(MembershipError::UnknownNode { node }),
    }
}

/// Returns a member's address and whether it is a voter.
fn member(metrics: &Metrics, node: NodeId) -> Option<(String, bool)> {
    let metrics = metrics.borrow_watched();
    let members = metrics.membership_config.membership();
    let address = members.get_node(&node.0)?.addr.clone();
    Some((address, members.voter_ids().any(|id| id == node.0)))
}

/// Returns the `NotLeader` error, or `None` if this node is the leader.
fn not_leading(raft: &Raft<Types, Applier>) -> Option<MembershipError> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state == ServerState::Leader {
        return None;
    }
    Some(MembershipError::NotLeader { leader: metrics.current_leader.map(NodeId) })
}

type Changed = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

/// Translates Raft's response to a membership change. If Raft reports an unknown member, the error names `node`.
fn outcome(node: NodeId, changed: Changed) -> Result<(), MembershipError> {
    match changed {
        Ok(_) => Ok(()),
        Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(MembershipError::NotLeader { leader: forward.leader_id.map(NodeId) })
        }
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => Err(match error {
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                MembershipError::Busy
            }
            ChangeMembershipError::LearnerNotFound(_) => MembershipError::UnknownNode { node },
            other => MembershipError::Rejected { reason: other.to_string() },
        }),
        // The membership changed concurrently.
        Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => Err(MembershipError::Busy),
        Err(RaftError::APIError(other)) => Err(MembershipError::Rejected { reason: other.to_string() }),
    }
}

impl Core {
    pub(super) fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        Status {
            node: self.node,
            role: *self.role.borrow(),
            last_log: metrics.last_log_index,
            committed: metrics.local_committed.as_ref().map(|id| id.index()),
            // Raft's own figure also counts entries of a newer format that this build skipped, so take the lower one.
            applied: metrics.last_applied.min(self.progress.applied.borrow().log_id).map(|id| id.index),
            snapshot: metrics.snapshot.as_ref().map(|id| id.index()),
            purged: metrics.purged.as_ref().map(|id| id.index()),
            members: members.nodes().map(|(id, node)| peer_status(&metrics, &self.stall_tracker, *id, node)).collect(),
            changing: members.get_joint_config().len() > 1,
            incomplete: self.archive.is_incomplete(),
            repairing: self.rollback_detector.is_repairing(),
            storage_degraded: self.space.is_degraded(),
            damaged: self.archive.damaged(),
        }
    }
}

/// Describes the member `id`. Its replication progress is known only on the leader.
fn peer_status(metrics: &RaftMetrics<Types>, stall_tracker: &StallTracker, id: u64, node: &BasicNode) -> PeerStatus {
    let voter = metrics.membership_config.membership().voter_ids().any(|voter| voter == id);
    let matched = if metrics.state == ServerState::Leader && id == metrics.id {
        metrics.last_log_index
    } else {
        metrics.replication.as_ref().and_then(|peers| *peers.get(&id)?).map(|log_id| log_id.index())
    };
    let entry_count = |index: Option<u64>| index.map_or(0, |index| index + 1);
    let is_leader = metrics.replication.is_some();
    let heard_at = metrics.heartbeat.as_ref().and_then(|peers| peers.get(&id)).cloned().flatten();
    PeerStatus {
        node: NodeId(id),
        address: node.addr.clone(),
        voter,
        matched,
        lag: if is_leader {
            Some(entry_count(metrics.last_log_index).saturating_sub(entry_count(matched)))
        } else {
            None
        },
        heard_ms: heard_at.map(|at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)),
        stalled_ms: stall_tracker.stalled_ms(id),
    }
}
