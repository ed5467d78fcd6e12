//! The part of a node that also runs in simulations.

use crate::clock::Clock;
use crate::cluster::peers::PeerStatuses;
use crate::handle::{Hub, Inner, NodeResources, UNKNOWN_KEYS_PER_SECOND};
use crate::storage::committed::CommittedWorld;
use crate::storage::past::PastStates;
use crate::telemetry::activity::Activity;
use crate::telemetry::metrics::Metrics;
use crate::{cluster::peers, cluster::upkeep, planner, sequencer};
use forge_adapters::Registry;
use forge_dashboard::LoginLinks;
use forge_event::NodeId;
use forge_log::Log;
use forge_network::{Identity, Inbox, Incoming, LinkKind, Peer, Transport};
use governor::{Quota, RateLimiter};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Links from other nodes that are served at once.
const LINKS_MAX: usize = 64;

/// Where long effects run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offload {
    /// On threads of their own.
    Threads,
    /// On the current thread, for the single-threaded simulator.
    Inline,
}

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
    pub offload: Offload,
    pub stop: CancellationToken,
}

/// A running core, and the links that it passes on to others.
pub struct Core {
    pub hub: Hub,
    pub tasks: JoinSet<()>,
    pub joiners: mpsc::Receiver<Incoming>,
    /// Links over which other nodes send or request blobs.
    pub blob_links: mpsc::Receiver<Incoming>,
}

/// Starts the sequencer, the planner, the upkeep and the links from other nodes, on the current runtime.
pub fn start(parts: CoreParts) -> Core {
    let CoreParts { node, identity, log, committed, clock, metrics, transport, inbox, resources, offload, stop } =
        parts;
    let mut tasks = JoinSet::new();
    let (requests, waiting) = mpsc::channel(sequencer::COMMANDS_WAITING_MAX);
    let (forwarder, forwarding) = peers::forwarder(transport.clone(), log.role());
    // `Hub` handles hold forwarders and may outlive the core, so the forwarder's task also ends with `stop`.
    tasks.spawn(run_until(stop.clone(), forwarding));
    let adapters = &Registry;
    let driven = sequencer::Sequencer {
        node,
        log: log.clone(),
        committed: committed.clone(),
        clock: clock.clone(),
        adapters,
        metrics: metrics.clone(),
        requests: waiting,
        transport: transport.clone(),
        stop: stop.clone(),
    };
    tasks.spawn(sequencer::run(driven));
    let hub = Hub::new(Inner {
        node,
        identity,
        log,
        committed,
        clock,
        metrics,
        adapters,
        requests,
        forwarder,
        transport,
        peer_statuses: PeerStatuses::default(),
        resources,
        offload,
        unknown_keys: RateLimiter::direct(Quota::per_second(UNKNOWN_KEYS_PER_SECOND)),
        login_links: LoginLinks::default(),
        activity: Activity::default(),
        past: PastStates::default(),
    });
    tasks.spawn(run_until(stop.clone(), planner::run(hub.clone())));
    tasks.spawn(run_until(stop.clone(), upkeep::run(hub.clone())));
    let (joining, joiners) = mpsc::channel(LINKS_MAX);
    let (blobs, blob_links) = mpsc::channel(LINKS_MAX);
    tasks.spawn(run_until(stop, serve_links(hub.clone(), inbox, joining, blobs)));
    Core { hub, tasks, joiners, blob_links }
}

/// Runs `work` until it ends or the token is cancelled.
pub(crate) async fn run_until(stop: CancellationToken, work: impl Future<Output = ()>) {
    stop.run_until_cancelled(work).await;
}

/// Serves the links that other nodes open.
async fn serve_links(hub: Hub, mut inbox: Inbox, joining: mpsc::Sender<Incoming>, blobs: mpsc::Sender<Incoming>) {
    let mut links = JoinSet::new();
    loop {
        tokio::select! { biased;
            Some(_) = links.join_next() => {}
            incoming = inbox.recv(), if links.len() < LINKS_MAX => {
                let Some(incoming) = incoming else { return };
                match (incoming.kind, incoming.from) {
                    (LinkKind::Forward, Peer::Member(_)) => drop(links.spawn(peers::serve(hub.clone(), incoming.link))),
                    // If the queue is full, the link is dropped and the other node tries again, or another node.
                    (LinkKind::Blob, Peer::Member(_)) => drop(blobs.try_send(incoming)),
                    (LinkKind::Join, _) => drop(joining.try_send(incoming)),
                    _ => {}
                }
            }
        }
    }
}
