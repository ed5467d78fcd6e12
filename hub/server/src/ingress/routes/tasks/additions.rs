//! Adding tasks to an open job.

use super::changes::started;
use crate::budget::Meter;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::routes::plan::{check_inputs, with_adapter};
use crate::ingress::routes::{dependencies, variables};
use crate::ingress::view::{View, retired_problem};
use crate::ingress::work;
use crate::planner::plan_tasks;
use crate::storage::blobs::Owner;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::Response;
use forge_api::change::{AddTasksRequest, AddedTasks};
use forge_api::fields::Request;
use forge_api::submit::Submission;
use forge_api::{Code, Problem};
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{
    Digest, DurationMs, EffectFailure, EventIndex, FailureCode, JobId, JobInputsListed, JobSubmitted, ProjectId,
    RequestOrigin, ShardIndex, TasksAdded,
};
use forge_projections::adapter::{Fault, Plan, SpecFault};
use forge_projections::jobs::spec_patch;
use forge_projections::{Command, Rejection, World};

/// How long a request that lost a race for its task number waits for the winning request to be committed.
const CONFLICT_TIMEOUT: DurationMs = DurationMs(4000);

/// Adds tasks to a job that was submitted with `open`.
///
/// They have the job's requirements and the files of its dependencies. `first` identifies the addition, so repeating a
/// request is safe, and `Idempotency-Key` is ignored. If `first` is not the job's next task, nothing is added, and the
/// response is 409 with the right number in `next_task`.
#[utoipa::path(post, path = "/v1/jobs/{id}/tasks", operation_id = "addTasks", tag = "jobs", params(("id" = String, Path)),
    request_body = AddTasksRequest, responses((status = 201, body = AddedTasks)), security(("key" = ["add-tasks"])))]
pub async fn add(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (view, job) = started(&request, &id).await?;
    let wanted = AddTasksRequest::read(&body).map_err(Problem::fields)?;
    // `check_first` recognises a repeated request by its first task number and origin, without an idempotency key.
    let origin = RequestOrigin { idempotency: None, ..request.origin(&body)? };
    if let Some(response) = check_first(&request, job, wanted.first, origin).await? {
        return Ok(response);
    }
    let submitted = view.find(|world| Ok(request.job(world, &id)?.1.submitted.clone()))?;
    let fact = prepare(&request, job, &submitted, &wanted).await?;
    let added = AddedTasks { first: fact.first, count: fact.count };
    let rejected = match request.commit_as(origin, fact).await {
        Ok(committed) => return Ok(created(job, added, committed.index)),
        Err(rejected) if rejected.0.code == Code::InvalidTransition => rejected,
        Err(error) => return Err(error),
    };
    // Another request, possibly a duplicate of this one, may have taken the task number. The leader can reject this
    // request before the other is committed, so wait for that commit before answering.
    if rejected.0.more.contains_key("next_task") {
        let is_taken =
            |world: &World| world.jobs.unfinished(job).is_none_or(|job| job.shard_count > u64::from(added.first));
        let wait = LongPoll { timeout: CONFLICT_TIMEOUT, since: None };
        if !wait.until(&request, is_taken).await {
            return Err(Problem::new(Code::OutcomeUnknown, "a concurrent addition has not been committed yet").into());
        }
    } else {
        request.barrier().await?;
    }
    check_first(&request, job, added.first, origin).await?.ok_or(rejected)
}

fn created(job: JobId, added: AddedTasks, index: EventIndex) -> Response {
    let mut response = response::with_log_index(response::json(StatusCode::CREATED, &added), index);
    response::set_header(response.headers_mut(), header::LOCATION, &format!("/v1/jobs/{job}/tasks/{}", added.first));
    response
}

/// Returns the original response if this request has been applied before, or `None` if it can add its tasks at `first`.
///
/// # Errors
/// 409 if the job accepts no tasks, or if its next task has another number.
async fn check_first(
    request: &ApiRequest,
    id: JobId,
    first: ShardIndex,
    origin: RequestOrigin,
) -> Result<Option<Response>, ApiError> {
    let name = id.to_string();
    let view = View::present(request.hub()).with_job(&name)?;
    let (project, next_task, room_check) = view.find(|world| {
        let (_, job) = request.job(world, &name)?;
        Ok((job.project(), job.shard_count, job.require_room_for_tasks()))
    })?;
    // The number `first` is already taken, possibly by an earlier copy of this request.
    if u64::from(first) < next_task {
        let hub = request.hub().clone();
        let look_up = move |_: &Meter| hub.retired().scan(|reader| reader.addition(id, first));
        let found = work::run(request, Some(project), look_up).await?.map_err(retired_problem)?;
        if let Some(addition) = found.filter(|addition| addition.by == origin) {
            let added = AddedTasks { first, count: addition.tasks.count() as u32 };
            return Ok(Some(response::mark_replayed(created(id, added, addition.recorded), true)));
        }
    }
    room_check?;
    if u64::from(first) == next_task {
        return Ok(None);
    }
    Err(Rejection::NotNextTask { first, next: next_task }.into())
}

/// Validates and plans an addition.
async fn prepare(
    request: &ApiRequest,
    job: JobId,
    submitted: &JobSubmitted,
    wanted: &AddTasksRequest,
) -> Result<TasksAdded, ApiError> {
    let project = submitted.project;
    let mut submission = dependencies::read_submission(request, project, &wanted.as_submission(submitted)).await?;
    // Check only the new inputs. The blobs that the job already holds may no longer be among the project's uploads.
    submission.fact.inputs = new_to_job(request, project, job, submission.fact.inputs).await?;
    check_inputs(request, &submission).await?;
    variables::hide(request, &mut submission.fact).await?;
    submission.fact.after.clone_from(&submitted.after);
    let plan = plan(request, job, &submission).await?;
    Ok(TasksAdded {
        job,
        first: wanted.first,
        count: plan.shard_count as u32,
        spec_patch: spec_patch(&submitted.spec, &submission.fact.spec),
        // `variables::hide` has rebuilt the full list of inputs, so filter it again.
        inputs: new_to_job(request, project, job, submission.fact.inputs).await?,
        plan_body: plan.body,
    })
}

/// Returns the blobs that a job does not hold yet. The others are safe to omit, because an open job keeps them.
async fn new_to_job(
    request: &ApiRequest,
    project: ProjectId,
    job: JobId,
    mut digests: Vec<Digest>,
) -> Result<Vec<Digest>, ApiError> {
    let hub = request.hub().clone();
    // Drop the blobs that the job holds according to the state, then look up the rest in its records on disk.
    hub.read(|world| {
        let blobs = world.tenants.blobs();
        // A private blob always counts as new, so that a client which names one is rejected.
        digests.retain(|digest| !(blobs.is_held_by(project, digest, job) && blobs.visible(project, digest).is_some()));
    });
    if digests.is_empty() {
        return Ok(digests);
    }
    let look_up = move |_: &Meter| -> std::io::Result<Vec<Digest>> {
        let mut new = Vec::new();
        for digest in &digests {
            if Owner::KeptBy(project, job).bytes_of(&hub, digest)?.is_none() {
                new.push(*digest);
            }
        }
        Ok(new)
    };
    Ok(work::run(request, Some(project), look_up).await?.map_err(retired_problem)?)
}

/// Plans the tasks of a submission, and makes `job` hold the files in their manifest so that they are not deleted.
async fn plan(request: &ApiRequest, job: JobId, submission: &Submission) -> Result<Plan, ApiError> {
    let hub = request.hub().clone();
    let (listed, plan) = with_adapter(request, submission, Some(job), move |adapter, fact, blobs| {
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
    let listed = new_to_job(request, submission.fact.project, job, listed).await?;
    for digests in listed.chunks(LISTED_INPUTS_MAX) {
        let fact = JobInputsListed { job, digests: digests.into(), is_complete: false };
        request.hub().command(Command::Fact(fact.into())).await?;
    }
    Ok(plan)
}
