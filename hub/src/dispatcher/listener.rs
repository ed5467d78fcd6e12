//! The UDP listener for agents: QUIC with client keys, limited handshakes, then a session or an enrolment.

use super::router::Sessions;
use super::{agent_of, enrol, session, status};
use crate::handle::Hub;
use forge_network::{ConnectionSettings, HandshakeLimit, Identity, application_protocol, bind_endpoint, peer_key};
use forge_protocol::limits::{CONTROL_STREAMS_MAX, IDLE_TIMEOUT_MS};
use forge_protocol::{ALPN_AGENT, ALPN_ENROL, ALPN_STATUS, CloseCode};
use quinn::{Endpoint, EndpointConfig, Incoming, ServerConfig};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Connections of one node, including handshakes.
const CONNECTIONS_MAX: usize = 65_536;
const HANDSHAKES: HandshakeLimit = HandshakeLimit { retry_above: 256, max: 4096 };
/// Initial packets that may wait to be accepted.
const INCOMING_MAX: usize = 4096;
const HANDSHAKE_WAIT: Duration = Duration::from_secs(10);
const SETTINGS: ConnectionSettings = ConnectionSettings {
    streams_max: CONTROL_STREAMS_MAX,
    // Enough for a whole inline result.
    stream_window_bytes: 96 * 1024,
    window_bytes: 1 << 20,
    idle_timeout: Duration::from_millis(IDLE_TIMEOUT_MS),
    keep_alive: None,
};
/// How often the metric of open connections is updated.
const COUNT_EVERY: Duration = Duration::from_secs(1);
/// Time for sessions to tell their agents that this node shuts down.
const STOP_WAIT: Duration = Duration::from_secs(2);

/// The bound listener for agents.
#[derive(Debug)]
pub struct AgentListener {
    endpoint: Endpoint,
    address: SocketAddr,
    sessions: Sessions,
}

impl AgentListener {
    /// Binds the address; connections are accepted only in [`AgentListener::run`]. Needs a tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(identity: &Identity, listen: SocketAddr) -> io::Result<AgentListener> {
        let endpoint = bind_endpoint(listen, EndpointConfig::default(), Some(server_config(identity)))?;
        let address = endpoint.local_addr()?;
        Ok(AgentListener { endpoint, address, sessions: Sessions::default() })
    }

    /// The bound address, with the port that was chosen.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The live sessions of this node.
    pub fn sessions(&self) -> Sessions {
        self.sessions.clone()
    }

    /// Serves agents until `stop`, then sends them to other nodes.
    pub async fn run(self, hub: Hub, stop: CancellationToken) {
        let AgentListener { endpoint, sessions, .. } = self;
        let mut tasks = JoinSet::new();
        super::support_sessions(&hub, &sessions, &stop, &mut tasks);
        let handshakes = Arc::new(());
        let mut count = tokio::time::interval(COUNT_EVERY);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                incoming = endpoint.accept() => {
                    let Some(incoming) = incoming else { break };
                    let under_way = Arc::strong_count(&handshakes) - 1;
                    if endpoint.open_connections() >= CONNECTIONS_MAX {
                        incoming.refuse();
                    } else if let Some(incoming) = HANDSHAKES.admit(incoming, under_way) {
                        let counted = Arc::clone(&handshakes);
                        let incoming = Box::new(incoming);
                        tasks.spawn(serve_connection(hub.clone(), sessions.clone(), incoming, counted, stop.clone()));
                    }
                }
                _ = count.tick() => {
                    hub.metrics().connections.set(endpoint.open_connections() as i64);
                }
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a task of the listener for agents panicked");
                    }
                }
            }
        }
        let finish = async { while tasks.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(STOP_WAIT, finish).await;
        endpoint.close(CloseCode::GoingAway.number().into(), CloseCode::GoingAway.phrase().as_bytes());
        let _ = tokio::time::timeout(STOP_WAIT, endpoint.wait_idle()).await;
    }
}

/// Serves one connection, from its first packet to its end. The futures are boxed, so that idle sessions do not reserve
/// memory for a handshake or an enrolment.
async fn serve_connection(
    hub: Hub,
    sessions: Sessions,
    incoming: Box<Incoming>,
    counted: Arc<()>,
    stop: CancellationToken,
) {
    let from = incoming.remote_address();
    let handshake = async { incoming.accept()?.await };
    let connection = match Box::pin(tokio::time::timeout(HANDSHAKE_WAIT, handshake)).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tracing::debug!(%from, %error, "an agent's handshake failed"),
        Err(_) => return tracing::debug!(%from, "an agent's handshake took too long"),
    };
    drop(counted);
    let Some(key) = peer_key(&connection) else {
        return close(&connection, CloseCode::Protocol);
    };
    match application_protocol(&connection).as_deref() {
        Some(ALPN_ENROL) => Box::pin(enrol::serve(&hub, &connection, key)).await,
        Some(ALPN_STATUS) => Box::pin(status::serve(&hub, &connection, key)).await,
        _ => Box::pin(session::serve(hub, sessions, connection, key, stop)).await,
    }
}

/// Closes a connection with the code and its explanation.
pub(super) fn close(connection: &impl forge_network::Connection, code: CloseCode) {
    connection.close(code.number(), code.phrase());
}

/// As [`close`], for the session of the agent with this key. If the agent was removed, the connection's closing text says why.
pub(super) fn close_session(hub: &Hub, connection: &impl forge_network::Connection, key: &[u8; 32], code: CloseCode) {
    let why = match code {
        CloseCode::Removed => hub.read(|world| world.explain_trust_level(agent_of(world, key)?)),
        _ => None,
    };
    connection.close(code.number(), why.as_deref().unwrap_or(code.phrase()));
}

fn server_config(identity: &Identity) -> ServerConfig {
    // Any key is accepted in the handshake; the state says afterwards whose key it is.
    let mut config = identity.server_config(&[ALPN_AGENT, ALPN_ENROL, ALPN_STATUS]);
    config.transport_config(Arc::new(SETTINGS.transport_config())).max_incoming(INCOMING_MAX);
    config
}
