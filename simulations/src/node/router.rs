//! A node's REST server, without its listener.

use super::Cluster;
use crate::lock;
use axum::Router;
use forge_hub::Metrics;
use forge_hub::ingress::{self, LimitsConfig, RestLimits, Services};
use forge_hub::node::core::Core;
use forge_hub::records::history::History;
use forge_hub::storage::past::PastStates;
use std::num::NonZeroU32;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Rate limits use the real clock, so they must be out of reach.
const REQUESTS_PER_SECOND: Option<NonZeroU32> = NonZeroU32::new(10_000_000);

pub(super) fn of(core: &Core, metrics: Arc<Metrics>, stop: CancellationToken) -> Router {
    let services = Services {
        hub: core.hub.clone(),
        peers: core.peers.clone(),
        blobs: core.blobs.clone(),
        backups: None,
        tunnels: None,
        ca: None,
        budget: core.budget.clone(),
        history: History::new(core.hub.clone(), None),
        past: PastStates::new(core.hub.clone(), core.budget.clone()),
        metrics,
        activity: Arc::default(),
        login_links: Default::default(),
        sessions_dir: None,
        serves_tls: false,
        alias_url: None,
        cors_origins: Vec::new(),
        is_export: false,
    };
    let limits = LimitsConfig {
        requests_per_key: REQUESTS_PER_SECOND,
        requests_per_project: REQUESTS_PER_SECOND,
        ..LimitsConfig::default()
    };
    ingress::router(services, RestLimits::of(&limits, u64::MAX), stop)
}

impl Cluster {
    /// Returns the router of a running node, and a token that is cancelled when the node crashes.
    pub fn router(&self, node: u64) -> Option<(Router, CancellationToken)> {
        let nodes = lock(&self.0.nodes);
        let running = nodes[&node].running.as_ref()?;
        Some((running.router.clone(), running.stop.clone()))
    }
}
