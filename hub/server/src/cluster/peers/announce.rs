//! Every node regularly announces itself to the others: which process it is, its addresses and the end of its log.
//!
//! The leader records changed addresses. The response can also tell a process that it must not run, for one of three
//! reasons: it is a clone of a running node, it has events that the cluster has lost, or it cannot apply the events
//! that the cluster has committed.

use super::{PeerRequest, PeerResponse, Peers, request, request_node_info};
use crate::handle::Hub;
use forge_event::{Addresses, EventIndex, Head, NodeId, NodeMoved};
use forge_projections::Command;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Time between announcements once a leader has accepted one. Until then, `RETRY_DELAY` applies.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for contacting an announcing node at its known address, to check that no other process runs as that node.
const PROBE_TIMEOUT: Duration = forge_network::round_trips(2);
/// Timeout for telling a peer about a shutdown.
const SHUTDOWN_NOTICE_TIMEOUT: Duration = forge_network::round_trips(1);

/// A random ID for one run of a node's process. A node generates a new one whenever it starts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RunId(pub(super) [u8; 16]);

/// A node's message to its peers that identifies its process and says where it can be reached.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Announcement {
    run: RunId,
    addresses: Addresses,
    /// The end of the events that the node has applied.
    head: Head,
}

/// The response to an [`Announcement`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Verdict {
    /// The leader has checked the node's log and recorded its addresses. Its own log ends at event `last`.
    Accepted {
        last: EventIndex,
    },
    /// The peer found no reason to refuse the node, but it is not the leader, or could not complete its checks.
    Undecided,
    Refused(Refusal),
}

/// Why the cluster refuses to let a process run as the node whose data directory it has.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("{node} is already running at {address}, so this data directory is a clone of it")]
    Cloned { node: NodeId, address: String },
    #[error(
        "{node} has events up to {last} that the leader {leader} does not have: the other nodes were rolled back, or \
         this data directory belongs to another copy of the cluster"
    )]
    Diverged { node: NodeId, leader: NodeId, last: EventIndex },
    #[error(
        "{node} cannot apply the committed events after {last}, because its log differs from the leader's: a node was \
         rolled back, or this data directory belongs to another copy of the cluster"
    )]
    CannotApply { node: NodeId, last: EventIndex },
}

impl Refusal {
    /// Returns a stable name for scripts.
    pub fn code(&self) -> &'static str {
        match self {
            Refusal::Cloned { .. } => "node-cloned",
            Refusal::Diverged { .. } | Refusal::CannotApply { .. } => "node-diverged",
        }
    }

    /// Returns what the operator can do about the refusal.
    pub fn fixes(&self) -> Vec<String> {
        match self {
            Refusal::Cloned { node, .. } => vec![
                "to add a node, delete this copy and use a token from `forge invite --node`".into(),
                format!("to move {node}, stop the other process first"),
            ],
            Refusal::Diverged { node, .. } | Refusal::CannotApply { node, .. } => vec![
                "to keep this node's events, stop the other nodes and see `forge hub recover --help`".into(),
                format!("to keep the cluster's events, run `forge cluster remove --replace {node}`"),
            ],
        }
    }
}

impl Peers {
    /// Keeps announcing this node to the cluster's members and to `seeds`. Returns only if one of them refuses to let
    /// this node run.
    pub async fn announce(&self, own_addresses: watch::Receiver<Addresses>, seeds: Vec<NodeId>) -> Refusal {
        let this_node = self.hub.node();
        loop {
            let addresses = own_addresses.borrow().clone();
            let (head, mut nodes) = self.hub.read(|world| {
                let unknown_seeds = seeds.iter().copied().filter(|seed| world.cluster.node(*seed).is_none());
                (world.head, world.cluster.members().map(|(id, _)| id).chain(unknown_seeds).collect::<BTreeSet<_>>())
            });
            nodes.remove(&this_node);
            let announcement = Announcement { run: self.run, addresses: addresses.clone(), head };
            // Only the leader accepts an announcement, so a leader records its own addresses.
            let mut is_accepted = self.hub.is_leader() && record_addresses(&self.hub, this_node, &addresses).await;
            let ask = |node| request(&self.transport, node, PeerRequest::Announce(announcement.clone()));
            let mut responses: FuturesUnordered<_> = nodes.into_iter().map(ask).collect();
            while let Some(response) = responses.next().await {
                match response {
                    Ok((PeerResponse::Announce(Verdict::Refused(refusal)), _)) => return refusal,
                    Ok((PeerResponse::Announce(Verdict::Accepted { last }), _)) => {
                        // After the barrier, this node has seen every entry that the leader had applied. If it still
                        // has fewer events, it has skipped a batch that the leader applied, so the two logs differ.
                        if head.events < last.0
                            && let Ok(applied) = self.hub.barrier().await
                            && applied < last
                        {
                            return Refusal::CannotApply { node: this_node, last: applied };
                        }
                        is_accepted = true;
                    }
                    // Followers and unreachable nodes decide nothing.
                    _ => {}
                }
            }
            sleep(if is_accepted { INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    /// Tells the other nodes that this one is shutting down, so that they neither rely on it nor report it as a fault.
    pub async fn announce_shutdown(&self) {
        let this_node = self.hub.node();
        self.statuses.mark_stopped(this_node, self.run);
        let nodes: Vec<NodeId> = self.hub.read(|world| world.cluster.members().map(|(id, _)| id).collect());
        // Nodes that have announced their own shutdown are skipped, except for the leader. It may be trying to hand
        // leadership to this node, and has to learn that it should choose another.
        let leader = self.hub.leader().filter(|leader| *leader != this_node);
        let recipients = nodes.into_iter().filter(|node| !self.statuses.is_stopped(*node) || Some(*node) == leader);
        let tell =
            |node| timeout(SHUTDOWN_NOTICE_TIMEOUT, request(&self.transport, node, PeerRequest::Shutdown(self.run)));
        join_all(recipients.map(tell)).await;
    }

    /// Checks another node's announcement.
    pub(super) async fn check_announcement(
        &self,
        node: NodeId,
        Announcement { run, addresses, head }: Announcement,
    ) -> Verdict {
        let hub = &self.hub;
        self.statuses.mark_running(node, run);
        // The announcing process is alive throughout the probe, so if another process answers, both run as the same
        // node.
        let probed = timeout(PROBE_TIMEOUT, request_node_info(&self.transport, hub.clock(), node)).await;
        if matches!(probed, Ok(Ok(reached)) if reached.info.run != run) {
            let address =
                hub.read(|world| world.cluster.node(node).map(|n| n.addresses.rest.clone())).unwrap_or_default();
            warn!(%node, address, clone = addresses.rest, "refused a clone of a running node");
            return Verdict::Refused(Refusal::Cloned { node, address });
        }
        if !hub.is_leader() {
            return Verdict::Undecided;
        }
        // Check every announcement, because Raft compares only terms and indices, which a rolled-back leader reuses.
        match has_batch(hub, head).await {
            Some(true) => {}
            Some(false) => {
                let last = EventIndex(head.events);
                warn!(%node, last = last.0, "refused a node that has events which are not in this leader's log");
                return Verdict::Refused(Refusal::Diverged { node, leader: hub.node(), last });
            }
            None => return Verdict::Undecided,
        }
        let last = hub.read(|world| EventIndex(world.head.events));
        if record_addresses(hub, node, &addresses).await { Verdict::Accepted { last } } else { Verdict::Undecided }
    }
}

/// Returns whether the committed log has a batch that ends at `head`, or `None` without a quorum. If that part of the
/// log is no longer available, it is assumed to match.
async fn has_batch(hub: &Hub, head: Head) -> Option<bool> {
    hub.barrier().await.ok()?;
    let own_head = hub.read(|world| world.head);
    // An empty log always matches. One that is at least as long as this node's must end at the same head.
    if head.events == 0 || head.events >= own_head.events {
        return Some(head.events == 0 || head == own_head);
    }
    let read = hub.log().read_frames(EventIndex(head.events)).next().await;
    Some(read.and_then(Result::ok).is_none_or(|batch| batch.head == head))
}

/// On the leader, records a node's addresses if they have changed. Returns whether the state now has them.
async fn record_addresses(hub: &Hub, node: NodeId, addresses: &Addresses) -> bool {
    if hub.read(|world| world.cluster.node(node).is_some_and(|known| known.addresses == *addresses)) {
        return true;
    }
    let fact = NodeMoved { node, addresses: addresses.clone() };
    let is_recorded = hub.command(Command::Fact(fact.into())).await.is_ok();
    if is_recorded {
        info!(%node, address = addresses.rest, "node has moved to a new address");
    }
    is_recorded
}
