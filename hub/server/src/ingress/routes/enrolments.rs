//! Listing and revoking enrolment tokens. They are created in [`super::agents::enrol`].

use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::agent::{Enrolment, EnrolmentState};
use forge_api::page::{Page, PageParams};
use forge_event::{EnrolmentRevoked, EventIndex, ProviderId};
use serde_json::Value;

/// Lists enrolment tokens, without their secrets.
///
/// A token stays listed until a day after it was used up, expired or was revoked. A reusable token stays listed for as
/// long as any agent that enrolled with it is listed.
#[utoipa::path(get, path = "/v1/agents/enrolments", operation_id = "listEnrolments", tag = "agents",
    params(("state" = Option<String>, Query, description = "Comma-separated states"), ("provider" = Option<String>, Query),
        PageParams),
    responses((status = 200, body = Page<Enrolment>)), security(("key" = ["inspect-agents"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["state", "provider"], Direction::Ascending)?;
    let provider = request.parse_parameter("provider", str::parse::<ProviderId>)?;
    let states = request.parameter_list_of("state", &EnrolmentState::ALL.map(EnrolmentState::name))?;
    let view = request.view().await?;
    let now = view.now();
    view.respond(|world| {
        let tokens = paging.in_order(world.agents.enrolments().iter()).filter(|(id, token)| {
            paging.includes(id.0)
                && request.access.sees_provider(token.provider)
                && provider.is_none_or(|provider| token.provider == provider)
                && states.as_ref().is_none_or(|states| states.contains(&token.state(now).name()))
        });
        let tokens = tokens.map(|(id, token)| (id.0, bodies::enrolment(id, token, world, now)));
        Ok(paging.page_of(tokens, world.head.events))
    })
}

/// Revokes an enrolment token permanently.
///
/// Agents that have already enrolled with it keep working.
#[utoipa::path(delete, path = "/v1/agents/enrolments/{id}", operation_id = "revokeEnrolment", tag = "agents",
    params(("id" = String, Path)), responses((status = 200, body = Enrolment)), security(("key" = ["manage-agents"])))]
pub async fn revoke(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("enrolment token {id}"));
    let enrolment = EventIndex(id.parse().map_err(|_| missing())?);
    let committed = request.commit(&Value::Null, EnrolmentRevoked { enrolment }).await?;
    let revoked = request
        .hub()
        .read(|world| Some(bodies::enrolment(enrolment, world.agents.enrolments().get(enrolment)?, world, world.at)));
    Ok(request.respond_committed(StatusCode::OK, &committed, &revoked.ok_or_else(missing)?))
}
