//! Agents and their enrolment.

use crate::bodies;
use crate::handle::Hub;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::records::agent_tasks;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::agent::{Agent, AgentSummary, Enrolment};
use forge_api::agent_tasks::AgentTasks;
use forge_api::page::{Page, PageParams};
use forge_api::requests::{
    self, ClearanceRequest, EnrolmentRequest, JustificationRequest, ReasonRequest, RemovalRequest, SettlementRequest,
};
use forge_event::{
    AgentDrained, AgentId, AgentRetired, AgentUndrained, DurationMs, EventIndex, ProviderId, Timestamp, TrustLevel,
    TrustLevelRequested,
};
use forge_projections::World;
use forge_projections::agents::{AgentState, Enrolment as EnrolmentRecord};
use forge_protocol::limits::HUB_ADDRESSES_MAX;
use forge_protocol::message::{HubAddress, Secret};
use forge_protocol::token::{Token, TokenKind};

/// Lists agents.
///
/// A project's members see only the agents that may run its tasks, and nothing about spot checks or other projects.
#[utoipa::path(get, path = "/v1/agents", operation_id = "listAgents", tag = "agents",
    params(("state" = Option<String>, Query, description = "Comma-separated states"), ("provider" = Option<String>, Query),
        ("trust_level" = Option<String>, Query), ("class" = Option<String>, Query), ("region" = Option<String>, Query),
        ("host" = Option<String>, Query), ("enrolment" = Option<u64>, Query, description = "List only the agents that enrolled with the token that has this ID"),
        ("slow" = Option<bool>, Query, description = "Filter on whether the agent is connected and at least twice as slow as is usual for its CPU class"),
        ("under_review" = Option<bool>, Query, description = "Filter on whether the agent has earnings that are under review, which `reviews` lists"),
        PageParams),
    responses((status = 200, body = Page<Agent>)), security(("key" = ["list-agents"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(
        &request,
        &["state", "provider", "trust_level", "class", "region", "slow", "host", "enrolment", "under_review"],
        Direction::Ascending,
    )?;
    let provider = request.parse_parameter("provider", str::parse::<ProviderId>)?;
    let states = request.parameter_list_of("state", &AgentState::ALL.map(AgentState::name))?;
    let trust_levels = request.parameter_list_of("trust_level", &TrustLevel::ALL.map(TrustLevel::name))?;
    let class = request.parameter("class");
    let region = request.parameter("region");
    let host = request.parameter("host");
    let enrolment = request.parse_parameter("enrolment", str::parse::<u64>)?;
    let boolean = |text: &str| text.parse::<bool>().map_err(|_| "expected true or false");
    let slow = request.parse_parameter("slow", boolean)?;
    let under_review = request.parse_parameter("under_review", boolean)?;
    let sees_reviews = request.access.sees_all_projects();
    request
        .respond(|world| {
            let has_reviews = |id| sees_reviews && world.ledger.reviews(id).next().is_some();
            let agents = paging.in_order(world.agents.iter()).filter(|(id, agent)| {
                let trust_level = || world.verification.trust()[*id].trust_level;
                paging.includes(id.0)
                    && request.access.sees_agent(world, *id)
                    && provider.is_none_or(|provider| agent.provider == provider)
                    && class.is_none_or(|class| agent.capabilities.cpu_class == class)
                    && region.is_none_or(|region| agent.capabilities.region == region)
                    && host.is_none_or(|host| agent.capabilities.host == host)
                    && enrolment.is_none_or(|enrolment| agent.enrolment.0 == enrolment)
                    && slow.is_none_or(|slow| bodies::is_slow(*id, world) == slow)
                    && under_review.is_none_or(|wanted| has_reviews(*id) == wanted)
                    && states.as_ref().is_none_or(|states| states.contains(&world.agent_state(*id).name()))
                    && trust_levels.as_ref().is_none_or(|levels| levels.contains(&trust_level().name()))
            });
            let agents = agents.map(|(id, _)| (id.0, request.access.describe_agent(world, id)));
            Ok(paging.page_of(agents, world.head.events))
        })
        .await
}

/// Counts agents by state, trust level, region and CPU class.
#[utoipa::path(get, path = "/v1/agents/summary", operation_id = "summarizeAgents", tag = "agents",
    responses((status = 200, body = AgentSummary)), security(("key" = ["list-agents"])))]
pub async fn summary(request: ApiRequest) -> ApiResult {
    let access = request.access;
    let summarize = |world: &World| {
        Ok(bodies::agent_summary(world, |id| access.sees_agent(world, id), access.unlisted_agent_count(world)))
    };
    request.respond(summarize).await
}

/// Returns an agent.
///
/// A member of a project sees the agents that may run its tasks, with fewer details than their provider or an operator.
#[utoipa::path(get, path = "/v1/agents/{id}", operation_id = "getAgent", tag = "agents", params(("id" = String, Path)),
    responses((status = 200, body = Agent)), security(("key" = ["list-agents"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    request
        .respond(|world| request.access.agent(world, &id).map(|(id, _)| request.access.describe_agent(world, id)))
        .await
}

/// Returns an agent's running tasks and recent failures.
///
/// Only the commands and Python calls of jobs that the key may read are included.
#[utoipa::path(get, path = "/v1/agents/{id}/tasks", operation_id = "getAgentTasks", tag = "agents",
    params(("id" = String, Path)), responses((status = 200, body = AgentTasks)), security(("key" = ["read-jobs"])))]
pub async fn tasks(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let _permit = request.budget.admit_scan(request.tenant, request.user).await;
    let snapshot = view.snapshot();
    let index = snapshot.index();
    let access = request.access;
    let (agent, _) = access.agent(snapshot.world(), &id)?;
    let sees_project = move |project| access.sees_project(project);
    let body = agent_tasks::read(snapshot, &request.rest.history, request.blobs.clone(), agent, sees_project).await?;
    Ok(view.json(index, &body))
}

/// Creates an enrolment token for one agent, or a reusable one for a fleet.
///
/// A provider's API key can create tokens only for its own provider. It cannot create one for an anchor, which is an
/// agent that the operator trusts to settle disputes.
#[utoipa::path(post, path = "/v1/agents/enrolments", operation_id = "inviteAgent", tag = "agents",
    request_body = EnrolmentRequest, responses((status = 201, body = Enrolment)), security(("key" = ["manage-agents"])))]
pub async fn enrol(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let hub = request.hub();
    let (token, now) = new_agent_token(&request);
    let fact = requests::enrolment(&body, now, token.digest())?;
    let committed = request.commit(&body, fact.clone()).await.map_err(|error| error.at_field("provider"))?;
    let id = committed.index;
    let applied = hub.read(|world| world.agents.enrolments().get(id).map(|e| bodies::enrolment(id, e, world, now)));
    // If this node has not applied the committed event yet, build the response from the fact instead of the state.
    let mut enrolment =
        applied.unwrap_or_else(|| hub.read(|world| bodies::enrolment(id, &EnrolmentRecord::new(fact), world, now)));
    // A repeated request gets no token. The log has only the digest of the original token, and the new token made above
    // is not valid.
    enrolment.token = if committed.replayed { None } else { Some(token.encode()) };
    Ok(request.created(&committed, None, &enrolment))
}

/// Creates an agent's token, which includes the address at which the caller reached the hub. Also returns the current
/// time.
pub fn new_agent_token(request: &ApiRequest) -> (Token, Timestamp) {
    // With a lifetime of zero, the expiry time that comes back is the current time.
    let (mut token, now) = new_token(request.hub(), TokenKind::Agent, DurationMs(0));
    if let Some(origin) = &request.reached_at
        && !token.hubs.iter().any(|hub| origin.is_node(&hub.url))
    {
        // The caller came through a proxy.
        token.add_fallback_url(origin.to_string());
    } else if let Some(url) = &request.rest.alias_url {
        token.add_fallback_url(url.clone());
    }
    (token, now)
}

/// Creates a token that carries the addresses of the cluster's nodes. Returns it with its expiry time.
pub fn new_token(hub: &Hub, kind: TokenKind, ttl: DurationMs) -> (Token, Timestamp) {
    let (hubs, log_time) = hub.read(|world| {
        let members = world.cluster.members().map(|(_, node)| node).filter(|node| !node.addresses.peers.is_empty());
        let peers = members.map(|node| HubAddress {
            address: node.addresses.peers.clone(),
            url: String::new(),
            public_key: node.public_key,
        });
        match kind {
            TokenKind::Agent => (crate::dispatcher::hubs(world), world.at),
            TokenKind::Node => (peers.take(HUB_ADDRESSES_MAX).collect(), world.at),
        }
    });
    let token = Token { kind, cluster: hub.cluster(), secret: Secret(hub.clock().random()), hubs };
    (token, log_time.max(hub.clock().now()).after(ttl))
}

/// Drains an agent.
///
/// The agent finishes its current shards and receives no new ones until the drain is lifted, even if it restarts. An
/// offline agent can be drained too. A provider's API key cannot replace an operator's drain, or drain an anchor (an
/// agent that the operator trusts to settle disputes).
#[utoipa::path(post, path = "/v1/agents/{id}/drain", operation_id = "drainAgent", tag = "agents", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Agent)), security(("key" = ["manage-agents"])))]
pub async fn drain(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let reason = requests::reason(&body)?;
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let committed = request.commit(&body, AgentDrained { agent, reason }).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

/// Lifts the drain of an agent.
///
/// The agent receives shards again, unless it is shutting down. A provider key cannot lift an operator's drain.
#[utoipa::path(post, path = "/v1/agents/{id}/undrain", operation_id = "undrainAgent", tag = "agents",
    params(("id" = String, Path)), responses((status = 200, body = Agent)), security(("key" = ["manage-agents"])))]
pub async fn undrain(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let committed = request.commit(&serde_json::Value::Null, AgentUndrained { agent }).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

/// Retires an agent for good.
///
/// The agent is disconnected, and its key stops working. Its results stay valid, and the earnings that are still held
/// back become payable on their usual dates. Until then, it can still be quarantined or be proven wrong, like any agent
/// that is offline.
#[utoipa::path(post, path = "/v1/agents/{id}/retire", operation_id = "retireAgent", tag = "agents",
    params(("id" = String, Path)), responses((status = 200, body = Agent)), security(("key" = ["manage-agents"])))]
pub async fn retire(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let committed = request.commit(&serde_json::Value::Null, AgentRetired { agent }).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

/// Responds with the agent's state after a change.
fn respond_with_agent(request: &ApiRequest, agent: AgentId, replayed: bool) -> ApiResult {
    let (index, body) = request.hub().read(|world| {
        (world.head.events, world.agents.get(agent).map(|_| request.access.describe_agent(world, agent)))
    });
    let body = body.ok_or_else(|| Problem::not_found(format!("agent {agent}")))?;
    let response = response::with_log_index(response::json(StatusCode::OK, &body), EventIndex(index));
    Ok(response::mark_replayed(response, replayed))
}

/// Quarantines an agent.
///
/// The agent is limited to one shard at a time, and every result is spot-checked.
#[utoipa::path(post, path = "/v1/agents/{id}/quarantine", operation_id = "quarantineAgent", tag = "agents",
    params(("id" = String, Path)), request_body = JustificationRequest, responses((status = 200, body = Agent)),
    security(("key" = ["control-trust"])))]
pub async fn quarantine(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    change_trust_level(&request, &id, body, TrustLevel::Quarantined).await
}

/// Releases an agent from quarantine and puts it on probation.
///
/// The agent gets work again, and its results are checked as often as those of a new agent.
#[utoipa::path(post, path = "/v1/agents/{id}/release", operation_id = "releaseAgent", tag = "agents",
    params(("id" = String, Path)), request_body = JustificationRequest, responses((status = 200, body = Agent)),
    security(("key" = ["control-trust"])))]
pub async fn release(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    change_trust_level(&request, &id, body, TrustLevel::Probation).await
}

/// Removes an agent permanently.
///
/// The agent is disconnected and cannot reconnect.
#[utoipa::path(post, path = "/v1/agents/{id}/remove", operation_id = "removeAgent", tag = "agents",
    params(("id" = String, Path)), request_body = RemovalRequest, responses((status = 200, body = Agent)),
    security(("key" = ["control-trust"])))]
pub async fn remove(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let body = request.json_body(body).await?;
    let committed = request.commit(&body, requests::removal(&body, agent)?).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

/// Releases or refunds an agent's earnings that are under review.
///
/// An agent's earnings from a project come under review when it reports far more time for a task than others needed. The amount in `refund` goes
/// back to the project, and the provider keeps the rest.
#[utoipa::path(post, path = "/v1/agents/{id}/settle", operation_id = "settleReview", tag = "agents",
    params(("id" = String, Path)), request_body = SettlementRequest, responses((status = 200, body = Agent)),
    security(("key" = ["operate-cluster"])))]
pub async fn settle(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let body = request.json_body(body).await?;
    let committed = request.commit(&body, requests::settlement(&body, agent)?).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

/// Lets an outvoted agent run a project's unverified work again.
///
/// An agent is outvoted when other machines agree on a different result than its own, and the project then gives it
/// only verified work. This lifts that restriction. The agent's earlier results that were marked as doubtful stay
/// marked.
#[utoipa::path(post, path = "/v1/agents/{id}/clear", operation_id = "clearAgent", tag = "agents",
    params(("id" = String, Path)), request_body = ClearanceRequest, responses((status = 200, body = Agent)),
    security(("key" = ["set-policy"])))]
pub async fn clear(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let body = request.json_body(body).await?;
    let committed = request.commit(&body, requests::clearance(&body, agent)?).await?;
    respond_with_agent(&request, agent, committed.replayed)
}

async fn change_trust_level(request: &ApiRequest, id: &str, body: Body, to: TrustLevel) -> ApiResult {
    let agent: AgentId = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    let body = request.json_body(body).await?;
    let reason = requests::trust_level(&body)?;
    let committed =
        request.commit(&body, TrustLevelRequested { agent, to, reason, dishonest: false, refund: false }).await?;
    respond_with_agent(request, agent, committed.replayed)
}
