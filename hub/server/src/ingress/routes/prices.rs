//! The cluster's price table.

use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use forge_api::Problem;
use forge_api::prices::{self, Prices, PricesRequest};
use forge_event::PricesChanged;
use forge_projections::World;

fn table(world: &World) -> Result<&PricesChanged, Problem> {
    world.ledger.prices().ok_or_else(|| Problem::not_found("the price table"))
}

/// Returns the prices for new jobs.
///
/// A job keeps the prices that applied when it was submitted. To find out what a certain job would cost, use `POST
/// /v1/plans`.
#[utoipa::path(get, path = "/v1/prices", operation_id = "getPrices", tag = "ledger",
    responses((status = 200, body = Prices)), security(("key" = ["read-project"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    request.respond(|world| Ok(bodies::prices(world, table(world)?, request.hub().adapters()))).await
}

/// Sets the price of some job kinds, or of all kinds.
///
/// A job that has been submitted keeps its prices, also for its later stages and for tasks that are added to it.
#[utoipa::path(patch, path = "/v1/prices", operation_id = "changePrices", tag = "ledger",
    request_body = PricesRequest, responses((status = 200, body = Prices)), security(("key" = ["operate-cluster"])))]
pub async fn change(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let adapters = request.hub().adapters();
    let view = request.wait_for_consistency().await?;
    let current = view.find(|world| table(world).cloned())?;
    let replayed = match prices::read(&body, &current, adapters)? {
        Some(changed) => request.commit(&body, changed).await?.replayed,
        None => request.earlier_commit(&body)?.is_some(),
    };
    let prices = view.respond(|world| Ok(bodies::prices(world, table(world)?, adapters)))?;
    Ok(response::mark_replayed(prices, replayed))
}
