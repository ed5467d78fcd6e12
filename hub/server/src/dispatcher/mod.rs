//! The dispatcher: sends leased shards to agents over QUIC and collects their results.
//!
//! The session protocol is a pure state machine, `forge_protocol::HubSession`. This module connects it to streams and
//! to the log.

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

/// A node with this many sessions submits their signatures and reports together, at this interval.
const GROUP_COMMIT_SESSIONS_MIN: usize = 64;
const GROUP_COMMIT_INTERVAL: Duration = Duration::from_millis(200);

/// How agents connect to the REST API to transfer blobs.
#[derive(Clone)]
pub struct RestAccess {
    /// Returns the CA certificates, which can be reloaded, or `None` if TLS is disabled.
    pub ca_pem: Arc<dyn Fn() -> Option<String> + Send + Sync>,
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

    /// Waits until a fact that is not urgent should be submitted. In a large fleet, each would otherwise take a commit.
    async fn next_group_commit(&self) {
        if self.sessions.count() >= GROUP_COMMIT_SESSIONS_MIN {
            let interval_count = self.started.elapsed().as_millis() / GROUP_COMMIT_INTERVAL.as_millis() + 1;
            let due_ms = interval_count * GROUP_COMMIT_INTERVAL.as_millis();
            tokio::time::sleep_until(self.started + Duration::from_millis(due_ms as u64)).await;
        }
    }

    /// Spawns packing, crash reporting, event routing, load reporting and stale session cleanup. They run until `stop` is
    /// cancelled.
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

/// Looks up an agent by its public key.
fn agent_of(world: &World, key: &[u8; 32]) -> Option<AgentId> {
    world.agents.with_key(key)
}
