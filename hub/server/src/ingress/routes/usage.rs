//! A project's machines and users at a glance.

use crate::bodies::{self, Coverage};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::http::StatusCode;
use forge_api::usage::ProjectUsage;
use forge_api::{Code, Problem};
use forge_event::EventIndex;
use forge_projections::World;

/// Returns the free capacity of a project's agents, who uses the rest, which jobs wait and why, and each user's CPU
/// time and storage.
#[utoipa::path(get, path = "/v1/usage", operation_id = "getUsage", tag = "jobs",
    responses((status = 200, body = ProjectUsage)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let project = request.project()?;
    let view = request.view().await?;
    let world = view.read(World::clone);
    let index = EventIndex(world.head.events);
    let access = request.access;
    let caller = request.user;
    let covers_all = access.sees_all_projects() && request.requested_project()?.is_none();
    let coverage = if covers_all { Coverage::AllProjects } else { Coverage::OneProject };
    let measure = move || {
        let agents = Vec::from_iter(world.agents.connected().filter(|id| access.sees_agent(&world, *id)));
        let usage = bodies::usage(&world, (project, coverage), caller, &agents);
        ProjectUsage { unlisted_agent_count: access.unlisted_agent_count(&world), ..usage }
    };
    // This reads only active jobs, so it bypasses the node's work queue, where slow submissions would delay it.
    let usage = tokio::task::spawn_blocking(measure).await;
    let usage = usage.map_err(|_| Problem::new(Code::Internal, Code::Internal.example()))?;
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &usage), index)))
}
