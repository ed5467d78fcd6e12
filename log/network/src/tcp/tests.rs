//! Tests links for large blobs between two transports on loopback.

use super::*;
use crate::{FRAME_BYTES_MAX, Inbox, PublicKey, QuicTransport, Transport};
use forge_event::NodeId;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::Mutex;

const CLIENT: NodeId = NodeId(1);
const SERVER: NodeId = NodeId(2);
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Members(Mutex<BTreeMap<NodeId, (SocketAddr, PublicKey)>>);

impl Directory for Members {
    fn public_key(&self, node: NodeId) -> Option<PublicKey> {
        self.0.lock().expect("lock").get(&node).map(|(_, key)| *key)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.0.lock().expect("lock").get(&node).map(|(address, _)| address.to_string())
    }

    fn node_of(&self, key: &PublicKey) -> Option<NodeId> {
        [CLIENT, SERVER].into_iter().find(|node| self.public_key(*node) == Some(*key))
    }
}

/// Starts a node on a port that is free for both protocols. Nothing responds on the listener yet.
async fn start(node: NodeId, members: &Arc<Members>) -> (Arc<QuicTransport>, Inbox, TcpListener) {
    let identity = Arc::new(Identity::generate());
    loop {
        let any = "127.0.0.1:0".parse().expect("valid address");
        let (transport, inbox) = QuicTransport::bind(identity.clone(), any, members.clone()).expect("bind");
        let address = transport.local_addr().expect("the socket is bound");
        if let Ok(listener) = TcpListener::bind(address).await {
            members.0.lock().expect("lock").insert(node, (address, identity.public_key()));
            return (transport, inbox, listener);
        }
    }
}

async fn within<T>(work: impl Future<Output = T>) -> T {
    timeout(DEADLINE, work).await.expect("timed out")
}

struct Pair {
    members: Arc<Members>,
    client: Arc<QuicTransport>,
    server: Arc<QuicTransport>,
    inbox: Inbox,
    dialer: Arc<TcpDialer>,
}

impl Pair {
    /// Returns two connected nodes, and the server's listener.
    async fn new() -> (Pair, TcpListener) {
        let members = Arc::new(Members::default());
        let (client, _, _) = start(CLIENT, &members).await;
        let (server, inbox, listener) = start(SERVER, &members).await;
        let connecting = client.connection(SERVER, LinkKind::LargeBlob).expect("the queue has room");
        let dialer = connecting.await.expect("a reply").expect("connect").tcp;
        let mut pair = Pair { members, client, server, inbox, dialer };
        // On a busy machine, the first round trips may be slow.
        within(async {
            while pair.dialer.parent.min_rtt() > NEARBY_ROUND_TRIP_MAX {
                pair.open(LinkKind::Blob).await;
            }
        })
        .await;
        (pair, listener)
    }

    /// Returns the client's and the server's end of a new link.
    async fn open(&mut self, kind: LinkKind) -> (Link, Link) {
        let link = self.client.open(SERVER, kind).await.expect("open a link");
        let incoming = within(self.inbox.recv()).await.expect("the link arrives");
        assert_eq!((incoming.from, incoming.kind), (Peer::Member(CLIENT), kind));
        (link, incoming.link)
    }
}

async fn assert_carries(from: &mut Link, to: &mut Link, frame_bytes: usize) {
    let frame: Bytes = (0..251).cycle().take(frame_bytes).collect();
    let (sent, received) = tokio::join!(within(from.send(frame.clone())), within(to.recv()));
    sent.expect("send");
    assert!(received.expect("receive") == Some(frame), "a frame of {frame_bytes} bytes has changed");
}

#[tokio::test]
async fn frames_bypass_quic() {
    let (mut pair, listener) = Pair::new().await;
    tokio::spawn(pair.server.accept_tcp(listener));
    let (mut ours, mut theirs) = pair.open(LinkKind::LargeBlob).await;
    for frame_bytes in [0, FRAME_BYTES_MAX, 1] {
        assert_carries(&mut ours, &mut theirs, frame_bytes).await;
        assert_carries(&mut theirs, &mut ours, frame_bytes).await;
    }
    let udp_bytes = pair.dialer.parent.stats().udp_tx.bytes;
    assert!(udp_bytes < FRAME_BYTES_MAX as u64, "{udp_bytes} bytes were sent over UDP");
    drop(ours);
    assert_eq!(within(theirs.recv()).await.expect("a clean end"), None);
}

#[tokio::test]
async fn both_ends_break_with_their_parent() {
    let (mut pair, listener) = Pair::new().await;
    tokio::spawn(pair.server.accept_tcp(listener));
    let (mut ours, mut theirs) = pair.open(LinkKind::LargeBlob).await;
    pair.client.close();
    within(ours.recv()).await.expect_err("the client cannot receive");
    within(ours.send(Bytes::new())).await.expect_err("the client cannot send");
    within(theirs.recv()).await.expect_err("the server's end is broken");
}

#[tokio::test]
async fn removed_node_is_rejected() {
    let (pair, listener) = Pair::new().await;
    tokio::spawn(pair.server.accept_tcp(listener));
    within(pair.dialer.connect()).await.expect("a member is accepted");
    pair.members.0.lock().expect("lock").remove(&CLIENT);
    assert!(within(pair.dialer.connect()).await.is_err(), "a removed node was accepted");
}

#[tokio::test]
async fn links_use_quic_until_tcp_responds() {
    let (mut pair, listener) = Pair::new().await;
    let (mut ours, mut theirs) = pair.open(LinkKind::LargeBlob).await;
    assert_carries(&mut ours, &mut theirs, FRAME_BYTES_MAX).await;
    assert!(matches!(pair.dialer.clone().open().now_or_never(), Some(None)), "the second link waited for TCP");

    tokio::spawn(pair.server.accept_tcp(listener));
    // The background attempt holds a slot until it has ended.
    drop(within(pair.dialer.slots.acquire_many(CONNECTIONS_MAX as u32)).await);
    assert!(pair.dialer.clone().open().await.is_some(), "TCP was not used again");
}

#[tokio::test]
#[ignore = "waits for the kernel's timeout"]
async fn stall_in_either_direction_moves_links_to_quic() {
    let stall = async |sender: NodeId, receiver: NodeId| {
        let (mut pair, listener) = Pair::new().await;
        tokio::spawn(pair.server.accept_tcp(listener));
        let (mut ours, mut theirs) = pair.open(LinkKind::LargeBlob).await;
        let (link, transport) = if sender == CLIENT { (&mut ours, &pair.client) } else { (&mut theirs, &pair.server) };
        // Nothing reads the other end.
        while within(link.send(vec![0; FRAME_BYTES_MAX].into())).await.is_ok() {}
        assert_eq!(transport.stalled_peers(), [receiver]);
        assert!(pair.dialer.clone().open().await.is_none(), "TCP was used after {sender} had stalled");
    };
    tokio::join!(stall(CLIENT, SERVER), stall(SERVER, CLIENT));
}
