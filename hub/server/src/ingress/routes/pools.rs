//! Pools: sources of agents, such as a Slurm partition, that start machines when there is work.

use super::agents::new_agent_token;
use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::http::StatusCode;
use forge_api::fields::Request;
use forge_api::page::{Page, PageParams};
use forge_api::pool::{MachineStart, Pool, PoolOrders, PoolReport};
use forge_api::{Code, Problem};
use forge_event::{EventIndex, Fact, RequestOrigin};
use forge_projections::{CommandError, World};
use forge_protocol::token::Token;

/// Lists pools, which start machines with agents on demand.
///
/// A project's members see only the pools that may run its tasks. A pool is listed until a day after its last poll.
#[utoipa::path(get, path = "/v1/pools", operation_id = "listPools", tag = "agents", params(PageParams),
    responses((status = 200, body = Page<Pool>)), security(("key" = ["list-agents"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], Direction::Ascending)?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let pools = paging.in_order(world.agents.pools().iter());
        let pools = pools.filter(|(id, pool)| paging.includes(id.0) && request.access.sees_pool(world, pool));
        Ok(paging.page_of(pools.map(|(id, _)| (id.0, bodies::pool(id, world, now))), world.head.events))
    })
}

/// Reports a pool's current machines to the hub, and returns the machines that the pool should start and cancel.
///
/// A pool is a source of agents, such as a Slurm partition, and its first poll registers it. Every poll gets a new
/// answer, whatever its `Idempotency-Key`. If a response is lost, the machines that it asked for count as failed once
/// the pool's reports have lacked them for 30 s.
#[utoipa::path(post, path = "/v1/pools/poll", operation_id = "pollPool", tag = "agents", request_body = PoolReport,
    responses((status = 200, body = PoolOrders)), security(("key" = ["manage-agents"])))]
pub async fn poll(request: ApiRequest, body: Body) -> ApiResult {
    let report = PoolReport::read(&request.json_body(body).await?)?;
    let provider = request.access.provider(&report.provider)?;
    let hub = request.hub();
    // Catch up first: a lagging node would tell the pool to cancel machines that it does not know yet.
    request.barrier().await?;
    // Work on a copy of the state, so that new events can be applied meanwhile.
    let mut world = hub.read(World::clone);
    // An upgrade pauses writes only for a while. Return an error that makes the pool retry, because the validation
    // below would reject the poll.
    if world.is_at_barrier() {
        return Err(CommandError::NoLeader.into());
    }
    let now = hub.clock().now().max(world.at);
    let tag = report.tag(world.genesis);
    let existing_pool = world.agents.pools().named(provider, &report.name);
    let machine = |number| world.agents.pools().machine(existing_pool?, number);
    let mut poll = report.to_event(&tag, |number| machine(number).is_some_and(|machine| machine.agent.is_none()));

    // Not every poll is written to the log, so validate it here as the leader would.
    let origin = RequestOrigin { key: Some(request.key), ..RequestOrigin::default() };
    world.admit(&Fact { origin: Some(origin), event: poll.clone().into() }, now, hub.adapters())?;
    // A provider must not learn whether a project exists, so a mistyped name gets the same error as a project that has
    // not allowed the provider.
    if let Some(project) = world.unmatched_project(&poll) {
        let detail = format!("project `{project}` does not exist, or has not allowed provider {provider}");
        let fix = "correct the pool's list of allowed projects, or have the project allow the provider first";
        return Err(Problem::new(Code::NotFound, detail).with_fix(fix).into());
    }
    // If the poll has to be logged, `pool_poll` returns how many enrolment tokens it needs.
    let mut tokens = Vec::new();
    if let Some(count) = world.pool_poll(&poll, world.clocks().elapsed_at(now)) {
        tokens.extend((0..count).map(|_| new_agent_token(&request).0));
        poll.token_digests = tokens.iter().map(Token::digest).collect();
        request.rest.rate_limits.count_poll(&poll)?;
        request.commit_as(origin, poll.clone()).await?;
        request.barrier().await?;
        world = hub.read(World::clone);
    }

    let id = world.agents.pools().named(provider, &report.name);
    let id = id.ok_or_else(|| Problem::not_found(format!("pool {}", report.name)))?;
    let name = |machine: EventIndex| format!("{tag}-{machine}");
    let start = tokens.iter().filter_map(|token| {
        let (machine, _) = world.agents.enrolments().with_token(&token.digest())?;
        Some(MachineStart { name: name(machine), token: token.encode() })
    });
    let orders = PoolOrders {
        start: start.collect(),
        cancel: world.machines_to_cancel(&poll).into_iter().map(name).collect(),
        poll_after_ms: report.poll_interval_ms(),
        pool: bodies::pool(id, &world, now),
        tag,
    };
    Ok(response::with_log_index(response::json(StatusCode::OK, &orders), EventIndex(world.head.events)))
}
