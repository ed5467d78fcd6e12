//! Payouts. A provider requests its earnings, and an operator pays them outside the hub.

use crate::ingress::pagination::PageRequest;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::ledger::{Payout, PayoutState, SettledPayout};
use forge_api::page::{Page, PageParams};
use forge_api::requests::{self, ConfirmRequest, JustificationRequest, PayoutRequest};
use forge_event::*;
use forge_projections::ledger::Payout as PendingPayout;

fn payout_body(id: TransferId, open: &PendingPayout) -> Payout {
    Payout {
        id: id.to_string(),
        provider: open.provider.to_string(),
        amount: open.amount.to_string(),
        requested_at: open.requested_at.to_string(),
    }
}

/// Requests a payout of a provider's earnings.
#[utoipa::path(post, path = "/v1/providers/{id}/payouts", operation_id = "requestPayout", tag = "agents",
    params(("id" = String, Path)), request_body = PayoutRequest, responses((status = 201, body = Payout)),
    security(("key" = ["agents:admin"])))]
pub async fn request(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let provider: ProviderId = id.parse().map_err(|_| Problem::not_found(format!("provider {id}")))?;
    let body = request.json_body(body).await?;
    let fact = requests::payout(&body, provider)?;
    let committed = request.commit(&body, fact.clone()).await?;
    let open = PendingPayout { provider, amount: fact.amount, requested_at: committed.at };
    Ok(request.created(&committed, None, &payout_body(TransferId::from_event(committed.index), &open)))
}

/// Lists pending payouts.
#[utoipa::path(get, path = "/v1/payouts", operation_id = "listPayouts", tag = "agents",
    params(PageParams),
    responses((status = 200, body = Page<Payout>)), security(("key" = ["agents:admin"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], false)?;
    request
        .respond(|world| {
            let open = paging.in_order(world.ledger.payouts()).filter(|(id, _)| paging.includes(id.0));
            Ok(paging.page_of(open.map(|(id, open)| (id.0, payout_body(id, open))), world.head.events))
        })
        .await
}

/// Confirms that a payout has been paid.
#[utoipa::path(post, path = "/v1/payouts/{id}/confirm", operation_id = "confirmPayout", tag = "agents",
    params(("id" = String, Path)), request_body = ConfirmRequest, responses((status = 200, body = SettledPayout)),
    security(("key" = ["cluster:admin"])))]
pub async fn confirm(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let reference = requests::confirm(&body)?;
    settle(&request, &id, &body, PayoutState::Paid, |payout, open| {
        PayoutConfirmed { payout, provider: open.provider, amount: open.amount, reference }.into()
    })
    .await
}

/// Rejects a payout. The provider keeps the credits and can request them again.
#[utoipa::path(post, path = "/v1/payouts/{id}/return", operation_id = "returnPayout", tag = "agents",
    params(("id" = String, Path)), request_body = JustificationRequest, responses((status = 200, body = SettledPayout)),
    security(("key" = ["cluster:admin"])))]
pub async fn reject(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let reason = requests::trust_level(&body)?;
    settle(&request, &id, &body, PayoutState::Returned, |payout, open| {
        PayoutReturned { payout, provider: open.provider, reason }.into()
    })
    .await
}

async fn settle(
    request: &ApiRequest,
    id: &str,
    body: &serde_json::Value,
    state: PayoutState,
    event: impl FnOnce(TransferId, &PendingPayout) -> Event,
) -> ApiResult {
    let payout: TransferId = id.parse().map_err(|_| Problem::not_found(format!("payout {id}")))?;
    // If the payout is already settled, the leader either rejects the event or recognises this request as a retry.
    let open = request.hub().read(|world| world.ledger.payout(payout).cloned()).unwrap_or_default();
    let committed = request.commit(body, event(payout, &open)).await?;
    Ok(request.respond_committed(StatusCode::OK, &committed, &SettledPayout { id: payout.to_string(), state }))
}
