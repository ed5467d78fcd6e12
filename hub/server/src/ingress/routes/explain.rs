//! Explanations of why a job, shard or agent is in its current state.

use super::shards::with_history_warning;
use crate::ingress::event_stream::last_failure;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::ingress::view::View;
use crate::records::{JobSnapshot, explain};
use axum::extract::Path;
use forge_api::Problem;
use forge_api::explain::Explanation;
use forge_event::ShardIndex;
use forge_projections::World;

/// Explains a job's current state and what it is waiting for.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", operation_id = "explainJob", tag = "explain", params(("id" = String, Path)),
    responses((status = 200, body = Explanation)), security(("key" = ["read-jobs"])))]
pub async fn job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let job = view.job(&request, &id)?;
    respond(&request, &view, &job, None).await
}

/// Explains a shard's current state and what it is waiting for.
#[utoipa::path(get, path = "/v1/shards/{id}/explain", operation_id = "explainShard", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["read-jobs"])))]
pub async fn shard(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let (job, shard) = view.shard(&request, &id)?;
    let response = respond(&request, &view, &job, Some(shard)).await?;
    Ok(with_history_warning(response, &request, job.get()))
}

/// Responds with the explanation of a job or shard, including what its earlier attempts reported.
async fn respond(request: &ApiRequest, view: &View, snapshot: &JobSnapshot, shard: Option<ShardIndex>) -> ApiResult {
    let job = snapshot.get();
    let mut explanation =
        explain::job(job, shard, view.now(), request.audience(), |pool| request.access.sees_pool(job.world, pool))?;
    if let Some(task) = shard
        && job.record.has_tasks()
    {
        explain::add_task(request, &request.rest.history, snapshot, task, &mut explanation).await?;
    } else if job.record.failed_attempt_count > 0 {
        explanation.last_failure = last_failure(request, view, job.id, shard, job.index()).await?;
    }
    Ok(view.json(job.index(), &explanation))
}

/// Explains why an agent is or is not receiving work.
#[utoipa::path(get, path = "/v1/agents/{id}/explain", operation_id = "explainAgent", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["inspect-agents"])))]
pub async fn agent(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("agent {id}"));
    let explain = |world: &World| {
        let (agent, _) = request.access.agent(world, &id)?;
        explain::agent(world, agent, request.audience()).ok_or_else(missing)
    };
    request.respond(explain).await
}
