//! A job's shards and their attempts.

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::shards::{self, Listing};
use axum::extract::Path;
use forge_api::page::{Page, PageParams};
use forge_api::shard::{Shard, ShardState};

/// Lists the shards of a job that have been planned so far.
///
/// A shard is the unit of work that one agent runs. In a command job, each shard is one task, and `GET
/// /v1/jobs/{id}/tasks` has more details about them.
#[utoipa::path(get, path = "/v1/jobs/{id}/shards", operation_id = "listShards", tag = "jobs",
    params(("id" = String, Path), ("state" = Option<String>, Query, description = "Comma-separated states"),
        ("begun" = Option<bool>, Query, description = "Only shards with at least one attempt"), PageParams),
    responses((status = 200, body = Page<Shard>)), security(("key" = ["read-jobs"])))]
pub async fn list(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let listing = Listing {
        paging: PageRequest::parse(&request, &["state", "begun"], Direction::Ascending)?,
        states: request.parameter_choices("state", &ShardState::ALL, ShardState::name)?,
        only_begun: request.parameter_list_of("begun", &["true", "false"])?.is_some_and(|begun| begun == ["true"]),
        audience: request.audience(),
    };
    let view = request.view().await?;
    let job = view.job(&request, &id)?;
    let page = listing.page(&request, &request.rest.history, &job).await?;
    Ok(view.json(job.get().index(), &page))
}

/// Returns a shard or task with all its attempts.
///
/// Each attempt says which agent ran it, when, and how it ended. Use it to find out why a task was run more than once.
#[utoipa::path(get, path = "/v1/shards/{id}", operation_id = "getShard", tag = "jobs", params(("id" = String, Path)),
    responses((status = 200, body = Shard)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let (job, number) = view.shard(&request, &id)?;
    let shard = shards::one(&request, &request.rest.history, &job, number, request.audience()).await?;
    Ok(view.json(job.get().index(), &shard))
}
