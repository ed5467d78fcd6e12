//! Adding tasks to an open job, and cancelling some of a job's tasks.

use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult, mark_replayed};
use crate::ingress::routes::dependencies;
use crate::ingress::routes::plan::{check_inputs, with_adapter};
use crate::ingress::view::View;
use crate::planner::plan_tasks;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::change::{AddTasksRequest, AddedTasks, CancelTasksRequest};
use forge_api::fields::Request;
use forge_api::job::Job;
use forge_api::submit::Submission;
use forge_api::{Code, Problem};
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{FailureCode, JobInputsListed, Runs, TasksAdded, TasksCancelRequested, *};
use forge_projections::adapter::{Fault, SpecFault};
use forge_projections::{Command, World};

/// How long a request waits for a job that has only just been submitted to start.
const START_TIMEOUT: DurationMs = DurationMs(8000);

/// Adds tasks to a job that was submitted with `open`.
///
/// They are numbered on from its earlier tasks, and have its requirements and the files of its dependencies.
#[utoipa::path(post, path = "/v1/jobs/{id}/tasks", operation_id = "addTasks", tag = "jobs", params(("id" = String, Path)),
    request_body = AddTasksRequest, responses((status = 201, body = AddedTasks)), security(("key" = ["jobs:write"])))]
pub async fn add(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (view, job) = started(&request, &id).await?;
    let wanted = AddTasksRequest::read(&body).map_err(Problem::fields)?;
    let mut fact = TasksAdded { job, spec: Vec::new(), inputs: Vec::new(), count: 0, plan_body: Vec::new() };
    // The leader answers a repeated request without looking at its event.
    if request.earlier_commit(&body)?.is_none() {
        let submitted = view.find(|world| {
            let (_, known) = request.job(world, &id)?;
            known.require_room_for_tasks()?;
            Ok(known.submitted.clone())
        })?;
        let mut submission =
            dependencies::read_submission(&request, submitted.project, &wanted.as_submission(&submitted)).await?;
        check_inputs(&request, &submission).await?;
        crate::ingress::routes::variables::hide(&request, &mut submission.fact).await?;
        submission.fact.after.clone_from(&submitted.after);
        fact = plan(&request, job, submission).await?;
    }
    let committed = request.commit(&body, fact).await?;
    let added = view.find(|world| {
        let stage = request.job(world, &id)?.1.stages.iter().rfind(|stage| stage.planned == committed.index);
        let tasks = stage
            .ok_or_else(|| Problem::new(Code::OutcomeUnknown, "the tasks were added, but this node is lagging"))?
            .shards;
        Ok(AddedTasks { first: tasks.first, count: tasks.count() as u32 })
    })?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{job}/tasks/{}", added.first)), &added))
}

/// Plans the tasks of a submission, and has `job` hold their files.
async fn plan(request: &ApiRequest, job: JobId, submission: Submission) -> Result<TasksAdded, ApiError> {
    let hub = request.hub().clone();
    let (mut listed, plan) = with_adapter(request, &submission, Some(job), move |adapter, fact, blobs| {
        let invalid = |Fault { code, detail, .. }| vec![SpecFault { pointer: "/spec".into(), code, detail, fix: None }];
        let listed = adapter
            .manifest(&fact.spec)
            .map(|manifest| adapter.listed_inputs(&manifest, blobs))
            .transpose()
            .map_err(invalid)?;
        let tasks = adapter.tasks().expect("only jobs with tasks are open");
        let plan = plan_tasks(&hub, tasks, fact, blobs).map_err(|failure| {
            invalid(match failure {
                EffectFailure::Reported(reported) => Fault::new(FailureCode::BadInput, reported.text),
                _ => Fault::new(FailureCode::JobUnreadable, "the files of the job's dependencies cannot be read"),
            })
        })?;
        Ok((listed.unwrap_or_default(), plan))
    })
    .await?;
    let fact = submission.fact;
    request.hub().read(|world| listed.retain(|digest| !world.tenants.blobs().is_held_by(fact.project, digest, job)));
    for digests in listed.chunks(LISTED_INPUTS_MAX) {
        request
            .hub()
            .command(Command::Fact(JobInputsListed { job, digests: digests.into(), is_complete: false }.into()))
            .await?;
    }
    Ok(TasksAdded { job, spec: fact.spec, inputs: fact.inputs, count: plan.shard_count as u32, plan_body: plan.body })
}

/// Cancels some of a job's tasks, while the others go on.
///
/// A running task gets SIGTERM and its grace period. A task that has finished keeps its outcome. If no task fails, the
/// job ends as `cancelled`, because it lacks some results.
#[utoipa::path(post, path = "/v1/jobs/{id}/tasks/cancel", operation_id = "cancelTasks", tag = "jobs", params(("id" = String, Path)),
    request_body = CancelTasksRequest, responses((status = 200, body = Job)), security(("key" = ["jobs:write"])))]
pub async fn cancel(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (view, job) = started(&request, &id).await?;
    let tasks = std::collections::BTreeSet::from_iter(CancelTasksRequest::read(&body).map_err(Problem::fields)?.tasks);
    if request.earlier_commit(&body)?.is_none() {
        view.find(|world| Ok(request.job(world, &id)?.1.require_open("cancel the tasks")?))?;
    }
    let committed = request.commit(&body, TasksCancelRequested { job, tasks: Runs::ascending(tasks) }).await?;
    let shown = view.find(|world| Ok(view.job(job, request.job(world, &id)?.1, world)))?;
    Ok(mark_replayed(
        response::with_log_index(response::json(StatusCode::OK, &shown), committed.index),
        committed.replayed,
    ))
}

/// Looks up a job, and gives it a moment to be planned.
async fn started(request: &ApiRequest, id: &str) -> Result<(View, JobId), ApiError> {
    let view = request.wait_for_consistency().await?.with_job(id)?;
    let job = view.find(|world| Ok(request.job(world, id)?.0))?;
    let is_planned =
        |world: &World| world.jobs.open(job).is_none_or(|job| !job.stages.is_empty() || job.is_awaiting_dependencies());
    LongPoll { timeout: START_TIMEOUT, since: None }.until(request, is_planned).await;
    Ok((view, job))
}
