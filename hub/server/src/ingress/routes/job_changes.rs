//! Operations on a submitted job: update, pause, resume, close, cancel and retry.

use super::jobs::explained;
use crate::bodies;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult, mark_replayed};
use crate::ingress::view::View;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::Response;
use forge_api::change::{self, ChangeRequest, RetryRequest};
use forge_api::job::Job;
use forge_api::requests::{self, ReasonRequest};
use forge_api::{Code, Problem};
use forge_event::{DurationMs, EventIndex, JobCancelRequested, JobChange, JobChanged, JobId};
use forge_projections::jobs::{Job as JobRecord, JobState};
use forge_projections::{FieldFault, Rejection, World, rules};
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
#[utoipa::path(post, path = "/v1/jobs/{id}/resume", operation_id = "resumeJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn resume(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    set_paused(&request, &id, body, false).await
}

/// Closes an open job, which then ends with its last task.
#[utoipa::path(post, path = "/v1/jobs/{id}/close", operation_id = "closeJob", tag = "jobs", params(("id" = String, Path)),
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
#[utoipa::path(post, path = "/v1/jobs/{id}/keepalive", operation_id = "keepJobAlive", tag = "jobs", params(("id" = String, Path)),
    responses((status = 204, description = "The job is still open")), security(("key" = ["add-tasks"])))]
pub async fn keep_alive(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?.with_job(&id)?;
    let (job, is_open) = view.find(|world| request.job(world, &id).map(|(id, job)| (id, job.accepts_tasks())))?;
    if !is_open {
        return Err(forge_projections::Rejection::invalid_transition("keep the job open", "it has been closed").into());
    }
    request.rest.peers.statuses().keep_alive(job);
    let applied = *request.hub().applied().borrow();
    let replayed = false;
    Ok(crate::ingress::response::no_content(applied, replayed))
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
    let view = request.wait_for_consistency().await?.with_job(id)?;
    let mut replayed = request.earlier_commit(body)?.is_some();
    let (project, job, etag, changes, validation) = view.find(|world| {
        let (job, record) = request.job(world, id)?;
        let mut changes = changes_for(record).map_err(Problem::fields)?;
        let is_paused = world.jobs[job].paused.is_some();
        // Drop a redundant pause or resume, unless the job has finished, which is an error.
        changes.retain(|change| record.ended.is_some() || *change != JobChange::Paused(is_paused));
        let validation = rules::check_changes(record, &changes, world.at);
        Ok((record.project(), job, bodies::job_etag(job, record, world), changes, validation))
    })?;

    if !replayed {
        request.check_if_match(&etag)?;
        if !changes.is_empty() {
            // The leader cannot validate changes to a retired job, which has left its state, so reject them here.
            validation?;
            replayed = request.commit(body, JobChanged { project, job, changes, reason }).await?.replayed;
        }
    }

    let describe = |record: &JobRecord, world: &World| {
        (EventIndex(world.head.events), bodies::job_etag(job, record, world), explained(job, record, world, &view))
    };
    let found = view.find(|world| Ok(world.jobs.get(job).map(|record| describe(record, world))))?;
    let (index, etag, body) = found.ok_or_else(|| Problem::not_found(format!("job {job}")))?;
    let mut response = response::with_log_index(response::json(StatusCode::OK, &body), index);
    response::set_header(response.headers_mut(), header::ETAG, &etag);
    Ok(mark_replayed(response, replayed))
}

/// Resubmits a failed, cancelled or recalled job as a new job.
///
/// The new job's `retry-of` label holds the original job's ID. The body can override the name, labels, priority,
/// limits and requirements, the options of tasks, and a command's input files. With `failed_only`, the new job runs only the
/// tasks that did not succeed, and has the rows and files of the others even after the original is deleted.
/// A task that did not succeed resumes from its last checkpoint, unless `from_start` is set.
///
/// The new job belongs to the caller. A Python job can be retried only by its owner, whose `spec` can correct its calls.
#[utoipa::path(post, path = "/v1/jobs/{id}/retry", operation_id = "retryJob", tag = "jobs", params(("id" = String, Path)),
    request_body = RetryRequest, responses((status = 201, body = Job)), security(("key" = ["submit-jobs"])))]
pub async fn retry(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let view = request.wait_for_consistency().await?.with_job(&id)?;
    let (job, original) = view.find(|world| request.job(world, &id).map(|(job, original)| (job, original.clone())))?;
    let (committed, job) = request.submitter(&body)?.retry(job, &original, &body).await?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{}", job.id)), &job))
}

/// Cancels a job and waits for it to stop.
#[utoipa::path(post, path = "/v1/jobs/{id}/cancel", operation_id = "cancelJob", tag = "jobs", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = Job)), security(("key" = ["change-jobs"])))]
pub async fn cancel(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let reason = requests::reason(&body)?;
    let view = request.wait_for_consistency().await?.with_job(&id)?;
    let read = |world: &World| {
        request.job(world, &id).map(|(job_id, record)| (job_id, record.state, bodies::job_etag(job_id, record, world)))
    };
    let (job, state, etag) = view.find(read)?;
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
    Ok(mark_replayed(cancelled(&view, job)?, replayed))
}

/// Responds with the job if it was cancelled, and otherwise with the state that it is in instead.
fn cancelled(view: &View, id: JobId) -> ApiResult {
    let describe = |record: &JobRecord, world: &World| {
        (world.head.events, record.state, record.ended, view.job(id, record, world))
    };
    let read = |world: &World| Ok(world.jobs.get(id).map(|record| describe(record, world)));
    let Some((index, state, ended, job)) = view.find(read)? else {
        return Err(Problem::not_found(format!("job {id}")).into());
    };
    if state == JobState::Cancelled {
        let response: Response = response::json(StatusCode::OK, &job);
        return Ok(response::with_log_index(response, EventIndex(index)));
    }
    let reason = match ended {
        Some(ended) => format!("job already {} at index {ended}", state.name()),
        None => format!("job is {}", state.name()),
    };
    Err(Rejection::InvalidTransition { asked: "cancel".into(), reason }.into())
}
