//! Cancelling some of a job's tasks.

use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult, mark_replayed};
use crate::ingress::view::View;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::change::CancelTasksRequest;
use forge_api::fields::Request;
use forge_api::job::Job;
use forge_event::{DurationMs, JobId, Runs, TasksCancelRequested};
use forge_projections::World;

/// How long a request waits for a job that has only just been submitted to start.
const START_TIMEOUT: DurationMs = DurationMs(8000);

/// Cancels some of a job's tasks, while the others go on.
///
/// A running task gets SIGTERM and its grace period. A task that has finished keeps its outcome. If no task fails, the
/// job ends as `cancelled`, because it lacks some results.
#[utoipa::path(post, path = "/v1/jobs/{id}/tasks/cancel", operation_id = "cancelTasks", tag = "tasks", params(("id" = String, Path)),
    request_body = CancelTasksRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn cancel(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (view, job) = started(&request, &id).await?;
    let tasks = std::collections::BTreeSet::from_iter(CancelTasksRequest::read(&body).map_err(Problem::fields)?.tasks);
    if request.earlier_commit(&body)?.is_none() {
        view.find_job(&request, &id, |job| Ok(job.record.require_unfinished("cancel the tasks")?))?;
    }
    let committed = request.commit(&body, TasksCancelRequested { job, tasks: Runs::ascending(tasks) }).await?;
    let shown = view.find_job(&request, &id, |job| Ok(job.status()))?;
    Ok(mark_replayed(
        response::with_log_index(response::json(StatusCode::OK, &shown), committed.index),
        committed.replayed,
    ))
}

/// Looks up a job, and waits up to `START_TIMEOUT` for it to be split into tasks, unless it has finished or is waiting
/// for other jobs. Returns the job's ID even if the wait times out.
pub(super) async fn started(request: &ApiRequest, id: &str) -> Result<(View, JobId), ApiError> {
    let view = request.wait_for_consistency().await?;
    let job = view.find_job(request, id, |job| Ok(job.id))?;
    let is_planned = |world: &World| {
        world.jobs.unfinished(job).is_none_or(|job| !job.stages.is_empty() || job.is_awaiting_dependencies())
    };
    LongPoll { timeout: START_TIMEOUT, since: None }.until(request, is_planned).await;
    Ok((view, job))
}
