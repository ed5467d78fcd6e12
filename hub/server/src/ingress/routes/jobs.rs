//! Submitting and reading jobs.

use crate::ingress::job_stream;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::records;
use crate::submission::{self, variables};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use forge_api::Problem;
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::submit::JobRequest;
use forge_event::{EventIndex, JobId, Permission};

/// Submits a job.
///
/// The hub validates the job and its input files, and responds before the job has run, unless you ask it to `wait`.
/// Upload the files first, and name them by their digests.
///
/// Send an `Idempotency-Key`. If you get no response, you can then repeat the request on any node without creating a
/// second job.
///
/// A job fails at once if its project lacks credits or no agent could run it. With `allow_wait`, the job instead waits
/// for credits or for a suitable agent.
#[utoipa::path(post, path = "/v1/jobs", operation_id = "submitJob", tag = "jobs", request_body = JobRequest,
    params(("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish"),
        ("until" = Option<String>, Query, description = "What to wait for")), responses((status = 201, body = Job)),
    security(("key" = ["submit-jobs"])))]
pub async fn submit(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    // Check the project's limits before reading the body, so that excess submissions are rejected cheaply. Skip this if
    // there is an Idempotency-Key, because a retry must get the original response even at the limit.
    if !request.headers.contains_key("idempotency-key") {
        submission::check_limits(&request, project)?;
    }
    let body = request.job_body(body).await?;
    let wait = LongPoll::parse(&request)?;
    let (committed, submitted) = request.submitter(&body)?.submit(project, &body).await?;
    let id = JobId::from_event(committed.index);
    let location = Some(format!("/v1/jobs/{id}"));
    let Some(wait) = wait else { return Ok(request.created(&committed, location, &submitted)) };
    let ended_in_time = wait.until(&request, |world| world.jobs.has_ended(id)).await;
    let mut job = records::find_job(request.hub(), id, |job| job.status())?.unwrap_or(submitted);
    job.wait_timed_out = Some(!ended_in_time);
    let mut response = request.created(&committed, location, &job);
    response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    Ok(response)
}

/// Estimates a job's size, cost and duration without submitting it.
///
/// It takes the same body as `POST /v1/jobs`, and rejects it for the same mistakes. To be sure that a later submission
/// has the same request and shards, pass the plan's `digest` as `expect_plan`.
#[utoipa::path(post, path = "/v1/plans", operation_id = "planJob", tag = "jobs", request_body = JobRequest,
    responses((status = 200, body = Plan)), security(("key" = ["plan-jobs"])))]
pub async fn plan(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    let body = request.job_body(body).await?;
    let view = request.wait_for_consistency().await?;
    let plan = request.submitter(&body)?.dry_run(project, &body, request.may_see_agents()).await?;
    Ok(view.json(EventIndex(plan.as_of_index), &plan))
}

/// Returns a job, optionally waiting for it to change or finish.
///
/// A job has finished when its `state` is `succeeded`, `failed` or `cancelled`. It then has a summary in `result`, or
/// the cause and its remedies in `error`. `credits.spent` is what it has cost so far.
///
/// With `wait`, the response comes as soon as the job has finished. If `wait_timed_out` is true, ask again.
#[utoipa::path(get, path = "/v1/jobs/{id}", operation_id = "getJob", tag = "jobs",
    params(("id" = String, Path), ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish. Cannot be combined with `at`"),
        ("until" = Option<String>, Query, description = "What to wait for"),
        ("since" = Option<u64>, Query, description = "With `wait`, respond on any change after this log index")),
    responses((status = 200, body = Job), (status = 304, description = "Not modified")), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let wait = LongPoll::parse(&request)?;
    let view = request.view().await?;
    let mut wait_timed_out = None;
    if let Some(wait) = wait {
        let is_wait_over = view.find_job(&request, &id, |job| Ok(job.watch(wait.since)))?;
        if view.is_past() {
            return Err(Problem::bad_parameter("wait", "cannot be combined with `at`").into());
        }
        wait_timed_out = Some(!wait.until(&request, is_wait_over).await);
        request.recheck_key()?;
    }

    let (index, etag, mut job, job_id, record) =
        view.find_job(&request, &id, |job| Ok((job.index(), job.etag(), job.detailed(), job.id, job.record.clone())))?;
    job.wait_timed_out = wait_timed_out;
    // An auditor's key never gets the values of the job's environment variables, even if another key of the same user
    // has submitted the job.
    let is_insider = request.key_project == Some(record.project()) || request.may(Permission::OperateCluster);
    // Omit the values if their blob is unreadable, so that the job can still be watched during a storage outage.
    if is_insider
        && let Ok(Some(env)) = variables::reveal(&request, job_id, &record).await
        && let Some(submitted) = &mut job.request
    {
        submitted["spec"]["env"] = env;
    }

    job.quote_large_integers();

    // The ETag changes only with the log, so that `If-Match` works on a running job. It therefore misses progress,
    // which is not logged. Ignore the conditional headers for a running job, so that it never gets a 304.
    let conditions = if job.progress.running > 0 { &HeaderMap::new() } else { &request.headers };
    let mut response = response::conditional(conditions, &etag, || response::json(StatusCode::OK, &job));
    if let Some(wait) = wait {
        response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    }
    Ok(view.mark(response::with_log_index(response, index)))
}

/// Streams a job's state and progress until it finishes.
///
/// The response is a stream of server-sent events. The `data` of each is the whole job, as `GET /v1/jobs/{id}` returns
/// it but without `request`, `metadata` and `inputs`. The first comes at once, and another whenever the job has
/// changed, about once a second at most.
///
/// The stream ends after the job has `succeeded`, `failed` or been `cancelled`. If it ends before that, open it again,
/// on any node.
#[utoipa::path(get, path = "/v1/jobs/{id}/watch", operation_id = "watchJob", tag = "jobs", params(("id" = String, Path)),
    responses((status = 200, description = "Server-sent events, each with a `Job`", body = String, content_type = "text/event-stream")),
    security(("key" = ["read-jobs"])))]
pub async fn watch(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let job = view.find_job(&request, &id, |job| Ok(job.id))?;
    Ok(response::server_sent_events(job_stream::frames(request, job)?))
}
