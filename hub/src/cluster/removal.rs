//! How a node finds out that it was removed from its cluster, even if Raft no longer contacts it.

use crate::handle::Hub;
use bytes::Bytes;
use forge_event::NodeId;
use forge_network::{Link, LinkKind};
use futures::future::join_all;
use std::io;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The request, on a link that anybody may open ([`LinkKind::Join`]). A request to join is longer.
pub const REMOVAL_REQUEST: &[u8] = &[0];
const REMOVED: &[u8] = &[1];
const NOT_REMOVED: &[u8] = &[0];
const ASK_EVERY: Duration = Duration::from_secs(1);
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Resolves once this node is removed and Raft no longer needs its vote.
///
/// Removals are final, so the answer of one node is enough. This matters most after `forge hub recover`: old nodes that
/// are started again could otherwise form a majority among themselves.
pub async fn wait(hub: &Hub) {
    loop {
        let node = hub.node();
        let removed = hub.read(|w| w.cluster.nodes.get(&node).is_some_and(|n| n.removed));
        let votes = hub.log().status().members.iter().any(|m| m.node == node && m.voter);
        if removed && !votes {
            return;
        }
        let others: Vec<NodeId> = hub.read(|w| w.cluster.members().map(|(id, _)| id).collect());
        let silent = others.into_iter().filter(|id| *id != node && hub.peer_statuses().of(*id).is_none());
        let answers =
            silent.map(async |other| matches!(timeout(ANSWER_WAIT, ask_if_removed(hub, other)).await, Ok(Ok(true))));
        if join_all(answers).await.contains(&true) {
            return;
        }
        sleep(ASK_EVERY).await;
    }
}

async fn ask_if_removed(hub: &Hub, other: NodeId) -> io::Result<bool> {
    let mut link = hub.transport().open(other, LinkKind::Join).await?;
    link.send(Bytes::from_static(REMOVAL_REQUEST)).await?;
    Ok(link.recv().await?.is_some_and(|answer| answer == REMOVED))
}

/// Tells the node with this key whether it was removed.
pub async fn answer(hub: &Hub, key: [u8; 32], mut link: Link) {
    let removed =
        hub.read(|w| w.cluster.nodes.iter().find(|(_, n)| n.public_key == key && n.removed).map(|(id, _)| *id));
    // Raft may still need the node's vote to remove it.
    let gone = removed.is_some_and(|node| hub.log().status().members.iter().all(|m| m.node != node));
    let answer = Bytes::from_static(if gone { REMOVED } else { NOT_REMOVED });
    // The answer is delivered even though the link is dropped afterwards.
    let _ = timeout(ANSWER_WAIT, link.send(answer)).await;
}
