//! Reports a project's storage, and the jobs that use most of it.

use crate::budget::Meter;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::retired_problem;
use axum::http::StatusCode;
use forge_api::blob::{JobUsage, Usage};
use forge_event::{EventIndex, JobId, Permission, ProjectId};
use forge_projections::World;
use std::cmp::Reverse;

/// Maximum number of jobs in a response.
const JOBS_MAX: usize = 100;

/// Returns the size of the project's files, and the 100 jobs that hold the most.
///
/// With `cluster:admin` and without `project`, it covers all projects.
#[utoipa::path(get, path = "/v1/blobs/usage", operation_id = "getBlobUsage", tag = "blobs",
    responses((status = 200, body = Usage)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let view = request.view().await?;
    let world = view.read(World::clone);
    let index = EventIndex(world.head.events);
    let is_admin = request.may(Permission::OperateCluster);
    let project = if is_admin { request.requested_project()? } else { Some(request.project()?) };
    let retired = request.hub().retired().clone();
    let measure = move |_: &Meter| usage(world.clone(), project, |world, jobs| retired.reinstate(world, jobs));
    let usage = request.run(project, measure).await?.map_err(retired_problem)?;
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &usage), index)))
}

/// Measures one project, or all of them. `reinstate` brings retired jobs back into the state.
fn usage(
    mut world: World,
    only: Option<ProjectId>,
    reinstate: impl Fn(&mut World, &[JobId]) -> std::io::Result<()>,
) -> std::io::Result<Usage> {
    let blobs = world.tenants.blobs();
    let mut usage = Usage { bytes: 0, unused_bytes: 0, jobs: Vec::new() };
    let mut largest = Vec::new();
    for project in world.tenants.project_ids().filter(|project| only.is_none_or(|only| only == *project)) {
        usage.bytes += blobs.usage(project).bytes;
        usage.unused_bytes += blobs.unused(project).filter_map(|(_, digest)| blobs.bytes_of(&digest)).sum::<u64>();
        largest.extend(blobs.footprints(project).into_iter().map(|(id, footprint)| (id, project, footprint)));
        largest.sort_by_key(|(.., footprint)| Reverse((footprint.bytes, footprint.exclusive_bytes)));
        largest.truncate(JOBS_MAX);
    }
    reinstate(&mut world, &Vec::from_iter(largest.iter().map(|(id, ..)| *id)))?;
    for (id, project, footprint) in largest {
        // A job without a record is listed too, because deleting it is what frees its files.
        let job = world.jobs.get(id);
        usage.jobs.push(JobUsage {
            id: id.to_string(),
            name: job.and_then(|job| job.submitted.name.clone()),
            project: world.tenants[project].name.clone(),
            owner: job.and_then(|job| world.tenants.owner(job.by.key)).map(String::from),
            ended_at: job.and_then(|job| job.ended_at).map(|at| at.to_string()),
            bytes: footprint.bytes,
            exclusive_bytes: footprint.exclusive_bytes,
        });
    }
    Ok(usage)
}
