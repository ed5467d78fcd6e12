//! Connects to the nearest node: over UDP if that works, and otherwise through a WebSocket on its REST port.

use forge_client::cause_of;
use forge_network::{ConnectionSettings, Identity, bind_endpoint, round_trips, server_name, tunnel};
use forge_protocol::limits::{IDLE_TIMEOUT_MS, KEEP_ALIVE_MS, attempt_streams_max};
use forge_protocol::{CloseCode, HubAddress, TUNNEL_PATH};
use futures::future::{ok, ready, select_ok};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, SinkExt, StreamExt};
use quinn::{ClientConfig, Connection, Endpoint, EndpointConfig};
use reqwest::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message, handshake};

const UDP_DEADLINE: Duration = round_trips(5);
/// Timeout for connecting through a tunnel. It allows for the handshakes of TCP, a proxy, TLS, WebSocket and QUIC.
const TUNNEL_DEADLINE: Duration = round_trips(8);
/// How long the agent tries only UDP before it also tries a WebSocket tunnel. It waits longer if the last connection
/// used UDP. This leaves time for QUIC to resend its first packet, which it does after a second.
const UDP_HEAD_START: Duration = Duration::from_millis(1500);
/// How long the agent tries only its preferred nodes before it also tries the others.
const PREFERRED_HEAD_START: Duration = Duration::from_secs(2);
/// The delay between starting a connection to one node and to the next. If several nodes respond about equally fast,
/// the agent therefore uses the one that it tried first.
const STAGGER: Duration = Duration::from_millis(20);
/// Maximum concurrent connection attempts per process. Without a limit, thousands of agents starting together would all
/// time out.
const DIALS_MAX: usize = 64;
const SETTINGS: ConnectionSettings = ConnectionSettings {
    streams_max: attempt_streams_max(1),
    stream_window_bytes: 256 * 1024,
    window_bytes: forge_protocol::limits::WINDOW_BYTES,
    idle_timeout: Duration::from_millis(IDLE_TIMEOUT_MS),
    keep_alive: Some(Duration::from_millis(KEEP_ALIVE_MS)),
};

/// Why a hub cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    #[error("cannot resolve the hub's address {address}")]
    Resolve { address: String, source: io::Error },
    #[error("{address} did not respond over UDP within {UDP_DEADLINE:?}")]
    Deadline { address: String },
    #[error("cannot connect to {address}")]
    Connect { address: String, source: quinn::ConnectError },
    #[error("the connection to {address} failed{}", handshake_hint(.source))]
    Connection { address: String, source: quinn::ConnectionError },
    #[error("cannot open a tunnel to {url}: {cause}")]
    Tunnel { url: String, cause: String },
    #[error("{udp}; {tunnel}; check that the hub is running, and that HTTPS_PROXY is right for this network")]
    Both { udp: Box<DialError>, tunnel: Box<DialError> },
}

/// Returns a hint to append to a connection error, if the agent rejected the node in the TLS handshake or the node
/// refused the connection. Otherwise returns an empty string. Source: RFC 9001, section 4.8.
fn handshake_hint(error: &quinn::ConnectionError) -> &'static str {
    match error {
        // The codes 0x100 to 0x1ff are TLS alerts.
        quinn::ConnectionError::TransportError(error) if u64::from(error.code) >> 8 == 1 => {
            " (check that the node there belongs to the cluster that issued the agent's token)"
        }
        quinn::ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            " (the node there is running, but is still joining, or has no leader, no working disk or no room for more agents)"
        }
        _ => "",
    }
}

/// Opens connections to the hub's nodes. It owns the UDP sockets and WebSocket tunnels that all agents in this process
/// share.
#[derive(Debug)]
pub(crate) struct Dialer {
    dials: Semaphore,
    /// Whether the last connection used UDP. If so, a slow response probably means a busy node rather than blocked UDP,
    /// so the agent waits longer before it adds to the node's load by trying a tunnel.
    has_udp: AtomicBool,
    v4: Mutex<Option<Endpoint>>,
    v6: Mutex<Option<Endpoint>>,
    /// Tells the tasks that run the WebSocket tunnels to close them. Each of those tasks holds a receiver.
    tunnels: watch::Sender<()>,
}

impl Default for Dialer {
    fn default() -> Dialer {
        let (has_udp, v4, v6, tunnels) = Default::default();
        Dialer { dials: Semaphore::new(DIALS_MAX), has_udp, v4, v6, tunnels }
    }
}

impl Dialer {
    /// Connects to whichever of `hubs` responds first, as in RFC 8305. There must be at least one.
    ///
    /// The node that answers may present the public key of any entry in `hubs`, because a load balancer can put all
    /// nodes behind one address.
    pub async fn connect<'h>(
        &self,
        key: &Identity,
        alpn: &[u8],
        hubs: &'h [HubAddress],
        is_preferred: impl Fn(&HubAddress) -> bool,
    ) -> Result<(Connection, &'h HubAddress), DialError> {
        let config = &client_config(key, alpn, hubs);
        let has_preference = hubs.iter().any(&is_preferred);
        // Starting at a random node spreads a fleet over those that are equally near.
        let order = hubs.iter().cycle().skip(rand::random_range(0..hubs.len())).take(hubs.len());
        let mut attempts = FuturesUnordered::from_iter(order.zip(0..).map(|(hub, position)| {
            let mut delay = STAGGER * position;
            if has_preference && !is_preferred(hub) {
                delay += PREFERRED_HEAD_START;
            }
            async move {
                sleep(delay).await;
                (self.dial(config, hub).await, hub)
            }
        }));
        let _permit = self.dials.acquire().await;
        let mut failure = None;
        while let Some((dialled, hub)) = attempts.next().await {
            match dialled {
                Ok(connection) => return Ok((connection, hub)),
                // If all attempts fail, report a preferred node's error. Those of the other nodes are dropped.
                Err(error) if !has_preference || is_preferred(hub) => failure = Some(error),
                Err(_) => {}
            }
        }
        Err(failure.expect("there is at least one hub"))
    }

    /// Connects to the address of `hub`. The node that answers may present the public key of any entry in `hubs`.
    pub async fn connect_to(
        &self,
        key: &Identity,
        alpn: &[u8],
        hubs: &[HubAddress],
        hub: &HubAddress,
    ) -> Result<Connection, DialError> {
        self.dial(&client_config(key, alpn, hubs), hub).await
    }

    /// Connects to one node. If it has both a UDP address and a URL, the two race, and UDP has a head start.
    async fn dial(
        &self,
        config: &ClientConfig,
        HubAddress { address, url, public_key }: &HubAddress,
    ) -> Result<Connection, DialError> {
        let config = &Tls { config, server_name: server_name(public_key) };
        match (address.is_empty(), url.is_empty()) {
            // A node without a UDP address is reached only by tunnel, and one without a URL only by UDP.
            (true, _) => return self.tunnel(config, url).await,
            (_, true) => return self.udp(config, address).await,
            _ => {}
        }
        let mut udp = pin!(self.udp(config, address));
        let mut tunnel = pin!(async {
            sleep(if self.has_udp.load(Relaxed) { UDP_DEADLINE } else { UDP_HEAD_START }).await;
            let tunnelled = self.tunnel(config, url).await?;
            // The tunnel works, but UDP is preferred, so try it once more, briefly. The first attempt may have gone
            // unanswered only because the node or the network was still down.
            let direct = timeout(2 * tunnelled.rtt() + 5 * STAGGER, self.udp(config, address)).await;
            let direct = direct.ok().and_then(Result::ok);
            self.has_udp.store(direct.is_some(), Relaxed);
            Ok(direct.unwrap_or(tunnelled))
        });
        let both = |udp, tunnel| DialError::Both { udp: Box::new(udp), tunnel: Box::new(tunnel) };
        tokio::select! { biased;
            direct = &mut udp => match direct {
                // Something answered over UDP but failed the handshake. On this network, that address may belong to
                // another cluster, so the tunnel's URL could still lead to the right node.
                Err(DialError::Connection { source: quinn::ConnectionError::TransportError(_), .. }) => {
                    tunnel.await.or(direct)
                }
                Ok(_) | Err(DialError::Connection { .. }) => direct,
                Err(udp) => tunnel.await.map_err(|tunnel| both(udp, tunnel)),
            },
            tunnelled = &mut tunnel => match tunnelled {
                Ok(_) => tunnelled,
                Err(tunnel) => udp.await.map_err(|udp| both(udp, tunnel)),
            },
        }
    }

    /// Connects to whichever of a name's IP addresses responds first.
    async fn udp(&self, config: &Tls<'_>, address: &str) -> Result<Connection, DialError> {
        let unresolved = |source| DialError::Resolve { address: address.into(), source };
        let dial = async {
            let attempts = Vec::from_iter(tokio::net::lookup_host(address).await.map_err(unresolved)?.map(|to| {
                async move { handshake(&self.endpoint(to).map_err(DialError::Socket)?, config, to, address).await }
                    .boxed()
            }));
            if attempts.is_empty() {
                return Err(unresolved(io::ErrorKind::NotFound.into()));
            }
            let (connection, _) = select_ok(attempts).await?;
            self.has_udp.store(true, Relaxed);
            Ok(connection)
        };
        timeout(UDP_DEADLINE, dial).await.unwrap_or_else(|_| Err(DialError::Deadline { address: address.into() }))
    }

    /// Connects through a WebSocket at `url`, and spawns the task that carries the connection's datagrams.
    async fn tunnel(&self, config: &Tls<'_>, url: &str) -> Result<Connection, DialError> {
        let failed = |cause| DialError::Tunnel { url: url.into(), cause };
        let dial = async {
            let (sink, messages) = websocket(url).await.map_err(failed)?.split();
            let sink = sink.with(|datagram| ok::<_, tungstenite::Error>(Message::Binary(datagram)));
            // `scan` ends the stream at the first error.
            let datagrams = messages.scan((), |(), message| ready(message.ok().map(Message::into_data)));
            let (endpoint, carry) = tunnel::endpoint(None, sink, datagrams);
            let mut carry = carry.boxed();
            let mut closing = self.tunnels.subscribe();
            let connection = tokio::select! { biased;
                connection = handshake(&endpoint, config, tunnel::PEER, url) => connection?,
                () = &mut carry => return Err(failed("the tunnel was closed during the QUIC handshake".into())),
            };
            tokio::spawn(async move {
                let close_on_request = async {
                    closing.changed().await.ok()?;
                    close(&endpoint).await;
                    Some(())
                };
                tokio::select! { biased;
                    () = carry => {}
                    () = endpoint.wait_idle() => {}
                    Some(()) = close_on_request => {}
                }
            });
            Ok(connection)
        };
        timeout(TUNNEL_DEADLINE, dial).await.unwrap_or_else(|_| Err(failed("timed out".into())))
    }

    /// Closes all connections, and waits until their hubs have been told.
    pub async fn close(&self) {
        // Ask each tunnel's task to close. It drops its receiver when done, which `closed` waits for below.
        self.tunnels.send_replace(());
        let take = |slot: &Mutex<Option<Endpoint>>| slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        for endpoint in [take(&self.v4), take(&self.v6)].into_iter().flatten() {
            close(&endpoint).await;
        }
        self.tunnels.closed().await;
    }

    /// Returns the shared endpoint for the address family of `to`, which is bound on first use.
    fn endpoint(&self, to: SocketAddr) -> io::Result<Endpoint> {
        let (cached, wildcard) = match to {
            SocketAddr::V4(_) => (&self.v4, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))),
            SocketAddr::V6(_) => (&self.v6, SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))),
        };
        let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
        match cached.as_ref() {
            Some(endpoint) => Ok(endpoint.clone()),
            None => Ok(cached.insert(bind_endpoint(wildcard, EndpointConfig::default(), None)?).clone()),
        }
    }
}

/// Returns the QUIC settings with which the agent authenticates with `key`, and accepts a node that presents the public
/// key of any entry in `hubs`.
fn client_config(key: &Identity, alpn: &[u8], hubs: &[HubAddress]) -> ClientConfig {
    let mut config = key.client_config(alpn, &Vec::from_iter(hubs.iter().map(|hub| hub.public_key)));
    config.transport_config(Arc::new(SETTINGS.transport_config()));
    config
}

async fn close(endpoint: &Endpoint) {
    endpoint.close(CloseCode::GoingAway.number().into(), CloseCode::GoingAway.phrase().as_bytes());
    endpoint.wait_idle().await;
}

/// The TLS settings of a connection attempt. `config` says which public keys of nodes are accepted, and `server_name`
/// tells the node which key the agent expects.
struct Tls<'a> {
    config: &'a ClientConfig,
    server_name: String,
}

/// Performs the QUIC handshake. `name` identifies the node in errors.
async fn handshake(from: &Endpoint, tls: &Tls<'_>, to: SocketAddr, name: &str) -> Result<Connection, DialError> {
    let connecting = from.connect_with(tls.config.clone(), to, &tls.server_name);
    let connecting = connecting.map_err(|source| DialError::Connect { address: name.into(), source })?;
    connecting.await.map_err(|source| DialError::Connection { address: name.into(), source })
}

/// Returns an HTTP client that accepts any certificate, and therefore must send nothing that is secret.
pub(super) fn unverified_client() -> reqwest::Result<reqwest::Client> {
    forge_network::install_crypto_provider();
    let client = reqwest::Client::builder().tls_backend_rustls().tls_danger_accept_invalid_certs(true);
    client.http1_only().redirect(reqwest::redirect::Policy::none()).build()
}

/// Opens the WebSocket of the node at `url`, through the proxy that the environment names, if any.
async fn websocket(url: &str) -> Result<WebSocketStream<reqwest::Upgraded>, String> {
    let cause = |error| cause_of(&error);
    // An agent that enrols does not have the cluster's CA yet, and needs none: this carries nothing but QUIC, whose
    // handshake checks the node's pinned key.
    let client = unverified_client().map_err(cause)?;
    let request = client.get(format!("{url}{TUNNEL_PATH}")).header(CONNECTION, "upgrade").header(UPGRADE, "websocket");
    let request =
        request.header(SEC_WEBSOCKET_VERSION, 13).header(SEC_WEBSOCKET_KEY, handshake::client::generate_key());
    let response = request.send().await.map_err(cause)?;
    if response.status() != reqwest::StatusCode::SWITCHING_PROTOCOLS {
        let hint = if response.status().is_client_error() { " (a proxy has to allow WebSockets)" } else { "" };
        return Err(format!("HTTP {}{hint}", response.status()));
    }
    let limit = Some(tunnel::MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
    let config = config.write_buffer_size(tunnel::BUFFER_BYTES).max_write_buffer_size(4 * tunnel::BUFFER_BYTES);
    Ok(WebSocketStream::from_raw_socket(response.upgrade().await.map_err(cause)?, Role::Client, Some(config)).await)
}
