//! The providers that a project allows to have its programs and files.

use super::projects::{project_body, visible_project};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::project::Project;
use forge_api::{Code, Problem};
use forge_event::{ProjectConsentSet, ProjectOpened, ProviderId};
use forge_projections::World;

/// Allows a provider's agents to run the project's commands, and its built-in jobs that have input files.
///
/// The provider can then read the programs and inputs of those jobs, and could falsify their results. For commands, each
/// agent's owner has to agree as well, with `forge agent run --allow-project`.
#[utoipa::path(put, path = "/v1/projects/{id}/providers/{provider}", operation_id = "allowProvider", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name"), ("provider" = String, Path, description = "Provider ID or name")),
    responses((status = 200, body = Project)), security(("key" = ["set-policy"])))]
pub async fn allow(request: ApiRequest, Path((id, provider)): Path<(String, String)>) -> ApiResult {
    set(&request, &id, &provider, true).await
}

/// Stops a provider's agents from running any of the project's jobs.
///
/// This applies to unfinished jobs too: the shards that those agents hold are stopped and requeued.
#[utoipa::path(delete, path = "/v1/projects/{id}/providers/{provider}", operation_id = "disallowProvider", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name"), ("provider" = String, Path, description = "Provider ID or name")),
    responses((status = 200, body = Project)), security(("key" = ["set-policy"])))]
pub async fn disallow(request: ApiRequest, Path((id, provider)): Path<(String, String)>) -> ApiResult {
    set(&request, &id, &provider, false).await
}

/// Lets any provider that is not disallowed compute the project's built-in jobs, even those with input files.
///
/// Those providers can then read the files. Commands and Python calls still run only on allowed providers.
#[utoipa::path(put, path = "/v1/projects/{id}/any-provider", operation_id = "allowAnyProvider", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")),
    responses((status = 200, body = Project)), security(("key" = ["set-policy"])))]
pub async fn open(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    set_open(&request, &id, true).await
}

/// Limits the project's built-in jobs that have input files to the allowed providers, as is the default.
///
/// This applies to unfinished jobs too: the shards that other providers hold are stopped and requeued.
#[utoipa::path(delete, path = "/v1/projects/{id}/any-provider", operation_id = "disallowAnyProvider", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")),
    responses((status = 200, body = Project)), security(("key" = ["set-policy"])))]
pub async fn close(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    set_open(&request, &id, false).await
}

/// Records whether a project's built-in jobs are open to any provider, and responds with the project.
async fn set_open(request: &ApiRequest, id: &str, is_open: bool) -> ApiResult {
    let project = visible_project(request, id)?;
    let committed = request.commit(&serde_json::Value::Null, ProjectOpened { project, is_open }).await?;
    let project = request.hub().read(|world| project_body(world, project))?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &project))
}

/// Records whether a project allows a provider, and responds with the project.
async fn set(request: &ApiRequest, id: &str, provider: &str, is_allowed: bool) -> ApiResult {
    let project = visible_project(request, id)?;
    let fact = ProjectConsentSet {
        project,
        provider: request.hub().read(|world| provider_named(world, provider))?,
        is_allowed,
    };
    let committed = request.commit(&serde_json::Value::Null, fact).await?;
    let project = request.hub().read(|world| project_body(world, project))?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &project))
}

/// Resolves a provider's ID or name. Clients cannot do this, because a project's administrator may not list providers.
pub(super) fn provider_named(world: &World, text: &str) -> Result<ProviderId, Problem> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    let mut named = world.agents.providers().filter(|(_, provider)| provider.name == text);
    let (id, _) = named.next().ok_or_else(|| Problem::not_found(format!("provider `{text}`")))?;
    let Some((other, _)) = named.next() else { return Ok(id) };
    let detail = format!("more than one provider is named `{text}`, among them {id} and {other}");
    Err(Problem::new(Code::InvalidRequest, detail).with_fix("use the provider's ID"))
}
