//! Cluster status, membership and leadership.

use crate::cluster::peers::{MemberStatus, NodeInfo, TransferError, request_node_info};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::agent::NodeInvite;
use forge_api::cluster::{Cluster, Damage, Leadership, Member, MemberRole, MemberState, NodeRemoval, Quorum};
use forge_api::requests::{self, InviteRequest, TransferRequest};
use forge_api::{Code, Problem};
use forge_event::*;
use forge_log::{Health, Status};
use forge_projections::World;
use forge_projections::cluster::Node;
use forge_protocol::token::TokenKind;
use futures::future::join_all;
use serde_json::Value;

/// Returns the status of the cluster as seen by this node.
#[utoipa::path(get, path = "/v1/cluster", operation_id = "getCluster", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "Use `local` to get a response even if there is no leader")),
    responses((status = 200, body = Cluster)), security(("key" = ["cluster:admin"]), ("key" = ["audit:read"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let peers = &request.rest.peers;
    let view = request.view().await?;
    let seen = match (request.hub().working_leader(), peers.member_statuses()) {
        (None, _) => None,
        (Some(_), None) => peers.current_member_statuses().await,
        (Some(_), recent) => recent,
    };
    let own = peers.node_info();
    view.respond(|world| Ok(cluster(&request, world, &own, seen.as_deref())))
}

fn cluster(request: &ApiRequest, world: &World, own: &NodeInfo, seen: Option<&[MemberStatus]>) -> Cluster {
    let hub = request.hub();
    let status = hub.log().status();
    let leader = hub.working_leader();
    let view = View { rest: &request.rest, own, seen, status: &status, leader };
    // A removed node stays listed while the cluster needs its vote, because it is not yet safe to stop.
    let votes = |id| status.members.iter().any(|m| m.node == id && m.voter);
    let listed = world.cluster.nodes().filter(|(id, node)| !node.removed || votes(*id));
    let members: Vec<Member> = listed.map(|(id, node)| view.member(id, node)).collect();
    let size = members.iter().filter(|m| m.voter).count() as u64 / 2 + 1;
    let healthy = members.iter().filter(|m| m.voter && m.state == MemberState::Healthy).count() as u64;
    Cluster {
        id: world.genesis.hex(),
        node: hub.node().to_string(),
        leader: leader.map(|n| n.to_string()),
        term: hub.term(),
        committed: world.head.events,
        applied: world.head.events,
        members,
        quorum: Quorum { size, healthy, failure_tolerance: healthy.saturating_sub(size) },
        changing: status.changing,
        incomplete: status.incomplete,
        storage_degraded: status.storage_degraded,
        damage: damage(&request.rest, &status),
    }
}

fn damage(rest: &RestState, status: &Status) -> Option<Damage> {
    let events: Vec<[u64; 2]> = status.damaged.iter().map(|(first, last)| [first.0, last.0]).collect();
    let blobs = rest.blobs.dir().map_or(0, |dir| dir.lost_count() as u64);
    (!events.is_empty() || blobs > 0).then_some(Damage { events, blobs })
}

/// What this node knows about the members.
struct View<'v> {
    rest: &'v RestState,
    own: &'v NodeInfo,
    /// The leader's view of the members.
    seen: Option<&'v [MemberStatus]>,
    status: &'v Status,
    leader: Option<NodeId>,
}

impl View<'_> {
    fn member(&self, id: NodeId, node: &Node) -> Member {
        let here = self.status.node == id;
        let voter = self.status.members.iter().any(|m| m.node == id && m.voter);
        let seen = self.seen.and_then(|seen| seen.iter().find(|m| m.node == id));
        let role = match seen {
            _ if self.leader == Some(id) => MemberRole::Leader,
            _ if node.removed => MemberRole::Leaving,
            _ if voter => MemberRole::Follower,
            Some(seen) if seen.in_reserve => MemberRole::Follower,
            _ => MemberRole::Learner,
        };
        let peer = self.rest.peers.statuses().of(id).filter(|_| !here);
        let info = if here { Some(self.own) } else { peer.as_ref().map(|seen| &seen.info) };
        let state = match seen {
            _ if self.rest.peers.statuses().is_stopped(id) => MemberState::Lost,
            Some(seen) => member_state(seen.health, info),
            // Without a leader's view, fall back to whether this node can reach the member.
            None => match info {
                Some(info) if info.is_repairing => MemberState::Repairing,
                Some(_) if self.leader.is_none() => MemberState::Leaderless,
                None if self.rest.peers.statuses().had_time_to_poll() => MemberState::Lost,
                _ => MemberState::Unknown,
            },
        };
        Member {
            id: id.to_string(),
            addr: node.addresses.rest.clone(),
            role,
            voter,
            state,
            last_log: if here { self.status.last_log } else { seen.and_then(|m| m.matched) },
            lag: seen.and_then(|m| m.lag),
            last_contact_ms: seen.and_then(|m| m.heard_ms),
            rtt_ms: peer.as_ref().map(|seen| seen.rtt.as_micros() as f64 / 1000.0),
            disk_free: info.and_then(|info| info.disk_free_bytes),
            version: info.map(|info| info.version.clone()),
            agents: node.addresses.agents.clone(),
            peers: node.addresses.peers.clone(),
            archived_index: node.archived_upto.0,
        }
    }
}

/// Combines what the leader sees of a member with what the member says about itself.
fn member_state(health: Health, info: Option<&NodeInfo>) -> MemberState {
    match health {
        Health::Lost => MemberState::Lost,
        _ if info.is_some_and(|info| info.is_repairing) => MemberState::Repairing,
        _ if info.is_some_and(|info| info.is_storage_degraded) => MemberState::Stalled,
        Health::Healthy => MemberState::Healthy,
        Health::Lagging => MemberState::Lagging,
        Health::Stalled => MemberState::Stalled,
        Health::Unknown => MemberState::Unknown,
    }
}

/// Creates a one-time join token for a node.
#[utoipa::path(post, path = "/v1/cluster/members", operation_id = "inviteNode", tag = "cluster", request_body = InviteRequest,
    responses((status = 201, body = NodeInvite)), security(("key" = ["cluster:admin"])))]
pub async fn invite(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let ttl = requests::invite(&body)?;
    let hub = request.hub();
    let (token, expires_at) = super::agents::new_token(hub, TokenKind::Node, ttl);
    let committed = request.commit(&body, NodeInvited { token_digest: token.digest(), expires_at }).await?;
    let first = hub.read(|w| w.cluster.invites().find(|(_, i)| i.index == committed.index).map(|(_, i)| i.expires_at));
    let invite = NodeInvite {
        token: (!committed.replayed).then(|| token.encode()),
        expires_at: first.unwrap_or(expires_at).to_string(),
    };
    Ok(request.created(&committed, None, &invite))
}

/// Removes a node from the cluster permanently.
#[utoipa::path(delete, path = "/v1/cluster/members/{id}", operation_id = "removeNode", tag = "cluster",
    params(("id" = String, Path), ("force_i_understand" = Option<bool>, Query, description = "Remove the node even if the cluster would lose its quorum")),
    responses((status = 200, description = "The node is removed; the Raft membership change follows asynchronously", body = NodeRemoval)), security(("key" = ["cluster:admin"])))]
pub async fn remove(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("node {id}"));
    let node: NodeId = id.parse().map_err(|_| missing())?;
    request.wait_for_consistency().await?;
    let removed = request.hub().read(|w| w.cluster.node(node).map(|n| n.removed)).ok_or_else(missing)?;
    let mut index = *request.hub().applied().borrow();
    if !removed {
        if request.parameter("force_i_understand") != Some("true") {
            check_quorum(&request, node).await?;
        }
        index = request.commit(&Value::Null, NodeRemoved { node }).await?.index.max(index);
    }
    Ok(response::with_log_index(
        response::json(StatusCode::OK, &NodeRemoval { id: node.to_string(), removed: true }),
        index,
    ))
}

/// # Errors
/// 409 if fewer than a majority of the remaining voters are healthy.
async fn check_quorum(request: &ApiRequest, node: NodeId) -> Result<(), ApiError> {
    let hub = request.hub();
    let voters = hub.log().status().members.into_iter().filter(|m| m.voter).map(|m| m.node);
    let voters: Vec<NodeId> = voters.collect();
    if !voters.contains(&node) {
        return Ok(());
    }
    let others: Vec<NodeId> = voters.into_iter().filter(|voter| *voter != node).collect();
    if others.is_empty() {
        let in_reserve = request.rest.peers.member_statuses().is_some_and(|seen| seen.iter().any(|m| m.in_reserve));
        let detail = format!("{node} is the only voter, and no other node is running and caught up");
        let rejected = Problem::new(Code::QuorumAtRisk, detail).with_fix("add another node first");
        return if in_reserve { Ok(()) } else { Err(rejected.into()) };
    }
    let peers = &request.rest.peers;
    let seen = peers.current_member_statuses().await.unwrap_or_default();
    // The leader takes a moment to notice that a node is down, so ask each node as well.
    let asked = others.iter().map(async |other| {
        let info = match *other == hub.node() {
            true => Some(peers.node_info()),
            false => request_node_info(peers.transport(), hub.clock(), *other).await.ok().map(|status| status.info),
        };
        let health = seen.iter().find(|member| member.node == *other).map_or(Health::Unknown, |member| member.health);
        info.is_some_and(|info| member_state(health, Some(&info)) == MemberState::Healthy)
    });
    let healthy = join_all(asked).await.into_iter().filter(|answers| *answers).count();
    let needed = others.len() / 2 + 1;
    if healthy >= needed {
        return Ok(());
    }
    let left = others.len();
    let detail = format!("without {node}, only {healthy} of {left} voters would be healthy; {needed} are required");
    Err(Problem::new(Code::QuorumAtRisk, detail).with_fix("restore or add another node first").into())
}

/// Transfers leadership to another node.
#[utoipa::path(post, path = "/v1/cluster/leader/transfer", operation_id = "transferLeader", tag = "cluster",
    request_body = TransferRequest, responses((status = 200, body = Leadership)),
    security(("key" = ["cluster:admin"])))]
pub async fn transfer(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let node = requests::transfer(&body)?;
    let hub = request.hub();
    if !hub.read(|w| w.cluster.members().any(|(id, _)| id == node)) {
        return Err(ApiError::from(Problem::not_found(format!("node {node}"))).at_field("node"));
    }
    if hub.leader() != Some(node) {
        request.rest.peers.transfer_leadership(node).await.map_err(|e| transfer_problem(node, e))?;
        let mut role = hub.log().role();
        let leads = tokio::time::timeout_at(request.deadline, role.wait_for(|r| r.leader == Some(node))).await;
        if !matches!(leads, Ok(Ok(_))) {
            return Err(Problem::new(
                Code::OutcomeUnknown,
                format!("{node} has not taken over yet; check the cluster status"),
            )
            .into());
        }
    }
    Ok(response::json(StatusCode::OK, &Leadership { leader: node.to_string(), term: hub.term() }))
}

fn transfer_problem(node: NodeId, error: TransferError) -> Problem {
    match error {
        TransferError::NoLeader => Problem::new(Code::NoLeader, "the cluster has no leader; try again"),
        TransferError::NotAVoter => Problem::new(Code::InvalidTransition, format!("transfer: {node} is not a voter")),
        TransferError::NotReplicating => {
            Problem::new(Code::InvalidTransition, format!("transfer: {node} is not replicating the log"))
        }
        TransferError::Busy => Problem::new(Code::InvalidTransition, "a membership change is in progress; try again"),
        TransferError::Rejected { reason } => Problem::new(Code::InvalidTransition, reason),
        TransferError::Unknown => Problem::new(
            Code::OutcomeUnknown,
            "the leader did not respond to the transfer request; check the cluster status",
        ),
    }
}
