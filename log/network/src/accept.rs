//! Accepts incoming connections from other nodes. Members of the cluster may open any kind of link (a stream within the
//! connection); other nodes may only ask to join.

use crate::framing::{QuicReceiver, QuicSender};
use crate::greeting::Versions;
use crate::identity::PublicKey;
use crate::link::{FrameReceiver, FrameSender, Incoming, Link, LinkKind, Peer};
use crate::quic::{CONNECT_DEADLINE, Directory};
use crate::tls::peer_key;
use bytes::Bytes;
use futures::future::BoxFuture;
use quinn::{Connection, Endpoint, SendStream, VarInt};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Timeout for the first byte of a new stream, which identifies the link kind.
const KIND_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout for a non-member to read a frame. It is shorter than the senders' own timeouts.
const READ_DEADLINE: Duration = Duration::from_secs(1);
/// Timeout for joining, from the handshake to becoming a member.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);
/// Maximum number of concurrent connections from non-members.
const JOINING_MAX: usize = 32;
const HANDSHAKES: HandshakeLimit = HandshakeLimit { retry_above: 8, max: 64 };
const NOT_A_MEMBER: &str = "this key does not belong to a cluster member";

/// Limits an endpoint's concurrent handshakes.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeLimit {
    /// At this many pending handshakes, clients must first validate their address with a QUIC Retry.
    pub retry_above: usize,
    /// At this many pending handshakes, new connections are refused.
    pub max: usize,
}

impl HandshakeLimit {
    /// Returns the connection if it may proceed, given `under_way` pending handshakes. Otherwise sends a Retry or
    /// refuses it.
    pub fn admit(&self, incoming: quinn::Incoming, under_way: usize) -> Option<quinn::Incoming> {
        if under_way >= self.max {
            incoming.refuse();
        } else if under_way >= self.retry_above && incoming.may_retry() {
            // Fails only if the address is already validated, which `may_retry` rules out.
            let _ = incoming.retry();
        } else {
            return Some(incoming);
        }
        None
    }
}

/// Accepts connections until the endpoint closes, sending their links to `inbox`.
pub(crate) async fn accept(
    endpoint: Endpoint,
    directory: Arc<dyn Directory>,
    versions: Arc<Versions>,
    inbox: mpsc::Sender<Incoming>,
) {
    let joining = JoiningNodes::default();
    // Pending handshakes, oldest first. At the limit, a new handshake evicts the oldest: members finish quickly, and
    // stalled clients must not lock out a restarted member.
    let mut handshakes: VecDeque<oneshot::Sender<()>> = VecDeque::new();
    while let Some(incoming) = endpoint.accept().await {
        handshakes.retain(|handshake| !handshake.is_closed());
        // Stay below the limit, so that `admit` never refuses. The oldest handshake is evicted instead.
        let under_way = handshakes.len().min(HANDSHAKES.max - 1);
        let Some(incoming) = HANDSHAKES.admit(incoming, under_way) else { continue };
        if handshakes.len() >= HANDSHAKES.max {
            handshakes.pop_front();
        }
        // Nothing is sent: dropping the sender evicts the handshake, and dropping the receiver marks it as finished.
        let (eviction, mut evicted) = oneshot::channel();
        handshakes.push_back(eviction);
        let directory = directory.clone();
        let inbox = inbox.clone();
        let joining = joining.clone();
        let versions = versions.clone();
        tokio::spawn(async move {
            let handshake = async {
                let connection = Arc::new(timeout(CONNECT_DEADLINE, async { incoming.await }).await.ok()?.ok()?);
                let key = peer_key(&connection)?;
                timeout(CONNECT_DEADLINE, versions.greet(&connection, directory.node_of(&key))).await.ok()?.ok()?;
                Some((connection, key))
            };
            let connected = tokio::select! {
                biased;
                connected = handshake => connected,
                _ = &mut evicted => return,
            };
            drop(evicted);
            let Some((connection, key)) = connected else { return };
            if directory.node_of(&key).is_none() {
                let Some(slot) = joining.enter(&connection) else {
                    return close(&connection, "too many nodes are joining; try again");
                };
                let joined = serve_joining(&connection, &key, &*directory, &inbox, &slot);
                if let Err(reason) = timeout(JOIN_DEADLINE, joined).await.unwrap_or(Err("join timed out")) {
                    return close(&connection, reason);
                }
            }
            serve_member(&connection, &key, &*directory, &inbox).await;
        });
    }
}

/// Closes a connection, sending `reason` to the peer.
fn close(connection: &Connection, reason: &str) {
    connection.close(VarInt::from_u32(1), reason.as_bytes());
}

/// Accepts a member's links until the connection closes.
async fn serve_member(
    connection: &Connection,
    key: &PublicKey,
    directory: &dyn Directory,
    inbox: &mpsc::Sender<Incoming>,
) {
    while let Ok((send, mut recv)) = connection.accept_bi().await {
        let mut code = [0];
        let Ok(Ok(())) = timeout(KIND_DEADLINE, recv.read_exact(&mut code)).await else { continue };
        // Look up the key for every link, because the node may have been removed in the meantime.
        let (kind, from) = match (LinkKind::from_code(code[0]), directory.node_of(key)) {
            (Some(LinkKind::Join), _) => (LinkKind::Join, Peer::Unknown(*key)),
            (Some(kind), Some(node)) => (kind, Peer::Member(node)),
            _ => return close(connection, NOT_A_MEMBER),
        };
        deliver(inbox, from, kind, QuicSender(send), QuicReceiver::new(recv));
    }
}

/// Accepts a non-member's links, one at a time, until it becomes a member.
///
/// # Errors
/// The reason for closing the connection.
async fn serve_joining(
    connection: &Connection,
    key: &PublicKey,
    directory: &dyn Directory,
    inbox: &mpsc::Sender<Incoming>,
    slot: &Slot,
) -> Result<(), &'static str> {
    loop {
        let Ok(opened) = timeout(KIND_DEADLINE, next_join_link(connection)).await else {
            // Silence is fine if the node has become a member in the meantime.
            return directory.node_of(key).map(drop).ok_or("no request received in time");
        };
        let (kind, send, mut receiver) = opened.map_err(|_| "no request received")?;
        let node = directory.node_of(key);
        let from = match (kind, node) {
            (LinkKind::Join, _) => Peer::Unknown(*key),
            (_, Some(node)) => Peer::Member(node),
            _ => return Err(NOT_A_MEMBER),
        };

        let (closed, link_closed) = oneshot::channel();
        receiver.closed = Some(closed);
        slot.set_idle(false);
        // The peer has become a member, so the caller serves its further links.
        if node.is_some() {
            deliver(inbox, from, kind, QuicSender(send), receiver);
            return Ok(());
        }
        deliver(inbox, from, kind, JoinSender { sender: QuicSender(send), connection: connection.clone() }, receiver);
        // Nothing is ever sent; the channel closes when the link is dropped.
        let _ = link_closed.await;
        slot.set_idle(true);
    }
}

/// Accepts a non-member's next stream. A join link counts as open only once its first frame has arrived, so a silent
/// peer ties up no handler.
async fn next_join_link(connection: &Connection) -> io::Result<(LinkKind, SendStream, QuicReceiver)> {
    let (send, mut recv) = connection.accept_bi().await?;
    let mut code = [0];
    recv.read_exact(&mut code).await.map_err(io::Error::other)?;
    let kind = LinkKind::from_code(code[0]).ok_or(io::ErrorKind::InvalidData)?;
    let mut receiver = QuicReceiver::new(recv);
    if kind == LinkKind::Join {
        receiver.first = Some(receiver.recv().await?.ok_or(io::ErrorKind::UnexpectedEof)?);
    }
    Ok((kind, send, receiver))
}

/// Sends to a non-member, closing the connection if the peer stops reading so that its slot is freed.
struct JoinSender {
    sender: QuicSender,
    connection: Connection,
}

impl FrameSender for JoinSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let sent = timeout(READ_DEADLINE, self.sender.send(frame)).await;
            sent.unwrap_or_else(|_| {
                close(&self.connection, "timed out waiting for the peer to read");
                Err(io::ErrorKind::TimedOut.into())
            })
        })
    }
}

/// Queues an incoming link, or drops it if the inbox is full.
fn deliver(
    inbox: &mpsc::Sender<Incoming>,
    from: Peer,
    kind: LinkKind,
    sender: impl FrameSender,
    receiver: QuicReceiver,
) {
    let link = Link::new(Box::new(sender), Box::new(receiver));
    // A closed inbox means that the node is shutting down.
    if let Err(mpsc::error::TrySendError::Full(_)) = inbox.try_send(Incoming { from, kind, link }) {
        tracing::warn!(
            ?from,
            ?kind,
            "dropped an incoming stream from another node: too many are waiting to be handled"
        );
    }
}

/// Connections from non-members, longest idle first. When every slot is taken, a new connection evicts an idle one.
#[derive(Clone, Default)]
struct JoiningNodes(Arc<Mutex<VecDeque<Joining>>>);

struct Joining {
    connection: Connection,
    /// Whether the connection has no open link.
    is_idle: bool,
}

/// A connection's place among the limited connections from non-members in [`JoiningNodes`]. Dropping it frees the
/// place.
struct Slot {
    nodes: JoiningNodes,
    connection_id: usize,
}

impl JoiningNodes {
    fn all(&self) -> MutexGuard<'_, VecDeque<Joining>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection, evicting the longest idle one if necessary.
    /// Returns `None` if every slot is taken and none is idle.
    fn enter(&self, connection: &Connection) -> Option<Slot> {
        let mut all = self.all();
        if all.len() >= JOINING_MAX {
            let idle = all.iter().position(|node| node.is_idle)?;
            if let Some(node) = all.remove(idle) {
                close(&node.connection, "idle connection evicted to make room for other joining nodes");
            }
        }
        all.push_back(Joining { connection: connection.clone(), is_idle: true });
        Some(Slot { nodes: self.clone(), connection_id: connection.stable_id() })
    }
}

impl Slot {
    /// Records whether the connection is idle, and makes it the last candidate for eviction.
    fn set_idle(&self, is_idle: bool) {
        let mut all = self.nodes.all();
        let position = all.iter().position(|node| node.connection.stable_id() == self.connection_id);
        if let Some(node) = position.and_then(|at| all.remove(at)) {
            all.push_back(Joining { is_idle, ..node });
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.nodes.all().retain(|node| node.connection.stable_id() != self.connection_id);
    }
}
