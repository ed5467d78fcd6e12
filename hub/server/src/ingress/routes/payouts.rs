//! Payouts. A provider requests its earnings, and an operator pays them outside the hub.

use crate::bodies;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::ledger::{Payout, PayoutState};
use forge_api::page::{Page, PageParams};
use forge_api::requests::{self, ConfirmRequest, JustificationRequest, PayoutRequest};
use forge_event::{Event, PayoutConfirmed, PayoutReturned, ProviderId, TransferId};
use forge_projections::ledger::{Payout as PayoutRecord, Settlement};

/// Requests a payout of a provider's earnings.
///
/// The amount may be at most the provider's `payable` credits, and a provider can have one pending payout at a time. An
/// operator then either confirms that the payout has been paid, or rejects (returns) it.
#[utoipa::path(post, path = "/v1/providers/{id}/payouts", operation_id = "requestPayout", tag = "providers",
    params(("id" = String, Path)), request_body = PayoutRequest, responses((status = 201, body = Payout)),
    security(("key" = ["manage-agents"])))]
pub async fn request(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let provider = request.access.provider(&id)?;
    let body = request.json_body(body).await?;
    let fact = requests::payout(&body, provider)?;
    let committed = request.commit(&body, fact.clone()).await?;
    let open = PayoutRecord { provider, amount: fact.amount, requested_at: committed.at, settled: None };
    Ok(request.created(&committed, None, &bodies::payout(TransferId::from_event(committed.index), &open)))
}

/// Lists payouts, newest first.
///
/// A payout is `pending` from the provider's request until an operator confirms or returns it. A provider's key sees
/// only its own.
#[utoipa::path(get, path = "/v1/payouts", operation_id = "listPayouts", tag = "providers",
    params(("provider" = Option<String>, Query), ("state" = Option<String>, Query, description = "Comma-separated states"), PageParams),
    responses((status = 200, body = Page<Payout>)), security(("key" = ["inspect-agents"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["provider", "state"], Direction::Descending)?;
    let provider = request.parse_parameter("provider", str::parse::<ProviderId>)?;
    let states = request.parameter_list_of("state", &PayoutState::ALL.map(PayoutState::name))?;
    request
        .respond(|world| {
            let payouts = paging.in_order(world.ledger.payouts()).filter(|(id, payout)| {
                paging.includes(id.0)
                    && request.access.sees_provider(payout.provider)
                    && provider.is_none_or(|provider| payout.provider == provider)
            });
            let payouts = payouts.map(|(id, payout)| (id.0, bodies::payout(id, payout)));
            let payouts = payouts
                .filter(|(_, payout)| states.as_ref().is_none_or(|states| states.contains(&payout.state.name())));
            Ok(paging.page_of(payouts, world.head.events))
        })
        .await
}

/// Confirms that a payout has been paid.
///
/// The hub moves no money. Pay the provider by your own means, and then record that here, with a `reference` such as
/// the number of the bank transfer.
#[utoipa::path(post, path = "/v1/payouts/{id}/confirm", operation_id = "confirmPayout", tag = "providers",
    params(("id" = String, Path)), request_body = ConfirmRequest, responses((status = 200, body = Payout)),
    security(("key" = ["operate-cluster"])))]
pub async fn confirm(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let reference = requests::confirm(&body)?;
    settle(&request, &id, &body, Settlement::Paid { reference }).await
}

/// Rejects a payout. The provider keeps the credits and can request them again.
///
/// Only a pending payout can be returned. The provider can read the `reason`.
#[utoipa::path(post, path = "/v1/payouts/{id}/return", operation_id = "returnPayout", tag = "providers",
    params(("id" = String, Path)), request_body = JustificationRequest, responses((status = 200, body = Payout)),
    security(("key" = ["operate-cluster"])))]
pub async fn reject(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let reason = requests::trust_level(&body)?;
    settle(&request, &id, &body, Settlement::Returned { reason }).await
}

/// Commits a payout's confirmation or return, and responds with the payout.
async fn settle(request: &ApiRequest, id: &str, body: &serde_json::Value, settlement: Settlement) -> ApiResult {
    let missing = || Problem::not_found(format!("payout {id}"));
    let payout: TransferId = id.parse().map_err(|_| missing())?;
    request.wait_for_consistency().await?;
    let mut record = request.hub().read(|world| world.ledger.payout(payout).cloned()).ok_or_else(missing)?;
    let PayoutRecord { provider, amount, .. } = record;
    // If the payout is already settled, the leader either rejects the event or recognises this request as a retry.
    let event: Event = match settlement.clone() {
        Settlement::Paid { reference } => PayoutConfirmed { payout, provider, amount, reference }.into(),
        Settlement::Returned { reason } => PayoutReturned { payout, provider, reason }.into(),
    };
    let committed = request.commit(body, event).await?;
    record.settled.get_or_insert((committed.at, settlement));
    Ok(request.respond_committed(StatusCode::OK, &committed, &bodies::payout(payout, &record)))
}
