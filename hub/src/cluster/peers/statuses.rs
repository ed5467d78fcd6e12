//! The status of the other nodes, requested every second and kept for immediate use.

use super::request::{MemberStatus, NodeStatus, PeerRequest, PeerResponse, request, request_node_info};
use crate::handle::Hub;
use forge_event::NodeId;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

const ASK_EVERY: Duration = Duration::from_secs(1);
/// Time for a node to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Older statuses are ignored.
const STATUS_AGE_MAX: Duration = Duration::from_secs(5);
/// How often this node checks that a leader with a majority exists.
const LEADER_EVERY: Duration = Duration::from_millis(500);
/// Without a confirmation for this long, the leader is considered lost.
const LEADER_AGE_MAX: Duration = Duration::from_secs(3);
/// An election takes less than this.
const LEADER_WAIT: Duration = Duration::from_secs(2);

/// The latest known status of the other nodes and of the leader.
#[derive(Debug, Default)]
pub struct PeerStatuses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    since: Option<Instant>,
    nodes: BTreeMap<NodeId, NodeStatus>,
    /// The members as the leader reported them, and when.
    members: Option<(Instant, Vec<MemberStatus>)>,
    /// When a leader with a majority last confirmed a read.
    leader: Option<Instant>,
}

impl PeerStatuses {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The status of a node, if it is recent.
    pub fn of(&self, node: NodeId) -> Option<NodeStatus> {
        let seen = self.state().nodes.get(&node).cloned();
        seen.filter(|seen| seen.received_at.elapsed() <= STATUS_AGE_MAX)
    }

    /// Whether this node has run long enough to hear from every running node.
    pub fn had_time_to_poll(&self) -> bool {
        self.state().since.is_some_and(|since| since.elapsed() > STATUS_AGE_MAX)
    }

    /// The members as the leader reported them, if that is recent.
    pub fn members(&self) -> Option<Vec<MemberStatus>> {
        let members = self.state().members.clone();
        members.filter(|(at, _)| at.elapsed() <= STATUS_AGE_MAX).map(|(_, members)| members)
    }

    /// Whether a leader with a majority answered recently.
    pub fn leader_answers(&self) -> bool {
        self.state().leader.is_some_and(|at| at.elapsed() <= LEADER_AGE_MAX)
    }

    /// Whether no leader was found although there was time to find one.
    pub fn is_leader_lost(&self) -> bool {
        self.had_time_to_poll() && !self.leader_answers()
    }

    /// Notes that a leader with a majority just confirmed a read.
    pub fn leader_confirmed(&self) {
        self.state().leader = Some(Instant::now());
    }

    fn update(&self, statuses: Vec<(NodeId, NodeStatus)>, nodes: &[NodeId]) {
        let mut state = self.state();
        state.nodes.retain(|node, _| nodes.contains(node));
        state.nodes.extend(statuses);
    }
}

/// Polls the other nodes.
pub async fn run(hub: Hub) {
    hub.peer_statuses().state().since = Some(Instant::now());
    tokio::join!(poll_nodes(&hub), poll_members(&hub), poll_leader(&hub));
}

async fn poll_nodes(hub: &Hub) {
    loop {
        let nodes: Vec<NodeId> = hub.read(|w| w.cluster.members().map(|(node, _)| node).collect());
        let others = nodes.iter().filter(|node| **node != hub.node());
        let requests = others.map(async |node| {
            let status = timeout(ANSWER_WAIT, request_node_info(hub.transport(), hub.clock(), *node)).await;
            Some((*node, status.ok()?.ok()?))
        });
        let statuses = join_all(requests).await.into_iter().flatten().collect();
        hub.peer_statuses().update(statuses, &nodes);
        sleep(ASK_EVERY).await;
    }
}

async fn poll_members(hub: &Hub) {
    loop {
        if let Some(leader) = hub.leader().filter(|leader| *leader != hub.node())
            && let Ok(Ok((PeerResponse::Members(Some(members)), _))) =
                timeout(ANSWER_WAIT, request(hub.transport(), leader, PeerRequest::Members)).await
        {
            hub.peer_statuses().state().members = Some((Instant::now(), members));
        }
        sleep(ASK_EVERY).await;
    }
}

/// Raft's own view is not enough: a follower remembers its last leader, and an isolated leader believes that it still
/// leads, until another is elected.
async fn poll_leader(hub: &Hub) {
    let (mut led_by, mut lost_at): (Option<NodeId>, Option<Instant>) = (None, None);
    loop {
        if hub.barrier_within(LEADER_WAIT).await.is_ok() {
            let leader = hub.leader();
            if let Some(since) = lost_at.take() {
                info!(leader = %name(leader), seconds = since.elapsed().as_secs(), "the cluster has a leader again");
            } else if leader != led_by && leader != Some(hub.node()) {
                info!(leader = %name(leader), term = hub.term(), "the cluster has a leader");
            }
            led_by = leader;
        } else if lost_at.is_none() && hub.peer_statuses().had_time_to_poll() {
            lost_at = Some(Instant::now());
            warn!(
                last = %name(led_by),
                "no leader has a majority: writes wait; bring the missing nodes back, or see `forge hub recover --help`"
            );
        }
        sleep(LEADER_EVERY).await;
    }
}

fn name(node: Option<NodeId>) -> String {
    node.map_or_else(|| "none".into(), |node| node.to_string())
}
