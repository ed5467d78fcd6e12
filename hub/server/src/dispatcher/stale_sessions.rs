//! Closes sessions that are open in the log but have no connection, because the node restarted or the connection
//! dropped during the handshake. Most agents reconnect before that happens.

use super::router::Sessions;
use crate::handle::Hub;
use forge_event::{AgentId, AgentLost, Epoch, LostReason, NodeId};
use forge_projections::{Command, World};
use forge_protocol::limits::IDLE_TIMEOUT_MS;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);
/// How long a session that is open in the log may have no connection before it is reported as lost. While a session is
/// open, the hub counts as reachable, so it cannot pause leases for a network outage. This is therefore no longer than
/// the timeout for a silent connection.
const RECONNECT_GRACE: Duration = Duration::from_millis(IDLE_TIMEOUT_MS);
/// Maximum number of sessions closed per pass.
const REPORTED_MAX: usize = 256;

/// Returns the sessions that the log places on `node` but that are not connected to it.
pub fn stale_sessions(world: &World, node: NodeId, is_connected: impl Fn(AgentId) -> bool) -> Vec<(AgentId, Epoch)> {
    let stale = world.agents.connected_to(node).filter(|agent| !is_connected(*agent));
    stale.filter_map(|agent| Some((agent, world.agents.get(agent)?.epoch))).collect()
}

/// Periodically reports as lost the sessions that the log places on this node, but that have had no connection here for
/// `RECONNECT_GRACE`.
pub(super) async fn run(hub: &Hub, sessions: &Sessions) {
    let mut stale_since: BTreeMap<(AgentId, Epoch), Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = Instant::now();
        let connected = sessions.agents();
        let stale = hub.read(|world| stale_sessions(world, hub.node(), |agent| connected.contains(&agent)));
        // Keep the start time of the sessions that are still stale, and forget the others.
        stale_since =
            stale.into_iter().map(|session| (session, stale_since.get(&session).copied().unwrap_or(now))).collect();
        let due = stale_since
            .iter()
            .filter(|(_, at)| now.duration_since(**at) >= RECONNECT_GRACE)
            .map(|(session, _)| *session);
        for (agent, epoch) in due.take(REPORTED_MAX) {
            let fact = AgentLost { agent, epoch, reason: LostReason::Disconnected };
            if let Err(error) = hub.command(Command::Fact(fact.into())).await {
                tracing::debug!(%agent, ?error, "failed to record that an agent's session has lost its connection");
            }
        }
    }
}
