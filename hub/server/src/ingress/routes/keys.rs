//! API keys and invitations. A key's secret is generated here and returned once; the log stores only its digest.

use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::page::{Page, PageParams};
use forge_api::project::{Key, KeyState, NewKey};
use forge_api::requests::{self, KeyRequest, WantedKey};
use forge_api::user::{self, AcceptRequest, InvitationRequest};
use forge_api::{Code, Problem, key};
use forge_event::{EventIndex, InvitationAccepted, KeyApproved, KeyCreated, KeyId, KeyRevoked, Permission, Reach};
use forge_projections::FieldFault;
use forge_projections::tenants::Key as KeyRecord;
use serde_json::Value;

fn missing(id: &str) -> Problem {
    Problem::not_found(format!("key {id}"))
}

/// Creates an API key. The secret is returned only in this response.
///
/// Members can create keys for themselves, and administrators can also create one for a user who has no key. Only a
/// caller with `cluster:admin` can create a key that has more scopes, or lasts longer, than the caller's own key.
#[utoipa::path(post, path = "/v1/keys", operation_id = "createKey", tag = "keys", request_body = KeyRequest,
    responses((status = 201, body = NewKey)), security(("key" = ["manage-keys"])))]
pub async fn create(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let WantedKey { mut fact, project, user } = requests::key(&body)?;
    let names_owner = project.is_some() || user.is_some() || fact.provider.is_some();
    if !names_owner {
        check_cluster_key(&request, &fact)?;
    }
    let view = request.wait_for_consistency().await?;
    let project = project.map(|text| request.hub().read(|world| request.access.project(world, &text)));
    fact.project = project.transpose().map_err(|problem| ApiError::from(problem).at_field("project"))?;

    if let Some(name) = user {
        let project = fact.project.or(request.requested_project()?).or(request.key_project);
        let user = view.find(|world| super::users::find(&request, world, project, &name))?;
        fact.user = Some(user);
        fact.project = fact.project.or(request.hub().read(|world| world.tenants.users().get(user)?.project));
    } else if fact.provider.is_none() {
        // No user was named, so the key goes to the existing user whose name is the key's label, if there is one.
        fact.user = request.hub().read(|world| world.tenants.users().named(fact.project, &fact.label));
    }
    issue(&request, &body, fact).await
}

/// Checks a request for a key that names no project, user or provider. Such a request asks for a cluster-wide key,
/// which only an operator can create and which needs explicit scopes. The caller has usually just forgotten the owner,
/// so the error explains how to name one.
fn check_cluster_key(request: &ApiRequest, key: &KeyCreated) -> Result<(), Problem> {
    let problem = if !request.may(Permission::OperateCluster) {
        Problem::new(
            Code::Forbidden,
            "a key without a project or a user is a cluster key, which only an operator can create",
        )
    } else if key.scopes.is_empty() {
        Problem::fields(vec![FieldFault {
            pointer: "/scopes".into(),
            code: "missing_field".into(),
            detail: "a key without a project or a user is a cluster key, which needs `scopes`".into(),
            fix: None,
        }])
    } else {
        return Ok(());
    };
    Err(problem.with_fix(
        r#"add `"user": "self"` to create a key of your own, or `"project": "NAME"` to create one for a new user"#,
    ))
}

/// Invites a user to the project.
///
/// The invitation is an API key that can only be used to accept the invitation, once and before it expires. It replaces
/// the user's earlier invitations. Members can invite only themselves, to get a key for another computer.
#[utoipa::path(post, path = "/v1/invitations", operation_id = "inviteUser", tag = "users", request_body = InvitationRequest,
    responses((status = 201, body = NewKey)), security(("key" = ["manage-keys"])))]
pub async fn invite(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let mut fact = user::invitation(&body, request.hub().clock().now())?;
    request.wait_for_consistency().await?;
    if body["auditor"] == true {
        request.require(Permission::OperateCluster)?;
    } else {
        fact.project = Some(request.project()?);
    }
    // The label is the invitee's name. If that user exists, the request must not ask for a different role.
    fact.user = request.hub().read(|world| world.tenants.users().named(fact.project, &fact.label));
    // Do not invite an auditor under the name of a user whose keys have other scopes. The auditor would become that
    // user, and so own that user's jobs and their environment variables.
    if let (None, Some(user)) = (fact.project, fact.user)
        && request.hub().read(|world| world.tenants.users().keys_of(user).any(|(_, key)| key.scopes != fact.scopes))
    {
        let detail =
            format!("`{}` is already a user who is not only an auditor, and so cannot be invited as one", fact.label);
        return Err(Problem::new(Code::InvalidTransition, detail).with_fix("choose another name").into());
    }
    let role = request.hub().read(|world| Some(world.tenants.users().get(fact.user?)?.role));
    if let Some(role) = role.filter(|role| *role != fact.role && !body["role"].is_null()) {
        let detail = format!("`{}` is already a user, with the role `{role}`", fact.label);
        let fix = format!("change that user's role to `{}` first", fact.role);
        return Err(Problem::new(Code::InvalidTransition, detail).with_fix(fix).into());
    }
    issue(&request, &body, fact).await
}

/// Gives a key its secret, commits it, and responds with it.
async fn issue(request: &ApiRequest, body: &Value, mut fact: KeyCreated) -> ApiResult {
    let owner_field = if fact.provider.is_some() { "provider" } else { "project" };
    let secret = request.hub().clock().random::<{ key::SECRET_BYTES }>();
    fact.digest = key::digest(&secret);
    let committed = request.commit(body, fact.clone()).await.map_err(|error| error.at_field(owner_field))?;
    let id = KeyId::from_event(committed.index);
    let created = NewKey {
        id: id.to_string(),
        // Only the digest of the original secret was kept, so a repeated request cannot get the key again.
        key: if committed.replayed { None } else { Some(key::compose(&fact.label, id, &secret)) },
        label: fact.label,
        scopes: fact.scopes,
        project: fact.project.map(|p| p.to_string()),
        provider: fact.provider.map(|p| p.to_string()),
        expires_at: fact.expires_at.map(|t| t.to_string()),
    };
    Ok(request.created(&committed, Some(format!("/v1/keys/{id}")), &created))
}

/// Accepts the invitation with which the request is authenticated.
///
/// The invitation becomes an API key with the same ID and the secret in the request body. The invitation's own secret
/// stops working.
#[utoipa::path(post, path = "/v1/invitations/accept", operation_id = "acceptInvitation", tag = "users", request_body = AcceptRequest,
    responses((status = 200, body = NewKey)), security(("key" = ["accept-invitation"])))]
pub async fn accept(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let secret = user::acceptance(&body)?;
    let committed =
        request.commit(&body, InvitationAccepted { key: request.key, digest: key::digest(&secret) }).await?;
    let KeyRecord { label, scopes, project, .. } = request.key_record.clone();
    let accepted = NewKey {
        id: request.key.to_string(),
        key: Some(key::compose(&label, request.key, &secret)),
        label,
        scopes,
        project: project.map(|project| project.to_string()),
        provider: None,
        expires_at: None,
    };
    Ok(request.respond_committed(StatusCode::OK, &committed, &accepted))
}

/// Returns whether the caller may manage `key`, which includes reading and revoking it.
fn manages(request: &ApiRequest, key: &KeyRecord) -> bool {
    match request.credential().reach(Permission::ManageKeys) {
        Reach::Nothing => false,
        Reach::Own => key.user == request.user,
        Reach::Everything => request.key_record.sees(key.project),
    }
}

/// Lists API keys and invitations: a member's own, or for an administrator those of the project.
///
/// Secrets are never listed. Revoked and expired keys are told apart by their `state`.
#[utoipa::path(get, path = "/v1/keys", operation_id = "listKeys", tag = "keys",
    params(("project" = Option<String>, Query), ("label" = Option<String>, Query),
        ("state" = Option<String>, Query, description = "Comma-separated states"),
        PageParams),
    responses((status = 200, body = Page<Key>)), security(("key" = ["manage-keys"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["project", "label", "state"], Direction::Ascending)?;
    let label = request.parameter("label");
    let states = request.parameter_list_of("state", &KeyState::ALL.map(KeyState::name))?;
    let project = request.requested_project()?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let keys = paging.in_order(world.tenants.keys()).filter(|(id, key)| {
            paging.includes(id.0)
                && manages(&request, key)
                && (project.is_none() || key.project == project)
                && label.is_none_or(|label| key.label == label)
        });
        let keys = keys.map(|(id, key)| (id.0, bodies::key(id, key, world, now)));
        let keys = keys.filter(|(_, key)| states.as_ref().is_none_or(|states| states.contains(&key.state.name())));
        Ok(paging.page_of(keys, world.head.events))
    })
}

/// Returns an API key, without its secret. Any key can read itself.
///
/// It names the key's project, user and scopes. A key's ID, such as `k9`, is the part after its second underscore.
#[utoipa::path(get, path = "/v1/keys/{id}", operation_id = "getKey", tag = "keys", params(("id" = String, Path)),
    responses((status = 200, body = Key)), security(("key" = ["read-project"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let key_id: KeyId = id.parse().map_err(|_| missing(&id))?;

    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let key = world.tenants.key(key_id).filter(|key| key_id == request.key || manages(&request, key));
        key.map(|k| bodies::key(key_id, k, world, now)).ok_or_else(|| missing(&id))
    })
}

/// Approves another of your API keys, so that it can run jobs in place on your own agents.
///
/// The approval holds for the agents that serve the calling key, and for those that the calling key starts later.
/// Whoever has the approved key can then run commands in the Unix accounts of those agents.
#[utoipa::path(put, path = "/v1/keys/{id}/approval", operation_id = "approveKey", tag = "keys", params(("id" = String, Path)),
    responses((status = 200, body = Key)), security(("key" = ["submit-jobs"])))]
pub async fn approve(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let key_id: KeyId = id.parse().map_err(|_| missing(&id))?;
    let committed = request.commit(&Value::Null, KeyApproved { key: key_id }).await?;
    let key =
        request.hub().read(|world| world.tenants.key(key_id).map(|key| bodies::key(key_id, key, world, committed.at)));
    let key = key.ok_or_else(|| missing(&id))?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &key))
}

/// Revokes an API key permanently.
///
/// The last key that has `cluster:admin` and does not expire cannot be revoked.
#[utoipa::path(delete, path = "/v1/keys/{id}", operation_id = "revokeKey", tag = "keys", params(("id" = String, Path)),
    responses((status = 200, body = Key)), security(("key" = ["manage-keys"])))]
pub async fn revoke(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let key_id: KeyId = id.parse().map_err(|_| missing(&id))?;
    request.wait_for_consistency().await?;
    // Gives `None` if the key does not exist or the caller does not manage it.
    let is_revoked =
        || request.hub().read(|w| w.tenants.key(key_id).filter(|k| manages(&request, k)).map(|k| k.revoked.is_some()));
    if !is_revoked().ok_or_else(|| missing(&id))? {
        match request.commit(&Value::Null, KeyRevoked { key: key_id }).await {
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
    let (index, key) = request.hub().read(|world| {
        let key = world.tenants.key(key_id).map(|key| bodies::key(key_id, key, world, now.max(world.at)));
        (EventIndex(world.head.events), key)
    });
    let key = key.ok_or_else(|| missing(&id))?;
    Ok(response::with_log_index(response::json(StatusCode::OK, &key), index))
}
