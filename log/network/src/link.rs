//! Links: ordered, bidirectional streams of frames between nodes.

use crate::identity::PublicKey;
use bytes::Bytes;
use forge_event::{NodeId, Version};
use futures::future::BoxFuture;
use std::io;
use tokio::sync::mpsc;

/// Maximum size of a frame.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// Maximum number of incoming links that can wait in an [`Inbox`] to be handled.
pub const INBOX_LINKS_MAX: usize = 256;

/// The purpose of a link, which is a stream of frames between two nodes. Each purpose uses separate links, and bulk
/// transfers have a connection of their own.
///
/// The discriminant is sent as the first byte of the stream and is part of the peer protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LinkKind {
    Heartbeat = 1,
    Append = 2,
    Vote = 3,
    Snapshot = 4,
    /// Transfers of the files (segments) in the log's archive.
    Archive = 5,
    /// A follower's requests for the leader's commit index, which it needs for linearizable reads.
    Read = 6,
    /// Handled by the hub: commands forwarded to the leader, and queries to a specific node.
    Forward = 7,
    /// Handled by the hub: blob transfers.
    Blob = 8,
    /// Handled by the hub: join requests from new nodes.
    Join = 9,
    /// Like `Blob`, for a transfer that is large enough to be worth a TCP connection of its own. The peer may not see
    /// such a link close until both of its halves are dropped. If the transfer stalls, the link breaks at both ends,
    /// and the next such link uses QUIC.
    LargeBlob = 10,
}

impl LinkKind {
    const ALL: [LinkKind; 10] = [
        LinkKind::Heartbeat,
        LinkKind::Append,
        LinkKind::Vote,
        LinkKind::Snapshot,
        LinkKind::Archive,
        LinkKind::Read,
        LinkKind::Forward,
        LinkKind::Blob,
        LinkKind::Join,
        LinkKind::LargeBlob,
    ];

    /// Returns whether the link carries files, which must not use up the streams or the congestion window of Raft.
    pub fn is_bulk(self) -> bool {
        matches!(self, LinkKind::Snapshot | LinkKind::Archive | LinkKind::Blob | LinkKind::LargeBlob)
    }

    /// Returns whether the hub, rather than the log, handles this kind of link. The hub's messages can change between
    /// cluster formats, so both nodes need the same format. The log's messages do not change.
    pub fn is_for_hub(self) -> bool {
        matches!(self, LinkKind::Forward | LinkKind::Blob | LinkKind::LargeBlob | LinkKind::Join)
    }

    pub(crate) fn from_code(code: u8) -> Option<LinkKind> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// The node at the other end of an incoming link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A member, identified by its key.
    Member(NodeId),
    /// A non-member and its authenticated key. It may only open [`LinkKind::Join`] links.
    Unknown(PublicKey),
}

/// Sends frames in order.
pub trait FrameSender: Send + Sync + 'static {
    /// Sends one frame.
    ///
    /// # Errors
    /// If the link is broken. Earlier frames may or may not have arrived.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>>;
}

/// Receives frames in order.
pub trait FrameReceiver: Send + Sync + 'static {
    /// Receives the next frame, or `None` once the peer has closed the link.
    ///
    /// # Errors
    /// If the link is broken.
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>>;
}

/// One end of a link.
pub struct Link {
    sender: Box<dyn FrameSender>,
    receiver: Box<dyn FrameReceiver>,
}

impl Link {
    /// Builds a link from its two halves.
    pub fn new(sender: Box<dyn FrameSender>, receiver: Box<dyn FrameReceiver>) -> Link {
        Link { sender, receiver }
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// See [`FrameSender::send`].
    pub async fn send(&mut self, frame: Bytes) -> io::Result<()> {
        self.sender.send(frame).await
    }

    /// Receives the next frame, or `None` once the peer has closed the link.
    ///
    /// # Errors
    /// See [`FrameReceiver::recv`].
    pub async fn recv(&mut self) -> io::Result<Option<Bytes>> {
        self.receiver.recv().await
    }

    /// Borrows both halves, to send and receive concurrently.
    pub fn halves(&mut self) -> (&mut dyn FrameSender, &mut dyn FrameReceiver) {
        (&mut *self.sender, &mut *self.receiver)
    }

    /// Splits the link into its sending and receiving halves.
    pub fn split(self) -> (Box<dyn FrameSender>, Box<dyn FrameReceiver>) {
        (self.sender, self.receiver)
    }
}

/// A link that another node opened to this one.
pub struct Incoming {
    pub from: Peer,
    pub kind: LinkKind,
    pub link: Link,
}

/// The queue of incoming links.
pub type Inbox = mpsc::Receiver<Incoming>;

/// Opens links to other nodes. Simulations provide their own implementation.
pub trait Transport: Send + Sync + 'static {
    /// Opens a link of the given kind to another node.
    ///
    /// # Errors
    /// If the node's address or key is unknown, or no node with that key responds in time. `Unsupported` if the link
    /// is for the hub, and the node has another cluster format.
    fn open(&self, to: NodeId, kind: LinkKind) -> BoxFuture<'static, io::Result<Link>>;

    /// Returns the version of a node, as long as it is connected to this one.
    fn version_of(&self, _node: NodeId) -> Option<Version> {
        None
    }

    /// Returns the nodes with which large blobs use QUIC, because a transfer over TCP has recently stalled.
    fn stalled_peers(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

/// Opens [`LinkKind::Join`] links by address, to nodes that need not be members. Simulations provide their own
/// implementation.
pub trait JoinTransport: Send + Sync + 'static {
    /// Opens a join link to the node that has the key `pin`, as its own or as an [alias](crate::Identity::with_alias).
    ///
    /// # Errors
    /// If no node with that key responds at `address`, or `Unsupported` if the node has another cluster format.
    fn join<'a>(&'a self, address: &'a str, pin: PublicKey) -> BoxFuture<'a, io::Result<Link>>;
}
