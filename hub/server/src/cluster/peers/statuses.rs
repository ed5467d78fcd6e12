//! Polls the other nodes once per second for their status and for the progress of running shards.

use super::request::{
    MemberStatus, NodeStatus, PeerRequest, PeerResponse, RESPONSE_TIMEOUT, request, request_node_info,
};
use super::{Peers, RunId};
use crate::handle::{SAMPLE_PAGE_MAX, SampleSource};
use forge_event::{JobId, NodeId};
use forge_projections::World;
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Cached statuses expire after this long.
const STATUS_AGE_MAX: Duration = Duration::from_secs(5);
/// How often to check that there is a leader with a quorum.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for checking that the leader has a quorum. Long enough for an election to complete.
const LEADER_PROBE_TIMEOUT: Duration = forge_network::round_trips(4);

/// The last known status of the other nodes.
#[derive(Debug, Default)]
pub struct PeerStatuses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    since: Option<Instant>,
    nodes: BTreeMap<NodeId, NodeStatus>,
    leader_view: Option<LeaderView>,
    /// Processes that have announced their shutdown, including this one.
    stopped: BTreeMap<NodeId, RunId>,
    /// When the clients of open jobs last sent this node a keepalive.
    keepalives: BTreeMap<JobId, Instant>,
}

/// The health of the cluster's members as a leader last reported it, and when that report arrived.
#[derive(Debug)]
struct LeaderView {
    leader: NodeId,
    received_at: Instant,
    members: Vec<MemberStatus>,
}

impl PeerStatuses {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a node's status unless it has expired.
    pub fn of(&self, node: NodeId) -> Option<NodeStatus> {
        let seen = self.state().nodes.get(&node).cloned();
        seen.filter(|seen| seen.received_at.elapsed() <= STATUS_AGE_MAX)
    }

    /// Returns the round-trip time to each node that has responded recently.
    pub(super) fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let is_recent = |(_, seen): &(_, &NodeStatus)| seen.received_at.elapsed() <= STATUS_AGE_MAX;
        self.state().nodes.iter().filter(is_recent).map(|(node, seen)| (*node, seen.rtt)).collect()
    }

    /// Returns whether polling has been running long enough to have reached every live node.
    pub fn had_time_to_poll(&self) -> bool {
        self.state().since.is_some_and(|since| since.elapsed() > STATUS_AGE_MAX)
    }

    /// Returns `leader`'s view of the members, or `None` if the cached view has expired or came from another leader. A
    /// former leader's view would mislead: that node may have lost its leadership because it could not reach the
    /// others, and would report them as lost.
    pub fn members_seen_by(&self, leader: NodeId) -> Option<Vec<MemberStatus>> {
        let state = self.state();
        let view = state.leader_view.as_ref()?;
        let is_current = view.leader == leader && view.received_at.elapsed() <= STATUS_AGE_MAX;
        is_current.then(|| view.members.clone())
    }

    /// Returns whether a node has announced its shutdown and not been started again.
    pub fn is_stopped(&self, node: NodeId) -> bool {
        self.state().stopped.contains_key(&node)
    }

    /// Records a keepalive from the client of a job to which tasks can still be added. The leader learns of it when it
    /// next polls this node.
    pub fn keep_alive(&self, job: JobId) {
        self.state().keepalives.insert(job, Instant::now());
    }

    /// Returns the jobs with a recent keepalive, and forgets the others.
    pub(super) fn kept_alive(&self) -> Vec<JobId> {
        let mut state = self.state();
        state.keepalives.retain(|_, at| at.elapsed() <= 3 * POLL_INTERVAL);
        state.keepalives.keys().copied().collect()
    }

    pub(super) fn mark_stopped(&self, node: NodeId, run: RunId) {
        self.state().stopped.insert(node, run);
    }

    /// Records that a node is running again after it announced its shutdown. Does nothing if `run` is the same process
    /// that announced the shutdown.
    pub(super) fn mark_running(&self, node: NodeId, run: RunId) {
        self.state().stopped.retain(|stopped_node, stopped_run| *stopped_node != node || *stopped_run == run);
    }
}

impl Peers {
    /// Polls the status of the other nodes. Never returns.
    pub async fn poll_nodes(&self) {
        loop {
            self.refresh().await;

            // Correct this node's clock from the voters' reports.
            let status = self.hub.log().status();
            let voters = status.members.iter().filter(|member| member.voter);
            let ahead_ms = voters.filter_map(|voter| Some(self.statuses.of(voter.node)?.clock_ahead_ms));
            self.hub.clock().follow_majority(ahead_ms.collect());

            // Poll faster while this node is alone or any member has yet to confirm its files, because a promotion or a
            // removal may be waiting for that.
            let is_complete = |node| self.blob_health(node).is_some_and(|health| health.is_complete(&status));
            let is_steady = status.members.len() > 1 && status.members.iter().all(|member| is_complete(member.node));
            sleep(if is_steady { POLL_INTERVAL } else { POLL_INTERVAL / 5 }).await;
        }
    }

    /// Returns the other nodes that the state or Raft lists as members.
    pub(super) fn other_nodes(&self) -> BTreeSet<NodeId> {
        let hub = &self.hub;
        let mut nodes: BTreeSet<NodeId> = hub.read(|world| world.cluster.members().map(|(node, _)| node).collect());
        nodes.extend(hub.log().status().members.iter().map(|member| member.node));
        nodes.remove(&hub.node());
        nodes
    }

    /// Asks the other nodes for their status now, and records each response as it arrives.
    pub async fn refresh(&self) {
        let Peers { hub, transport, statuses, .. } = self;
        let nodes = self.other_nodes();
        statuses.state().nodes.retain(|node, _| nodes.contains(node));
        let requests = nodes.into_iter().map(async |node| {
            if let Ok(Ok(status)) = timeout(RESPONSE_TIMEOUT, request_node_info(transport, hub.clock(), node)).await {
                statuses.state().nodes.insert(node, status);
            }
        });
        join_all(requests).await;
    }

    /// Keeps polling the leader for its health and its view of the members, and the other nodes for the progress and
    /// resource usage of running shards. Never returns.
    pub async fn poll(self) {
        self.statuses.state().since = Some(Instant::now());
        tokio::join!(poll_members(&self), poll_progress(&self), poll_samples(&self), poll_leader(&self));
    }
}

/// Keeps a follower's copy of the leader's view of the members up to date.
async fn poll_members(Peers { hub, transport, statuses, .. }: &Peers) {
    loop {
        if let Some(leader) = hub.leader().filter(|leader| *leader != hub.node())
            && let Ok(Ok((PeerResponse::Members(Some(members)), _))) =
                timeout(RESPONSE_TIMEOUT, request(transport, leader, PeerRequest::Members)).await
        {
            statuses.state().leader_view = Some(LeaderView { leader, received_at: Instant::now(), members });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Copies the progress that agents have reported to other nodes, and forgets that of attempts that have ended.
async fn poll_progress(Peers { hub, transport, .. }: &Peers) {
    loop {
        sleep(POLL_INTERVAL).await;
        let others: Vec<NodeId> = hub.read(|world| {
            hub.progress().prune(world);
            if !has_leases(world) {
                return Vec::new();
            }
            world.cluster.members().map(|(node, _)| node).filter(|node| *node != hub.node()).collect()
        });
        let requests = others.iter().map(async |node| {
            let response = timeout(RESPONSE_TIMEOUT, request(transport, *node, PeerRequest::Progress)).await;
            if let Ok(Ok((PeerResponse::Progress(reports, fetching), _))) = response {
                hub.progress().set_fetching(*node, fetching);
                hub.progress().merge(reports);
            }
        });
        join_all(requests).await;
    }
}

/// Copies the resource usage of tasks that run on the agents of other nodes, as often as agents report it.
async fn poll_samples(peers: &Peers) {
    let hub = &peers.hub;
    loop {
        sleep(Duration::from_millis(PROGRESS_INTERVAL_MS)).await;
        hub.progress().samples().prune(Instant::now());
        let others: Vec<NodeId> = hub.read(|world| {
            let nodes = world.cluster.members().map(|(node, _)| node);
            nodes.filter(|node| *node != hub.node() && world.scheduler.attempts().is_any_observed()).collect()
        });
        join_all(others.into_iter().map(|node| copy_samples(peers, node))).await;
    }
}

/// Fetches the CPU and memory measurements of the tasks that run on a node's agents, page by page.
async fn copy_samples(Peers { hub, transport, .. }: &Peers, node: NodeId) {
    let mut after = None;
    loop {
        let response = timeout(RESPONSE_TIMEOUT, request(transport, node, PeerRequest::Samples { after })).await;
        let Ok(Ok((PeerResponse::Samples(page), _))) = response else { return };
        // Only a full page can be followed by another.
        after = page.get(SAMPLE_PAGE_MAX - 1).map(|last| last.lease);
        hub.progress().merge_samples(page, SampleSource::Peer);
        if after.is_none() {
            return;
        }
    }
}

fn has_leases(world: &World) -> bool {
    world.scheduler.leases().iter().next().is_some()
}

/// Keeps checking that the cluster has a leader with a quorum, by requesting read barriers, and logs any change. Raft's
/// own state is not enough: a follower remembers its last leader, and a partitioned leader believes that it is still in
/// charge.
async fn poll_leader(peers: &Peers) {
    let Peers { hub, statuses, .. } = peers;
    hub.leader_health().start_monitoring();
    let mut last_leader: Option<NodeId> = None;
    let mut lost_at: Option<Instant> = None;
    loop {
        if hub.barrier_within(LEADER_PROBE_TIMEOUT).await.is_ok() {
            let leader = hub.leader();
            if let Some(since) = lost_at.take() {
                info!(leader = %name(leader), seconds = since.elapsed().as_secs(), "cluster leadership restored");
            } else if leader != last_leader && leader != Some(hub.node()) {
                info!(leader = %name(leader), term = hub.term(), "new leader elected");
            }
            last_leader = leader;
        } else if lost_at.is_none()
            && statuses.had_time_to_poll()
            && !statuses.is_stopped(hub.node())
            && hub.log().superseded_by().is_none()
        {
            // Warn once per outage, but not while this node is starting, stopping or superseded.
            lost_at = Some(Instant::now());
            match peers.topology().leader().filter(|leader| *leader != hub.node()) {
                Some(leader) => {
                    warn!(%leader, "this node cannot follow the leader, but others can; check its connection to the \
                        leader")
                }
                None => warn!(
                    last = %name(last_leader),
                    "no leader with a quorum, writes are blocked; check that most nodes are running and can reach each other"
                ),
            }
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
}

fn name(node: Option<NodeId>) -> String {
    node.map_or_else(|| "none".into(), |node| node.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_of_a_former_leader_is_not_used() {
        let statuses = PeerStatuses::default();
        let view = LeaderView { leader: NodeId(1), received_at: Instant::now(), members: Vec::new() };
        statuses.state().leader_view = Some(view);
        assert!(statuses.members_seen_by(NodeId(1)).is_some());
        assert!(statuses.members_seen_by(NodeId(2)).is_none());
    }
}
