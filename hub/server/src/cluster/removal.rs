//! Lets a node discover that it has been removed from the cluster, even after Raft has stopped contacting it.

use super::directory::SeedNode;
use super::peers::Peers;
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::NodeId;
use forge_network::{Link, LinkKind};
use futures::future::join_all;
use std::io;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Sent over an unauthenticated [`LinkKind::Join`] link. Join requests are always longer.
pub const REMOVAL_REQUEST: &[u8] = &[0];
const REMOVED: &[u8] = &[1];
const NOT_REMOVED: &[u8] = &[0];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = forge_network::round_trips(3);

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
