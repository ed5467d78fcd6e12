//! Serves a group of jobs as a table of their parameters and results.

use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::groups::{self, not_found};
use axum::extract::Path;
use forge_api::Problem;
use forge_api::group::{Group, GroupId};
use forge_projections::World;

/// Returns a group as a table, with the varied parameters and the numeric results of each job.
///
/// A group consists of the jobs that one user has submitted with the same `group`. A job's label `each.NAME` gives its
/// value of the parameter NAME.
#[utoipa::path(get, path = "/v1/groups/{id}", operation_id = "getGroup", tag = "groups",
    params(("id" = String, Path), ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for all of its jobs to finish. Cannot be combined with `at`")),
    responses((status = 200, body = Group)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project = request.project()?;
    let id: GroupId = id.parse().map_err(|_| not_found(&id))?;
    let wait = LongPoll::parse(&request)?;
    let view = request.view().await?;
    if let Some(wait) = wait {
        if view.is_past() {
            return Err(Problem::bad_parameter("wait", "cannot be combined with `at`").into());
        }
        let mut active_jobs = groups::active_jobs(&view.snapshot(), project, id);
        let have_ended = |world: &World| {
            active_jobs.retain(|job| !world.jobs.has_ended(*job));
            active_jobs.is_empty()
        };
        wait.until(&request, have_ended).await;
        request.recheck_key()?;
    }

    let snapshot = view.snapshot();
    let index = snapshot.index();
    let group = groups::table(&request, snapshot, project, id).await?;
    Ok(view.json(index, &group))
}
