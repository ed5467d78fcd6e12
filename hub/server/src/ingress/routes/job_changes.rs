//! Operations on a submitted job: update, pause, resume, close, cancel and retry.

use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult, mark_replayed};
use crate::records::FoundJob;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use forge_api::change::{self, ChangeRequest, RetryRequest};
use forge_api::job::Job;
use forge_api::requests::{self, ReasonRequest};
use forge_api::{Code, Problem};
use forge_event::{DurationMs, JobCancelRequested, JobChange, JobChanged};
use forge_projections::jobs::{Job as JobRecord, JobState};
use forge_projections::{FieldFault, Rejection, rules};
use serde_json::Value;
use std::time::Duration;

/// How long a cancel request waits for the job to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(8);

/// Updates the name, labels, priority or limits of a job.
///
/// Once a job has finished, only its name and labels can change.
/// A new priority applies to queued shards immediately. Limits are measured from the job's submission.
/// A higher `time_limit` reaches running tasks within a few seconds.
#[utoipa::path(patch, path = "/v1/jobs/{id}", operation_id = "changeJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ChangeRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn change(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    apply(&request, &id, &body, None, |job| change::read(&body, &job.submitted)).await
}

/// Pauses a job.
///
/// Running shards finish, but no new ones start. The job's credits stay reserved, and its deadline is not extended.
#[utoipa::path(post, path = "/v1/jobs/{id}/pause", operation_id = "pauseJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn pause(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    set_paused(&request, &id, body, true).await
}

/// Resumes a paused job.
///
/// Its remaining work returns to the queue. A job that is not paused stays as it is.
#[utoipa::path(post, path = "/v1/jobs/{id}/resume", operation_id = "resumeJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn resume(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    set_paused(&request, &id, body, false).await
}

/// Closes a job that is open for more tasks, so that the job ends when its last task does.
///
/// No more tasks can be added afterwards. The tasks that have already been added still run.
#[utoipa::path(post, path = "/v1/jobs/{id}/close", operation_id = "closeJob", tag = "tasks", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn close(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    apply(&request, &id, &body, requests::reason(&body)?, |job| {
        Ok(if job.accepts_tasks() { vec![JobChange::Closed] } else { Vec::new() })
    })
    .await
}

/// Restarts the idle timeout of a job that is open for more tasks.
///
/// Fails with `invalid_transition` once the job has been closed.
#[utoipa::path(post, path = "/v1/jobs/{id}/keepalive", operation_id = "keepJobAlive", tag = "tasks", params(("id" = String, Path)),
    responses((status = 204, description = "The job is still open")), security(("key" = ["add-tasks"])))]
pub async fn keep_alive(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let (job, is_open) = view.find_job(&request, &id, |job| Ok((job.id, job.record.accepts_tasks())))?;
    if !is_open {
        return Err(forge_projections::Rejection::invalid_transition("keep the job open", "it has been closed").into());
    }
    request.rest.peers.statuses().keep_alive(job);
    let applied = *request.hub().applied().borrow();
    Ok(response::with_log_index(StatusCode::NO_CONTENT.into_response(), applied))
}

async fn set_paused(request: &ApiRequest, id: &str, body: Body, paused: bool) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let reason = requests::reason(&body)?;
    apply(request, id, &body, reason, |_| Ok(vec![JobChange::Paused(paused)])).await
}

/// Commits the changes returned by `changes_for` and responds with the job.
async fn apply(
    request: &ApiRequest,
    id: &str,
    body: &Value,
    reason: Option<String>,
    changes_for: impl Fn(&JobRecord) -> Result<Vec<JobChange>, Vec<FieldFault>>,
) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let mut replayed = request.earlier_commit(body)?.is_some();
    let (project, job, etag, changes, validation) = view.find_job(request, id, |job| {
        let record = job.record;
        let mut changes = changes_for(record).map_err(Problem::fields)?;
        let is_paused = record.paused.is_some();
        // Drop a redundant pause or resume, unless the job has finished, which is an error.
        changes.retain(|change| record.ended.is_some() || *change != JobChange::Paused(is_paused));
        let validation = rules::check_changes(record, &changes, job.world.at);
        Ok((record.project(), job.id, job.etag(), changes, validation))
    })?;

    if !replayed {
        request.check_if_match(&etag)?;
        if !changes.is_empty() {
            // The leader may no longer have a finished job in its state, so invalid changes are rejected here.
            validation?;
            replayed = request.commit(body, JobChanged { project, job, changes, reason }).await?.replayed;
        }
    }

    let (index, etag, body) = view.find_job(request, id, |job| Ok((job.index(), job.etag(), job.status())))?;
    let mut response = response::with_log_index(response::json(StatusCode::OK, &body), index);
    response::set_header(response.headers_mut(), header::ETAG, &etag);
    Ok(mark_replayed(response, replayed))
}

/// Resubmits a failed, cancelled or recalled job as a new job.
///
/// The new job's `retry-of` label holds the original job's ID. The body can override the name, labels, priority, limits
/// and requirements, the options of tasks, and a command's input files. With `failed_only`, the new job runs only the
/// tasks that did not succeed. It takes over the results and files of the other tasks, and keeps them even after the
/// original job is deleted. A task that did not succeed resumes from its last checkpoint, unless `from_start` is set.
///
/// The new job belongs to the caller. A Python job can be retried only by its owner, who can pass a `spec` to correct
/// the job's calls.
#[utoipa::path(post, path = "/v1/jobs/{id}/retry", operation_id = "retryJob", tag = "jobs", params(("id" = String, Path)),
    request_body = RetryRequest, responses((status = 201, body = Job)), security(("key" = ["submit-jobs"])))]
pub async fn retry(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let view = request.wait_for_consistency().await?;
    let (job, original) = view.find_job(&request, &id, |job| Ok((job.id, job.record.clone())))?;
    let (committed, job) = request.submitter(&body)?.retry(job, &original, &body).await?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{}", job.id)), &job))
}

/// Cancels a job and waits for it to stop.
///
/// Running tasks get SIGTERM and a short grace period. Work that has been done is still charged, and the outputs of the
/// tasks that have finished can still be downloaded.
#[utoipa::path(post, path = "/v1/jobs/{id}/cancel", operation_id = "cancelJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn cancel(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let reason = requests::reason(&body)?;
    let view = request.wait_for_consistency().await?;
    let (job, state, etag) = view.find_job(&request, &id, |job| Ok((job.id, job.record.state, job.etag())))?;
    let mut replayed = request.earlier_commit(&body)?.is_some();
    if !replayed {
        request.check_if_match(&etag)?;
    }
    if !state.is_final() {
        match request.commit(&body, JobCancelRequested { job, reason }).await {
            Ok(committed) => replayed = committed.replayed,
            // The job finished before the cancellation was committed, so its final state determines the response.
            Err(rejected) if matches!(rejected.0.code, Code::InvalidTransition | Code::NotFound) => {
                request.barrier().await?;
            }
            Err(rejected) => return Err(rejected),
        }
        let wait = LongPoll { timeout: DurationMs(CANCEL_TIMEOUT.as_millis() as u64), since: None };
        if !wait.until(&request, |world| world.jobs.has_ended(job)).await {
            return Err(Problem::new(
                Code::OutcomeUnknown,
                "cancellation was requested, but the job has not stopped yet",
            )
            .into());
        }
    }
    Ok(mark_replayed(view.find_job(&request, &id, cancelled)?, replayed))
}

/// Responds with the job if it was cancelled, and otherwise with the state that it is in instead.
fn cancelled(job: FoundJob<'_>) -> Result<Response, Problem> {
    let state = job.record.state;
    if state == JobState::Cancelled {
        return Ok(response::with_log_index(response::json(StatusCode::OK, &job.status()), job.index()));
    }
    let reason = match job.record.ended {
        Some(ended) => format!("job already {} at index {ended}", state.name()),
        None => format!("job is {}", state.name()),
    };
    Err(Rejection::InvalidTransition { asked: "cancel".into(), reason }.into())
}
