//! Health, metrics and version. These paths need no API key, but with one there are more metrics.

use super::cluster::LAG_MAX;
use crate::ingress::query;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::state::RestState;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::Response;
use forge_api::Problem;
use forge_api::cluster::{Health, Version};
use forge_projections::decide::RULES_VERSION;
use std::collections::BTreeMap;

/// Tells that the process is alive.
#[utoipa::path(get, path = "/livez", operation_id = "livez", tag = "health", responses((status = 200, description = "The process is alive", body = Health)), security(()))]
pub async fn livez() -> Response {
    response::json(StatusCode::OK, &Health { ok: true, checks: BTreeMap::new() })
}

/// Tells whether the node can serve: it knows the leader, has caught up, and can write to its disk.
#[utoipa::path(get, path = "/readyz", operation_id = "readyz", tag = "health",
    params(("verbose" = Option<String>, Query, description = "Allowed for probes that send it: the checks are always listed"), ("role" = Option<String>, Query, description = "`leader`: only the leader is ready")),
    responses((status = 200, description = "The node is ready", body = Health), (status = 503, description = "The node is not ready", body = Health)), security(()))]
pub async fn readyz(State(rest): State<RestState>, parts: Parts) -> ApiResult {
    let query = query::read(&parts.uri, rest.operations.find(&parts))?;
    let hub = &rest.hub;
    let status = hub.log().status();
    let behind = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
    let leader = hub.working_leader();
    let mut checks = vec![
        ("leader", leader.is_some()),
        ("caught_up", behind < LAG_MAX),
        ("storage", !status.storage_degraded),
        ("not_draining", !rest.shutdown.is_cancelled()),
    ];
    match query.iter().find(|(name, _)| name == "role") {
        Some((_, role)) if role == "leader" => checks.push(("leads", leader == Some(hub.node()))),
        Some(_) => return Err(Problem::bad_parameter("role", "it is leader").into()),
        None => {}
    }
    let ok = checks.iter().all(|(_, passed)| *passed);
    let checks = checks.into_iter().map(|(name, passed)| (name.to_string(), passed)).collect();
    let status = if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(response::json(status, &Health { ok, checks }))
}

/// Returns this node's metrics. Those of jobs, agents and credits need a key.
#[utoipa::path(get, path = "/metrics", operation_id = "metrics", tag = "health",
    responses((status = 200, description = "OpenMetrics text", content_type = "application/openmetrics-text")),
    security((), ("key" = ["cluster:admin"]), ("key" = ["audit:read"])))]
pub async fn metrics(State(rest): State<RestState>, mut parts: Parts) -> ApiResult {
    let has_key = parts.headers.contains_key(header::AUTHORIZATION);
    if has_key {
        // A key that may not see the cluster is refused: nobody would notice which metrics are missing.
        ApiRequest::from_request_parts(&mut parts, &rest).await?;
    }
    let text = if has_key { rest.hub.metrics_text().await } else { rest.hub.open_metrics_text().await };
    Ok(response::with_type(StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", text))
}

/// Shows the version of the node and of its scheduling policy.
#[utoipa::path(get, path = "/version", operation_id = "version", tag = "health", responses((status = 200, body = Version)), security(()))]
pub async fn version(State(rest): State<RestState>) -> Response {
    let hub = &rest.hub;
    let version = Version {
        version: env!("CARGO_PKG_VERSION").into(),
        rules_version: RULES_VERSION.0,
        node: hub.node().to_string(),
        cluster: hub.cluster().hex(),
    };
    response::json(StatusCode::OK, &version)
}
