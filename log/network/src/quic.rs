//! Links over QUIC: one stream per link, and two outgoing connections per peer, of which one is for bulk transfers.
//! A join link has its own connection, and a link for a large blob uses TCP where it can.

use crate::accept::accept;
use crate::framing::{QuicReceiver, QuicSender, write_error};
use crate::greeting::Versions;
use crate::identity::{Identity, PublicKey};
use crate::link::{INBOX_LINKS_MAX, Inbox, JoinTransport, Link, LinkKind, Transport};
use crate::settings::{ConnectionSettings, round_trips};
use crate::socket::bind_endpoint;
use crate::tcp::{Stalls, TcpAcceptor, TcpDialer};
use crate::tls::server_name;
use forge_event::{NodeId, Version};
use futures::FutureExt;
use futures::future::{BoxFuture, select_ok};
use quinn::{AckFrequencyConfig, Connection, Endpoint, EndpointConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::net::{TcpListener, lookup_host};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// The ALPN identifier of the peer protocol. It never changes, because the greeting carries the version.
const PROTOCOL: &[u8] = b"forge-peer";
/// Timeout for a handshake, and for opening a link.
pub(crate) const CONNECT_DEADLINE: Duration = round_trips(2);
/// Timeout for opening a bulk link. It is long because the link may have to wait for another transfer to end.
const BULK_OPEN_DEADLINE: Duration = Duration::from_secs(60);
const CLOSE_DEADLINE: Duration = Duration::from_millis(250);
/// How long a peer's address is tried before its alternatives are tried as well.
const HEAD_START: Duration = Duration::from_millis(250);
/// Bounds of the exponential backoff after a failed connection attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum number of callers waiting for the connection to one peer.
const WAITING_MAX: usize = 256;
const SETTINGS: ConnectionSettings = ConnectionSettings {
    streams_max: 256,
    stream_window_bytes: 4 << 20,
    window_bytes: 64 << 20,
    idle_timeout: round_trips(3),
    keep_alive: Some(Duration::from_millis(500)),
};
/// Upper bound for path MTU discovery, matching a jumbo frame. A 64 KiB batch then takes 8 packets instead of the 45 it
/// needs at 1,500 bytes. A higher bound would make every endpoint reserve 128 MiB.
const PACKET_BYTES_MAX: u16 = 8_952;
/// An acknowledgement is sent after this many packets or after `ACK_DELAY`, whichever comes first.
const PACKETS_PER_ACK: u32 = 10;
const ACK_DELAY: Duration = Duration::from_millis(5);

/// Looks up the addresses and keys of the cluster's nodes, which may change at any time.
pub trait Directory: Send + Sync + 'static {
    /// The key that the node must authenticate with.
    fn public_key(&self, node: NodeId) -> Option<PublicKey>;
    /// The node's peer address, as `host:port`.
    fn address(&self, node: NodeId) -> Option<String>;
    /// Other addresses at which the node may be found if it has moved. Wrong ones are harmless, as its key is pinned.
    fn alternative_addresses(&self, _node: NodeId) -> Vec<String> {
        Vec::new()
    }
    /// The node that owns `key`.
    fn node_of(&self, key: &PublicKey) -> Option<NodeId>;
}

/// The production [`Transport`].
pub struct QuicTransport {
    dialer: Dialer,
    tcp: TcpAcceptor,
    /// The request queue of each [`Dialer::keep_connected`] task, by peer and by whether it is for bulk transfers.
    peers: Mutex<HashMap<(NodeId, bool), mpsc::Sender<Waiting>>>,
}

/// The channel on which a caller waits for the connection to a peer.
type Waiting = oneshot::Sender<io::Result<Greeted>>;

/// An outgoing connection on which the two nodes have exchanged their versions, and those versions.
#[derive(Clone)]
pub(crate) struct Greeted {
    connection: Arc<Connection>,
    own: Version,
    peer: Version,
    pub tcp: Arc<TcpDialer>,
}

#[derive(Clone)]
struct Dialer {
    versions: Arc<Versions>,
    stalls: Arc<Stalls>,
    endpoint: Endpoint,
    identity: Arc<Identity>,
    directory: Arc<dyn Directory>,
    /// The runtime that drives the sockets. Links may be opened from other runtimes.
    runtime: tokio::runtime::Handle,
}

impl QuicTransport {
    /// Listens for peers. Must be called within a Tokio runtime, which then drives all QUIC links.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(
        identity: Arc<Identity>,
        listen: SocketAddr,
        directory: Arc<dyn Directory>,
    ) -> io::Result<(Arc<QuicTransport>, Inbox)> {
        QuicTransport::bind_as(Version::CURRENT, identity, listen, directory)
    }

    /// Like [`QuicTransport::bind`], but announces `version`, which only tests vary.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind_as(
        version: Version,
        identity: Arc<Identity>,
        listen: SocketAddr,
        directory: Arc<dyn Directory>,
    ) -> io::Result<(Arc<QuicTransport>, Inbox)> {
        let versions = Arc::new(Versions::new(version));
        let mut server = identity.server_config(&[PROTOCOL]);
        server.transport_config(Arc::new(transport_config()));
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(PACKET_BYTES_MAX).map_err(io::Error::other)?;
        let endpoint = bind_endpoint(listen, config, Some(server))?;
        let (inbox, incoming) = mpsc::channel(INBOX_LINKS_MAX);
        let stalls = Arc::new(Stalls::default());
        let tcp = TcpAcceptor::new(&identity, directory.clone(), versions.clone(), stalls.clone(), inbox.downgrade());
        let runtime = tokio::runtime::Handle::current();
        runtime.spawn(accept(endpoint.clone(), directory.clone(), versions.clone(), inbox));
        let dialer = Dialer { versions, stalls, endpoint, identity, directory, runtime };
        Ok((Arc::new(QuicTransport { dialer, tcp, peers: Mutex::new(HashMap::new()) }), incoming))
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// If the socket is closed.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.dialer.endpoint.local_addr()
    }

    /// Accepts [`LinkKind::LargeBlob`] links until the future is dropped. `listener` must be bound to
    /// [`QuicTransport::local_addr`]. Without this, peers open such links over QUIC.
    pub fn accept_tcp(&self, listener: TcpListener) -> BoxFuture<'static, ()> {
        Box::pin(self.tcp.clone().run(listener))
    }

    /// Closes every connection, breaking all links.
    pub fn close(&self) {
        self.dialer.endpoint.close(VarInt::from_u32(0), b"shutting down");
    }

    /// Like [`QuicTransport::close`], but waits briefly for the peers to be told, so that they reconnect at once when
    /// this node is back.
    pub async fn shutdown(&self) {
        self.close();
        let _ = timeout(CLOSE_DEADLINE, self.dialer.endpoint.wait_idle()).await;
    }

    /// Like [`QuicTransport::shutdown`], but also frees the address at once, so that it can be bound again. Otherwise
    /// it stays bound until the endpoint's tasks have ended.
    pub async fn release(&self) {
        self.shutdown().await;
        // A quinn endpoint releases its socket only when it is rebound to another, and it also keeps the previous
        // socket. So rebind twice.
        for _ in 0..2 {
            let replacement = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0));
            if let Err(error) = replacement.and_then(|socket| self.dialer.endpoint.rebind(socket)) {
                tracing::debug!(%error, "failed to release the address that listens for other nodes");
            }
        }
    }

    /// Requests the connection to a peer, connecting first if necessary.
    pub(crate) fn connection(&self, to: NodeId, kind: LinkKind) -> io::Result<oneshot::Receiver<io::Result<Greeted>>> {
        let queue = {
            let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
            // Each peer has two connections, one for bulk links and one for the rest. A task per connection serves a
            // queue of requests for it.
            let queue = peers.entry((to, kind.is_bulk())).or_insert_with(|| {
                let (queue, waiting) = mpsc::channel(WAITING_MAX);
                self.dialer.runtime.spawn(self.dialer.clone().keep_connected(to, waiting));
                queue
            });
            queue.clone()
        };
        let (done, connection) = oneshot::channel();
        queue.try_send(done).map_err(|_| io::Error::from(io::ErrorKind::WouldBlock))?;
        Ok(connection)
    }
}

impl Dialer {
    /// Hands out the connection to one peer, reconnecting with backoff as needed.
    ///
    /// Runs as a separate task so that a slow handshake can complete even after its caller has timed out.
    async fn keep_connected(self, to: NodeId, mut waiting: mpsc::Receiver<Waiting>) {
        let mut current: Option<(Greeted, PublicKey)> = None;
        let mut backoff = BACKOFF_MIN;
        let mut retry_at = Instant::now();
        while let Some(reply) = waiting.recv().await {
            let pin = self.directory.public_key(to);
            // Forget a connection that has closed, or whose peer now has another key.
            current = current.filter(|(greeted, key)| greeted.connection.close_reason().is_none() && Some(*key) == pin);
            let result = match (&current, pin, self.directory.address(to)) {
                (Some((connection, _)), _, _) => Ok(connection.clone()),
                (None, Some(_), Some(_)) if Instant::now() < retry_at => Err(io::ErrorKind::NotConnected.into()),
                (None, Some(pin), Some(address)) => self.find(to, &address, pin).await.inspect(|connection| {
                    current = Some((connection.clone(), pin));
                }),
                (None, _, _) => Err(not_in_directory(to)),
            };

            if result.is_ok() {
                backoff = BACKOFF_MIN;
            } else if Instant::now() >= retry_at {
                // A request that was refused during the backoff does not get here, so it cannot prolong the backoff.
                retry_at = Instant::now() + backoff;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        }
    }

    /// Connects to a peer at `address` or, failing that, at one of its alternative addresses.
    async fn find(&self, to: NodeId, address: &str, pin: PublicKey) -> io::Result<Greeted> {
        let mut attempts = vec![self.connect(address, pin).boxed()];
        for alternative in
            self.directory.alternative_addresses(to).into_iter().filter(|alternative| alternative != address)
        {
            attempts.push(Box::pin(async move {
                sleep(HEAD_START).await;
                self.connect(&alternative, pin).await
            }));
        }
        select_ok(attempts).await.map(|(connection, _)| connection)
    }

    /// Connects to whichever of a name's IP addresses responds first with the key `pin`.
    async fn connect(&self, address: &str, pin: PublicKey) -> io::Result<Greeted> {
        let mut config = self.identity.client_config(PROTOCOL, &[pin]);
        config.transport_config(Arc::new(transport_config()));
        let connect = async {
            let mut attempts = Vec::new();
            let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
            for socket in lookup_host(address).await? {
                match self.endpoint.connect_with(config.clone(), socket, &server_name(&pin)) {
                    Ok(connecting) => attempts.push(connecting),
                    Err(error) => last_error = io::Error::other(error),
                }
            }
            if attempts.is_empty() {
                return Err(last_error);
            }
            select_ok(attempts).await.map(|(connection, _)| connection).map_err(io::Error::from)
        };
        let connection = Arc::new(timeout(CONNECT_DEADLINE, connect).await??);
        let peer = timeout(CONNECT_DEADLINE, self.versions.greet(&connection, self.directory.node_of(&pin))).await??;
        let source = self.endpoint.local_addr()?;
        let tcp = Arc::new(TcpDialer::new(self.identity.clone(), connection.clone(), source, self.stalls.clone()));
        Ok(Greeted { connection, own: self.versions.own, peer, tcp })
    }
}

impl Transport for QuicTransport {
    fn version_of(&self, node: NodeId) -> Option<Version> {
        self.dialer.versions.of(node)
    }

    fn stalled_peers(&self) -> Vec<NodeId> {
        self.dialer.stalls.peers().iter().filter_map(|key| self.dialer.directory.node_of(key)).collect()
    }

    fn open(&self, to: NodeId, kind: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        if kind == LinkKind::Join {
            // Join links use their own connection, because a peer that has removed this node closes the shared one as
            // soon as Raft uses it.
            let dialer = self.dialer.clone();
            return Box::pin(async move {
                let peer = dialer.directory.address(to).zip(dialer.directory.public_key(to));
                let (address, pin) = peer.ok_or_else(|| not_in_directory(to))?;
                open(&dialer.find(to, &address, pin).await?, kind).await
            });
        }
        let connection = self.connection(to, kind);
        Box::pin(async move {
            let connection = connection?.await.unwrap_or_else(|_| Err(io::ErrorKind::NotConnected.into()))?;
            open(&connection, kind).await
        })
    }
}

impl JoinTransport for QuicTransport {
    fn join<'a>(&'a self, address: &'a str, pin: PublicKey) -> BoxFuture<'a, io::Result<Link>> {
        Box::pin(async move { open(&self.dialer.connect(address, pin).await?, LinkKind::Join).await })
    }
}

fn not_in_directory(node: NodeId) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the address or key of node {node} is unknown"))
}

/// Opens a link. A link for the hub requires both nodes to have the same cluster format.
async fn open(greeted: &Greeted, kind: LinkKind) -> io::Result<Link> {
    let Greeted { connection, own, peer, tcp } = greeted;
    if kind.is_for_hub() && own.format != peer.format {
        return Err(io::Error::new(io::ErrorKind::Unsupported, own.advice(*peer)));
    }
    if kind == LinkKind::LargeBlob
        && let Some(link) = tcp.clone().open().await
    {
        return Ok(link);
    }
    let deadline = if kind.is_bulk() { BULK_OPEN_DEADLINE } else { CONNECT_DEADLINE };
    let opened = timeout(deadline, async {
        let (mut send, recv) = connection.open_bi().await.map_err(io::Error::from)?;
        // Appends get a lower priority, so that a follower's megabytes of catch-up entries do not delay other messages.
        send.set_priority(if kind == LinkKind::Append { -1 } else { 0 })?;
        send.write_all(&[kind as u8]).await.map_err(write_error)?;
        io::Result::Ok(Link::new(Box::new(QuicSender(send)), Box::new(QuicReceiver::new(recv))))
    });
    opened.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn transport_config() -> TransportConfig {
    let mut transport = SETTINGS.transport_config();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES_MAX);
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK)).max_ack_delay(Some(ACK_DELAY));
    transport.mtu_discovery_config(Some(discovery)).ack_frequency_config(Some(acknowledgements));
    transport
}
