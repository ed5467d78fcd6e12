//! Providers, who own agents and are paid for their work.

use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::body::Body;
use axum::extract::Path;
use forge_api::Problem;
use forge_api::agent::Provider;
use forge_api::page::{Page, PageParams};
use forge_api::requests::{self, ProviderRequest};
use forge_event::{Credits, ProviderId};

/// Creates a provider.
///
/// A provider is whoever owns some agents and is paid for their work. Create an enrolment token for it next, with which
/// its agents can join.
#[utoipa::path(post, path = "/v1/providers", operation_id = "createProvider", tag = "providers", request_body = ProviderRequest,
    responses((status = 201, body = Provider)), security(("key" = ["control-trust"])))]
pub async fn create(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let fact = requests::provider(&body)?;
    let committed = request.commit(&body, fact.clone()).await?;
    let id = ProviderId::from_event(committed.index);
    let nothing = || Credits(0).to_string();
    let provider = Provider {
        id: id.to_string(),
        name: fact.name,
        earned: nothing(),
        held: nothing(),
        payable: nothing(),
        paid: nothing(),
        forfeited: nothing(),
    };
    Ok(request.created(&committed, Some(format!("/v1/providers/{id}")), &provider))
}

/// Lists providers.
///
/// Each comes with its earnings. A provider's key sees only its own provider.
#[utoipa::path(get, path = "/v1/providers", operation_id = "listProviders", tag = "providers",
    params(("name" = Option<String>, Query), PageParams), responses((status = 200, body = Page<Provider>)),
    security(("key" = ["inspect-agents"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["name"], Direction::Ascending)?;
    let name = request.parameter("name");
    request
        .respond(|world| {
            let providers = paging.in_order(world.agents.providers()).filter(|(id, provider)| {
                paging.includes(id.0)
                    && request.access.sees_provider(*id)
                    && name.is_none_or(|name| provider.name == name)
            });
            let providers = providers.map(|(id, provider)| (id.0, bodies::provider(id, &provider.name, world)));
            Ok(paging.page_of(providers, world.head.events))
        })
        .await
}

/// Returns a provider and its earnings.
///
/// `held` credits have been earned but cannot be paid out yet, and `payable` ones can.
#[utoipa::path(get, path = "/v1/providers/{id}", operation_id = "getProvider", tag = "providers", params(("id" = String, Path)),
    responses((status = 200, body = Provider)), security(("key" = ["inspect-agents"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("provider {id}"));
    let provider_id = request.access.provider(&id)?;
    request
        .respond(|world| {
            let provider = world.agents.provider(provider_id);
            provider.map(|p| bodies::provider(provider_id, &p.name, world)).ok_or_else(missing)
        })
        .await
}
