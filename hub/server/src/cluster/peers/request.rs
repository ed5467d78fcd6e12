//! Unary RPCs between nodes: one request and one response per link.

use super::{Announcement, Peers, REQUEST, RunId, Verdict};
use crate::clock::Clock;
use crate::cluster::decode_frame;
use crate::cluster::topology::Report;
use crate::handle::BlobHealth;
use bytes::Bytes;
use forge_api::running::AttemptProgress;
use forge_event::{AgentId, LeaseId, NodeId, Timestamp};
use forge_log::{Health, MembershipError};
use forge_network::{Link, LinkKind, Transport};
use forge_protocol::TaskSample;
use forge_protocol::log::{LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for a round trip.
pub const RESPONSE_TIMEOUT: Duration = forge_network::round_trips(2);
/// Timeout for an announcement. It is longer because the receiver contacts the sender and may read or write the log.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request from one node to another.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum PeerRequest {
    /// Asks for the node's version, condition and wall-clock time.
    NodeInfo,
    /// Asks the leader to transfer leadership to `to`.
    Transfer { to: NodeId },
    /// Asks the leader for its view of the members.
    Members,
    /// Asks for what the node knows about the progress of running shards.
    Progress,
    /// Announces the sender's process and addresses, and asks whether that process may run as this member of the
    /// cluster.
    Announce(Announcement),
    /// Says that the sender is shutting down.
    Shutdown(RunId),
    /// Asks for the output of a task whose agent is connected to the node.
    Log(AgentId, LogRequest),
    /// Asks for a page of the resource usage of running tasks, as reported by the node's own agents.
    Samples { after: Option<LeaseId> },
    /// Has the receiving node ask these agents to stop a group's idle Python worker processes.
    RetireWorkers(Vec<AgentId>, WorkerGroup),
    /// Asks for the node's report on its own health, and for the reports that it has received from other nodes.
    Reports,
}

/// The response to the [`PeerRequest`] variant of the same name.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum PeerResponse {
    NodeInfo(NodeInfo),
    Transfer(Result<(), TransferError>),
    /// `None` if the node is not the leader.
    Members(Option<Vec<MemberStatus>>),
    Progress(Vec<(LeaseId, AttemptProgress)>, std::collections::BTreeMap<forge_event::JobId, forge_api::job::Fetching>),
    Announce(Verdict),
    Shutdown,
    /// `None` if the agent is not connected or did not answer.
    Log(Option<LogPart>),
    Samples(Vec<TaskSample>),
    /// Whether all of the agents have confirmed that the workers have exited.
    RetireWorkers(bool),
    Reports(Vec<Report>),
}

/// The leader's view of a member. Only the leader exchanges heartbeats with every member.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct MemberStatus {
    pub node: NodeId,
    /// Time since its last heartbeat response, or `None` if it has never responded to this leader.
    pub heard_ms: Option<u64>,
    pub health: Health,
    /// Index of the last log entry known to be on its disk.
    pub matched: Option<u64>,
    /// Replication lag, in log entries.
    pub lag: Option<u64>,
}

/// A node's report on its own version, condition and time.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeInfo {
    pub run: RunId,
    /// Whether the node's disk was rolled back to an earlier state, and the node has not caught up yet.
    pub is_repairing: bool,
    /// Whether its disk is too full to store entries.
    pub is_storage_degraded: bool,
    /// Whether the node is the leader, and rejects all writes because it has hit a bug in the rules that derive
    /// decisions from the state.
    pub is_halted: bool,
    pub blobs: BlobHealth,
    /// A description of the damage to the node's `jobs.redb`, if there is any.
    pub damaged_records: Option<String>,
    /// Version of the binary.
    pub version: String,
    /// Free space on the log's disk, or `None` if the node has no disk.
    pub disk_free_bytes: Option<u64>,
    /// The node's wall-clock time when it responded.
    pub wall: Timestamp,
    /// The open jobs whose clients have just sent the node a keepalive.
    pub kept_alive: Vec<forge_event::JobId>,
    /// The node's round-trip time to each of the other nodes.
    pub round_trips: std::collections::BTreeMap<NodeId, Duration>,
    /// The nodes with which a transfer over TCP has recently stalled.
    pub stalled_peers: Vec<NodeId>,
}

/// A peer's [`NodeInfo`], with timing measured by this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    pub info: NodeInfo,
    pub rtt: Duration,
    /// How far the peer's clock is ahead of this node's, compensated for half the round-trip time.
    pub clock_ahead_ms: i64,
    pub received_at: Instant,
}

/// A leadership transfer failed or its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum TransferError {
    /// No leader was found.
    NoLeader,
    /// The target is not a voter.
    NotAVoter,
    /// The target is lost or stalled.
    NotReplicating,
    /// Raft rejected the transfer.
    Rejected { reason: String },
    /// The leader received the request, but the outcome is unknown.
    Unknown,
    /// A membership change is in progress.
    Busy,
}

impl From<MembershipError> for TransferError {
    fn from(error: MembershipError) -> TransferError {
        match error {
            MembershipError::NotLeader { .. } => TransferError::NoLeader,
            MembershipError::UnknownNode { .. } => TransferError::NotAVoter,
            MembershipError::Busy => TransferError::Busy,
            MembershipError::Deadline | MembershipError::Stopped => TransferError::Unknown,
            other => TransferError::Rejected { reason: other.to_string() },
        }
    }
}

/// Sends a request to another node and returns the response and the round-trip time.
///
/// # Errors
/// [`NoResponse`] if the node is unreachable or the request times out.
pub async fn request(
    transport: &Arc<dyn Transport>,
    to: NodeId,
    request: PeerRequest,
) -> Result<(PeerResponse, Duration), NoResponse> {
    let opened = tokio::time::timeout(RESPONSE_TIMEOUT, transport.open(to, LinkKind::Forward)).await;
    let Ok(Ok(link)) = opened else { return Err(NoResponse { may_have_arrived: false }) };
    let since = Instant::now();
    let timeout = match request {
        PeerRequest::Announce(_) => ANNOUNCE_TIMEOUT,
        PeerRequest::Log(..) => super::agents::REMOTE_LOG_TIMEOUT,
        PeerRequest::RetireWorkers(..) => super::agents::REMOTE_RETIRE_TIMEOUT,
        _ => RESPONSE_TIMEOUT,
    };
    match tokio::time::timeout(timeout, exchange(link, request)).await {
        Ok(Ok(reply)) => Ok((reply, since.elapsed())),
        _ => Err(NoResponse { may_have_arrived: true }),
    }
}

/// A node did not respond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoResponse {
    /// Whether the node may have received the request.
    pub may_have_arrived: bool,
}

/// Sends one request on a new link and reads its response.
async fn exchange(mut link: Link, request: PeerRequest) -> io::Result<PeerResponse> {
    link.send(Bytes::from_static(REQUEST)).await?;
    link.send(Bytes::from(postcard::to_vec(&request).map_err(io::Error::other)?)).await?;
    let frame = link.recv().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    decode_frame(&frame)
}

/// Fetches a node's [`NodeInfo`].
///
/// # Errors
/// [`NoResponse`] if the node is unreachable or the request times out.
pub async fn request_node_info(
    transport: &Arc<dyn Transport>,
    clock: &Clock,
    node: NodeId,
) -> Result<NodeStatus, NoResponse> {
    let sent_at = clock.uncorrected();
    let (reply, rtt) = request(transport, node, PeerRequest::NodeInfo).await?;
    let PeerResponse::NodeInfo(info) = reply else { return Err(NoResponse { may_have_arrived: true }) };
    // Assume that the peer read its clock halfway through the round trip.
    let own_time_ms = sent_at.0.saturating_add(rtt.as_millis() as u64 / 2);
    let clock_ahead_ms = i64::try_from(info.wall.0).unwrap_or(i64::MAX).saturating_sub_unsigned(own_time_ms);
    Ok(NodeStatus { info, rtt, clock_ahead_ms, received_at: Instant::now() })
}

/// Handles the request on a link.
pub(super) async fn serve(peers: &Peers, from: NodeId, mut link: Link) {
    let Ok(Ok(Some(frame))) = tokio::time::timeout(RESPONSE_TIMEOUT, link.recv()).await else { return };
    let reply = match postcard::from_bytes(&frame) {
        Ok(PeerRequest::NodeInfo) => PeerResponse::NodeInfo(peers.node_info()),
        Ok(PeerRequest::Transfer { to }) => PeerResponse::Transfer(peers.transfer_as_leader(to).await),
        Ok(PeerRequest::Members) => PeerResponse::Members(peers.member_statuses_as_leader()),
        Ok(PeerRequest::Progress) => {
            let progress = peers.hub.progress();
            PeerResponse::Progress(progress.reports(), progress.fetching_from(peers.hub.node()))
        }
        Ok(PeerRequest::Samples { after }) => PeerResponse::Samples(peers.hub.progress().samples().page(after)),
        Ok(PeerRequest::Announce(announcement)) => {
            PeerResponse::Announce(peers.check_announcement(from, announcement).await)
        }
        Ok(PeerRequest::Shutdown(run)) => {
            tracing::info!(node = %from, "node is shutting down");
            peers.statuses.mark_stopped(from, run);
            PeerResponse::Shutdown
        }
        Ok(PeerRequest::Log(agent, wanted)) => PeerResponse::Log(peers.agents.read_log(agent, wanted).await),
        Ok(PeerRequest::RetireWorkers(agents, group)) => {
            PeerResponse::RetireWorkers(peers.agents.retire_workers(agents, group).await)
        }
        Ok(PeerRequest::Reports) => PeerResponse::Reports(peers.topology().reports().cloned().collect()),
        Err(_) => return,
    };
    if let Ok(frame) = postcard::to_vec(&reply) {
        let sending = async {
            link.send(Bytes::from(frame)).await?;
            // Wait for the peer to close the link, which it does once it has read the response.
            link.recv().await.map(drop)
        };
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, sending).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_distinct_from_rejection() {
        let node = NodeId(2);
        assert_eq!(TransferError::from(MembershipError::NotLeader { leader: None }), TransferError::NoLeader);
        assert_eq!(TransferError::from(MembershipError::UnknownNode { node }), TransferError::NotAVoter);
        assert_eq!(TransferError::from(MembershipError::Deadline), TransferError::Unknown);
    }
}
