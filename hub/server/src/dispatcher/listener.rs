//! The QUIC listener for agents. Authenticates clients by public key, limits concurrent handshakes, and routes each
//! connection by ALPN.

use super::{Dispatcher, agent_of, enrol, session, status};
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_network::{
    ConnectionSettings, HandshakeLimit, Identity, application_protocol, bind_endpoint, peer_key, tunnel,
};
use forge_projections::explain::Explainer;
use forge_protocol::greeting::Mismatch;
use forge_protocol::limits::{ATTACHMENT_BYTES_MAX, CONTROL_STREAMS_MAX, IDLE_TIMEOUT_MS, WINDOW_BYTES};
use forge_protocol::{ALPN_AGENT, ALPN_ENROL, ALPN_STATUS, CloseCode};
use futures::{Sink, Stream};
use quinn::{Connection, Endpoint, EndpointConfig, Incoming, ServerConfig};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum number of connections per node, including handshakes in progress.
const CONNECTIONS_MAX: usize = 65_536;
/// Limits on concurrent QUIC handshakes. When thousands of agents connect at once, the admitted handshakes must finish
/// before their agents give up on UDP and also try the WebSocket tunnel. Refusing the excess is cheap.
const HANDSHAKES: HandshakeLimit = HandshakeLimit { retry_above: 256, max: 1024 };
/// Maximum number of connection attempts waiting to be accepted.
const INCOMING_MAX: usize = 4096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTINGS: ConnectionSettings = ConnectionSettings {
    streams_max: CONTROL_STREAMS_MAX,
    // The stream window is large enough for a result with its attachment.
    stream_window_bytes: (INLINE_BYTES_MAX + ATTACHMENT_BYTES_MAX) as u32 + 1024,
    window_bytes: WINDOW_BYTES,
    idle_timeout: Duration::from_millis(IDLE_TIMEOUT_MS),
    keep_alive: None,
};
/// How often the connection gauge is updated.
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);
/// Grace period for sessions to notify their agents of a shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// A bound QUIC endpoint for agents.
#[derive(Debug)]
pub struct AgentListener {
    endpoint: Endpoint,
    address: SocketAddr,
}

impl AgentListener {
    /// Binds to `listen`. Connections are not accepted until [`AgentListener::run`]. Must be called within a Tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn bind(identity: &Identity, listen: SocketAddr) -> io::Result<AgentListener> {
        let endpoint = bind_endpoint(listen, EndpointConfig::default(), Some(server_config(identity)))?;
        let address = endpoint.local_addr()?;
        Ok(AgentListener { endpoint, address })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves agents until `stop` is cancelled, then tells them to reconnect to another node.
    pub async fn run(self, dispatcher: Arc<Dispatcher>, stop: CancellationToken) {
        let endpoint = self.endpoint;
        let mut tasks = JoinSet::new();
        dispatcher.spawn_background_tasks(&stop, &mut tasks);
        // Each handshake holds a clone, so the reference count says how many are in progress.
        let handshakes = Arc::new(());
        let mut gauge_timer = tokio::time::interval(GAUGE_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                incoming = endpoint.accept() => {
                    let Some(incoming) = incoming else { break };
                    let in_progress = Arc::strong_count(&handshakes) - 1;
                    // Refuse before the handshake. An agent uses the first node that completes a handshake, so if this
                    // node turned it away only afterwards, an agent that is nearest to this node would keep coming
                    // back.
                    if endpoint.open_connections() >= CONNECTIONS_MAX || dispatcher.hub.refuses_agents() {
                        incoming.refuse();
                    } else if let Some(incoming) = HANDSHAKES.admit(incoming, in_progress) {
                        let handshake_guard = Arc::clone(&handshakes);
                        let incoming = Box::new(incoming);
                        let dispatcher = dispatcher.clone();
                        let stop = stop.clone();
                        tasks.spawn(async move {
                            let Some(connection) = Box::pin(handshake(*incoming)).await else { return };
                            drop(handshake_guard);
                            serve_connection(dispatcher, connection, stop).await;
                        });
                    }
                }
                _ = gauge_timer.tick() => {
                    dispatcher.metrics.connections.set(endpoint.open_connections() as i64);
                }
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "agent listener task panicked");
                    }
                }
            }
        }
        let finish = async { while tasks.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_GRACE, finish).await;
        endpoint.close(CloseCode::GoingAway.number().into(), CloseCode::GoingAway.phrase().as_bytes());
        let _ = tokio::time::timeout(SHUTDOWN_GRACE, endpoint.wait_idle()).await;
    }
}

/// Serves agents that cannot use UDP, and instead send their QUIC datagrams through a WebSocket on the REST port.
#[derive(Clone)]
pub struct Tunnels {
    dispatcher: Arc<Dispatcher>,
    config: ServerConfig,
}

impl Tunnels {
    /// Returns a tunnel server that authenticates with the node's `identity`.
    pub fn new(identity: &Identity, dispatcher: Arc<Dispatcher>) -> Tunnels {
        let mut config = server_config(identity);
        config.max_incoming(1).incoming_buffer_size(tunnel::BUFFER_BYTES as u64);
        Tunnels { dispatcher, config }
    }

    /// Serves the one connection that a tunnel may carry. If the handshake identifies an enrolled agent, calls
    /// `authenticate` and holds the guard that it returns.
    pub async fn serve<G>(
        self,
        (sink, messages): (impl Sink<Bytes>, impl Stream<Item = Bytes>),
        authenticate: impl FnOnce() -> G,
        stop: CancellationToken,
    ) {
        let (endpoint, relay_packets) = tunnel::endpoint(Some(self.config), sink, messages);
        let serving_ended = CancellationToken::new();
        let hub = self.dispatcher.hub.clone();
        let serve = async {
            let _on_return = serving_ended.drop_guard_ref();
            let connection = Box::pin(handshake(endpoint.accept().await?)).await?;
            let key = peer_key(&connection)?;
            let hold_open = async {
                hub.eventually(|world| agent_of(world, &key).is_some()).await;
                let _guard = authenticate();
                std::future::pending().await
            };
            tokio::select! { biased;
                () = serve_connection(self.dispatcher, connection, stop) => {}
                () = hold_open => {}
            }
            tokio::time::timeout(SHUTDOWN_GRACE, endpoint.wait_idle()).await.ok()
        };
        // The relay stops when serving ends. Serving continues if the relay breaks, because the session still has to
        // record its end in the log.
        futures::future::join(serve, serving_ended.run_until_cancelled(relay_packets)).await;
    }
}

async fn handshake(incoming: Incoming) -> Option<Connection> {
    let from = incoming.remote_address();
    let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, async { incoming.accept()?.await }).await;
    let connected = connected.unwrap_or(Err(quinn::ConnectionError::TimedOut));
    connected.inspect_err(|error| tracing::debug!(%from, %error, "agent handshake failed")).ok()
}

/// Serves one connection for its whole lifetime. The futures are boxed so that an idle session does not hold on to the
/// memory needed for an enrolment.
async fn serve_connection(dispatcher: Arc<Dispatcher>, connection: Connection, stop: CancellationToken) {
    let Some(key) = peer_key(&connection) else {
        return close(&connection, CloseCode::Protocol);
    };
    match application_protocol(&connection).as_deref() {
        Some(ALPN_ENROL) => Box::pin(enrol::serve(&dispatcher, &connection, key)).await,
        Some(ALPN_STATUS) => Box::pin(status::serve(&dispatcher.hub, &connection, key)).await,
        _ => Box::pin(session::serve(dispatcher, connection, key, stop)).await,
    }
}

/// Closes a connection with `code` and its standard reason phrase.
pub(super) fn close(connection: &impl forge_network::Connection, code: CloseCode) {
    connection.close(code.number(), code.phrase());
}

/// Closes the connection of an agent whose release does not match, and tells it what to do.
pub(super) fn close_incompatible(connection: &impl forge_network::Connection, mismatch: &Mismatch) {
    connection.close(CloseCode::Incompatible.number(), &mismatch.to_string());
}

/// Like [`close`], but tells a removed agent why it was removed.
pub(super) fn close_session(hub: &Hub, connection: &impl forge_network::Connection, key: &[u8; 32], code: CloseCode) {
    let why = match code {
        CloseCode::Removed => hub.read(|world| {
            let agent = agent_of(world, key)?;
            if world.agents[agent].is_retired {
                Some("it was retired".into())
            } else {
                Explainer(world).trust_level(agent)
            }
        }),
        _ => None,
    };
    connection.close(code.number(), why.as_deref().unwrap_or(code.phrase()));
}

fn server_config(identity: &Identity) -> ServerConfig {
    // The handshake accepts any key. It is looked up in the state afterwards.
    let mut config = identity.server_config(&[ALPN_AGENT, ALPN_ENROL, ALPN_STATUS]);
    config.transport_config(Arc::new(SETTINGS.transport_config())).max_incoming(INCOMING_MAX);
    config
}
