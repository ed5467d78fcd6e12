//! Adding tasks to an open job.

use super::changes::started;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use forge_api::change::{AddTasksRequest, AddedTasks};
use forge_api::fields::Request;

/// Adds tasks to a job that was submitted with `open`.
///
/// The new tasks have the job's requirements, and get the files of the job's dependencies. `first` is the number of the
/// first new task, and identifies the request. Repeating a request is therefore safe, and `Idempotency-Key` is ignored.
/// If `first` is not the number of the job's next task, nothing is added, and the response is 409 with the right number
/// in `next_task`.
#[utoipa::path(post, path = "/v1/jobs/{id}/tasks", operation_id = "addTasks", tag = "tasks", params(("id" = String, Path)),
    request_body = AddTasksRequest, responses((status = 201, body = AddedTasks)), security(("key" = ["add-tasks"])))]
pub async fn add(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.job_body(body).await?;
    let (view, job) = started(&request, &id).await?;
    let wanted = AddTasksRequest::read(&body)?;
    let submitted = view.find_job(&request, &id, |job| Ok(job.record.submitted.clone()))?;
    let added = request.submitter(&body)?.add(job, &submitted, &wanted).await?;
    let mut response = response::with_log_index(response::json(StatusCode::CREATED, &added.tasks), added.index);
    response::set_header(response.headers_mut(), header::LOCATION, &format!("/v1/jobs/{job}/tasks/{}", wanted.first));
    Ok(response::mark_replayed(response, added.is_repeat))
}
