//! Cluster status, membership and leadership.

use crate::bodies;
use crate::cluster::health::ClusterHealth;
use crate::cluster::peers::{NodeInfo, TransferError};
use crate::cluster::removal::{self, StillNeeded};
use crate::cluster::upgrade;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use crate::records::blobs::{LISTED_MAX, lost_blob};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::agent::{JoinToken, NodeInvite};
use forge_api::cluster::{Cluster, Damage, Leadership, Member, MemberRole, NodeRemoval};
use forge_api::cluster::{MemberFiles, TWO_NODES_WARNING, Upgrade, UpgradeState};
use forge_api::cluster_summary::ClusterSummary;
use forge_api::page::{Page, PageParams};
use forge_api::requests::{self, InviteRequest, TransferRequest, UpgradeRequest};
use forge_api::{Code, Problem};
use forge_event::{EventIndex, NodeId, NodeInviteRevoked, NodeInvited, NodeRemoved};
use forge_log::Status;
use forge_projections::World;
use forge_projections::cluster::{CONFIRMATION_TIME, Invite, Node};
use forge_protocol::token::TokenKind;
use futures::future::join;
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request for the cluster's status waits for fresh reports from the other nodes. After that, the response
/// uses the reports from the last periodic poll.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a request to remove a node waits for the remaining nodes to finish copying files, before it is refused.
const SYNC_WAIT: Duration = Duration::from_secs(1);

/// Returns the status of the cluster as seen by this node.
///
/// The response names the leader, gives the state of each node, and says how many more nodes may fail without stopping
/// the cluster. To ask a node that has no leader, add `consistency=local`.
#[utoipa::path(get, path = "/v1/cluster", operation_id = "getCluster", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "Use `local` to get a response even if there is no leader")),
    responses((status = 200, body = Cluster)), security(("key" = ["observe-cluster"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let peers = &request.rest.peers;
    let view = request.view().await?;
    // Use the leader's last view of the members, and ask for one only if there is none yet.
    let leader_view = match (request.hub().working_leader(), peers.member_statuses()) {
        (None, _) => None,
        (Some(_), None) => peers.current_member_statuses().await,
        (Some(_), recent) => recent,
    };
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, join(peers.refresh(), peers.refresh_reports())).await;
    let health = peers.health(leader_view.unwrap_or_default());
    view.fixed().respond(|world| Ok(cluster(&request, world, &health)))
}

/// Returns totals over all projects: the fleet by region and provider, unfinished work, credits and recent incidents.
#[utoipa::path(get, path = "/v1/cluster/summary", operation_id = "summarizeCluster", tag = "cluster",
    responses((status = 200, body = ClusterSummary)), security(("key" = ["observe-cluster"])))]
pub async fn summary(request: ApiRequest) -> ApiResult {
    // The view is pinned so that the pass over a large fleet does not keep events from being applied.
    let view = request.view().await?.fixed();
    let now = view.now();
    view.respond(|world| Ok(bodies::cluster_summary(world, now)))
}

/// Describes the cluster as this node sees it.
fn cluster(request: &ApiRequest, world: &World, health: &ClusterHealth<'_>) -> Cluster {
    let hub = request.hub();
    let status = &health.status;
    let leader = health.leader;
    let view = View { rest: &request.rest, health };
    let names_of_ends = |[a, b]: [NodeId; 2]| vec![a.to_string(), b.to_string()];
    // A removed node stays listed while the cluster needs its vote or its files, because it is not yet safe to stop.
    let is_needed = |id| status.members.iter().any(|m| m.node == id);
    let listed = world.cluster.nodes().filter(|(id, node)| !node.removed || is_needed(*id));
    let members: Vec<Member> = listed.map(|(id, node)| view.member(id, node)).collect();
    let is_halted = leader.and_then(|leader| request.rest.peers.info_of(leader)).is_some_and(|info| info.is_halted);

    Cluster {
        id: world.genesis.hex(),
        node: hub.node().to_string(),
        leader: leader.map(|n| n.to_string()),
        term: hub.term(),
        committed: world.head.events,
        applied: world.head.events,
        members,
        quorum: health.quorum(),
        broken_links: health.topology.broken_links().into_iter().map(names_of_ends).collect(),
        changing: status.changing,
        forming: world.cluster.is_forming(),
        incomplete: status.incomplete,
        storage_degraded: status.storage_degraded,
        rules: crate::handle::rules_health(world, hub.clock().now(), is_halted),
        other_clusters: hub.split().addresses,
        warnings: warnings(&request.rest, world, health),
        damage: damage(&request.rest, world, status),
    }
}

/// Returns the operator's warnings, such as outages, a filling disk or an unfinished upgrade.
fn warnings(rest: &RestState, world: &World, health: &ClusterHealth<'_>) -> Vec<String> {
    let mut warnings = Vec::from_iter(rest.hub.split().warning());
    warnings.extend(health.warnings());
    if let Some(count) = world.cluster.awaited_voter_count() {
        warnings.push(format!(
            "The cluster is still forming, and accepts no work until all of its {count} nodes are voters"
        ));
    }
    warnings.extend(bodies::outages(world));
    warnings.extend(rest.peers.disk_warning());
    // Do not advise adding a third node while one is catching up.
    let is_growing = health.leader.is_some() && world.cluster.members().count() > 2;
    if health.status.voters().len() == 2 && !is_growing {
        let without_leader = "The two nodes need each other to elect a leader: start the other node or, if it is lost \
            for good, recover the cluster from this one, as the manual describes under \"Loss of quorum\"";
        warnings.push(if health.leader.is_some() { TWO_NODES_WARNING } else { without_leader }.into());
    }
    for (node, _) in world.cluster.members() {
        for peer in rest.peers.info_of(node).into_iter().flat_map(|info| info.stalled_peers) {
            warnings.push(format!(
                "A transfer between {node} and {peer} stalled over TCP, so they use UDP for now; check the MTU between \
                 them, and the disk of {peer}"
            ));
        }
    }
    if let Some(barrier) = world.cluster.versions().barrier() {
        warnings.push(format!(
            "Writes are paused until most nodes run release {}, because an upgrade is in progress",
            barrier.release
        ));
    }
    warnings.extend(world.cluster.members().filter_map(|(node, _)| upgrade::mismatch(&rest.peers, node)));
    let now = rest.hub.clock().now();
    let timeline = world.cluster.timeline();
    // A forward jump of the date postpones the deletion of expired data. Warn only if the jump is large enough for that
    // to matter.
    if now.since(timeline.confirmed(now)) > CONFIRMATION_TIME {
        let until = timeline.confirmation_of(now);
        warnings.push(format!(
            "The date has jumped ahead or the hub was down, so expired data is deleted late; retention catches up at \
             {until}"
        ));
    }
    warnings.extend(bodies::pool_warnings(world));
    warnings
}

/// Lists this node's damaged ranges of the log and the lost blobs. Returns `None` if there are neither.
fn damage(rest: &RestState, world: &World, status: &Status) -> Option<Damage> {
    let events: Vec<[u64; 2]> = status.damaged.iter().map(|(first, last)| [first.0, last.0]).collect();
    let blobs = rest.blobs.dir().map_or(0, |dir| dir.lost_count() as u64);
    if events.is_empty() && blobs == 0 {
        return None;
    }
    let lost = rest.blobs.dir().map_or(Vec::new(), |dir| dir.lost_blobs(None, LISTED_MAX));
    let lost = lost.iter().map(|digest| lost_blob(&rest.hub, world, digest)).collect();
    Some(Damage { events, blobs, lost })
}

/// What this node knows about the cluster's other nodes and itself, from which it builds the list of members.
struct View<'v> {
    rest: &'v RestState,
    health: &'v ClusterHealth<'v>,
}

impl View<'_> {
    /// Describes a node, from the leader's view of it and from its own latest report.
    fn member(&self, id: NodeId, node: &Node) -> Member {
        let is_this_node = self.health.status.node == id;
        let voter = self.health.status.members.iter().any(|m| m.node == id && m.voter);
        let seen_by_leader = self.health.leader_view.iter().find(|m| m.node == id);
        let role = if self.health.leader == Some(id) {
            MemberRole::Leader
        } else if node.removed {
            MemberRole::Leaving
        } else if voter {
            MemberRole::Follower
        } else {
            MemberRole::Learner
        };
        let peer = if is_this_node { None } else { self.rest.peers.statuses().of(id) };
        let info = self.rest.peers.info_of(id);
        let state = self.health.state_of(id);
        let info = info.as_ref();
        let incompatible = self.rest.peers.incompatible_version(id);
        let slowest_disk = self.health.topology.report(id).map(|report| report.slowest_disk);
        let round_trips = info.into_iter().flat_map(|info| &info.round_trips);
        Member {
            id: id.to_string(),
            addr: node.addresses.rest.clone(),
            role,
            voter,
            state,
            last_log: if is_this_node { self.health.status.last_log } else { seen_by_leader.and_then(|m| m.matched) },
            lag: seen_by_leader.and_then(|m| m.lag),
            last_contact_ms: seen_by_leader.and_then(|m| m.heard_ms),
            rtt_ms: peer.as_ref().map(|peer_status| peer_status.rtt.as_micros() as f64 / 1000.0),
            peer_rtt_ms: round_trips.map(|(to, rtt)| (to.to_string(), rtt.as_micros() as f64 / 1000.0)).collect(),
            disk_free_bytes: info.and_then(|info| info.disk_free_bytes),
            hanging_disk: slowest_disk.filter(|disk| disk.hangs()).map(|disk| disk.directory.name().into()),
            version: incompatible.map(|version| version.release.to_string()).or(info.map(|info| info.version.clone())),
            cluster_format: incompatible.map(|version| version.format).or(info.map(|_| self.rest.hub.format())),
            agents: node.addresses.agents.clone(),
            peers: node.addresses.peers.clone(),
            archived_index: node.archived_upto.0,
            files: info.map(|NodeInfo { blobs, damaged_records, .. }| MemberFiles {
                total: blobs.total_count,
                missing: blobs.missing_count,
                missing_bytes: blobs.missing_bytes,
                blocked: blobs.blocked_count,
                error: blobs.problem().or_else(|| damaged_records.clone()),
            }),
        }
    }
}

/// Creates a one-time join token for a node.
///
/// The token stops working if the API key that created it is revoked, or that key's user is removed.
#[utoipa::path(post, path = "/v1/cluster/members", operation_id = "inviteNode", tag = "cluster", request_body = InviteRequest,
    responses((status = 201, body = NodeInvite)), security(("key" = ["operate-cluster"])))]
pub async fn invite(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let ttl = requests::invite(&body)?;
    let hub = request.hub();
    let (token, expires_at) = super::agents::new_token(hub, TokenKind::Node, ttl);
    let committed = request.commit(&body, NodeInvited { token_digest: token.digest(), expires_at }).await?;
    // A replayed request gets the original invitation's expiry, and no token, because only its digest is stored.
    let recorded_expiry = hub.read(|world| Some(world.cluster.invite_at(committed.index)?.1.expires_at));
    let invite = NodeInvite {
        id: committed.index.to_string(),
        token: if committed.replayed { None } else { Some(token.encode()) },
        expires_at: recorded_expiry.unwrap_or(expires_at).to_string(),
    };
    Ok(request.created(&committed, None, &invite))
}

/// Lists the join tokens with which a node can still join, without their secrets.
///
/// A token leaves this list when a node has used it, when it expires, and when it is revoked.
#[utoipa::path(get, path = "/v1/cluster/tokens", operation_id = "listJoinTokens", tag = "cluster", params(PageParams),
    responses((status = 200, body = Page<JoinToken>)), security(("key" = ["operate-cluster"])))]
pub async fn list_tokens(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], Direction::Ascending)?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let invites = world.cluster.invites().map(|(_, invite)| invite);
        let mut usable = Vec::from_iter(invites.filter(|invite| world.check_node_invite(invite, now).is_ok()));
        usable.sort_by_key(|invite| invite.index);
        let listed = paging.in_order(usable.into_iter()).filter(|invite| paging.includes(invite.index.0));
        Ok(paging.page_of(listed.map(|invite| (invite.index.0, join_token(world, invite))), world.head.events))
    })
}

/// Revokes a join token that has not been used.
///
/// No node can join with the token afterwards. Revoking does not affect a node that has already joined; remove that
/// node instead.
#[utoipa::path(delete, path = "/v1/cluster/tokens/{id}", operation_id = "revokeJoinToken", tag = "cluster",
    params(("id" = String, Path)), responses((status = 200, body = JoinToken)), security(("key" = ["operate-cluster"])))]
pub async fn revoke_token(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("join token {id}"));
    let invite = EventIndex(id.parse().map_err(|_| missing())?);
    request.wait_for_consistency().await?;
    let token = request.hub().read(|world| Some(join_token(world, world.cluster.invite_at(invite)?.1)));
    let token = token.ok_or_else(missing)?;
    let committed = request.commit(&Value::Null, NodeInviteRevoked { invite }).await?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &token))
}

fn join_token(world: &World, invite: &Invite) -> JoinToken {
    let user = world.tenants.user_of(invite.created_with).and_then(|user| world.tenants.users().get(user));
    JoinToken {
        id: invite.index.to_string(),
        created_with: invite.created_with.map(|key| key.to_string()),
        user_name: user.map(|user| user.name.clone()),
        expires_at: invite.expires_at.to_string(),
    }
}

/// Removes a node from the cluster permanently.
///
/// The node is listed as `leaving`, and must keep running, until the other nodes have copied its files. Removing one of
/// two nodes leaves the cluster's data on a single disk, so add a replacement first.
#[utoipa::path(delete, path = "/v1/cluster/members/{id}", operation_id = "removeNode", tag = "cluster",
    params(("id" = String, Path), ("force_i_understand" = Option<bool>, Query, description = "Remove the node even if the cluster would lose its quorum or files")),
    responses((status = 200, description = "The node is removed; the Raft membership change follows asynchronously", body = NodeRemoval)), security(("key" = ["operate-cluster"])))]
pub async fn remove(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("node {id}"));
    let node: NodeId = id.parse().map_err(|_| missing())?;
    request.wait_for_consistency().await?;
    let removed = request.hub().read(|world| world.cluster.node(node).map(|n| n.removed)).ok_or_else(missing)?;
    let mut index = *request.hub().applied().borrow();
    if !removed {
        if request.parameter("force_i_understand") != Some("true") {
            // Nodes check their files after every change of the voters. That usually takes only a moment, so wait
            // briefly before refusing the removal.
            let until = request.deadline.min(Instant::now() + SYNC_WAIT);
            while let Err(StillNeeded { detail, fix, is_syncing }) = removal::check(&request.rest.peers, node).await {
                if !is_syncing || Instant::now() >= until {
                    let problem = Problem::new(Code::QuorumAtRisk, detail).with_fix(fix);
                    return Err(problem.with("syncing", is_syncing).into());
                }
                tokio::time::sleep(SYNC_WAIT / 10).await;
            }
        }
        index = request.commit(&Value::Null, NodeRemoved { node }).await?.index.max(index);
    }
    Ok(response::with_log_index(
        response::json(StatusCode::OK, &NodeRemoval { id: node.to_string(), removed: true }),
        index,
    ))
}

/// Upgrades the cluster to a release that has the next cluster format.
///
/// The cluster format is the version of the log and of the stored state, which all nodes must share. Install the new
/// `forge` binary over the running one on every node first. Each node then checks that the new binary can import a copy
/// of the node's state. If all checks pass, writes pause, and the nodes restart with the new binary.
///
/// With a `target`, the nodes do not restart by themselves, but wait for you to replace them, for example with a new
/// container image. The request can safely be repeated.
#[utoipa::path(post, path = "/v1/cluster/upgrade", operation_id = "upgradeCluster", tag = "cluster",
    extensions(("x-request-kind" = json!("transfer"))),
    request_body = UpgradeRequest, responses((status = 200, body = Upgrade)),
    security(("key" = ["operate-cluster"])))]
pub async fn start_upgrade(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let UpgradeRequest { dry_run, target } = requests::upgrade(&body)?;
    let mut report = upgrade::check(&request.rest.peers, target.as_ref()).await?;
    if report.state == UpgradeState::Ready && dry_run != Some(true) {
        request.commit(&body, upgrade::barrier(&report)).await?;
        report.state = UpgradeState::Switching;
    }
    Ok(response::json(StatusCode::OK, &report))
}

/// Transfers leadership to another node.
///
/// Use it before you stop the leader's machine. Writes pause for a moment, and the response comes once the other node
/// leads.
#[utoipa::path(post, path = "/v1/cluster/leader/transfer", operation_id = "transferLeader", tag = "cluster",
    request_body = TransferRequest, responses((status = 200, body = Leadership)),
    security(("key" = ["operate-cluster"])))]
pub async fn transfer(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let node = requests::transfer(&body)?;
    let hub = request.hub();
    if !hub.read(|world| world.cluster.members().any(|(id, _)| id == node)) {
        return Err(ApiError::from(Problem::not_found(format!("node {node}"))).at_field("node"));
    }
    if hub.leader() != Some(node) {
        request.rest.peers.transfer_leadership(node).await.map_err(|error| transfer_problem(node, error))?;
        let mut role = hub.log().role();
        let leads = tokio::time::timeout_at(request.deadline, role.wait_for(|r| r.leader == Some(node))).await;
        if !matches!(leads, Ok(Ok(_))) {
            return Err(Problem::new(
                Code::OutcomeUnknown,
                format!("{node} has not taken over as leader yet; check the cluster status"),
            )
            .into());
        }
    }
    Ok(response::json(StatusCode::OK, &Leadership { leader: node.to_string(), term: hub.term() }))
}

fn transfer_problem(node: NodeId, error: TransferError) -> Problem {
    match error {
        TransferError::NoLeader => Problem::new(Code::NoLeader, "the cluster has no leader; try again"),
        TransferError::NotAVoter => {
            Problem::new(Code::InvalidTransition, format!("cannot transfer leadership: {node} is not a voter"))
        }
        TransferError::NotReplicating => Problem::new(
            Code::InvalidTransition,
            format!("cannot transfer leadership: {node} is not replicating the log"),
        ),
        TransferError::Busy => Problem::new(
            Code::InvalidTransition,
            "cannot transfer leadership while a membership change is in progress; try again",
        ),
        TransferError::Rejected { reason } => Problem::new(Code::InvalidTransition, reason),
        TransferError::Unknown => Problem::new(
            Code::OutcomeUnknown,
            "the leader did not respond to the transfer request; check the cluster status",
        ),
    }
}
