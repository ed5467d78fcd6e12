//! The dispatcher: sends leased shards to the agents that are connected to this node, and submits their results.
//!
//! The leader decides which agent gets a shard, but an agent may be connected to any node, and may lose that connection
//! at any moment. Simply forwarding each assignment and result would lose some of them, and retrying would record
//! others twice. The dispatcher therefore keeps nothing that has to survive. The committed state says which leases an
//! agent has, and the agent keeps each result until the hub acknowledges it.
//!
//! A *session* is one QUIC connection of one agent. It begins with a committed `agent.joined` event, which raises the
//! agent's *epoch*, the number of its current session. A session has one control stream, and one stream for each lease.
//! Its protocol is a pure state machine, `forge_protocol::HubSession`, which this module connects to the streams and to
//! the log.
//!
//! # Example
//!
//! Agent a7 is connected to node B in epoch 4, and node A is the leader. B applies a `shard.assigned` event that leases
//! shard 17 to a7, so B opens a stream and sends the assignment. a7 returns a result, which B validates and submits to
//! A. B then crashes before it can acknowledge the result. a7 connects to node C, and lists the result in its `Hello`.
//! C commits `agent.joined` with epoch 5, waits until it has applied that event, and looks up the lease:
//!
//! * If the result is in the log, `Welcome` says so, and a7 treats the result as acknowledged.
//! * Otherwise, if the lease is still live, C opens a new stream for the lease, and a7 sends the result again. Should
//!   B's submission still reach A, A rejects it because of its epoch, so C's answer cannot become wrong.
//! * Otherwise the lease has ended, and a7 discards the result.
//!
//! # Assignments and results
//!
//! `router.rs` passes each committed event to the session that it concerns, which opens or cancels streams. Events are
//! only a fast path. If a session's queue of 64 events overflows, or the node skips batches by installing a snapshot,
//! the session *resynchronises*: it reads the agent's live leases from the state, opens the missing streams, cancels
//! the surplus ones, and ignores the events that this state already includes.
//!
//! A result is validated on this node. A valid result's attachment is stored in a recorded blob before the result is
//! submitted (`packs/`). A result that fails validation is still submitted, with the failed checks, and the leader
//! rejects it. A broken stream or a result above 64 KiB is reported as a failed attempt. A session has at most two
//! requests with results in flight, each with up to 256 results or 48 KiB, and stops reading results while 1 MiB of
//! them awaits the leader. If no leader answers, the session retries with a backoff from 25 ms to 1 s. On a node with
//! 64 sessions or more, signatures and progress reports wait for the next 200 ms tick to share a commit; results do
//! not.
//!
//! # Invariants
//!
//! * An assignment is sent only after it has been committed, and a result is acknowledged only after it has been
//!   committed. An agent may receive the same assignment again in a later session.
//! * Once a session has queued a result for the leader, the end of the lease no longer cancels the stream. Either the
//!   result is acknowledged, perhaps as rejected, or the session closes.
//! * A lost connection is recorded as `agent.lost`, which starts the grace period of the agent's leases. So is a
//!   session that the log places on this node but that has had no connection for 6 s, as happens after a restart.
//! * In a cluster of several nodes, a node that has not reached a leader for 7 s closes its sessions and refuses new
//!   ones, so that the agents move to another node before their leases expire.

mod assignments;
mod attachment;
mod checkpoint;
mod checks;
mod enrol;
mod join;
mod lazy_timer;
mod listener;
mod observe;
mod packs;
mod requests;
mod resume;
mod router;
mod session;
mod stale_sessions;
mod status;
mod streams;
mod submit;

pub use listener::{AgentListener, Tunnels};
pub use router::{SessionEvent, Sessions};
pub use session::serve as serve_session;

use crate::budget::Budget;
use crate::handle::Hub;
use crate::storage::blobs::BlobStore;
use crate::telemetry::metrics::Metrics;
use forge_event::AgentId;
use forge_projections::World;
use forge_protocol::HubAddress;
use forge_protocol::limits::HUB_ADDRESSES_MAX;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A node with at least this many agent sessions submits their signatures and reports only every
/// `GROUP_COMMIT_INTERVAL`, so that they share a commit.
const GROUP_COMMIT_SESSIONS_MIN: usize = 64;
const GROUP_COMMIT_INTERVAL: Duration = Duration::from_millis(200);

/// How agents connect to the REST API to transfer blobs.
#[derive(Clone)]
pub struct RestAccess {
    /// Returns the CA certificates, which can be reloaded, or `None` if TLS is disabled.
    pub ca_pem: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// The public key under which all nodes of a declared cluster answer, whichever disks they have.
    pub cluster_key: Option<[u8; 32]>,
}

/// State shared by all agent sessions on a node.
pub struct Dispatcher {
    hub: Hub,
    blobs: BlobStore,
    budget: Budget,
    metrics: Arc<Metrics>,
    /// How agents reach the REST API, or `None` if the node cannot grant access to blobs.
    rest: Option<RestAccess>,
    sessions: Sessions,
    packer: Arc<packs::Packer>,
    mismatches: enrol::MismatchLog,
    started: Instant,
}

impl Dispatcher {
    /// Returns a dispatcher with no sessions. Its background tasks have to be spawned separately.
    pub fn new(
        hub: Hub,
        blobs: BlobStore,
        budget: Budget,
        metrics: Arc<Metrics>,
        rest: Option<RestAccess>,
    ) -> Arc<Dispatcher> {
        Arc::new(Dispatcher {
            hub,
            blobs,
            budget,
            metrics,
            rest,
            sessions: Sessions::default(),
            packer: Arc::default(),
            mismatches: enrol::MismatchLog::default(),
            started: Instant::now(),
        })
    }

    /// Returns the registry of agents connected to this node.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Waits until the next time at which this node submits facts that are not urgent. With many agents, each such fact
    /// would otherwise need a commit of its own. Returns at once if the node has few agents.
    async fn next_group_commit(&self) {
        if self.sessions.count() >= GROUP_COMMIT_SESSIONS_MIN {
            let interval_count = self.started.elapsed().as_millis() / GROUP_COMMIT_INTERVAL.as_millis() + 1;
            let due_ms = interval_count * GROUP_COMMIT_INTERVAL.as_millis();
            tokio::time::sleep_until(self.started + Duration::from_millis(due_ms as u64)).await;
        }
    }

    /// Spawns the tasks that store results' attachments, report crashes, route events to sessions, record the agents'
    /// load and clean up stale sessions. They run until `stop` is cancelled.
    pub fn spawn_background_tasks(&self, stop: &CancellationToken, tasks: &mut JoinSet<()>) {
        let packing = self.packer.clone().run(self.hub.clone(), self.blobs.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(packing).map(drop));
        let hub = self.hub.clone();
        let sessions = self.sessions.clone();
        let stop = stop.clone();
        let budget = self.budget.clone();
        tasks.spawn(async move {
            let work = futures::future::join5(
                router::shed_while_stalled(&hub, &sessions),
                checks::report_crashes(&hub, budget.crashes()),
                router::route(&hub, &sessions),
                observe::run(&hub, &sessions),
                stale_sessions::run(&hub, &sessions),
            );
            stop.run_until_cancelled(work).await;
        });
    }
}

/// Returns the address and public key of each node that agents can connect to.
pub fn hubs(world: &World) -> Vec<HubAddress> {
    let listening = world.cluster.members().filter(|(_, n)| !n.addresses.agents.is_empty());
    let hubs = listening.map(|(_, node)| HubAddress {
        address: node.addresses.agents.clone(),
        // Agents use this URL for the tunnel, and it is always `https`. A node without TLS listens only on loopback, so
        // a remote agent could reach it only through a proxy that adds TLS.
        url: format!("https://{}", node.addresses.rest),
        public_key: node.public_key,
    });
    hubs.take(HUB_ADDRESSES_MAX).collect()
}

impl Dispatcher {
    /// Returns the [`hubs`] for an agent to remember. A declared cluster may replace every node while the agent is
    /// switched off, so each of its addresses is listed with the cluster's key too.
    fn hubs_to_remember(&self, world: &World) -> Vec<HubAddress> {
        let mut hubs = hubs(world);
        if let Some(public_key) = self.rest.as_ref().and_then(|rest| rest.cluster_key) {
            hubs.extend(Vec::from_iter(hubs.iter().map(|hub| HubAddress { public_key, ..hub.clone() })));
            hubs.truncate(HUB_ADDRESSES_MAX);
        }
        hubs
    }
}

/// Looks up an agent by its public key.
fn agent_of(world: &World, key: &[u8; 32]) -> Option<AgentId> {
    world.agents.with_key(key)
}
