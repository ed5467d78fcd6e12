//! API keys. A key's secret is generated here and returned once; the log stores only its digest.

use crate::bodies;
use crate::ingress::pagination::PageRequest;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::page::{Page, PageParams};
use forge_api::project::{Key, KeyState, NewKey};
use forge_api::requests::{self, KeyRequest};
use forge_api::{Code, Problem, key};
use forge_event::*;
use serde_json::Value;

fn missing(id: &str) -> Problem {
    Problem::not_found(format!("key {id}"))
}

/// Creates an API key. The secret is returned only in this response.
#[utoipa::path(post, path = "/v1/keys", operation_id = "createKey", tag = "keys", request_body = KeyRequest,
    responses((status = 201, body = NewKey)), security(("key" = ["cluster:admin"])))]
pub async fn create(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (mut fact, project) = requests::key(&body)?;
    let project = project.map(|text| request.hub().read(|world| request.access.project(world, &text)));
    fact.project = project.transpose().map_err(|problem| ApiError::from(problem).at_field("project"))?;
    let owner = if fact.provider.is_some() { "provider" } else { "project" };
    let secret = request.hub().clock().random::<{ key::SECRET_BYTES }>();
    fact.digest = key::digest(&secret);
    let committed = request.commit(&body, fact.clone()).await.map_err(|e| e.at_field(owner))?;
    let id = KeyId::from_event(committed.index);
    let created = NewKey {
        id: id.to_string(),
        key: (!committed.replayed).then(|| key::compose(&fact.label, id, &secret)),
        label: fact.label,
        scopes: fact.scopes,
        project: fact.project.map(|p| p.to_string()),
        provider: fact.provider.map(|p| p.to_string()),
        expires_at: fact.expires_at.map(|t| t.to_string()),
    };
    Ok(request.created(&committed, Some(format!("/v1/keys/{id}")), &created))
}

/// Lists API keys.
#[utoipa::path(get, path = "/v1/keys", operation_id = "listKeys", tag = "keys",
    params(("project" = Option<String>, Query), ("label" = Option<String>, Query),
        ("state" = Option<String>, Query, description = "Comma-separated states"),
        PageParams),
    responses((status = 200, body = Page<Key>)), security(("key" = ["cluster:admin"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["project", "label", "state"], false)?;
    let label = request.parameter("label");
    let states = request.parameter_list_of("state", &KeyState::ALL.map(KeyState::name))?;
    let project = request.requested_project()?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let keys = paging.in_order(world.tenants.keys()).filter(|(id, _)| paging.includes(id.0));
        let keys = keys.filter(|(_, k)| project.is_none() || k.project == project);
        let keys = keys.filter(|(_, k)| label.is_none_or(|l| k.label == l));
        let keys = keys.map(|(id, k)| (id.0, bodies::key(id, k, world, now)));
        let keys = keys.filter(|(_, k)| states.as_ref().is_none_or(|s| s.contains(&k.state.name())));
        Ok(paging.page_of(keys, world.head.events))
    })
}

/// Returns an API key, without its secret. Any key can read itself.
#[utoipa::path(get, path = "/v1/keys/{id}", operation_id = "getKey", tag = "keys", params(("id" = String, Path)),
    responses((status = 200, body = Key)), security(("key" = [])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let number: KeyId = id.parse().map_err(|_| missing(&id))?;
    if number != request.key && !request.has_scope(Scope::ClusterAdmin) {
        return Err(missing(&id).into());
    }
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let key = world.tenants.key(number);
        key.map(|k| bodies::key(number, k, world, now)).ok_or_else(|| missing(&id))
    })
}

/// Revokes an API key permanently.
///
/// The last key that has `cluster:admin` and does not expire cannot be revoked.
#[utoipa::path(delete, path = "/v1/keys/{id}", operation_id = "revokeKey", tag = "keys", params(("id" = String, Path)),
    responses((status = 200, body = Key)), security(("key" = ["cluster:admin"])))]
pub async fn revoke(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let number: KeyId = id.parse().map_err(|_| missing(&id))?;
    request.wait_for_consistency().await?;
    let is_revoked = || request.hub().read(|w| w.tenants.key(number).map(|k| k.revoked.is_some()));
    if !is_revoked().ok_or_else(|| missing(&id))? {
        match request.commit(&Value::Null, KeyRevoked { key: number }).await {
            Err(rejected) if rejected.0.code == Code::InvalidTransition => {
                // It is no error if another request revoked the key first.
                request.barrier().await?;
                if is_revoked() != Some(true) {
                    return Err(rejected);
                }
            }
            other => drop(other?),
        }
    }
    let now = request.hub().clock().now();
    let read = request
        .hub()
        .read(|w| (w.head.events, w.tenants.key(number).map(|k| bodies::key(number, k, w, now.max(w.at)))));
    let key = read.1.ok_or_else(|| missing(&id))?;
    Ok(response::with_log_index(response::json(StatusCode::OK, &key), EventIndex(read.0)))
}
