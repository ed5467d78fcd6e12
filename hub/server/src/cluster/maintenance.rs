//! Periodic cluster maintenance.
//!
//! The leader reconciles Raft membership, and reports lost nodes and storage faults. Every node reports
//! archived segments, takes snapshots, and purges log entries that a quorum has archived.

use super::peers::Peers;
use super::voters;
use crate::handle::{Fitness, Hub};
use crate::telemetry::metrics::Metrics;
use forge_event::{ClusterFormed, EventIndex, Head, NodeId, NodeLost, SegmentArchived};
use forge_log::{Health, Log, PeerStatus, Status};
use forge_projections::Command;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, info, warn};

const INTERVAL: Duration = Duration::from_millis(250);
/// A node that is silent for this long is considered lost, which starts the grace period of its agent sessions.
const NODE_LOST_MS: u64 = 3_000;
/// The cluster stops waiting to copy a removed node's files once that node has been silent for this long.
const LEAVING_NODE_LOST_MS: u64 = 30_000;
/// Number of applied entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 50_000;

/// Retry interval for transferring leadership away from a node that cannot accept writes.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maintains the cluster until the future is dropped. `snapshot_entries` overrides the interval between snapshots.
pub async fn run(peers: Peers, metrics: Arc<Metrics>, snapshot_entries: Option<NonZeroU64>) {
    let snapshot_entries = snapshot_entries.map_or(SNAPSHOT_ENTRIES, NonZeroU64::get);
    tokio::join!(
        maintain(&peers, &metrics, snapshot_entries),
        super::storage_faults::run(&peers),
        super::idle_jobs::run(&peers),
        peers.poll_nodes(),
        peers.poll_reports()
    );
}

/// Transfers leadership to another voter whenever this node is elected. A node runs this while it is starting and
/// cannot accept writes yet.
pub async fn decline_leadership(log: &dyn Log) -> Infallible {
    let mut role = log.role();
    // An error means the log has shut down.
    while role.wait_for(|role| role.leads().is_some()).await.is_ok() {
        if let Some(next) = voters::successor(&log.status(), |_| true) {
            match log.transfer(next).await {
                Ok(()) => info!(to = %next, "this node is still starting; transferring leadership"),
                Err(error) => debug!(to = %next, %error, "leadership transfer failed; will retry"),
            }
        }
        tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
    }
    std::future::pending().await
}

/// Runs the periodic steps of every node and, while this node leads, those of the leader.
async fn maintain(peers: &Peers, metrics: &Metrics, snapshot_entries: u64) {
    let hub = &peers.hub;
    // The metrics count events from the current head onwards, which leaves out those that were replayed at startup.
    let mut counted_head = hub.read(|world| world.head);
    let mut silent_nodes = BTreeMap::new();
    let mut stalled_nodes = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = hub.log().status();
        update_metrics(hub, metrics, &mut counted_head);
        report_segments(hub, &status).await;
        snapshot_and_purge(hub, &status, snapshot_entries).await;
        // Skip this if the leader has taken itself out of service for a hanging disk. It would report the other nodes
        // as silent when the fault is its own.
        if hub.is_leader() && hub.fitness() != Fitness::Withdrawn {
            log_silent_nodes(peers, &status, &mut silent_nodes);
            log_stalled_nodes(&status, &mut stalled_nodes);
            report_lost_nodes(hub, &status).await;
            update_members(peers, &hub.log().status()).await;
            report_formation(hub, &hub.log().status()).await;
        } else {
            silent_nodes.clear();
        }
    }
}

/// Adds the batches and events since `counted` to the counters, and advances `counted` to the head.
fn update_metrics(hub: &Hub, metrics: &Metrics, counted: &mut Head) {
    let (head, incarnation) = hub.read(|world| (world.head, world.cluster.incarnation()));
    metrics.batches.inc_by(head.batches - counted.batches);
    metrics.events.inc_by(events_between(counted.events, head.events, incarnation));
    *counted = head;
}

/// Counts the events after index `counted` up to `last`. Events from before the cluster's latest recovery or restore,
/// at index `incarnation`, are left out, and so are the indices that the recovery skipped.
fn events_between(counted: u64, last: u64, incarnation: EventIndex) -> u64 {
    last.saturating_sub(counted.max(incarnation.0.saturating_sub(1)))
}

/// Reconciles Raft membership with the state, one change per call. [`voters`] decides which nodes vote.
async fn update_members(peers: &Peers, status: &Status) {
    let hub = &peers.hub;
    let log: &Arc<dyn Log> = hub.log();
    // A new leader's state can lag behind Raft's members, so a node that it does not list has not been removed.
    let removed: BTreeSet<NodeId> =
        hub.read(|world| world.cluster.nodes().filter(|(_, node)| node.removed).map(|(id, _)| id).collect());
    if removed.contains(&status.node)
        && let Some(next) = voters::successor(status, |node| !removed.contains(&node))
    {
        // A removed leader transfers leadership first, which avoids an election timeout.
        if let Err(error) = log.transfer(next).await {
            debug!(to = %next, %error, "removed leader failed to transfer leadership; will retry");
        }
        return;
    }

    // Start replicating to a member that Raft does not know, or knows under another address. The members are read after
    // the removals, so that they include every replacement that was admitted first.
    let member_addresses: BTreeMap<NodeId, String> =
        hub.read(|world| world.cluster.members().map(|(id, n)| (id, n.addresses.peers.clone())).collect());
    for (node, address) in &member_addresses {
        if !status.members.iter().any(|m| m.node == *node && m.address == *address) {
            match log.add_learner(*node, address.clone()).await {
                Ok(()) => info!(%node, address, "started replicating to node"),
                Err(error) => debug!(%node, %error, "failed to add learner; will retry"),
            }
            return;
        }
    }

    let current_voters = status.voters();
    let has_files = |node| peers.blob_health(node).is_some_and(|health| health.is_synced());
    let next = voters::choose(status, |node| removed.contains(&node), has_files);
    if status.changing || next != current_voters {
        match log.set_voters(next.clone()).await {
            Ok(()) => info!(before = %names(&current_voters), now = %names(&next), "voters changed"),
            Err(error) => debug!(wanted = %names(&next), %error, "failed to change voters; will retry"),
        }
        return;
    }

    let gone = status.members.iter().find(|m| !m.voter && removed.contains(&m.node) && may_leave(peers, status, m));
    if let Some(gone) = gone {
        match log.remove(gone.node).await {
            Ok(()) => info!(node = %gone.node, "removed node left the Raft group"),
            Err(error) => debug!(node = %gone.node, %error, "failed to remove node from the Raft group; will retry"),
        }
    }
}

/// For a cluster that was founded with a fixed list of nodes, records that it has formed once that many nodes are
/// voters. The cluster accepts no work before that.
async fn report_formation(hub: &Hub, status: &Status) {
    let Some(awaited_count) = hub.read(|world| world.cluster.awaited_voter_count()) else { return };
    let voters = Vec::from_iter(status.voters());
    if !status.changing
        && voters.len() >= awaited_count as usize
        && let Err(error) = hub.command_as_leader(Command::Fact(ClusterFormed { voters }.into())).await
    {
        debug!(?error, "failed to record that the cluster has formed; will retry");
    }
}

/// Returns whether a removed node may leave the Raft group: either a majority of the voters have copied its files, or
/// it has been silent for too long to hand them over.
fn may_leave(peers: &Peers, status: &Status, leaving: &PeerStatus) -> bool {
    let voters = || status.members.iter().filter(|member| member.voter);
    let voters_with_its_files = voters()
        .filter_map(|voter| peers.blob_health(voter.node))
        .filter(|health| health.is_complete(status) && health.verified_for.contains(&leaving.node));
    // A node that has just started may not have checked its files yet. It must stay until it has, because that check
    // moves its files to the object store, if there is one.
    let is_starting = status.health(leaving) == Health::Healthy
        && peers.blob_health(leaving.node).is_some_and(|health| health.voters.is_none() && health.error.is_none());
    let is_handed_over = voters_with_its_files.count() > voters().count() / 2;
    let is_lost = leaving.silent_ms(&status.role).is_some_and(|ms| ms > LEAVING_NODE_LOST_MS);
    (is_handed_over && !is_starting) || is_lost
}

fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

/// Logs once when a node stops storing entries although it responds, and once when it recovers.
fn log_stalled_nodes(status: &Status, stalled: &mut BTreeSet<NodeId>) {
    for member in &status.members {
        let node = member.node;
        match status.health(member) {
            Health::Stalled if member.stalled_ms > NODE_LOST_MS && stalled.insert(node) => {
                warn!(%node, lag = member.lag, "node responds but is not storing log entries; check its disk and logs");
            }
            Health::Healthy if stalled.remove(&node) => info!(%node, "node is storing log entries again"),
            _ => {}
        }
    }
}

/// Logs once when a node stops responding without having announced a shutdown, and once when it recovers. For each
/// node, `silent` holds when its silence began and whether that has been logged.
fn log_silent_nodes(peers: &Peers, status: &Status, silent: &mut BTreeMap<NodeId, (Instant, bool)>) {
    for member in &status.members {
        let node = member.node;
        let address = &member.address;
        let is_silent = is_lost(member, status);
        if peers.statuses().is_stopped(node) {
            // Once a stopped node is started again, it gets as much time to respond as a new node.
            silent.insert(node, (Instant::now(), false));
        } else if is_silent {
            let has_just_fallen_silent = member.heard_ms.is_some() && !silent.contains_key(&node);
            let (since, is_logged) = silent.entry(node).or_insert((Instant::now(), false));
            // Warn at once about a node that was responding until now. Any other may have only just joined or
            // restarted, so it first gets `NODE_LOST_MS` to respond.
            let is_late = has_just_fallen_silent || since.elapsed().as_millis() > u128::from(NODE_LOST_MS);
            if is_late && !*is_logged {
                *is_logged = true;
                warn!(%node, address, voter = member.voter, "node is unreachable");
            }
        } else if let Some((since, was_logged)) = silent.remove(&node)
            && was_logged
        {
            info!(%node, seconds = since.elapsed().as_secs(), "node is reachable again");
        }
    }
    silent.retain(|node, _| status.members.iter().any(|m| m.node == *node));
}

/// Returns whether a member has been silent for longer than [`NODE_LOST_MS`].
fn is_lost(member: &PeerStatus, status: &Status) -> bool {
    member.node != status.node && member.silent_ms(&status.role).is_some_and(|ms| ms > NODE_LOST_MS)
}

/// Reports lost nodes that still have agent sessions, which starts the sessions' grace period.
async fn report_lost_nodes(hub: &Hub, status: &Status) {
    for member in status.members.iter().filter(|m| is_lost(m, status)) {
        let node = member.node;
        let holds_sessions = hub.read(|world| world.agents.connected_to(node).next().is_some());
        if holds_sessions {
            let fact = NodeLost { node, term: status.role.term };
            if let Err(error) = hub.command_as_leader(Command::Fact(fact.into())).await {
                debug!(%node, ?error, "failed to record lost node");
            }
        }
    }
}

/// Records in the log that this node has archived its next log segment, if there is one that it has not reported yet.
async fn report_segments(hub: &Hub, status: &Status) {
    if status.incomplete {
        return;
    }
    let node = hub.node();
    let Some(reported_upto) =
        hub.read(|world| world.cluster.node(node).filter(|n| !n.removed).map(|n| n.archived_upto))
    else {
        return;
    };
    if let Some(segment) = hub.log().segments(reported_upto).first() {
        let fact = SegmentArchived { node, first: segment.first(), last: segment.last(), digest: segment.digest };
        if let Err(error) = hub.command(Command::Fact(fact.into())).await {
            debug!(?error, "failed to report archived segment; will retry");
        }
    }
}

/// Takes a snapshot if one is due, and purges the entries that most voters have archived.
async fn snapshot_and_purge(hub: &Hub, status: &Status, snapshot_entries: u64) {
    let entries_since_snapshot = status.applied.unwrap_or(0).saturating_sub(status.snapshot.unwrap_or(0));
    if entries_since_snapshot >= snapshot_entries
        && let Err(error) = hub.log().snapshot().await
    {
        debug!(%error, "failed to take snapshot");
    }
    let voters: Vec<NodeId> = status.members.iter().filter(|m| m.voter).map(|m| m.node).collect();
    let archived = hub.read(|world| world.cluster.archived_by_majority(&voters));
    if let Err(error) = hub.log().purge(archived).await {
        debug!(%error, "failed to purge log");
    }
}
