//! Leadership transfer, and the leader's view of the members.

use super::{MemberStatus, PeerRequest, PeerResponse, Peers, TransferError, request};
use crate::cluster::voters;
use crate::handle::LEADER_RETRY_DELAY;
use forge_event::NodeId;
use forge_log::Health;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

/// How long to retry a leadership transfer.
const TRANSFER_TIMEOUT: Duration = forge_network::round_trips(4);
/// How long a leader that is shutting down keeps trying to transfer leadership to another node.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the leader waits for a successor to stand for election before it asks again.
const HANDOVER_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Peers {
    /// Passes leadership on before a shutdown. Returns once another node has taken over, or none can.
    pub async fn hand_over(&self) {
        let log = self.hub.log();
        let this_node = self.hub.node();
        // A transfer is only a request. The successor ignores it if it has not stored the whole log yet, and can lose
        // the election, so check the outcome and try again.
        let handover = async {
            let mut unreachable = Vec::new();
            loop {
                let status = log.status();
                let mut members: Vec<NodeId> =
                    self.hub.read(|world| world.cluster.members().map(|(id, _)| id).collect());
                members.retain(|node| !unreachable.contains(node));
                let is_running = |node| members.contains(&node) && !self.statuses.is_stopped(node);
                let Some(next) = voters::handover_target(&status, is_running) else { return };
                if status.role.leads().is_some() {
                    match self.transfer_as_leader(next).await {
                        Ok(()) => _ = timeout(HANDOVER_RETRY_DELAY, log.role().wait_for(|r| r.leads().is_none())).await,
                        Err(error) => debug!(to = %next, ?error, "leadership transfer failed; will retry"),
                    }
                } else if status.role.leader.is_some_and(|leader| leader != this_node) {
                    return;
                }
                // A node that has stepped down gets no heartbeats, so it would not notice that its successor has
                // stopped. Ask the successor directly, and rule it out if it does not respond.
                if request(&self.transport, next, PeerRequest::NodeInfo).await.is_err() {
                    unreachable.push(next);
                }
                tokio::time::sleep(LEADER_RETRY_DELAY).await;
            }
        };
        if timeout(HANDOVER_TIMEOUT, handover).await.is_err() {
            warn!("shutting down before another node has taken over as leader");
        }
    }

    /// Asks the leader to transfer leadership to `to`. Returns once the leader has accepted the request.
    ///
    /// # Errors
    /// [`TransferError`].
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), TransferError> {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        loop {
            let result = self.try_transfer(to).await;
            // Retry unless the transfer was accepted, was rejected by Raft or has an unknown outcome. Other errors can
            // be temporary: the target may be being promoted, or may have only just started.
            let retry = !matches!(result, Ok(()) | Err(TransferError::Rejected { .. } | TransferError::Unknown));
            if !retry || Instant::now() + LEADER_RETRY_DELAY >= deadline {
                return result;
            }
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    /// Makes one attempt at a transfer, on this node if it leads and otherwise through the leader.
    async fn try_transfer(&self, to: NodeId) -> Result<(), TransferError> {
        match self.hub.leader() {
            Some(leader) if leader == self.hub.node() => self.transfer_as_leader(to).await,
            Some(leader) => match request(&self.transport, leader, PeerRequest::Transfer { to }).await {
                Ok((PeerResponse::Transfer(result), _)) => result,
                Ok(_) => Err(TransferError::Unknown),
                Err(error) if error.may_have_arrived => Err(TransferError::Unknown),
                Err(_) => Err(TransferError::NoLeader),
            },
            None => Err(TransferError::NoLeader),
        }
    }

    /// Transfers leadership if this node holds it.
    pub(super) async fn transfer_as_leader(&self, to: NodeId) -> Result<(), TransferError> {
        let log = self.hub.log();
        let members = self.member_statuses_as_leader().unwrap_or_default();
        // A transfer to a lost or stalled node would pause writes until it timed out.
        if members.iter().any(|m| m.node == to && matches!(m.health, Health::Lost | Health::Stalled)) {
            return Err(TransferError::NotReplicating);
        }
        log.transfer(to).await.map_err(TransferError::from)
    }

    /// Returns the leader's view of the members, or `None` if no leader has reported one recently.
    pub fn member_statuses(&self) -> Option<Vec<MemberStatus>> {
        self.member_statuses_as_leader().or_else(|| self.statuses.members_seen_by(self.hub.leader()?))
    }

    /// Like [`Peers::member_statuses`], but asks the leader now.
    pub async fn current_member_statuses(&self) -> Option<Vec<MemberStatus>> {
        match self.hub.leader()? {
            leader if leader == self.hub.node() => self.member_statuses_as_leader(),
            leader => match request(&self.transport, leader, PeerRequest::Members).await {
                Ok((PeerResponse::Members(members), _)) => members,
                _ => None,
            },
        }
    }

    /// Returns this node's view of the members if it is the leader.
    pub(super) fn member_statuses_as_leader(&self) -> Option<Vec<MemberStatus>> {
        let status = self.hub.log().status();
        status.role.leads()?;
        let statuses = status.members.iter().map(|m| MemberStatus {
            node: m.node,
            heard_ms: m.heard_ms,
            health: if self.statuses.is_stopped(m.node) { Health::Lost } else { status.health(m) },
            matched: m.matched,
            lag: m.lag,
        });
        Some(statuses.collect())
    }
}
