//! Health probes, metrics and version. None of them requires an API key, but a key unlocks additional metrics.

use crate::handle::Fitness;
use crate::ingress::query;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::state::RestState;
use crate::telemetry::metrics::Connectivity;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::Response;
use forge_api::Problem;
use forge_api::cluster::{Health, Version};
use forge_log::LAG_ENTRIES_MAX;
use forge_projections::RULES_VERSION;
use std::collections::BTreeMap;

/// Reports that the process is alive.
///
/// Use it as a liveness probe. It needs no API key, and succeeds even if the cluster has no leader.
#[utoipa::path(get, path = "/livez", operation_id = "livez", tag = "cluster",
    extensions(("x-request-kind" = json!("probe"))),
    responses((status = 200, description = "The process is alive", body = Health)), security(()))]
pub async fn livez() -> Response {
    response::json(StatusCode::OK, &Health { ok: true, checks: BTreeMap::new(), rules: None })
}

/// Reports whether the node is ready to serve requests.
///
/// A node is ready if it can reach the leader and a majority of the voters, has caught up, can write to its disks, and
/// is neither halted by a bug nor shutting down. If the cluster was started with a fixed list of nodes (a declared
/// cluster), all of those nodes must also have joined, and fewer than half of them may belong to other clusters.
///
/// Use it without `role` to decide which nodes a load balancer sends requests to. During a rolling restart, wait until
/// the restarted node reports ready with `role=voter` before you stop the next node.
#[utoipa::path(get, path = "/readyz", operation_id = "readyz", tag = "cluster",
    extensions(("x-request-kind" = json!("probe"))),
    params(("verbose" = Option<String>, Query, description = "Accepted and ignored; the checks are always listed"),
        ("role" = Option<String>, Query, description = "`leader` reports ready only on the leader, and `voter` only on a node that votes and has every file")),
    responses((status = 200, description = "The node is ready", body = Health), (status = 503, description = "The node is not ready", body = Health)), security(()))]
pub async fn readyz(State(rest): State<RestState>, parts: Parts) -> ApiResult {
    let query = query::read(&parts.uri, rest.operations.find(&parts))?;
    let hub = &rest.hub;
    let status = hub.log().status();
    let behind = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
    let leader = hub.working_leader();
    // A leader stays ready even with a full disk: no better node could take over, and deletions must still reach it.
    let has_room = !status.storage_degraded || hub.is_leader();
    let mut checks = vec![
        ("leader", leader.is_some()),
        ("formed", hub.has_formed() && !hub.split().is_outnumbered),
        ("majority", hub.fitness() != Fitness::CutOff),
        ("caught_up", behind < LAG_ENTRIES_MAX && !status.repairing),
        ("storage", has_room && hub.blob_health().error.is_none() && !hub.disks().slowest().hangs()),
        ("not_halted", !hub.is_halted()),
        ("not_draining", !rest.shutdown.is_cancelled()),
    ];
    match query.iter().find(|(name, _)| name == "role") {
        Some((_, role)) if role == "leader" => checks.push(("is_leader", leader == Some(hub.node()))),
        Some((_, role)) if role == "voter" => checks.extend([
            ("is_voter", !status.changing && status.voters().contains(&hub.node())),
            ("has_files", hub.blob_health().is_complete(&status)),
        ]),
        Some(_) => return Err(Problem::bad_parameter("role", "expected `leader` or `voter`").into()),
        None => {}
    }
    let ok = checks.iter().all(|(_, passed)| *passed);
    let checks = checks.into_iter().map(|(name, passed)| (name.to_string(), passed)).collect();
    let status = if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(response::json(status, &Health { ok, checks, rules: Some(hub.rules_health().state) }))
}

/// Returns this node's metrics. Job, agent and credit metrics require an API key.
///
/// The format is OpenMetrics, which Prometheus scrapes. Each node has its own figures, so scrape all of them.
#[utoipa::path(get, path = "/metrics", operation_id = "metrics", tag = "cluster",
    responses((status = 200, description = "Metrics in the OpenMetrics text format", body = String, content_type = "application/openmetrics-text")),
    security((), ("key" = ["observe-cluster"])))]
pub async fn metrics(State(rest): State<RestState>, mut parts: Parts) -> ApiResult {
    let has_key = parts.headers.contains_key(header::AUTHORIZATION);
    if has_key {
        // Reject a key with insufficient scope rather than silently omitting metrics.
        ApiRequest::from_request_parts(&mut parts, &rest).await?;
    }
    let text = if has_key {
        rest.metrics.render(&rest.hub, connectivity(&rest)).await
    } else {
        rest.metrics.render_public(&rest.hub, || connectivity(&rest)).await
    };
    Ok(response::with_type(StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", text))
}

/// Returns what this node knows about the links and disks of the cluster.
fn connectivity(rest: &RestState) -> Connectivity {
    let health = rest.peers.health(rest.peers.member_statuses().unwrap_or_default());
    let broken_links = health.topology.broken_links();
    let nodes = Vec::from_iter(health.topology.reports().map(|report| report.node));
    let pairs = nodes.iter().flat_map(|a| nodes.iter().filter(move |b| a < b).map(move |b| [*a, *b]));
    let is_working_leader = rest.hub.working_leader() == Some(rest.hub.node());
    Connectivity {
        is_link_broken: pairs.map(|ends| (ends, broken_links.contains(&ends))).collect(),
        is_disk_hanging: health.topology.reports().map(|report| (report.node, report.slowest_disk.hangs())).collect(),
        failure_tolerance: if is_working_leader { Some(health.quorum().failure_tolerance) } else { None },
    }
}

/// Returns the node's release, cluster format and rules version.
///
/// It needs no API key. During an upgrade, the nodes of one cluster may give different answers.
#[utoipa::path(get, path = "/version", operation_id = "version", tag = "cluster", responses((status = 200, body = Version)), security(()))]
pub async fn version(State(rest): State<RestState>) -> Response {
    let hub = &rest.hub;
    let version = Version {
        version: forge_event::RELEASE.into(),
        cluster_format: hub.format(),
        rules_version: RULES_VERSION.0,
        node: hub.node().to_string(),
        cluster: hub.cluster().hex(),
    };
    response::json(StatusCode::OK, &version)
}
