//! Cancelling and deleting all jobs of a group. Each job gets an event of its own.

use super::job_deletion::SETTLE_TIMEOUT;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{ApiError, ApiResult};
use crate::ingress::view::View;
use crate::records::groups::{self, Member, not_found};
use axum::body::Body;
use axum::extract::Path;
use forge_api::Code;
use forge_api::group::{GroupChange, GroupId};
use forge_api::readable::counted;
use forge_api::requests::{self, ReasonRequest};
use forge_event::{Event, JobCancelRequested, JobDeleted, Permission, Reach, RequestOrigin};
use forge_projections::{Rejection, World};
use futures::future::join_all;

/// Maximum number of jobs that one request changes, and how many of their events it proposes at once.
const CHANGED_JOBS_MAX: usize = 1000;
const PROPOSALS_MAX: usize = 50;

/// Cancels the active jobs of a group.
///
/// One request cancels up to 1,000 jobs, so repeat the request until the response has `complete` set to true. Jobs that
/// are submitted later can still join the group.
#[utoipa::path(post, path = "/v1/groups/{id}/cancel", operation_id = "cancelGroup", tag = "groups", params(("id" = String, Path)),
    request_body = ReasonRequest, responses((status = 200, body = GroupChange)), security(("key" = ["change-jobs"])))]
pub async fn cancel(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let reason = requests::reason(&request.json_body_or_empty(body).await?)?;
    let members = changeable_members(&request, &id).await?;
    // The newest jobs come first, because a job fails if its dependency is cancelled before it.
    let active = members.iter().rev().filter(|member| member.ended_at.is_none());
    let events = active.map(|member| JobCancelRequested { job: member.id, reason: reason.clone() }.into());
    // One event beyond the limit tells `commit_all` that the change is incomplete.
    let events = events.take(CHANGED_JOBS_MAX + 1).collect();
    commit_all(&request, events, &[Code::InvalidTransition, Code::NotFound]).await
}

/// Deletes the jobs of a group, with their results and output files.
///
/// One request deletes up to 1,000 jobs, so repeat the request until the response has `complete` set to true. Fails
/// with `invalid_transition`, and deletes nothing, while any job of the group is active or has another job depending on
/// it.
#[utoipa::path(delete, path = "/v1/groups/{id}", operation_id = "deleteGroup", tag = "groups",
    extensions(("x-request-kind" = json!("long"))),
    params(("id" = String, Path)),
    responses((status = 200, body = GroupChange)), security(("key" = ["change-jobs"])))]
pub async fn delete(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project = request.project()?;
    let members = changeable_members(&request, &id).await?;
    check_deletable(&request.hub().read(World::clone), &id, &members)?;
    // One job beyond the limit tells `commit_all` that the change is incomplete.
    let to_delete = &members[..members.len().min(CHANGED_JOBS_MAX + 1)];
    let are_settled =
        |world: &World| to_delete.iter().all(|job| world.jobs.get(job.id).is_none() || world.jobs.is_settled(job.id));
    // Wait until no event can change the jobs any more, but attempt the deletion even if the wait times out.
    LongPoll { timeout: SETTLE_TIMEOUT, since: None }.until(&request, are_settled).await;
    let events = to_delete
        .iter()
        .filter_map(|job| Some(JobDeleted { project, job: job.id, ended_at: job.ended_at? }.into()))
        .collect();
    commit_all(&request, events, &[Code::NotFound]).await
}

/// Checks that all jobs of a group have ended, and that no job depends on one of them.
fn check_deletable(world: &World, id: &str, members: &[Member]) -> Result<(), Rejection> {
    let active = members.iter().filter(|member| member.ended_at.is_none()).count() as u64;
    let reason = if active > 0 {
        format!("{id} has {}; wait for the group or cancel it", counted(active, "active job"))
    } else if let Some(dependent) =
        members.iter().find_map(|member| world.jobs.dependencies().dependents(member.id).next())
    {
        format!("job {dependent} depends on {id}; wait for that job or cancel it")
    } else {
        return Ok(());
    };
    Err(Rejection::invalid_transition("delete the group", reason))
}

/// Returns the jobs of a group, oldest first, if the caller may change them.
async fn changeable_members(request: &ApiRequest, id: &str) -> Result<Vec<Member>, ApiError> {
    let project = request.project()?;
    let group: GroupId = id.parse().map_err(|_| not_found(id))?;
    // Catch up with the leader, whichever consistency the request asks for, because a stale state would miss jobs.
    request.barrier().await?;
    let members = groups::members(request, project, group).await?;
    let owner = Some(group.owner);
    if request.credential().reach(Permission::ChangeJobs) < Reach::Everything && request.user != owner {
        return Err(request.hub().read(|world| world.not_own(Permission::ChangeJobs, id, owner)).into());
    }
    Ok(members)
}

/// Commits up to [`CHANGED_JOBS_MAX`] events, one per job, and responds with the number of jobs changed. Ignores
/// rejections whose code is in `harmless`, which mean that the job no longer needs the change.
async fn commit_all(request: &ApiRequest, mut events: Vec<Event>, harmless: &[Code]) -> ApiResult {
    let origin = RequestOrigin { key: Some(request.key), ..RequestOrigin::default() };
    let mut change = GroupChange { jobs: 0, complete: events.len() <= CHANGED_JOBS_MAX };
    events.truncate(CHANGED_JOBS_MAX);
    for part in events.chunks(PROPOSALS_MAX) {
        for outcome in join_all(part.iter().map(|event| request.commit_as(origin, event.clone()))).await {
            match outcome {
                Ok(_) => change.jobs += 1,
                Err(rejected) if harmless.contains(&rejected.code) => {}
                Err(problem) => return Err(problem.into()),
            }
        }
    }
    View::present(request.hub()).respond(|_| Ok(change))
}
