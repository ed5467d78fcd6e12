//! Submitting and reading jobs.

use super::dependencies;
use super::plan::{check_inputs, planned};
use crate::bodies;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::trace_context;
use crate::ingress::view::View;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use forge_api::job::Job;
use forge_api::submit::JobRequest;
use forge_api::{Code, Problem};
use forge_event::{Digest, EventIndex, JobId, JobSubmitted};
use forge_projections::explain::Explainer;
use forge_projections::jobs::Job as JobRecord;
use forge_projections::{Committed, World};
use serde_json::Value;

/// Submits a job.
#[utoipa::path(post, path = "/v1/jobs", operation_id = "submitJob", tag = "jobs", request_body = JobRequest,
    params(("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish"),
        ("until" = Option<String>, Query, description = "What to wait for")), responses((status = 201, body = Job)),
    security(("key" = ["submit-jobs"])))]
pub async fn submit(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    // Check the project's limits before reading the body, so that excess submissions are rejected cheaply. Skip this if
    // there is an Idempotency-Key, because a retry must get the original response even at the limit.
    if !request.headers.contains_key("idempotency-key") {
        let accumulator_bytes = 0;
        let may_wait = true;
        request.hub().read(|world| {
            forge_projections::rules::check_project_limits(world, project, request.user, accumulator_bytes, may_wait)
        })?;
    }
    let body = request.json_body(body).await?;
    let wait = LongPoll::parse(&request)?;
    let mut submission = dependencies::read_submission(&request, project, &body).await?;
    if request.earlier_commit(&body)?.is_none() {
        submission.fact.input_paths = check_inputs(&request, &submission).await?;
    }
    if let Some(expected) = &submission.expect_plan
        && request.earlier_commit(&body)?.is_none()
    {
        let digest = Digest::of(&planned(&request, &submission).await?.body).to_string();
        if !digest.trim_start_matches("blake3:").starts_with(expected.as_str()) {
            let detail = format!("expected plan blake3:{expected}, but the plan is now {digest}");
            let problem = Problem::new(Code::PlanChanged, detail);
            return Err(problem.with("expected", format!("blake3:{expected}")).with("actual", digest).into());
        }
    }

    let (committed, submitted) = submit_fact(&request, &body, &submission.fact).await?;
    let id = JobId::from_event(committed.index);
    let location = Some(format!("/v1/jobs/{id}"));
    let Some(wait) = wait else { return Ok(request.created(&committed, location, &submitted)) };
    let ended_in_time = wait.until(&request, |world| world.jobs.has_ended(id)).await;
    let view = View::present(request.hub()).with_job(&id.to_string())?;
    let body =
        view.find(|world| Ok(world.jobs.get(id).map(|record| view.job(id, record, world))))?.unwrap_or(submitted);
    let mut response = request.created(&committed, location, &after_wait(&body, ended_in_time));
    response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    Ok(response)
}

/// Commits a submission and returns the job as submitted. A retry gets the same job, regardless of later changes.
///
/// # Errors
/// The leader's rejection, or a failure to reach it.
pub async fn submit_fact(
    request: &ApiRequest,
    body: &Value,
    fact: &JobSubmitted,
) -> Result<(Committed, Job), ApiError> {
    let mut fact = fact.clone();
    if let Some(group) = &mut fact.group {
        group.owner = request.user.unwrap_or_default();
    }
    if request.earlier_commit(body)?.is_none() {
        super::variables::hide(request, &mut fact).await?;
    }
    trace_context::add_to(&mut fact.labels, &request.headers);
    let committed = dependencies::commit(request, body, fact.clone()).await?;
    let id = JobId::from_event(committed.index);
    let mut created_at = committed.at;
    if committed.replayed
        && let Some(original) =
            View::present(request.hub()).with_job(&id.to_string())?.find(|world| Ok(world.jobs.get(id).cloned()))?
    {
        created_at = original.created_at;
        // A retry may carry a different `traceparent` header. Use the original request's trace label, so that both get
        // the same response.
        trace_context::copy(&original.submitted.labels, &mut fact.labels);
    }
    let job = Job::at_submission(id, &fact, created_at);
    Ok((committed, job))
}

fn after_wait(job: &Job, in_time: bool) -> Job {
    Job { wait_timed_out: Some(!in_time), ..job.clone() }
}

/// Returns a job, optionally waiting for it to change or finish.
#[utoipa::path(get, path = "/v1/jobs/{id}", operation_id = "getJob", tag = "jobs",
    params(("id" = String, Path), ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish. Cannot be combined with `at`"),
        ("until" = Option<String>, Query, description = "What to wait for"),
        ("since" = Option<u64>, Query, description = "With `wait`, respond on any change after this log index")),
    responses((status = 200, body = Job), (status = 304, description = "Not modified")), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let wait = LongPoll::parse(&request)?;
    let view = request.view().await?.with_job(&id)?;
    let mut in_time = true;
    if let Some(wait) = wait {
        let (job_id, record) = view.find(|w| request.job(w, &id).map(|(id, job)| (id, job.clone())))?;
        if view.is_past() {
            return Err(Problem::bad_parameter("wait", "cannot be combined with `at`").into());
        }
        let is_wait_over = |w: &World| match (wait.since, w.jobs.get(job_id)) {
            (None, _) => w.jobs.has_ended(job_id),
            (Some(since), Some(job)) => bodies::last_change(job, w).0 > since,
            // The job has retired. A recall of its result still ends the wait, but a change of its labels does not.
            (Some(since), None) => record.ended.is_none() || bodies::last_change(&record, w).0 > since,
        };
        in_time = wait.until(&request, is_wait_over).await;
        request.recheck_key()?;
    }

    let adapters = request.hub().adapters();
    let (index, etag, mut job, job_id, record) = view.find(|world| {
        let (job_id, record) = request.job(world, &id)?;
        let etag = bodies::job_etag(job_id, record, world);
        let job = bodies::with_details(explained(job_id, record, world, &view), job_id, record, world, adapters);
        Ok((world.head.events, etag, job, job_id, record.clone()))
    })?;
    // Omit the variables' values if their blob is unreadable, so that the job can still be watched during a storage
    // outage.
    if let Ok(Some(env)) = super::variables::reveal(&request, job_id, &record).await
        && let Some(submitted) = &mut job.request
    {
        submitted["spec"]["env"] = env;
    }

    let body = || match wait {
        Some(_) => response::json(StatusCode::OK, &after_wait(&job, in_time)),
        None => response::json(StatusCode::OK, &job),
    };
    // The ETag changes only with the log, so that `If-Match` works on a running job. It therefore misses progress,
    // which is not logged. Ignore the conditional headers for a running job, so that it never gets a 304.
    let conditions = if job.progress.running > 0 { &HeaderMap::new() } else { &request.headers };
    let mut response = response::conditional(conditions, &etag, body);
    if let Some(wait) = wait {
        response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    }
    Ok(view.mark(response::with_log_index(response, EventIndex(index))))
}

/// Like [`bodies::job`], but with the more precise waiting reason from the scheduler's explanation.
pub fn explained(id: JobId, record: &JobRecord, world: &World, view: &View) -> Job {
    let mut job = view.job(id, record, world);
    let sees_agents = false;
    if let (Some(reason), Some(why)) = (&mut job.waiting_reason, Explainer(world).job(id, sees_agents)) {
        reason.code = why.reason;
        reason.text = why.headline;
    }
    job
}
