//! Projects, their quotas and their credits.

use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use forge_api::Problem;
use forge_api::ledger::Transfer;
use forge_api::page::{Page, PageParams};
use forge_api::project::{self as api, Project};
use forge_api::requests::{self, CreditsRequest, ProjectChangeRequest, ProjectRequest, QuotaRequest};
use forge_event::{CreditIssued, CreditRevoked, Event, EventIndex, ProjectDeleted, ProjectId, QuotaSet, TransferId};
use forge_projections::World;
use forge_projections::tenants::Project as ProjectRecord;

/// Resolves a project's ID or name, returning 404 if the caller is not allowed to see the project.
pub(super) fn visible_project(request: &ApiRequest, id: &str) -> Result<ProjectId, Problem> {
    request.hub().read(|world| request.access.project(world, id))
}

/// Creates a project.
///
/// A new project has no credits and no keys. Issue credits to it, and then create a key for it or invite a user.
#[utoipa::path(post, path = "/v1/projects", operation_id = "createProject", tag = "projects", request_body = ProjectRequest,
    responses((status = 201, body = Project)), security(("key" = ["operate-cluster"])))]
pub async fn create(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let fact = requests::project(&body)?;
    let committed = request.commit(&body, fact.clone()).await?;
    let id = ProjectId::from_event(committed.index);
    // Respond with the project as created, so that a retry gets the same response.
    let project = bodies::project(id, &ProjectRecord::of(&fact, committed.index), &World::default(), 0);
    Ok(request.created(&committed, Some(format!("/v1/projects/{id}")), &project))
}

/// Lists the projects visible to the API key.
///
/// An operator's or an auditor's key sees all projects, and any other key only its own.
#[utoipa::path(get, path = "/v1/projects", operation_id = "listProjects", tag = "projects",
    params(("name" = Option<String>, Query), PageParams), responses((status = 200, body = Page<Project>)), security(("key" = ["read-project"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["name"], Direction::Ascending)?;
    let name = request.parameter("name");
    request
        .respond(|world| {
            let projects = paging.in_order(world.tenants.projects()).filter(|(id, project)| {
                paging.includes(id.0)
                    && request.access.sees_project(*id)
                    && name.is_none_or(|name| project.name == name)
            });
            let bytes_by_project = world.accumulator_bytes_by_project();
            let used = |id: ProjectId| bytes_by_project.get(&id).copied().unwrap_or(0);
            let projects = projects.map(|(id, project)| (id.0, bodies::project(id, project, world, used(id))));
            Ok(paging.page_of(projects, world.head.events))
        })
        .await
}

/// Returns a project.
///
/// It includes the project's available credits, and the providers whose agents may run its commands.
#[utoipa::path(get, path = "/v1/projects/{id}", operation_id = "getProject", tag = "projects", params(("id" = String, Path, description = "Project ID or name")),
    responses((status = 200, body = Project)), security(("key" = ["read-project"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project_id = visible_project(&request, &id)?;
    request.respond(|world| project_body(world, project_id)).await
}

pub(super) fn project_body(world: &World, id: ProjectId) -> Result<Project, Problem> {
    let project = world.tenants.project(id).ok_or_else(|| Problem::not_found(format!("project {id}")))?;
    Ok(bodies::project(id, project, world, world.accumulator_bytes_by_project().remove(&id).unwrap_or(0)))
}

/// Changes a project's name, its fair-share weight, or whether it may spend unlimited credits.
///
/// A new weight applies to the shards that are assigned from now on, including those of running jobs.
#[utoipa::path(patch, path = "/v1/projects/{id}", operation_id = "changeProject", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), request_body = ProjectChangeRequest, responses((status = 200, body = Project)),
    security(("key" = ["operate-cluster"])))]
pub async fn change(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let project_id = visible_project(&request, &id)?;
    let body = request.json_body_or_empty(body).await?;
    let committed = request.commit(&body, requests::project_change(&body, project_id)?).await?;
    let project = request.hub().read(|world| project_body(world, project_id))?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &project))
}

/// Deletes a project with its jobs, blobs and API keys.
///
/// The project's available credits return to the account `equity:issued`, from which all credits are issued. Fails with
/// `invalid_transition` while the project has unfinished jobs, or a valid API key with `cluster:admin`.
#[utoipa::path(delete, path = "/v1/projects/{id}", operation_id = "deleteProject", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), responses((status = 204, description = "The project was deleted")),
    security(("key" = ["operate-cluster"])))]
pub async fn delete(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project = visible_project(&request, &id)?;
    request.wait_for_consistency().await?;
    let balance = request.hub().read(|world| world.ledger.available(project));
    let committed = request.commit(&serde_json::Value::Null, ProjectDeleted { project, balance }).await?;
    Ok(response::no_content(committed.index, committed.replayed))
}

/// Returns a project's quota and usage.
///
/// The response has an `ETag`, with which you can replace the quota without overwriting someone else's change.
#[utoipa::path(get, path = "/v1/projects/{id}/quota", operation_id = "getQuota", tag = "projects", params(("id" = String, Path, description = "Project ID or name")),
    responses((status = 200, body = api::Quota)), security(("key" = ["read-project"])))]
pub async fn quota(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project_id = visible_project(&request, &id)?;
    let view = request.view().await?;
    let read = |world: &World| {
        quota_of(world, project_id).map(|(set_index, quota)| (EventIndex(world.head.events), set_index, quota))
    };
    let (index, set_index, quota) = view.find(read)?;
    let etag = api::Quota::etag(project_id, set_index);
    let response = response::conditional(&request.headers, &etag, || response::json(StatusCode::OK, &quota));
    Ok(view.mark(response::with_log_index(response, index)))
}

/// Returns a project's quota and the index of the event that set it.
fn quota_of(world: &World, id: ProjectId) -> Result<(EventIndex, api::Quota), Problem> {
    let project = world.tenants.project(id).ok_or_else(|| Problem::not_found(format!("project {id}")))?;
    Ok((project.quota_set, bodies::quota(id, project, world)))
}

/// Replaces a project's quota. Send `If-Match` to guard against concurrent changes.
///
/// The body is the whole quota, so a limit that it omits returns to its default.
#[utoipa::path(put, path = "/v1/projects/{id}/quota", operation_id = "setQuota", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), request_body = QuotaRequest,
    responses((status = 200, body = api::Quota)), security(("key" = ["operate-cluster"])))]
pub async fn set_quota(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let project_id = visible_project(&request, &id)?;
    let body = request.json_body(body).await?;
    let quota = requests::quota(&body, project_id)?;
    request.wait_for_consistency().await?;
    let (set_index, _) = request.hub().read(|world| quota_of(world, project_id))?;
    if request.earlier_commit(&body)?.is_none() {
        request.check_if_match(&api::Quota::etag(project_id, set_index))?;
    }
    // The leader repeats the comparison at commit time, which makes the update atomic.
    let replaces = if request.headers.contains_key(header::IF_MATCH) { Some(set_index) } else { None };
    let committed = request.commit(&body, QuotaSet { replaces, ..quota }).await?;
    let (set_index, quota) = request.hub().read(|world| quota_of(world, project_id))?;
    let mut response = response::with_log_index(response::json(StatusCode::OK, &quota), committed.index);
    response::set_header(response.headers_mut(), header::ETAG, &api::Quota::etag(project_id, set_index));
    Ok(response)
}

/// Issues credits to a project.
///
/// The credits are added to the project's available ones. Send an `Idempotency-Key`, so that a retry cannot issue them
/// twice.
#[utoipa::path(post, path = "/v1/projects/{id}/credits", operation_id = "issueCredits", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), request_body = CreditsRequest, responses((status = 201, body = Transfer)),
    security(("key" = ["operate-cluster"])))]
pub async fn issue(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    transfer(&request, &id, body, Event::from).await
}

/// Takes back some of a project's available credits.
///
/// Credits that jobs have spent or reserved cannot be revoked. The ledger shows both the issue and its reversal.
#[utoipa::path(post, path = "/v1/projects/{id}/credits/revoke", operation_id = "revokeCredits", tag = "projects",
    params(("id" = String, Path, description = "Project ID or name")), request_body = CreditsRequest, responses((status = 201, body = Transfer)),
    security(("key" = ["operate-cluster"])))]
pub async fn revoke(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let reversed = |CreditIssued { project, amount, reference }| CreditRevoked { project, amount, reference }.into();
    transfer(&request, &id, body, reversed).await
}

/// Issues or revokes a project's credits, depending on the event that `event` builds.
async fn transfer(request: &ApiRequest, id: &str, body: Body, event: fn(CreditIssued) -> Event) -> ApiResult {
    let project_id = visible_project(request, id)?;
    let body = request.json_body(body).await?;
    let fact = requests::credits(&body, project_id)?;
    let committed = request.commit(&body, event(fact.clone())).await?;
    let transfer = Transfer {
        transfer: TransferId::from_event(committed.index).to_string(),
        project: project_id.to_string(),
        amount: fact.amount.to_string(),
        reference: fact.reference,
    };
    Ok(request.created(&committed, None, &transfer))
}
