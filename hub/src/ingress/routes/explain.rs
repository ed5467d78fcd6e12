//! Explanations of why a job, shard or agent waits.

use super::stream::{self, EventFilter};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_event::*;
use forge_projections::World;
use forge_projections::explain::Explanation;
use serde_json::{Value, json};

/// A shard's last failure is looked for among this many latest failures of its job.
const FAILURES_MAX: usize = 100;

/// Explains what a job waits for.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", operation_id = "explainJob", tag = "explain", params(("id" = String, Path)),
    responses((status = 200, description = "Headline, decisive reason, funnel")), security(("key" = ["jobs:read"])))]
pub async fn job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("job {id}"));
    let job: JobId = id.parse().map_err(|_| missing())?;
    explained(&request, job, None, |world| world.explain_job(job, request.may_see_agents()).ok_or_else(missing)).await
}

/// Explains why a shard is not running.
#[utoipa::path(get, path = "/v1/shards/{id}/explain", operation_id = "explainShard", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, description = "Headline, decisive reason, funnel")),
    security(("key" = ["jobs:read"])))]
pub async fn shard(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("shard {id}"));
    let shard: ShardId = id.parse().map_err(|_| missing())?;
    let explain = |world: &World| world.explain_shard(shard, request.may_see_agents()).ok_or_else(missing);
    explained(&request, shard.job, Some(shard.shard), explain).await
}

/// An explanation of a job or one of its shards, with the log of the last failed attempt.
async fn explained(
    request: &ApiRequest,
    job: JobId,
    shard: Option<ShardIndex>,
    explain: impl Fn(&World) -> Result<Explanation, Problem>,
) -> ApiResult {
    let view = request.view().await?.fixed();
    let (index, failed, explanation) = view.find(|world| {
        let failed = request.job(world, &job.to_string()).map(|(_, known)| known.failed_attempt_count > 0);
        // A job of another project gives the same problem as one that does not exist.
        let missing =
            |_| Problem::not_found(shard.map_or(format!("job {job}"), |shard| format!("shard {job}.{shard}")));
        Ok((EventIndex(world.head.events), failed.map_err(missing)?, explain(world)?))
    })?;
    let mut body = serde_json::to_value(explanation).expect("an explanation has string keys and finite numbers");
    if failed && let Some(last) = last_failure(request, &view, job, shard, index).await? {
        body["last_failure"] = last;
    }
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &body), index)))
}

/// The log of the last failed attempt at a job, or at one of its shards.
async fn last_failure(
    request: &ApiRequest,
    view: &View,
    job: JobId,
    shard: Option<ShardIndex>,
    upto: EventIndex,
) -> Result<Option<Value>, ApiError> {
    let types = Some("attempt.logged".to_string());
    let filter = EventFilter { job: Some(job), types, project: None, subject: None, sees_spot_checks: false };
    let (events, _) =
        stream::page_back(&request.rest, view, &filter, EventIndex(job.0 - 1), upto, FAILURES_MAX).await?;
    let mut events = events.iter().filter_map(|event| serde_json::from_str::<Value>(&event.data).ok());
    let last = events.find(|data| shard.is_none_or(|shard| data["shard"] == shard));
    Ok(last.map(|data| {
        let attempt = format!("{job}.{}.{}", data["shard"], data["attempt"]);
        json!({"attempt": attempt, "log": data["text"]})
    }))
}

/// Explains why an agent has no work.
#[utoipa::path(get, path = "/v1/agents/{id}/explain", operation_id = "explainAgent", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, description = "Headline, decisive reason, funnel")),
    security(("key" = ["agents:admin"])))]
pub async fn agent(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("agent {id}"));
    let agent: AgentId = id.parse().map_err(|_| missing())?;
    request.respond(|world| world.explain_agent(agent, true).ok_or_else(missing)).await
}
