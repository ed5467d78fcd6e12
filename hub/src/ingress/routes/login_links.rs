//! Links that log a browser in to the dashboard. They live in the node's memory, not in the log.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::http::StatusCode;
use forge_api::key;
use forge_api::project::LoginLink;
use forge_event::Timestamp;

/// How long an unused link stays valid.
const LIFETIME_MS: u64 = 5 * 60_000;

/// Creates a single-use link that logs in to the dashboard with the caller's API key.
///
/// The link works only on the node that created it, and for five minutes.
#[utoipa::path(post, path = "/v1/login-links", operation_id = "createLoginLink", tag = "keys",
    responses((status = 201, body = LoginLink)), security(("key" = ["read-project"])))]
pub async fn create(request: ApiRequest) -> ApiResult {
    let presented = request.presented_key();
    let canonical = key::compose("link", presented.id, &presented.secret);
    let clock = request.hub().clock();
    let expires_at = Timestamp(clock.now().0 + LIFETIME_MS);
    let path = request.rest.login_links.add(clock.random(), &canonical, Some(expires_at));
    Ok(response::json(StatusCode::CREATED, &LoginLink { path, expires_at: expires_at.to_string() }))
}
