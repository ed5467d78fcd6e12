//! Signed receipts. These routes refuse `?at=`, because a receipt for a past state could hide that the job's results
//! were later recalled as doubtful.

use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::ingress::tls::receipts;
use crate::ingress::view::View;
use crate::records;
use axum::extract::Path;
use forge_api::receipt::{About, Envelope, Receipt};
use forge_api::{Code, Problem};
use forge_event::EventIndex;

/// Returns the signed receipt of a finished job.
///
/// A receipt states what was submitted, what the result was and what the job cost, and the cluster signs it. Anyone who
/// has the cluster's certificate can check it offline. It is a DSSE (Dead Simple Signing Envelope) document, whose
/// `payload` is JSON in Base64.
#[utoipa::path(get, path = "/v1/jobs/{id}/receipt", operation_id = "getJobReceipt", tag = "jobs",
    params(("id" = String, Path)), responses((status = 200, body = Envelope)), security(("key" = ["read-jobs"])))]
pub async fn of_job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let receipt = records::receipt::of_job(&request, &view.job(&request, &id)?).await?;
    respond(&request, &view, &receipt)
}

/// Returns a signed receipt for a provider's current balance.
///
/// The provider can keep it as proof of what the cluster owes. It is a DSSE envelope, like a job's receipt.
#[utoipa::path(get, path = "/v1/providers/{id}/receipt", operation_id = "getProviderReceipt", tag = "providers",
    params(("id" = String, Path)), responses((status = 200, body = Envelope)), security(("key" = ["inspect-agents"])))]
pub async fn of_provider(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let provider = request.access.provider(&id)?;
    let view = request.wait_for_consistency().await?;
    let receipt = view.read(|world| {
        let balance = bodies::provider(provider, &world.agents.provider(provider)?.name, world);
        Some(bodies::receipt::receipt(world, world.head, About::Provider(balance)))
    });
    respond(&request, &view, &receipt.ok_or_else(|| Problem::not_found(format!("provider {id}")))?)
}

fn respond(request: &ApiRequest, view: &View, receipt: &Receipt) -> ApiResult {
    let Some(ca) = &request.rest.ca else {
        return Err(Problem::new(
            Code::NotSupported,
            "this server shows an exported log, which has no key to sign receipts; ask the cluster itself",
        )
        .into());
    };
    let envelope = receipts::sign(&ca.borrow(), receipt).map_err(|error| {
        tracing::error!(%error, "failed to sign a receipt");
        Problem::new(Code::Internal, "this node cannot sign receipts; see its log")
    })?;
    Ok(view.json(EventIndex(receipt.issued_index), &envelope))
}
