//! Agents: the QUIC listener, one session per connection, and the distribution of events to sessions. The rules of a
//! session are in `forge_protocol::HubSession`; this module moves bytes and events.

mod assignments;
mod checkpoint;
mod enrol;
mod join;
mod lazy_timer;
mod listener;
mod observe;
mod resume;
mod router;
mod session;
mod stale_sessions;
mod status;
mod streams;
mod submit;

pub use listener::AgentListener;
pub use router::{SessionEvent, Sessions};
pub use session::serve as serve_session;

use crate::handle::Hub;
use crate::node::core::run_until;
use forge_event::AgentId;
use forge_projections::World;
use forge_protocol::HubAddress;
use forge_protocol::limits::HUB_ADDRESSES_MAX;
use std::io;
use std::net::SocketAddr;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Listens for agents on `listen` until `stop`, as one of `tasks`; gives the bound address.
///
/// # Errors
/// If the address cannot be bound.
pub fn serve(hub: Hub, listen: SocketAddr, stop: CancellationToken, tasks: &mut JoinSet<()>) -> io::Result<SocketAddr> {
    let listener = AgentListener::bind(hub.identity(), listen)?;
    let address = listener.address();
    tasks.spawn(listener.run(hub, stop));
    Ok(address)
}

/// Starts the work that all sessions of a node need.
pub fn support_sessions(hub: &Hub, sessions: &Sessions, stop: &CancellationToken, tasks: &mut JoinSet<()>) {
    let (hub, sessions) = (hub.clone(), sessions.clone());
    let work = async move {
        tokio::join!(
            router::route(&hub, &sessions),
            observe::run(&hub, &sessions),
            stale_sessions::run(&hub, &sessions)
        );
    };
    tasks.spawn(run_until(stop.clone(), work));
}

/// Addresses and keys under which agents reach the nodes.
pub fn hubs(world: &World) -> Vec<HubAddress> {
    let known = world.cluster.members().filter(|(_, n)| !n.addresses.agents.is_empty());
    let hubs = known.map(|(_, n)| HubAddress { address: n.addresses.agents.clone(), public_key: n.public_key });
    hubs.take(HUB_ADDRESSES_MAX).collect()
}

/// The agent with this public key.
fn agent_of(world: &World, key: &[u8; 32]) -> Option<AgentId> {
    world.agents.by_key.get(key).copied()
}
