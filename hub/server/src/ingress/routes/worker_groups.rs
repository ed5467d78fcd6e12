//! Ending the idle Python worker processes that agents keep for a client. Only agents know their workers, so nothing is
//! written to the log.

use crate::cluster::worker_groups;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::change::RetiredWorkers;
use forge_event::JobId;
use forge_protocol::message::WorkerGroup;

/// Ends the idle Python worker processes of a worker group on all agents, and waits until they have exited.
///
/// This affects only the workers of calls that the same API key has submitted. A worker exits as Python normally does,
/// and is killed if that takes more than 5 s. Running calls continue, and later calls start new workers.
#[utoipa::path(post, path = "/v1/worker-groups/{name}/retire", operation_id = "retireWorkers", tag = "tasks",
    params(("name" = String, Path, description = "The `worker_group` in the spec of the calls"),
        ("first_job" = Option<String>, Query, description = "The group's oldest job. Agents that have only run older jobs are not asked")),
    responses((status = 200, body = RetiredWorkers)), security(("key" = ["submit-jobs"])))]
pub async fn retire(request: ApiRequest, Path(name): Path<String>) -> ApiResult {
    let first_job = request.parse_parameter("first_job", str::parse::<JobId>)?.unwrap_or_default();
    let view = request.wait_for_consistency().await?;
    let group = WorkerGroup { project: request.project()?, submitter: request.key, name };
    let confirmed = worker_groups::retire(request.hub(), &request.rest.peers, group, first_job).await?;
    Ok(view.mark(response::json(StatusCode::OK, &RetiredWorkers { confirmed })))
}
