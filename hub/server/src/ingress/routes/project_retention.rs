//! The retention period of a project.

use super::projects::visible_project;
use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::retention::{self, ProjectRetention, ProjectRetentionRequest};
use forge_event::ProjectId;
use forge_projections::World;

fn retention_of(world: &World, id: ProjectId) -> Result<ProjectRetention, Problem> {
    bodies::project_retention(id, world).ok_or_else(|| Problem::not_found(format!("project {id}")))
}

/// Returns how long a project's finished jobs and unused uploads are kept.
///
/// A project may have a retention period of its own. Otherwise, the cluster's period applies.
#[utoipa::path(get, path = "/v1/projects/{id}/retention", operation_id = "getProjectRetention", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), responses((status = 200, body = ProjectRetention)), security(("key" = ["read-project"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project = visible_project(&request, &id)?;
    request.respond(|world| retention_of(world, project)).await
}

/// Sets or removes a project's retention period, after which finished jobs and unused uploads are deleted.
///
/// The period also applies to the project's existing jobs and uploads, so anything older is deleted at once. The unit
/// `m` means minutes, so six months are `180d`.
#[utoipa::path(put, path = "/v1/projects/{id}/retention", operation_id = "setProjectRetention", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), request_body = ProjectRetentionRequest, responses((status = 200, body = ProjectRetention)),
    security(("key" = ["set-policy"])))]
pub async fn set(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let project = visible_project(&request, &id)?;
    let body = request.json_body(body).await?;
    let committed = request.commit(&body, retention::read_project(&body, project)?).await?;
    let retention = request.hub().read(|world| retention_of(world, project))?;
    Ok(response::with_log_index(response::json(StatusCode::OK, &retention), committed.index))
}
