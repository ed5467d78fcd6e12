//! The scheduler's settings.

use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::View;
use axum::body::Body;
use forge_api::scheduling::{self, Scheduling, SchedulingRequest};

/// Returns the scheduler's settings.
///
/// The only setting is whether running tasks are preempted (stopped) to make room for users who have less than their
/// fair share of the machines, and how long those users must have waited first.
#[utoipa::path(get, path = "/v1/cluster/scheduling", operation_id = "getScheduling", tag = "cluster",
    responses((status = 200, body = Scheduling)), security(("key" = ["operate-cluster"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    request.respond(|world| Ok(bodies::scheduling(world))).await
}

/// Replaces the scheduler's settings. They also apply to jobs that are already waiting or running.
///
/// If `preempt_after` is set and a user with less than their fair share has waited that long, the hub stops tasks of
/// users who have more than their share. A stopped task runs again later, and uses none of its retries.
#[utoipa::path(put, path = "/v1/cluster/scheduling", operation_id = "setScheduling", tag = "cluster",
    request_body = SchedulingRequest, responses((status = 200, body = Scheduling)),
    security(("key" = ["operate-cluster"])))]
pub async fn set(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let replayed = request.commit(&body, scheduling::read(&body)?).await?.replayed;
    let response = View::present(request.hub()).respond(|world| Ok(bodies::scheduling(world)))?;
    Ok(response::mark_replayed(response, replayed))
}
