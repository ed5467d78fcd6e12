//! Users. They are created with their first [key or invitation](super::keys).

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::page::{Page, PageParams};
use forge_api::user::{self, User, UserChangeRequest, UserState};
use forge_api::{Problem, text};
use forge_event::{AgentClaimed, Event, ProjectId, Scope, Timestamp, UserConsentSet, UserId, UserRemoved};
use forge_projections::World;
use serde_json::Value;

/// Resolves `self`, an ID, or the exact name of one of the users of `project`.
///
/// # Errors
/// 404 if there is no such user, or the API key may not see the user. The error suggests a similar name, if there is
/// one.
pub(super) fn find(
    request: &ApiRequest,
    world: &World,
    project: Option<ProjectId>,
    name: &str,
) -> Result<UserId, Problem> {
    let users = world.tenants.users();
    let id = if name == "self" { request.user } else { name.parse().ok().or(users.named(project, name)) };
    if let Some(id) = id
        && let Some(user) = users.get(id)
        && (Some(id) == request.user || request.access.sees_all_projects() || request.key_record.sees(user.project))
    {
        return Ok(id);
    }

    let candidates = project.into_iter().flat_map(|project| users.of_project(project));
    let candidates: Vec<&str> =
        candidates.filter(|(_, user)| user.removed.is_none()).map(|(_, user)| &*user.name).collect();
    let fix =
        text::near_miss(name, &candidates).unwrap_or_else(|| "list the project's users to see their names".into());
    Err(Problem::not_found(format!("user `{name}`")).with_fix(fix))
}

/// Resolves the `owner` filter of a job list to user IDs. Unlike [`find`], it includes removed users, whose jobs are
/// kept, so one name can match several users.
pub(super) fn owners(request: &ApiRequest, project: ProjectId, name: &str) -> Result<Vec<UserId>, Problem> {
    // Accept any user's ID, because an operator who is not a member can own jobs in this project too.
    if let Ok(id) = name.parse() {
        return Ok(vec![id]);
    }
    request.hub().read(|world| {
        let named = world.tenants.users().of_project(project).filter(|(_, user)| user.name == name);
        let named: Vec<UserId> = named.map(|(id, _)| id).collect();
        if named.is_empty() { Ok(vec![find(request, world, Some(project), name)?]) } else { Ok(named) }
    })
}

/// Describes a user for the API. Keys that are revoked or have expired by `now` are ignored.
fn body_of(world: &World, id: UserId, now: Timestamp) -> User {
    let users = world.tenants.users();
    let user = users.get(id).expect("users are never forgotten");
    let keys = Vec::from_iter(users.keys_of(id).filter(|(_, key)| key.is_live(now)));
    let state = if user.removed.is_some() {
        UserState::Removed
    } else if users.is_active(id, now) {
        UserState::Active
    } else if keys.is_empty() {
        UserState::Inactive
    } else {
        UserState::Invited
    };
    User {
        id: id.to_string(),
        name: user.name.clone(),
        project: user.project.map(|project| project.to_string()),
        role: user.role,
        operator: keys.iter().any(|(_, key)| key.scopes.contains(&Scope::ClusterAdmin)),
        state,
        providers: crate::bodies::providers_of_user(world, id),
        keys: keys.iter().map(|(id, _)| id.to_string()).collect(),
    }
}

/// Lists the users of a project.
///
/// A user is a person or a service with a name in one project. All of a user's keys share the same jobs and the same
/// fair share.
#[utoipa::path(get, path = "/v1/users", operation_id = "listUsers", tag = "users",
    params(("state" = Option<String>, Query, description = "Comma-separated states"), PageParams),
    responses((status = 200, body = Page<User>)), security(("key" = ["list-users"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["state"], Direction::Ascending)?;
    let states = request.parameter_list_of("state", &UserState::ALL.map(UserState::name))?;
    let project = request.project()?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let users = paging.in_order(world.tenants.users().of_project(project)).filter(|(id, _)| paging.includes(id.0));
        let users = users.map(|(id, _)| (id.0, body_of(world, id, now)));
        let users = users.filter(|(_, user)| states.as_ref().is_none_or(|states| states.contains(&user.state.name())));
        Ok(paging.page_of(users, world.head.events))
    })
}

/// Returns a user.
///
/// Use the ID `self` for the user of your own key.
#[utoipa::path(get, path = "/v1/users/{id}", operation_id = "getUser", tag = "users",
    params(("id" = String, Path, description = "User ID or name, or `self`")),
    responses((status = 200, body = User)), security(("key" = ["read-project"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let project = request.requested_project()?.or(request.key_project);
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| Ok(body_of(world, find(&request, world, project, &id)?, now)))
}

/// Renames a user or changes their role.
///
/// The user keeps their keys and jobs. The last administrator of a project cannot be made an ordinary member.
#[utoipa::path(patch, path = "/v1/users/{id}", operation_id = "changeUser", tag = "users",
    params(("id" = String, Path, description = "User ID or name, or `self`")), request_body = UserChangeRequest,
    responses((status = 200, body = User)), security(("key" = ["manage-users"])))]
pub async fn change(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    commit(&request, &id, &body, |id| Ok(user::change(&body, id).map_err(Problem::fields)?.into())).await
}

/// Removes a user.
///
/// This revokes their keys and the invitations that they have issued, and cancels their unfinished jobs. Their results
/// are kept. The last administrator of a project cannot be removed.
#[utoipa::path(delete, path = "/v1/users/{id}", operation_id = "removeUser", tag = "users",
    params(("id" = String, Path, description = "User ID or name, or `self`")),
    responses((status = 200, body = User)), security(("key" = ["manage-users"])))]
pub async fn remove(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    commit(&request, &id, &Value::Null, |user| Ok(UserRemoved { user }.into())).await
}

/// Allows a provider's agents to run your in-place jobs.
///
/// An in-place job runs without a sandbox, in your own folder and with your environment variables. Whoever can enrol an
/// agent for the provider can then read the environment variables of those jobs.
#[utoipa::path(put, path = "/v1/users/self/providers/{provider}", operation_id = "trustProvider", tag = "users",
    params(("provider" = String, Path, description = "Provider ID or name")),
    responses((status = 200, body = User)), security(("key" = ["submit-jobs"])))]
pub async fn allow(request: ApiRequest, Path(provider): Path<String>) -> ApiResult {
    set_consent(&request, &provider, true).await
}

/// Stops a provider's agents from running your in-place jobs, which run in your own folder without a sandbox.
///
/// The tasks of such jobs that are assigned to those agents are stopped, and fail.
#[utoipa::path(delete, path = "/v1/users/self/providers/{provider}", operation_id = "distrustProvider", tag = "users",
    params(("provider" = String, Path, description = "Provider ID or name")),
    responses((status = 200, body = User)), security(("key" = ["submit-jobs"])))]
pub async fn disallow(request: ApiRequest, Path(provider): Path<String>) -> ApiResult {
    set_consent(&request, &provider, false).await
}

async fn set_consent(request: &ApiRequest, provider: &str, is_allowed: bool) -> ApiResult {
    let provider = request.hub().read(|world| super::project_consent::provider_named(world, provider))?;
    commit(request, "self", &Value::Null, |user| Ok(UserConsentSet { user, provider, is_allowed }.into())).await
}

/// Confirms that an agent is your own, so that it may run your in-place jobs.
///
/// An in-place job runs without a sandbox, in your own folder. The agent also has to name you as its owner. `forge
/// agent run --in-place` takes both steps.
#[utoipa::path(put, path = "/v1/users/self/agents/{id}", operation_id = "claimAgent", tag = "users",
    params(("id" = String, Path, description = "Agent ID")),
    responses((status = 200, body = User)), security(("key" = ["submit-jobs"])))]
pub async fn claim(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let agent = id.parse().map_err(|_| Problem::not_found(format!("agent {id}")))?;
    commit(&request, "self", &Value::Null, |user| Ok(AgentClaimed { agent, user }.into())).await
}

/// Commits an event about a user, and responds with the user.
async fn commit(
    request: &ApiRequest,
    name: &str,
    body: &Value,
    event: impl FnOnce(UserId) -> Result<Event, Problem>,
) -> ApiResult {
    let project = request.requested_project()?.or(request.key_project);
    let view = request.wait_for_consistency().await?;
    let id = view.find(|world| find(request, world, project, name))?;
    let committed = request.commit(body, event(id)?).await?;
    let user = request.hub().read(|world| body_of(world, id, committed.at));
    Ok(request.respond_committed(StatusCode::OK, &committed, &user))
}
