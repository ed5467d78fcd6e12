//! An exported log as a hub that never changes: the same REST API and the same pages, without a cluster.

mod log;

use crate::clock::Clock;
use crate::cluster::peers::{self, PeerStatuses};
use crate::handle::{Hub, Inner, NodeResources, UNKNOWN_KEYS_PER_SECOND};
use crate::ingress::{self, RestLimits, ServeError};
use crate::node::config::Limits;
use crate::node::core::Offload;
use crate::storage::committed::CommittedWorld;
use crate::storage::past::PastStates;
use crate::telemetry::activity::Activity;
use crate::telemetry::metrics::Metrics;
use bytes::Bytes;
use forge_adapters::Registry;
use forge_api::key;
use forge_dashboard::LoginLinks;
use forge_event::*;
use forge_log::Log;
use forge_network::{Identity, Link, LinkKind, Transport};
use forge_projections::World;
use forge_projections::projects::Key;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use governor::{Quota, RateLimiter};
use log::ExportedLog;
use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// What whoever serves the file may see: everything.
const SCOPES: [Scope; 6] =
    [Scope::JobsRead, Scope::Blobs, Scope::LedgerRead, Scope::AuditRead, Scope::AgentsAdmin, Scope::ClusterAdmin];

/// Files and connections that the process may open.
const DESCRIPTORS: u64 = 1024;

/// There are no other nodes.
struct Alone;

impl Transport for Alone {
    fn open(&self, _to: NodeId, _kind: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        ready(Err(io::ErrorKind::NotConnected.into())).boxed()
    }
}

/// A hub that shows an exported log, and an API key for it. `world` is the state after the last turn of `file`, which was verified.
///
/// # Errors
/// If the file cannot be read.
pub fn open(file: Bytes, mut world: World) -> Result<(Hub, String), forge_event::archive::ArchiveError> {
    let log: Arc<dyn Log> = Arc::new(ExportedLog::open(file)?);
    // Now is the end of the log.
    let clock = Clock::stopped(world.at);
    let (label, secret) = ("export", clock.random());
    // No event has this index, so the key replaces none.
    let id = KeyId(u64::MAX >> 8);
    let scopes = SCOPES.to_vec();
    let digest = key::digest(&secret);
    let own = Key { label: label.into(), scopes, project: None, expires_at: None, digest, revoked: None };
    world.projects.keys.insert(id, own);
    let transport: Arc<dyn Transport> = Arc::new(Alone);
    let (forwarder, _) = peers::forwarder(transport.clone(), log.role());
    let hub = Hub::new(Inner {
        node: log.status().node,
        identity: Arc::new(Identity::generate()),
        log,
        committed: Arc::new(CommittedWorld::of(world)),
        clock,
        metrics: Arc::new(Metrics::default()),
        adapters: &Registry,
        requests: mpsc::channel(1).0,
        forwarder,
        transport,
        peer_statuses: PeerStatuses::default(),
        resources: NodeResources { is_export: true, ..NodeResources::default() },
        offload: Offload::Threads,
        unknown_keys: RateLimiter::direct(Quota::per_second(UNKNOWN_KEYS_PER_SECOND)),
        login_links: LoginLinks::default(),
        activity: Activity::default(),
        past: PastStates::default(),
    });
    Ok((hub, key::compose(label, id, &secret)))
}

/// Serves REST and the dashboard until `end` resolves.
///
/// # Errors
/// As [`ingress::serve`].
pub async fn serve(hub: Hub, listener: TcpListener, end: impl Future<Output = ()>) -> Result<(), ServeError> {
    let stop = CancellationToken::new();
    let limits = RestLimits::of(&Limits::default(), DESCRIPTORS);
    let mut serving = pin!(ingress::serve(hub, listener, None, limits, stop.clone()));
    tokio::select! { biased;
        served = &mut serving => return served,
        () = end => stop.cancel(),
    }
    serving.await
}
