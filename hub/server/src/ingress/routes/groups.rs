//! Serves a group of jobs as a table of their parameters and results.

use super::group_members::{Groups, not_found};
use crate::budget::Meter;
use crate::handle::retired::Reader;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::{View, retired_problem};
use crate::job_files;
use crate::storage::blobs::View as BlobView;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::group::{Group, GroupId, JOBS_MAX};
use forge_api::{Code, Problem};
use forge_event::{JobId, ProjectId};
use forge_projections::World;
use forge_projections::adapter::Blobs;
use forge_projections::jobs::{Job, JobState};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Returns a group as a table, with the varied parameters and the numeric results of each job.
///
/// A group consists of the jobs that one user has submitted with the same `group`. Their labels `each.NAME` are the parameters.
#[utoipa::path(get, path = "/v1/groups/{id}", operation_id = "getGroup", tag = "jobs",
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
        let world = view.read(World::clone);
        let mut active_jobs = Groups::of(&world, project).in_state(id).to_vec();
        drop(world);
        let have_ended = |world: &World| {
            active_jobs.retain(|job| !world.jobs.has_ended(*job));
            active_jobs.is_empty()
        };
        wait.until(&request, have_ended).await;
        request.recheck_key()?;
    }

    let view = Arc::new(view.fixed());
    let hub = request.hub().clone();
    let store = request.rest.blobs.clone();
    let shared_view = view.clone();
    let runtime = tokio::runtime::Handle::current();
    let build = move |meter: &Meter| {
        let blobs = BlobView::new(&store, runtime.clone(), meter, project, None);
        let built = hub.retired().scan(|retired| table(id, project, &shared_view, retired, &meter.watch(&blobs)));
        built.map_err(retired_problem)?
    };
    let group = request.run(Some(project), build).await??;
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &group), view.index())))
}

/// Builds a group's table of parameters and results. The outer error is a failure to read the retired jobs.
fn table(
    id: GroupId,
    project: ProjectId,
    view: &View,
    retired: &Reader,
    blobs: &dyn Blobs,
) -> io::Result<Result<Group, Problem>> {
    let world = view.read(World::clone);
    let members = Groups::of(&world, project).members(id, retired)?;
    if members.is_empty() {
        return Ok(Err(not_found(&id.to_string())));
    }
    if members.len() > JOBS_MAX {
        let problem = Problem::new(Code::NotSupported, format!("the group has more than {JOBS_MAX} jobs"));
        return Ok(Err(problem.with_fix("list its jobs with the filter `group` instead, or delete some")));
    }
    let mut jobs = Vec::new();
    let mut warnings = BTreeMap::new();
    for job in members.iter().map(|member| member.id) {
        // Load one retired job at a time, since each may have a large spec and result.
        let mut world_with_job = world.clone();
        if world.jobs.get(job).is_none() {
            let Some(record) = retired.get(job)? else { continue };
            world_with_job.reinstate(record);
        }
        let job_record = &world_with_job.jobs[job];
        let described = view.job(job, job_record, &world_with_job);
        let document = match document(job, job_record, blobs) {
            Ok(document) => document,
            Err(problem) => return Ok(Err(problem)),
        };
        let mut numbers = Vec::new();
        if let Some((document, format)) = document.zip(forge_adapters::result_format(&described.kind)) {
            numbers = (format.numbers)(&document).unwrap_or_default();
            let report = forge_api::report::of(&described, &document).unwrap_or_default();
            warnings.insert(described.id.clone(), report.warnings);
        }
        jobs.push((described, numbers));
    }
    let mut group = Group::of(jobs, world.head.events);
    for row in &mut group.rows {
        row.warnings = warnings.remove(&row.job).unwrap_or_default();
    }
    Ok(Ok(group))
}

/// Returns the result document of a job of a built-in kind that has succeeded.
fn document(id: JobId, job: &Job, blobs: &dyn Blobs) -> Result<Option<Vec<u8>>, Problem> {
    if job.state != JobState::Succeeded || job.has_tasks() {
        return Ok(None);
    }
    let Some(result) = &job.result else { return Ok(None) };
    let document = blobs.ensure_wanted().and_then(|()| job_files::document(result, blobs)).map_err(|fault| {
        Problem::new(Code::BlobStoreUnavailable, format!("failed to read the result of {id}: {}", fault.detail))
    })?;
    Ok(Some(document))
}
