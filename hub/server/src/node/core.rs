//! The core of a node: the subsystems that also run under the simulator.

use crate::budget::{Budget, Crashes, WorkMemory};
use crate::clock::Clock;
use crate::cluster::fitness::{self, FileStorage};
use crate::cluster::maintenance;
use crate::cluster::peers::{self, Peers};
use crate::cluster::upgrade::Installed;
use crate::dispatcher::{Dispatcher, RestAccess};
use crate::handle::committed::CommittedWorld;
use crate::handle::{Fitness, Hub};
use crate::planner::Planner;
use crate::sequencer;
use crate::storage::blobs::{BlobDir, BlobStore, Bucket};
use crate::telemetry::metrics::Metrics;
use forge_adapters::Registry;
use forge_event::NodeId;
use forge_log::Log;
use forge_network::{Identity, Inbox, Incoming, LinkKind, Peer, Transport};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum number of inbound peer links served concurrently.
const LINKS_MAX: usize = 64;
/// Maximum number of incoming blob transfers from other nodes that wait to be served. It is enough for eight peers,
/// each of which opens at most 256.
const BLOB_LINKS_WAITING_MAX: usize = 2048;

/// A node's directories, stores and limits. Simulated nodes have only some of them.
#[derive(Default)]
pub struct NodeResources {
    pub log_dir: Option<PathBuf>,
    pub blobs: Option<BlobDir>,
    pub bucket: Option<Bucket>,
    pub rest: Option<RestAccess>,
    pub work_memory: WorkMemory,
    /// Replaces the default number of log entries between snapshots.
    pub snapshot_entries: Option<std::num::NonZeroU64>,
    pub crashes: Crashes,
    /// The runtime on which the planner runs, so that its blob transfers stay off the log thread. With `None`, it runs
    /// on the current runtime.
    pub planner_runtime: Option<Handle>,
    /// The `forge` binary that is installed on this machine, with which the node restarts during an upgrade.
    pub installed: Option<Arc<dyn Installed>>,
    /// Replaces the built-in adapters in the sequencer, so that tests and the simulator can make the rules panic.
    pub sequencer_adapters: Option<&'static dyn forge_projections::Adapters>,
}

/// The inputs of [`start`].
pub struct CoreParts {
    pub node: NodeId,
    pub identity: Arc<Identity>,
    pub log: Arc<dyn Log>,
    pub committed: Arc<CommittedWorld>,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub transport: Arc<dyn Transport>,
    pub inbox: Inbox,
    pub resources: NodeResources,
    pub stop: CancellationToken,
}

/// The running subsystems that `start` returns, with the incoming connections that the caller has to serve: those of
/// joining nodes, and those for blobs.
pub struct Core {
    pub hub: Hub,
    pub peers: Peers,
    pub blobs: BlobStore,
    pub budget: Budget,
    pub dispatcher: Arc<Dispatcher>,
    pub tasks: JoinSet<()>,
    pub joiners: mpsc::Receiver<Incoming>,
    /// Links on which peers push or fetch blobs.
    pub blob_links: mpsc::Receiver<Incoming>,
}

/// Starts the sequencer, the planner, cluster maintenance and the peer RPC server on the current runtime.
pub fn start(parts: CoreParts) -> Core {
    let CoreParts { node, identity, log, committed, clock, metrics, transport, inbox, resources, stop } = parts;
    let mut tasks = JoinSet::new();
    let (requests, queued_requests) = mpsc::channel(sequencer::COMMANDS_WAITING_MAX);
    let (forwarder, forwarding) = peers::forwarder(transport.clone(), log.role());
    // `Hub` handles keep the forwarder alive and may outlive the core, so stop its task explicitly.
    tasks.spawn(run_until(stop.clone(), forwarding));
    let hub = Hub::new(node, log.clone(), committed.clone(), clock.clone(), &Registry, requests, forwarder);
    let sequencer_inputs = sequencer::Sequencer {
        node,
        log,
        committed,
        clock,
        adapters: resources.sequencer_adapters.unwrap_or(&Registry),
        halt: hub.halt_flag(),
        metrics: metrics.clone(),
        requests: queued_requests,
        stop: stop.clone(),
    };
    tasks.spawn(sequencer::run(sequencer_inputs));

    let file_storage = if resources.bucket.is_some() { FileStorage::ObjectStore } else { FileStorage::Nodes };
    let blobs = BlobStore::new(hub.clone(), identity, transport.clone(), resources.blobs, resources.bucket);
    let budget = Budget::new(resources.work_memory).with_crashes(resources.crashes).with_disks(hub.disks().clone());
    let dispatcher = Dispatcher::new(hub.clone(), blobs.clone(), budget.clone(), metrics.clone(), resources.rest);
    let peers = Peers::new(hub.clone(), transport, resources.log_dir).with_installed(resources.installed);
    let sessions = dispatcher.sessions().clone();
    let peers = peers.with_agents(move |agent, request| sessions.ask(agent, request));
    let sessions = dispatcher.sessions().clone();
    let redial = move |count, joined_by| sessions.redial(count, joined_by);
    tasks.spawn(run_until(stop.clone(), crate::cluster::rebalance::run(peers.clone(), redial)));
    tasks.spawn(run_until(stop.clone(), fitness::run(peers.clone(), file_storage)));
    let planner = Planner::new(hub.clone(), blobs.clone(), budget.clone());
    let planner_runtime = resources.planner_runtime.unwrap_or_else(Handle::current);
    tasks.spawn_on(run_until(stop.clone(), planner.run()), &planner_runtime);
    tasks.spawn(run_until(stop.clone(), maintenance::run(peers.clone(), metrics, resources.snapshot_entries)));
    tasks.spawn(run_until(stop.clone(), crate::retention::run(hub.clone())));

    let (joining, joiners) = mpsc::channel(LINKS_MAX);
    let (blob_sender, blob_links) = mpsc::channel(BLOB_LINKS_WAITING_MAX);
    tasks.spawn(run_until(stop, serve_links(peers.clone(), inbox, joining, blob_sender)));
    Core { hub, peers, blobs, budget, dispatcher, tasks, joiners, blob_links }
}

/// Runs `work` until it completes or `stop` is cancelled.
///
/// The future is boxed, so that all such tasks share one instance of Tokio's generic code.
pub(super) fn run_until(
    stop: CancellationToken,
    work: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        stop.run_until_cancelled(work).await;
    })
}

/// Routes inbound links by kind.
async fn serve_links(peers: Peers, mut inbox: Inbox, joining: mpsc::Sender<Incoming>, blobs: mpsc::Sender<Incoming>) {
    let mut links = JoinSet::new();
    loop {
        tokio::select! { biased;
            Some(_) = links.join_next() => {}
            incoming = inbox.recv(), if links.len() < LINKS_MAX => {
                let Some(incoming) = incoming else { return };
                match (incoming.kind, incoming.from) {
                    (LinkKind::Forward, Peer::Member(from)) => {
                        links.spawn(peers::serve(peers.clone(), from, incoming.link));
                    }
                    // Refuse at once, so that the peer does not wait for this node's disk.
                    (LinkKind::Blob | LinkKind::LargeBlob, _) if peers.hub().fitness() == Fitness::Withdrawn => {}
                    // If the queue is full, the link is dropped and the peer retries here or elsewhere.
                    (LinkKind::Blob | LinkKind::LargeBlob, Peer::Member(_)) => drop(blobs.try_send(incoming)),
                    (LinkKind::Join, _) => drop(joining.try_send(incoming)),
                    // Drop any other link, including a forwarding or blob link from a non-member.
                    _ => {}
                }
            }
        }
    }
}
