//! The cluster's settings for finished jobs.

use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::View;
use axum::body::Body;
use forge_api::retention::{self, Retention, RetentionRequest};
use forge_event::RetentionChanged;

/// Returns the cluster's retention settings for finished jobs.
///
/// The settings say when a finished job moves from memory to disk, and when it is deleted.
#[utoipa::path(get, path = "/v1/cluster/retention", operation_id = "getRetention", tag = "cluster",
    responses((status = 200, body = Retention)), security(("key" = ["operate-cluster"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    request.respond(|world| Ok(bodies::retention(world))).await
}

/// Updates the cluster's retention settings. Changes also apply to jobs that have already finished.
///
/// Omitted fields are unchanged. A job that is older than a new `period` is deleted for good, with its output files.
#[utoipa::path(patch, path = "/v1/cluster/retention", operation_id = "changeRetention", tag = "cluster",
    request_body = RetentionRequest, responses((status = 200, body = Retention)),
    security(("key" = ["operate-cluster"])))]
pub async fn change(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let changed = retention::read(&body)?;
    let replayed = changed != RetentionChanged::default() && request.commit(&body, changed).await?.replayed;
    let settings = View::present(request.hub()).respond(|world| Ok(bodies::retention(world)))?;
    Ok(response::mark_replayed(settings, replayed))
}
