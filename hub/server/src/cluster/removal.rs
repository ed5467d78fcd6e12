//! Checks that the cluster can do without a node, and lets a node discover that it has been removed, even after Raft
//! has stopped contacting it.

use super::directory::SeedNode;
use super::health::member_state;
use super::peers::{Peers, request_node_info};
use super::voters;
use crate::handle::Hub;
use bytes::Bytes;
use forge_api::cluster::MemberState;
use forge_api::readable::counted;
use forge_event::NodeId;
use forge_log::Health;
use forge_network::{Link, LinkKind};
use futures::future::join_all;
use std::io;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The frame with which a node asks another whether it has been removed. It is sent over an unauthenticated
/// [`LinkKind::Join`] link, and cannot be confused with a join request, which is always longer.
pub const REMOVAL_REQUEST: &[u8] = &[0];
const REMOVED: &[u8] = &[1];
const NOT_REMOVED: &[u8] = &[0];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = forge_network::round_trips(3);

/// Why a node cannot be removed.
#[derive(Debug)]
pub struct StillNeeded {
    pub detail: String,
    pub fix: &'static str,
    /// Whether the removal will be possible once the remaining nodes have finished copying files, so that it is enough
    /// to wait.
    pub is_syncing: bool,
}

/// Checks that `node` can be removed: a majority of the remaining voters must be healthy, which includes having every
/// file. If `node` is a voter, at least two healthy voters must also remain, unless the cluster shrinks to a single
/// node.
///
/// # Errors
/// If the removal would put the quorum or a file at risk.
pub async fn check(peers: &Peers, node: NodeId) -> Result<(), StillNeeded> {
    let hub = peers.hub();
    let status = hub.log().status();
    let others: Vec<NodeId> =
        hub.read(|world| world.cluster.members().map(|(id, _)| id).filter(|id| *id != node).collect());
    let voters = status.voters();
    let majority = others.iter().filter(|id| voters.contains(*id)).count() / 2 + 1;
    let count_min = if voters.contains(&node) { others.len().min(voters::REDUNDANT_MIN) } else { 1 };
    let quorum_size = majority.max(count_min);

    let leader_view = peers.current_member_statuses().await.unwrap_or_default();
    // The leader takes a moment to notice that a node is down, so ask each node as well.
    let probes = others.iter().map(async |other| {
        let info = if *other == hub.node() {
            peers.node_info()
        } else {
            request_node_info(peers.transport(), hub.clock(), *other).await.ok()?.info
        };
        let health =
            leader_view.iter().find(|member| member.node == *other).map_or(Health::Unknown, |member| member.health);
        let state = match member_state(health, Some(&info), &status) {
            // A node that does not vote yet counts as syncing, because it is about to be promoted, and waiting will
            // help.
            MemberState::Healthy | MemberState::Lagging if !voters.contains(other) => MemberState::Syncing,
            state => state,
        };
        Some((state, info.blobs.blocked_count))
    });
    let states: Vec<(MemberState, u64)> = join_all(probes).await.into_iter().flatten().collect();
    let count_unblocked = |wanted| states.iter().filter(|(state, blocked)| *state == wanted && *blocked == 0).count();
    let healthy = count_unblocked(MemberState::Healthy);
    let syncing = count_unblocked(MemberState::Syncing);
    if healthy >= quorum_size {
        return Ok(());
    }

    let blocked =
        states.iter().filter(|(state, _)| *state == MemberState::Syncing).map(|(_, count)| *count).max().unwrap_or(0);
    let (detail, fix) = if healthy + syncing >= quorum_size {
        (format!("{node} is needed until the other nodes have copied all files"), "try again once they are healthy")
    } else if blocked > 0 {
        let detail = format!("{} may exist only on an unreachable node", counted(blocked, "file"));
        (detail, "start that node again, or force the removal to give up its files")
    } else {
        let detail = format!(
            "without {node}, the cluster would have {healthy} of the {quorum_size} healthy voters that it needs"
        );
        (detail, "restore or add another node first")
    };
    Err(StillNeeded { detail, fix, is_syncing: healthy + syncing >= quorum_size })
}

/// Resolves once this node has been removed and the cluster needs neither its vote nor its files.
///
/// Removal is permanent, so confirmation from a single node is enough. This matters most after `forge hub recover`:
/// restarted nodes of the old cluster could otherwise form a quorum among themselves.
pub async fn wait(peers: &Peers, seeds: &[SeedNode]) {
    let hub = &peers.hub;
    loop {
        let node = hub.node();
        let is_removed = hub.read(|world| world.cluster.node(node).is_some_and(|n| n.removed));
        let is_needed = hub.log().status().members.iter().any(|m| m.node == node);
        if is_removed && !is_needed {
            return;
        }

        // The removal may never reach this node's own log, so ask the other members: all of them if it is known to have
        // begun, and otherwise those that do not answer status polls.
        let members: Vec<NodeId> = hub.read(|world| world.cluster.members().map(|(id, _)| id).collect());
        let to_ask = members.into_iter().filter(|id| *id != node && (is_removed || peers.statuses().of(*id).is_none()));
        let to_ask: Vec<NodeId> = to_ask.collect();
        if is_confirmed_by_any(peers, to_ask).await || is_removed_before_sync(peers, seeds).await {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether this node was removed before it received the log. Such a node knows no members, so it asks `seeds`.
pub async fn is_removed_before_sync(peers: &Peers, seeds: &[SeedNode]) -> bool {
    let node = peers.hub.node();
    if peers.hub.read(|world| world.cluster.node(node).is_some()) {
        return false;
    }
    let others: Vec<NodeId> = seeds.iter().map(|seed| seed.node).filter(|id| *id != node).collect();
    is_confirmed_by_any(peers, others).await
}

/// Returns whether any of these nodes says that this one has been removed.
async fn is_confirmed_by_any(peers: &Peers, others: Vec<NodeId>) -> bool {
    let requests = others.into_iter().map(|other| timeout(RESPONSE_TIMEOUT, ask_if_removed(peers, other)));
    join_all(requests).await.iter().any(|response| matches!(response, Ok(Ok(true))))
}

async fn ask_if_removed(peers: &Peers, other: NodeId) -> io::Result<bool> {
    let mut link = peers.transport().open(other, LinkKind::Join).await?;
    link.send(Bytes::from_static(REMOVAL_REQUEST)).await?;
    Ok(link.recv().await?.is_some_and(|response| response == REMOVED))
}

/// Tells the node with this public key whether it has been removed.
pub async fn response(hub: &Hub, key: [u8; 32], mut link: Link) {
    // A recovery (incarnation above 0) can lose the event that admitted a node, so an unknown key then counts as
    // removed. Check again after catching up with the log, in case the admission is merely recent.
    let is_unknown = || {
        hub.read(|world| world.cluster.incarnation().0 > 0 && world.cluster.nodes().all(|(_, n)| n.public_key != key))
    };
    let is_forgotten = is_unknown() && hub.barrier_for_unknown_key().await.is_ok() && is_unknown();
    let removed_node =
        hub.read(|world| world.cluster.nodes().find(|(_, n)| n.public_key == key && n.removed).map(|(id, _)| id));
    // Confirm a removal only once the node has left the Raft group. Until then it must keep running, because the
    // cluster may still need its vote or its files.
    let has_left = removed_node.is_some_and(|node| hub.log().status().members.iter().all(|m| m.node != node));
    let response = Bytes::from_static(if has_left || is_forgotten { REMOVED } else { NOT_REMOVED });
    // The frame is still delivered after the link is dropped.
    let _ = timeout(RESPONSE_TIMEOUT, link.send(response)).await;
}
