//! Operations on a submitted job: update, pause, resume, close, cancel and retry.

use super::jobs::{explained, submit_fact};
use super::plan::check_inputs;
use crate::bodies;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult, mark_replayed};
use crate::ingress::view::View;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::Response;
use forge_api::change::{self, ChangeRequest, Retry, RetryRequest};
use forge_api::job::Job;
use forge_api::requests::{self, ReasonRequest};
use forge_api::{Code, Problem, submit};
use forge_event::{
    Dependency, DurationMs, EventIndex, JobCancelRequested, JobChange, JobChanged, JobId, JobSubmitted, Reuse,
};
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
    let adapters = request.hub().adapters();
    let (job, original) = view.find(|world| request.job(world, &id).map(|(job, original)| (job, original.clone())))?;
    let env = super::variables::reveal(&request, job, &original).await?;
    let mut submission = view.find(|world| {
        check_repeatable(&request, world, job, &original, "retry")?;
        let is_recalled = world.verification.recalled_at(&original).is_some();
        if !matches!(original.state, JobState::Failed | JobState::Cancelled) && !is_recalled {
            let reason =
                format!("{job} is {}; only failed, cancelled or recalled jobs can be retried", original.state.name());
            return Err(Rejection::InvalidTransition { asked: "retry".into(), reason }.into());
        }
        // The job's spec does not include the tasks that were added while it was open. Such a job can therefore be
        // retried only if the request supplies the items itself, in `spec.items`.
        if original.additions().is_some() && body["spec"]["items"].is_null() {
            let reason =
                format!("tasks were added to {job} while it was open; submit those that did not succeed as a new job");
            return Err(Rejection::InvalidTransition { asked: "retry".into(), reason }.into());
        }

        let submitted = bodies::current_submission(&original);
        let succeeded_count = if original.has_tasks() { Some(original.task_counts().succeeded) } else { None };
        let Retry { request: mut retry_body, reused, resumes } =
            change::retry(&body, job, &submitted, succeeded_count).map_err(Problem::fields)?;
        if let Some(env) = &env
            && body["spec"].get("env").is_none()
        {
            retry_body["spec"]["env"] = env.clone();
        }
        let mut submission = submit::read(&retry_body, original.project(), adapters).map_err(Problem::fields)?;

        if let Some(earlier) = reused {
            check_failed_tasks(job, &original, &submission.fact)?;
            depend_on(&mut submission.fact, earlier).reuse = Some(Reuse::Succeeded);
        }
        // A retry that ended before it was planned has no checkpoints, so use the checkpoints of the job that it
        // retried.
        let checkpoint_source = if original.shard_count > 0 { Some(job) } else { original.resumed_dependency() };
        if resumes && let Some(earlier) = checkpoint_source {
            depend_on(&mut submission.fact, earlier).resumes = true;
        }
        Ok(submission)
    })?;
    if request.earlier_commit(&body)?.is_none() {
        submission.fact.input_paths = check_inputs(&request, &submission).await?;
    }
    let (committed, job) = submit_fact(&request, &body, &submission.fact).await?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{}", job.id)), &job))
}

/// Checks that the caller may run a job's program again as a job of their own. `verb` names the action in errors.
pub(super) fn check_repeatable(
    request: &ApiRequest,
    world: &World,
    id: JobId,
    job: &JobRecord,
    verb: &str,
) -> Result<(), Problem> {
    rules::require_ordinary(id, job, verb)?;
    // Only its owner may repeat a Python job. The caller's client would unpickle the new job's results, which would let
    // the original owner's code run on the caller's machine.
    if job.submitted.kind == "python" && world.tenants.user_of(job.by.key) != request.user {
        let detail =
            format!("only its owner can {verb} {id}, because the results of a Python job can run code in a client");
        return Err(Problem::new(Code::Forbidden, detail));
    }
    Ok(())
}

/// Checks that a job has tasks to run again, and results that its retry can read.
fn check_failed_tasks(id: JobId, job: &JobRecord, retry: &JobSubmitted) -> Result<(), Rejection> {
    let reason = if job.shard_count > 0 && job.task_counts().succeeded == job.shard_count {
        format!("all tasks of {id} succeeded")
    } else if job.submitted.adapter_version != retry.adapter_version {
        format!("{id} ran with another version of its kind; retry the whole job")
    } else {
        return Ok(());
    };
    Err(Rejection::InvalidTransition { asked: "retry the failed tasks".into(), reason })
}

/// Returns a retry's dependency on an earlier job, which is added if necessary.
fn depend_on(retry: &mut JobSubmitted, job: JobId) -> &mut Dependency {
    let position = retry.after.iter().position(|after| after.job == job).unwrap_or(retry.after.len());
    if position == retry.after.len() {
        retry.after.push(Dependency { job, accepts_failure: true, ..Dependency::default() });
    }
    &mut retry.after[position]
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
