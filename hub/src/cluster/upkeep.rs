//! Regular housekeeping. The leader updates Raft's members, reports lost nodes, and hands over if its disk is full. Every
//! node reports archived segments, takes snapshots, and purges log entries that a majority has archived.

use crate::cluster::voters;
use crate::handle::Hub;
use forge_event::*;
use forge_log::{Log, PeerStatus, Status};
use forge_projections::Command;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, info, warn};

const INTERVAL: Duration = Duration::from_millis(250);
/// After this time without an answer, a node is lost and the grace period of its agents' sessions begins. Units: ms.
const NODE_LOST_MS: u64 = 3_000;
/// A snapshot is taken after this many applied entries.
const SNAPSHOT_ENTRIES: u64 = 50_000;
/// Free space that the next leader must have, well above the limit for accepting writes. Units: bytes.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Pause before a leader with a full disk tries to hand over again.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(1);

pub async fn run(hub: Hub) {
    tokio::join!(keep_house(&hub), leave_full_disk(&hub));
}

/// A leader without disk space hands over to a voter that has some, so that the cluster can still accept writes.
async fn leave_full_disk(hub: &Hub) {
    let mut degraded = hub.log().storage_degraded();
    // An error means that the log was stopped.
    while degraded.wait_for(|degraded| *degraded).await.is_ok() {
        let free = |node| hub.peer_statuses().of(node).and_then(|seen| seen.info.disk_free_bytes);
        if hub.is_leader()
            && let Some(next) = voters::successor(&hub.log().status(), |node| free(node) >= Some(FREE_BYTES_MIN))
        {
            match hub.log().transfer(next).await {
                Ok(()) => warn!(to = %next, "this leader has no disk space to spare: another node takes over"),
                Err(error) => debug!(to = %next, %error, "leadership was not handed over yet"),
            }
        }
        tokio::time::sleep(HAND_OVER_AGAIN).await;
    }
}

async fn keep_house(hub: &Hub) {
    // Events that are applied again after a restart are not counted.
    let mut counted = hub.read(|w| w.head);
    let mut silent = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = hub.log().status();
        measure(hub, &mut counted);
        report_segments(hub, &status).await;
        snapshot_and_purge(hub, &status).await;
        if hub.is_leader() {
            log_silent_nodes(&status, &mut silent);
            report_lost_nodes(hub, &status).await;
            update_members(hub, &status).await;
        } else {
            silent.clear();
        }
    }
}

fn measure(hub: &Hub, counted: &mut Head) {
    let head = hub.read(|w| w.head);
    hub.metrics().batches.inc_by(head.batches - counted.batches);
    hub.metrics().events.inc_by(head.events - counted.events);
    *counted = head;
}

/// Changes Raft's members to match the state, one change per call. [`voters`] chooses who votes.
async fn update_members(hub: &Hub, status: &Status) {
    let log: &Arc<dyn Log> = hub.log();
    let wanted: BTreeMap<NodeId, String> =
        hub.read(|w| w.cluster.members().map(|(id, n)| (id, n.addresses.peers.clone())).collect());
    let members: BTreeSet<NodeId> = wanted.keys().copied().collect();
    if !members.contains(&status.node)
        && let Some(next) = voters::successor(status, |node| members.contains(&node))
    {
        // A removed leader hands over first, so that the cluster needs no election.
        if let Err(error) = log.transfer(next).await {
            debug!(to = %next, %error, "this node is removed, and leadership was not handed over yet");
        }
        return;
    }
    for (node, address) in &wanted {
        if !status.members.iter().any(|m| m.node == *node && m.address == *address) {
            match log.add_learner(*node, address.clone()).await {
                Ok(()) => info!(%node, address, "the log is sent to this node"),
                Err(error) => debug!(%node, %error, "the log is not sent to this node yet"),
            }
            return;
        }
    }
    let now = status.members.iter().filter(|m| m.voter).map(|m| m.node).collect();
    let next = voters::choose(status, &members);
    if !next.is_empty() && (status.changing || next != now) {
        match log.set_voters(next.clone()).await {
            Ok(()) => info!(before = %names(&now), now = %names(&next), "the voters changed"),
            Err(error) => debug!(wanted = %names(&next), %error, "the voters did not change yet"),
        }
        return;
    }
    let gone = status.members.iter().find(|m| !m.voter && !members.contains(&m.node));
    if let Some(gone) = gone {
        match log.remove(gone.node).await {
            Ok(()) => info!(node = %gone.node, "a removed node left the log"),
            Err(error) => debug!(node = %gone.node, %error, "a removed node is still a member of the log"),
        }
    }
}

fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

/// Logs once when a node stops answering, and once when it answers again.
fn log_silent_nodes(status: &Status, silent: &mut BTreeMap<NodeId, (Instant, bool)>) {
    for member in &status.members {
        let (node, address) = (member.node, &member.address);
        let is_silent = is_lost(member, status);
        if is_silent {
            let (since, is_logged) = silent.entry(node).or_insert((Instant::now(), false));
            // A node that never answered may have joined just now.
            let is_late = member.heard_ms.is_some() || since.elapsed().as_millis() > u128::from(NODE_LOST_MS);
            if is_late && !std::mem::replace(is_logged, true) {
                warn!(%node, address, voter = member.voter, "a node does not answer");
            }
        } else if let Some((since, true)) = silent.remove(&node) {
            info!(%node, seconds = since.elapsed().as_secs(), "the node answers again");
        }
    }
    silent.retain(|node, _| status.members.iter().any(|m| m.node == *node));
}

/// Whether a node has been silent for too long, or never answered this leader.
fn is_lost(member: &PeerStatus, status: &Status) -> bool {
    member.node != status.node && member.silent_ms(&status.role).is_some_and(|ms| ms > NODE_LOST_MS)
}

/// Reports lost nodes that still have agent sessions, which starts the sessions' grace period.
async fn report_lost_nodes(hub: &Hub, status: &Status) {
    for member in status.members.iter().filter(|m| is_lost(m, status)) {
        let node = member.node;
        let holds_sessions = hub.read(|w| {
            let first = w.agents.sessions.range_from(&(node, AgentId(0))).next();
            first.is_some_and(|((n, _), ())| *n == node)
        });
        if holds_sessions {
            let fact = NodeLost { node, term: status.role.term };
            if let Err(error) = hub.command_as_leader(Command::Fact(fact.into())).await {
                debug!(%node, ?error, "the loss of a node was not recorded");
            }
        }
    }
}

/// Reports the next segment that this node has archived.
async fn report_segments(hub: &Hub, status: &Status) {
    if status.incomplete {
        return;
    }
    let node = hub.node();
    let Some(upto) = hub.read(|w| w.cluster.nodes.get(&node).filter(|n| !n.removed).map(|n| n.archived_upto)) else {
        return;
    };
    if let Some(segment) = hub.log().segments(upto).first() {
        let fact = SegmentArchived { node, first: segment.first(), last: segment.last(), digest: segment.digest };
        if let Err(error) = hub.command(Command::Fact(fact.into())).await {
            debug!(?error, "a segment was not reported yet");
        }
    }
}

async fn snapshot_and_purge(hub: &Hub, status: &Status) {
    let since = status.applied.unwrap_or(0).saturating_sub(status.snapshot.unwrap_or(0));
    if since >= SNAPSHOT_ENTRIES
        && let Err(error) = hub.log().snapshot().await
    {
        debug!(%error, "no snapshot was taken");
    }
    let voters: Vec<NodeId> = status.members.iter().filter(|m| m.voter).map(|m| m.node).collect();
    let archived = hub.read(|w| w.cluster.archived_by_majority(&voters));
    if let Err(error) = hub.log().purge(archived).await {
        debug!(%error, "the log was not purged");
    }
}
