//! Links over TLS on TCP, which costs far less CPU time per byte than QUIC. The task that uses a link also drives it.
//!
//! Each link is a TCP connection that belongs to a QUIC connection, its *parent*. The parent has already found the
//! peer's address and checked that the peer's version is compatible. Its keep-alives detect a dead peer: when the
//! parent closes, the link breaks.
//!
//! After the TLS handshake, the client sends the parent's id, and the server responds with one byte. Frames follow.

mod stalls;
#[cfg(test)]
mod tests;

pub(crate) use stalls::Stalls;

use crate::framing::{connection_lost, length_prefix, take_frame};
use crate::greeting::Versions;
use crate::identity::Identity;
use crate::link::{FrameReceiver, FrameSender, Incoming, Link, LinkKind, Peer};
use crate::quic::Directory;
use crate::settings::ROUND_TRIP_MAX;
use crate::tls::{TLS_NAME, certified_key, peer_key};
use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use quinn::Connection;
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// The ALPN identifier.
const PROTOCOL: &[u8] = b"forge-blob";
/// The server's response to a link that it accepts.
const ACCEPTED: u8 = 1;
/// The longest round-trip time at which TCP is used for a peer. Links to more distant peers use QUIC, which needs no
/// new handshake or slow start, and tolerates packet loss.
const NEARBY_ROUND_TRIP_MAX: Duration = Duration::from_millis(20);
/// Timeout for all handshakes of a link to a nearby peer.
const OPEN_DEADLINE: Duration = ROUND_TRIP_MAX;
/// Maximum number of TCP connections to one peer. Further links use QUIC.
const CONNECTIONS_MAX: usize = 32;
/// Maximum number of incoming handshakes. Further connections are closed, so that their links use QUIC.
const HANDSHAKES_MAX: usize = 64;
/// The pause after a failure to accept a connection, such as a lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Size of the buffer below TLS. Without it, rustls would make a system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 256 * 1024;

type Stream = TlsStream<BufReader<TcpStream>>;
type ParentId = [u8; 16];

/// Opens TCP links for large blobs to one peer. They all belong to one outgoing QUIC connection, the `parent`.
pub(crate) struct TcpDialer {
    identity: Arc<Identity>,
    parent: Arc<Connection>,
    /// The parent's local IP address, so that firewalls see the same source for both protocols.
    source: SocketAddr,
    slots: Arc<Semaphore>,
    stalls: Arc<Stalls>,
    /// Whether the latest attempt to connect has failed.
    has_failed: AtomicBool,
}

impl TcpDialer {
    pub fn new(
        identity: Arc<Identity>,
        parent: Arc<Connection>,
        mut source: SocketAddr,
        stalls: Arc<Stalls>,
    ) -> TcpDialer {
        source.set_port(0);
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        TcpDialer { identity, parent, source, slots, stalls, has_failed: AtomicBool::new(false) }
    }

    /// Opens a link, or returns `None` if it should use QUIC instead.
    pub async fn open(self: Arc<Self>) -> Option<Link> {
        if self.parent.min_rtt() > NEARBY_ROUND_TRIP_MAX || self.stalls.contains(&self.parent) {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let has_failed = self.has_failed.load(Ordering::Relaxed);
        // The attempt is a separate task, so that it records its outcome even if nobody waits for it.
        let attempt = tokio::spawn(self.attempt(slot));
        if has_failed {
            // The last attempt failed, perhaps because of a firewall, which must not delay every link. So do not wait:
            // this attempt only finds out whether the next link can use TCP.
            return None;
        }
        attempt.await.ok()?
    }

    /// Tries to open a link, and records whether that worked.
    async fn attempt(self: Arc<Self>, slot: OwnedSemaphorePermit) -> Option<Link> {
        let connected = timeout(OPEN_DEADLINE, self.connect()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let had_failed = self.has_failed.swap(connected.is_err(), Ordering::Relaxed);
        match connected {
            Ok(stream) => Some(into_link(stream, self.parent.clone(), self.stalls.clone(), Some(slot))),
            Err(error) => {
                if !had_failed {
                    let peer = self.parent.remote_address();
                    tracing::info!(%peer, %error, "cannot reach a peer over TCP; large blobs use UDP meanwhile");
                }
                None
            }
        }
    }

    async fn connect(&self) -> io::Result<Stream> {
        let socket = if self.source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.bind(self.source)?;
        let socket = socket.connect(self.parent.remote_address()).await?;

        let pin = peer_key(&self.parent).ok_or(io::ErrorKind::PermissionDenied)?;
        let connector = TlsConnector::from(Arc::new(self.identity.client_tls(PROTOCOL, &[pin])));
        let name = ServerName::try_from(TLS_NAME).expect("the name is valid");
        let mut stream = connector.connect(name, prepare(socket)?).await?;
        stream.write_all(&parent_id(&self.parent)).await?;
        stream.flush().await?;
        if stream.read_u8().await? != ACCEPTED {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(stream.into())
    }
}

/// Accepts the TCP links over which other members of the cluster transfer large blobs.
#[derive(Clone)]
pub(crate) struct TcpAcceptor {
    tls: TlsAcceptor,
    directory: Arc<dyn Directory>,
    versions: Arc<Versions>,
    stalls: Arc<Stalls>,
    /// The sender is weak, so that the inbox closes with the QUIC endpoint.
    inbox: mpsc::WeakSender<Incoming>,
}

impl TcpAcceptor {
    pub fn new(
        identity: &Identity,
        directory: Arc<dyn Directory>,
        versions: Arc<Versions>,
        stalls: Arc<Stalls>,
        inbox: mpsc::WeakSender<Incoming>,
    ) -> TcpAcceptor {
        let tls = TlsAcceptor::from(Arc::new(identity.server_tls(&[PROTOCOL])));
        TcpAcceptor { tls, directory, versions, stalls, inbox }
    }

    /// Accepts connections until the future is dropped.
    pub async fn run(self, listener: TcpListener) {
        let mut handshakes = JoinSet::new();
        loop {
            let Ok((socket, _)) = listener.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            // The outcomes are ignored, because the peer logs a failure.
            while handshakes.try_join_next().is_some() {}
            if handshakes.len() < HANDSHAKES_MAX {
                handshakes.spawn(timeout(OPEN_DEADLINE, self.clone().accept(socket)));
            }
        }
    }

    /// Authenticates a connection, and queues its link.
    async fn accept(self, socket: TcpStream) -> io::Result<()> {
        let mut stream = self.tls.accept(prepare(socket)?).await?;
        let (_, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(|chain| chain.first());
        let key = certified_key(certificate.ok_or(io::ErrorKind::PermissionDenied)?).map_err(io::Error::other)?;
        let node = self.directory.node_of(&key).ok_or(io::ErrorKind::PermissionDenied)?;

        let mut id = ParentId::default();
        stream.read_exact(&mut id).await?;
        let parent = self.versions.connections().into_iter().find(|connection| parent_id(connection) == id);
        let parent = parent.ok_or(io::ErrorKind::NotConnected)?;
        // Only the sender of the data notices a stall, so the peer may not know of it.
        if self.stalls.contains(&parent) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        stream.write_u8(ACCEPTED).await?;
        stream.flush().await?;

        let link = into_link(stream.into(), parent, self.stalls.clone(), None);
        let incoming = Incoming { from: Peer::Member(node), kind: LinkKind::LargeBlob, link };
        let inbox = self.inbox.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        inbox.send(incoming).await.map_err(|_| io::ErrorKind::NotConnected.into())
    }
}

/// Returns an ID for a QUIC connection that only its two ends can derive. A TCP link sends it to show which QUIC
/// connection it belongs to.
fn parent_id(parent: &Connection) -> ParentId {
    let mut id = ParentId::default();
    parent.export_keying_material(&mut id, PROTOCOL, &[]).expect("the handshake is complete");
    id
}

fn prepare(socket: TcpStream) -> io::Result<BufReader<TcpStream>> {
    socket.set_nodelay(true)?;
    stalls::break_on_stall(&socket)?;
    Ok(BufReader::with_capacity(READ_BUFFER_BYTES, socket))
}

fn into_link(stream: Stream, parent: Arc<Connection>, stalls: Arc<Stalls>, slot: Option<OwnedSemaphorePermit>) -> Link {
    let (reader, writer) = tokio::io::split(stream);
    let sender = TcpSender { writer, parent: parent.clone(), stalls: stalls.clone(), _slot: slot };
    let receiver = TcpReceiver { reader, parent, stalls, buffer: BytesMut::new() };
    Link::new(Box::new(sender), Box::new(receiver))
}

/// Runs `work` on a TCP link, but fails if the link's QUIC connection, `parent`, closes first. If `work` times out,
/// records in `stalls` that TCP has stalled with this peer.
async fn while_open<T>(
    parent: &Connection,
    stalls: &Stalls,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let result = tokio::select! {
        biased;
        reason = parent.closed() => Err(connection_lost(reason)),
        result = work => result,
    };
    if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
        stalls.insert(parent);
    }
    result
}

struct TcpSender {
    writer: WriteHalf<Stream>,
    parent: Arc<Connection>,
    stalls: Arc<Stalls>,
    /// For an outgoing link, the permit that counts it against [`CONNECTIONS_MAX`] until it is dropped.
    _slot: Option<OwnedSemaphorePermit>,
}

impl FrameSender for TcpSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let TcpSender { writer, parent, stalls, .. } = self;
        Box::pin(while_open(parent, stalls, async move {
            let mut parts = Buf::chain(length_prefix(&frame)?, frame);
            writer.write_all_buf(&mut parts).await?;
            writer.flush().await
        }))
    }
}

struct TcpReceiver {
    reader: ReadHalf<Stream>,
    parent: Arc<Connection>,
    stalls: Arc<Stalls>,
    buffer: BytesMut,
}

impl FrameReceiver for TcpReceiver {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(while_open(&self.parent, &self.stalls, read_frame(&mut self.reader, &mut self.buffer)))
    }
}

/// Reads the next frame. If this is cancelled, `buffer` keeps what has arrived.
async fn read_frame(reader: &mut ReadHalf<Stream>, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    loop {
        if let Some(frame) = take_frame(buffer)? {
            return Ok(Some(frame));
        }
        let has_ended = match reader.read_buf(buffer).await {
            Ok(bytes) => bytes == 0,
            // A dropped link sends no `close_notify`. A blob that was cut short fails the check of its digest.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => true,
            Err(error) => return Err(error),
        };
        if has_ended {
            return if buffer.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }
    }
}
