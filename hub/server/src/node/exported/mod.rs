//! Serves an exported log through the regular REST API and dashboard, read-only and without a cluster.

mod log;
mod parts;
#[cfg(test)]
mod tests;

pub use parts::replay;

use super::init::NoPeers;
use crate::budget::{Budget, WorkMemory};
use crate::clock::Clock;
use crate::cluster::peers::{self, Peers};
use crate::handle::Hub;
use crate::handle::committed::{self, CommittedWorld};
use crate::ingress::{self, LimitsConfig, RestLimits, ServeError, Services};
use crate::records::history::History;
use crate::storage::blobs::BlobStore;
use crate::storage::past::PastStates;
use bytes::Bytes;
use forge_adapters::Registry;
use forge_api::key;
use forge_dashboard::LoginLinks;
use forge_event::{KeyId, Scope};
use forge_log::Log;
use forge_network::{Identity, Transport};
use forge_projections::World;

use log::ExportedLog;
use std::net::TcpListener;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The scopes of the API key for an export. They cover all of it, since whoever has the file can read it anyway.
const SCOPES: [Scope; 6] =
    [Scope::JobsRead, Scope::Blobs, Scope::LedgerRead, Scope::AuditRead, Scope::AgentsAdmin, Scope::ClusterAdmin];

/// The limit on open files that is assumed when the server's connection limits are computed.
const DESCRIPTORS: u64 = 1024;

/// Opens an export and returns the services that expose it, along with an API key. `world` must be the state obtained
/// by verifying `file`. The export is served up to this state.
///
/// # Errors
/// Fails if the file is corrupt.
pub async fn open(file: Bytes, mut world: World) -> std::io::Result<(Services, String)> {
    let log: Arc<dyn Log> = Arc::new(ExportedLog::open(&file, world.head)?);
    let snapshot = committed::earliest_state(&*log, world.cluster.versions().format())?;
    // Freeze time at the end of the log.
    let clock = Clock::stopped(world.at);
    let label = "export";
    let secret = clock.random();
    // The key is created by one more event, which exists only in memory.
    let id = KeyId(world.head.events + 1);
    let scopes = SCOPES.to_vec();
    let digest = key::digest(&secret);
    let key_created = forge_event::KeyCreated { label: label.into(), scopes, digest, ..Default::default() };
    world.begin_batch(world.clocks(), [0; 32]);
    world.apply(None, &key_created.into(), &Registry);

    let transport: Arc<dyn Transport> = Arc::new(NoPeers);
    let (forwarder, _) = peers::forwarder(transport.clone(), log.role());
    let committed = Arc::new(CommittedWorld::of(world));
    if committed.read(|world| world.has_records_on_disk()) {
        snapshot.map_or(Ok(()), |snapshot| committed.skip_retired_before(&snapshot))?;
        committed.rebuild_retired(&*log).await?;
    }
    // An export is read-only, so there is no sequencer, and the channel for commands has no receiver.
    let hub = Hub::new(log.status().node, log, committed, clock, &Registry, mpsc::channel(1).0, forwarder);
    let budget = Budget::new(WorkMemory::default());
    let services = Services {
        peers: Peers::new(hub.clone(), transport.clone(), None),
        blobs: BlobStore::new(hub.clone(), Arc::new(Identity::generate()), transport, None, None),
        backups: None,
        tunnels: None,
        ca: None,
        history: History::new(hub.clone(), None),
        past: PastStates::new(hub.clone(), budget.clone()),
        budget,
        hub,
        metrics: Arc::default(),
        activity: Arc::default(),
        login_links: LoginLinks::default(),
        sessions_dir: None,
        serves_tls: false,
        alias_url: None,
        cors_origins: Vec::new(),
        is_export: true,
    };
    Ok((services, key::compose(label, id, &secret)))
}

/// Serves REST and the dashboard until `end` resolves.
///
/// # Errors
/// See [`ingress::serve`].
pub async fn serve(services: Services, listener: TcpListener, end: impl Future<Output = ()>) -> Result<(), ServeError> {
    let stop = CancellationToken::new();
    let limits = RestLimits::of(&LimitsConfig::default(), DESCRIPTORS);
    let mut serving = ingress::serve(services, listener, None, limits, stop.clone());
    tokio::select! { biased;
        served = &mut serving => return served,
        () = end => stop.cancel(),
    }
    serving.await
}
