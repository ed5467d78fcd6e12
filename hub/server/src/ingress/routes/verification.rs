//! Verification settings.

use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::View;
use axum::body::Body;
use forge_api::verification::{self, Settings, SettingsPatch};

/// Returns the verification settings: spot check rates and trust thresholds.
#[utoipa::path(get, path = "/v1/verification", operation_id = "getVerification", tag = "agents",
    responses((status = 200, body = Settings)), security(("key" = ["read-verification"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    respond(request.view().await?)
}

/// Updates verification settings. Changes apply immediately, including to running jobs.
#[utoipa::path(patch, path = "/v1/verification", operation_id = "changeVerification", tag = "agents",
    request_body = SettingsPatch, responses((status = 200, body = Settings)), security(("key" = ["operate-cluster"])))]
pub async fn change(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let changed = verification::read(&body)?;
    let replayed = !changed.settings.is_empty() && request.commit(&body, changed).await?.replayed;
    let settings = respond(View::present(request.hub()))?;
    Ok(response::mark_replayed(settings, replayed))
}

fn respond(view: View) -> ApiResult {
    view.respond(|world| Ok(bodies::verification_settings(world)))
}
