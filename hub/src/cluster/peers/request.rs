//! Short requests between nodes: one request and one response per link.

use super::REQUEST;
use crate::clock::Clock;
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::{NodeId, Timestamp};
use forge_log::MembershipError;
use forge_network::{Link, LinkKind, Transport};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for a request and its response.
pub const RESPONSE_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum PeerRequest {
    /// The node's version, disk space and clock.
    NodeInfo,
    /// Hand leadership to this node.
    Transfer { to: NodeId },
    /// The members of the cluster as the leader sees them.
    Members,
}

/// The response to each [`PeerRequest`], in the same order.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum PeerResponse {
    NodeInfo(NodeInfo),
    Transfer(Result<(), TransferError>),
    /// `None` if the node is not the leader.
    Members(Option<Vec<MemberStatus>>),
}

/// A member as the leader sees it. Only the leader hears from all members.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct MemberStatus {
    pub node: NodeId,
    /// It is able to vote, but is kept in reserve ([`crate::cluster::voters`]).
    pub in_reserve: bool,
    /// Milliseconds since its last answer to a heartbeat; `None` if it never answered this leader.
    pub heard_ms: Option<u64>,
    /// Milliseconds since it last answered, or since the term began if it never did.
    pub silent_ms: u64,
    /// The last log entry known to be on its disk.
    pub matched: Option<u64>,
    /// Entries that it is behind.
    pub lag: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeInfo {
    /// Version of the program.
    pub version: String,
    /// Free space on the disk of its log; `None` without a disk. Units: bytes.
    pub disk_free_bytes: Option<u64>,
    /// Its clock when it answered.
    pub wall: Timestamp,
}

/// A node's response and when it came.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    pub info: NodeInfo,
    pub rtt: Duration,
    /// How far its clock is ahead of this node's, corrected by half the round trip. Units: ms.
    pub clock_ahead_ms: i64,
    pub received_at: Instant,
}

/// Leadership was not handed over, or the outcome is unknown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum TransferError {
    /// No leader was found.
    NoLeader,
    /// The node does not vote.
    NotAVoter,
    /// The leader's log refused.
    Refused { why: String },
    /// The leader received the request, but the outcome is unknown.
    Unknown,
    /// The members of the cluster are being changed.
    Busy,
}

impl From<MembershipError> for TransferError {
    fn from(error: MembershipError) -> TransferError {
        match error {
            MembershipError::NotLeader { .. } => TransferError::NoLeader,
            MembershipError::UnknownNode { .. } => TransferError::NotAVoter,
            MembershipError::Busy => TransferError::Busy,
            MembershipError::Deadline | MembershipError::Stopped => TransferError::Unknown,
            other => TransferError::Refused { why: other.to_string() },
        }
    }
}

/// Sends a request to another node; gives the response and the round-trip time.
///
/// # Errors
/// [`NoAnswer`] if no response came in time.
pub async fn request(
    transport: &Arc<dyn Transport>,
    to: NodeId,
    request: PeerRequest,
) -> Result<(PeerResponse, Duration), NoAnswer> {
    let opened = tokio::time::timeout(RESPONSE_WAIT, transport.open(to, LinkKind::Forward)).await;
    let Ok(Ok(link)) = opened else { return Err(NoAnswer { may_have_arrived: false }) };
    let since = Instant::now();
    match tokio::time::timeout(RESPONSE_WAIT, exchange(link, request)).await {
        Ok(Ok(reply)) => Ok((reply, since.elapsed())),
        _ => Err(NoAnswer { may_have_arrived: true }),
    }
}

/// A node did not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoAnswer {
    /// The node may have received the request.
    pub may_have_arrived: bool,
}

async fn exchange(mut link: Link, request: PeerRequest) -> io::Result<PeerResponse> {
    let bad = |e: postcard::Error| io::Error::new(io::ErrorKind::InvalidData, e);
    link.send(Bytes::from_static(REQUEST)).await?;
    link.send(Bytes::from(postcard::to_stdvec(&request).map_err(bad)?)).await?;
    let frame = link.recv().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    postcard::from_bytes(&frame).map_err(bad)
}

/// Asks a node for its [`NodeInfo`].
///
/// # Errors
/// [`NoAnswer`] if no response came in time.
pub async fn request_node_info(
    transport: &Arc<dyn Transport>,
    clock: &Clock,
    node: NodeId,
) -> Result<NodeStatus, NoAnswer> {
    let sent = clock.now();
    let (reply, rtt) = request(transport, node, PeerRequest::NodeInfo).await?;
    let PeerResponse::NodeInfo(info) = reply else { return Err(NoAnswer { may_have_arrived: true }) };
    let here = sent.0.saturating_add(rtt.as_millis() as u64 / 2);
    let clock_ahead_ms = i64::try_from(info.wall.0).unwrap_or(i64::MAX).saturating_sub_unsigned(here);
    Ok(NodeStatus { info, rtt, clock_ahead_ms, received_at: Instant::now() })
}

/// Answers the request on a link.
pub(super) async fn serve(hub: &Hub, mut link: Link) {
    let Ok(Ok(Some(frame))) = tokio::time::timeout(RESPONSE_WAIT, link.recv()).await else { return };
    let reply = match postcard::from_bytes(&frame) {
        Ok(PeerRequest::NodeInfo) => PeerResponse::NodeInfo(hub.node_info()),
        Ok(PeerRequest::Transfer { to }) => PeerResponse::Transfer(hub.transfer_as_leader(to).await),
        Ok(PeerRequest::Members) => PeerResponse::Members(hub.member_statuses_as_leader()),
        Err(_) => return,
    };
    if let Ok(frame) = postcard::to_stdvec(&reply) {
        let sending = async {
            link.send(Bytes::from(frame)).await?;
            // The other node closes the link once it has the response.
            link.recv().await.map(drop)
        };
        let _ = tokio::time::timeout(RESPONSE_WAIT, sending).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_differs_from_a_refusal() {
        let node = NodeId(2);
        assert_eq!(TransferError::from(MembershipError::NotLeader { leader: None }), TransferError::NoLeader);
        assert_eq!(TransferError::from(MembershipError::UnknownNode { node }), TransferError::NotAVoter);
        assert_eq!(TransferError::from(MembershipError::Deadline), TransferError::Unknown);
    }
}
