//! State shared by all request handlers.

use super::body_drain::DRAINS_MAX;
use super::concurrency::ConcurrencyLimits;
use super::cors::CorsOrigin;
use super::download_slots::DownloadSlots;
use super::limits::RestLimits;
use super::query::Operations;
use super::rate_limits::RateLimits;
use super::task_access::AccessCache;
use super::tls::RestCa;
use super::upload_queues::UploadQueues;
use crate::budget::Budget;
use crate::cluster::peers::Peers;
use crate::handle::{Fitness, Hub};
use crate::records::history::History;
use crate::storage::backup::BackupSource;
use crate::storage::blobs::BlobStore;
use crate::storage::past::PastStates;
use crate::telemetry::activity::Activity;
use crate::telemetry::metrics::Metrics;
use axum::http::Method;
use forge_api::{Code, Problem};
use forge_dashboard::LoginLinks;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use std::num::NonZeroU32;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent short requests. Further ones get a 503.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of concurrent blob uploads and downloads.
const TRANSFERS_MAX: usize = 4096;
/// Maximum number of concurrent NDJSON exports. Each holds a replayed state in memory until its client finishes
/// reading.
const EXPORTS_MAX: usize = 16;
/// Maximum number of audit log lines per second about unauthenticated requests. Anyone can send such requests, and
/// could otherwise flood the node's log output.
const UNAUTHENTICATED_AUDIT_MAX: NonZeroU32 = NonZeroU32::new(20).expect("nonzero");
/// HTTP methods that get their own metrics label. Clients can invent others, so those share one label.
const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::OPTIONS];

/// The subsystems that the REST API exposes.
#[derive(Clone)]
pub struct Services {
    pub hub: Hub,
    pub peers: Peers,
    pub blobs: BlobStore,
    /// Produces backups of this node. `None` if the server shows an exported log instead of running a node.
    pub backups: Option<BackupSource>,
    /// Serves the agents that connect through a WebSocket. `None` if the server shows an exported log.
    pub tunnels: Option<crate::dispatcher::Tunnels>,
    /// The CA that signs receipts. `None` for an exported log.
    pub ca: Option<watch::Receiver<RestCa>>,
    pub budget: Budget,
    pub history: History,
    pub past: Arc<PastStates>,
    pub metrics: Arc<Metrics>,
    pub activity: Arc<Activity>,
    pub login_links: LoginLinks,
    /// The directory that stores the dashboard's login sessions, so that they survive a restart.
    pub sessions_dir: Option<PathBuf>,
    pub serves_tls: bool,
    /// This node's URL under the first of its certificate's additional names (`tls.names`).
    pub alias_url: Option<String>,
    /// The origins of the web pages that may call the API.
    pub cors_origins: Vec<CorsOrigin>,
    /// Whether this is a read-only view of an exported log rather than a cluster node.
    pub is_export: bool,
}

impl Services {
    /// Returns the path of a single-use link that logs in to the dashboard with this API key.
    pub fn login_link(&self, key: &str) -> String {
        self.login_links.add(self.hub.clock().random(), key)
    }

    /// Returns the REST URLs of all nodes.
    pub fn node_urls(&self) -> Vec<String> {
        let scheme = if self.serves_tls { "https" } else { "http" };
        self.hub
            .read(|world| world.cluster.members().map(|(_, n)| format!("{scheme}://{}", n.addresses.rest)).collect())
    }

    /// Returns the error with which this node refuses requests while its disk hangs.
    pub fn hanging_disk_problem(&self) -> Problem {
        Problem::new(Code::StorageDegraded, format!("the disk of {} hangs; use another node", self.hub.node()))
    }

    /// Corrects a `no_leader` error if other nodes report that the cluster does have a leader. The error then says why
    /// this node cannot work with that leader, and tells the client to use another node.
    pub fn explain_missing_leader(&self, problem: &mut Problem) {
        if problem.code != Code::NoLeader || self.hub.working_leader().is_some() {
            return;
        }
        let node = self.hub.node();
        let topology = self.peers.topology();
        let Some(leader) = topology.leader().filter(|leader| *leader != node) else { return };
        let cause = if self.hub.fitness() == Fitness::Withdrawn {
            format!("the disk of {node} hangs")
        } else {
            topology.describe_disconnection(node, leader)
        };
        problem.detail = format!("{cause}; use another node");
        problem.more.insert("leader".into(), leader.to_string().into());
    }
}

/// The server's limits and, through `Deref`, its [`Services`]. Cheap to clone.
#[derive(Clone)]
pub struct RestState(Arc<Shared>);

/// The services and limits that all clones of a `RestState` share.
pub struct Shared {
    services: Services,
    /// Cancelled when the node shuts down.
    pub shutdown: CancellationToken,
    pub requests: Arc<Semaphore>,
    pub transfers: Arc<Semaphore>,
    /// Transfers with signed URLs have their own limit, so that a fleet of agents cannot keep people out.
    pub signed_transfers: Arc<Semaphore>,
    pub exports: Arc<Semaphore>,
    pub drains: Arc<Semaphore>,
    pub concurrency: ConcurrencyLimits,
    pub uploads: UploadQueues,
    pub downloads: DownloadSlots,
    pub task_access: AccessCache,
    pub rate_limits: RateLimits,
    pub operations: &'static Operations,
    /// Rate-limits audit lines for unauthenticated requests.
    pub unauthenticated_audit: DefaultDirectRateLimiter,
}

impl Deref for Shared {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

impl Deref for RestState {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl RestState {
    /// Creates the state of a REST server.
    pub fn new(
        services: Services,
        limits: RestLimits,
        shutdown: CancellationToken,
        operations: &'static Operations,
    ) -> RestState {
        RestState(Arc::new(Shared {
            services,
            shutdown,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            signed_transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            exports: Arc::new(Semaphore::new(EXPORTS_MAX)),
            drains: Arc::new(Semaphore::new(DRAINS_MAX)),
            concurrency: ConcurrencyLimits::new(limits.connections_per_address.min(limits.connections)),
            uploads: UploadQueues::default(),
            downloads: DownloadSlots::default(),
            task_access: AccessCache::default(),
            rate_limits: RateLimits::new(limits),
            operations,
            unauthenticated_audit: RateLimiter::direct(Quota::per_second(UNAUTHENTICATED_AUDIT_MAX)),
        }))
    }

    /// Records a response in the metrics. `took` is its latency, or `None` for requests that are meant to wait, such as
    /// long polls.
    pub fn count_response(&self, route: &str, method: &Method, status: u16, took: Option<Duration>) {
        let method = if METHODS.contains(method) { method.as_str() } else { "_OTHER" };
        self.metrics.record_response(route, method, status, took);
    }
}
