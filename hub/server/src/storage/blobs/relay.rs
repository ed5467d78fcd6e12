//! Relays a large blob along a chain of nodes while it is still arriving, so that each node sends it at most once.
//!
//! A relay only delivers bytes early; it does not decide whether enough nodes have the blob. That quorum is counted in
//! `peers.rs`, which offers the blob to each node directly and sends it if the relay has not delivered it. Each relay
//! writes to its own partial file, which is either stored under the digest of the bytes that actually arrived, or
//! deleted. Wrong or slow bytes therefore cannot affect another upload.
//!
//! The connection between two nodes of a relay carries, in this order: the sender's offer, the receiver's acceptance,
//! the list of nodes that the relay has not reached yet, the data, and an empty frame that marks the end.

use super::peers::{
    BlobRequest, BlobResponse, FRAME_BYTES, FRAME_TIMEOUT, invalid_data, recv_frame, recv_response, send_message,
};
use super::{BlobDir, BlobStore, Partial, Prefix, UploadError, transfer};
use bytes::Bytes;
use forge_event::{Digest, NodeId};
use forge_network::{Link, LinkKind};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Minimum size of a blob that is relayed from node to node, or sent over a [`LinkKind::LargeBlob`] link. For a smaller
/// blob, the extra handshakes would cost more time than they save.
pub const LARGE_BLOB_BYTES_MIN: u64 = 4 << 20;
/// The namespace in the blob directory that holds the partial files of the relays that this node is receiving.
pub const RELAY_OWNER: &str = "relay";
/// Maximum number of concurrent relays that start at one node. Further blobs are pushed directly.
const OUTBOUND_MAX: usize = 32;
/// Maximum number of relays that a node receives at once, which leaves half of its blob links for other transfers.
const INBOUND_MAX: usize = 64;
/// How long the relay of a complete blob may stall before it is cut off.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Gives a long-running relay a longer stall timeout: its age divided by this value, if that is more than
/// `STALL_TIMEOUT_MIN`. Cutting off a relay discards all that it has delivered, so an old relay is worth a longer wait.
const STALL_AGE_DIVISOR: u32 = 10;
/// How often a node that waits for a relay checks whether it has stalled, and tells the node that started the relay
/// that the blob is still arriving.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node remembers the outcome of a relay that it has received. The node that started the relay also offers
/// the blob directly, and that offer may arrive after the relay has ended.
const OUTCOME_AGE_MAX: Duration = Duration::from_secs(10);

/// A random value that names a relay, and its partial file on each node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub(super) struct RelayId(Digest);

/// A relay that starts at this node.
struct Outbound {
    id: RelayId,
    /// The upload that is being relayed, until it is complete.
    upload: Option<Partial>,
    /// Tells the task that sends the relay, through [`Hop::stored`], which digest the blob has been stored under. The
    /// channel is closed once that task has ended.
    stored: watch::Sender<Option<Digest>>,
}

/// A relay that this node expects, is receiving or has just received.
struct Inbound {
    /// When the data began to arrive. `None` before that, and after the end.
    receiving_since: Option<Instant>,
    progressed_at: Instant,
    /// The digest of the blob that the relay should deliver. The node that started the relay has verified this digest,
    /// and is waiting for this node to confirm that it has a copy.
    awaited: Option<Digest>,
    /// The digest of the blob that the relay has delivered, once this node has hashed it and synced it to disk.
    stored: Option<Digest>,
    cut: CancellationToken,
    ended: CancellationToken,
}

/// The relays that a node takes part in.
#[derive(Default)]
pub(super) struct Relays {
    outbound: Mutex<Vec<Outbound>>,
    inbound: Mutex<BTreeMap<RelayId, Inbound>>,
}

impl Relays {
    fn outbound(&self) -> MutexGuard<'_, Vec<Outbound>> {
        let mut outbound = self.outbound.lock().unwrap_or_else(PoisonError::into_inner);
        outbound.retain(|relay| !relay.stored.is_closed());
        outbound
    }

    fn inbound(&self) -> MutexGuard<'_, BTreeMap<RelayId, Inbound>> {
        let mut inbound = self.inbound.lock().unwrap_or_else(PoisonError::into_inner);
        inbound.retain(|_, relay| relay.receiving_since.is_some() || relay.progressed_at.elapsed() < OUTCOME_AGE_MAX);
        inbound
    }

    /// Calls `access` with an inbound relay, which is added if it is new.
    fn with_inbound<T>(&self, id: RelayId, access: impl FnOnce(&mut Inbound) -> T) -> T {
        let mut inbound = self.inbound();
        let relay = inbound.entry(id).or_insert_with(|| Inbound {
            receiving_since: None,
            progressed_at: Instant::now(),
            awaited: None,
            stored: None,
            cut: CancellationToken::new(),
            ended: CancellationToken::new(),
        });
        access(relay)
    }

    fn is_full(&self) -> bool {
        self.inbound().values().filter(|relay| relay.receiving_since.is_some()).count() >= INBOUND_MAX
    }

    /// If a relay is delivering this blob, and the relay's first node has verified the digest, returns a token that is
    /// cancelled when the relay ends.
    pub(super) fn arrival(&self, digest: Digest) -> Option<CancellationToken> {
        let inbound = self.inbound();
        let relay = inbound.values().find(|relay| relay.receiving_since.is_some() && relay.awaited == Some(digest))?;
        Some(relay.ended.clone())
    }

    /// Stops relaying an incomplete upload, so that the other nodes delete their partial files.
    pub(super) fn abandon(&self, upload: Partial) {
        self.outbound().retain(|relay| relay.upload != Some(upload));
    }

    /// Waits until a relay has ended or stalled, and returns whether it has stored `digest`.
    pub(super) async fn wait(&self, id: RelayId, digest: Digest, origin: &mut Link) -> io::Result<bool> {
        let ended = self.with_inbound(id, |relay| {
            relay.awaited = Some(digest);
            // Until now, the relay may have been waiting for the uploader.
            relay.progressed_at = Instant::now();
            relay.ended.clone()
        });
        while timeout(CHECK_INTERVAL, ended.cancelled()).await.is_err() {
            let is_absent = self.with_inbound(id, |relay| {
                let age = relay.receiving_since.map_or(Duration::ZERO, |since| since.elapsed());
                if relay.progressed_at.elapsed() >= STALL_TIMEOUT_MIN.max(age / STALL_AGE_DIVISOR) {
                    relay.cut.cancel();
                }
                relay.cut.is_cancelled() && relay.receiving_since.is_none()
            });
            if is_absent {
                break;
            }
            send_message(origin, &BlobResponse::Arriving).await?;
        }
        Ok(self.with_inbound(id, |relay| relay.stored == Some(digest)))
    }

    /// Returns whether this node expects a relay, is receiving it or has just received it.
    pub(super) fn knows(&self, id: RelayId) -> bool {
        self.inbound().contains_key(&id)
    }
}

impl BlobStore {
    /// Starts relaying an upload to the other nodes, unless that is under way. The relay outlasts the request.
    pub fn start_relay(&self, upload: Partial) {
        let mut outbound = self.relays.outbound();
        if !outbound.iter().any(|relay| relay.upload == Some(upload)) {
            start(self, &mut outbound, upload.digest, Some(upload));
        }
    }

    /// Tells an upload's relay, if it has one, that the upload has been stored as `digest`.
    pub fn complete_relay(&self, upload: Partial, digest: Digest) {
        let mut outbound = self.relays.outbound();
        if let Some(relay) = outbound.iter_mut().find(|relay| relay.upload == Some(upload)) {
            relay.upload = None;
            relay.stored.send_replace(Some(digest));
        }
    }
}

/// Returns the relay that is sending a local blob to the other nodes. If there is none, or it has failed, and the blob
/// is large, starts a new relay.
pub(super) fn find_or_start(store: &BlobStore, digest: Digest, bytes: u64) -> Option<RelayId> {
    let mut outbound = store.relays.outbound();
    if let Some(relay) = outbound.iter().find(|relay| *relay.stored.borrow() == Some(digest)) {
        return Some(relay.id);
    }
    if bytes < LARGE_BLOB_BYTES_MIN { None } else { start(store, &mut outbound, digest, None) }
}

/// Starts relaying `upload` or, if that is `None`, the complete local blob `digest`. Returns `None` if there is no
/// other voter, the cluster uses an object store, or too many relays are running.
fn start(store: &BlobStore, outbound: &mut Vec<Outbound>, digest: Digest, upload: Option<Partial>) -> Option<RelayId> {
    let hub = &store.hub;
    let dir = store.dir().ok()?;
    let mut nodes = Vec::from_iter(hub.log().status().voters());
    nodes.retain(|node| *node != hub.node());
    if nodes.is_empty() || store.bucket.is_some() || outbound.len() >= OUTBOUND_MAX {
        return None;
    }
    let id = RelayId(Digest(hub.clock().random()));
    let prefix = upload.map(|upload| dir.follow(&upload.owner(), &digest));
    let (sender, stored) = watch::channel(if upload.is_some() { None } else { Some(digest) });
    outbound.push(Outbound { id, upload, stored: sender });
    tokio::spawn(Hop { store: store.clone(), id, announced: digest, nodes, prefix, stored }.run());
    Some(id)
}

/// One step of a relay: sends the blob from this node to the next node in the chain. It reads from the local file, so a
/// slow node never holds up the nodes before it in the chain.
struct Hop {
    store: BlobStore,
    id: RelayId,
    /// The digest that the uploader announced, or a random value.
    announced: Digest,
    /// The voters that the relay has not reached yet.
    nodes: Vec<NodeId>,
    /// The partial file, unless the blob was complete from the start.
    prefix: Option<Prefix>,
    /// Receives the blob's digest once this node has stored the blob. If the upload fails, the channel closes without a
    /// digest.
    stored: watch::Receiver<Option<Digest>>,
}

impl Hop {
    async fn run(mut self) {
        if let Err(error) = self.send().await {
            tracing::debug!(digest = %self.announced, %error, "failed to relay blob to peer");
        }
    }

    async fn send(&mut self) -> io::Result<()> {
        let Some((next, mut link)) = self.connect().await else { return Ok(()) };
        self.nodes.retain(|node| *node != next);
        send_message(&mut link, &self.nodes).await?;
        let mut offset = self.send_prefix(&mut link).await?;

        let digest = self.stored.borrow().ok_or(io::ErrorKind::UnexpectedEof)?;
        let dir = self.store.dir().map_err(io::Error::other)?;
        let file = transfer::open(dir, digest).await?;
        // The peer has been sent more bytes than the final blob has. Fail the relay, or the peer would keep those
        // bytes, although only the blob's size counts against the quota.
        if offset > file.bytes() {
            return Err(io::Error::other("the upload was replaced by a shorter one"));
        }
        while offset < file.bytes() {
            let frame = transfer::read(&file, offset..file.bytes(), FRAME_BYTES).await?;
            offset += frame.len() as u64;
            timeout(FRAME_TIMEOUT, link.send(frame)).await??;
        }
        timeout(FRAME_TIMEOUT, link.send(Bytes::new())).await??;
        // The peer closes the link once it has received everything.
        timeout(FRAME_TIMEOUT, link.recv()).await?.map(drop)
    }

    /// Offers the relay to all remaining nodes, and returns the first that accepts. Answering first shows that the node
    /// is alive and has a low latency.
    async fn connect(&self) -> Option<(NodeId, Link)> {
        let mut offers = FuturesUnordered::new();
        for node in &self.nodes {
            offers.push(timeout(STALL_TIMEOUT_MIN, self.offer(*node)));
        }
        while let Some(answer) = offers.next().await {
            if let Ok(Ok(accepted)) = answer {
                return Some(accepted);
            }
        }
        None
    }

    async fn offer(&self, node: NodeId) -> io::Result<(NodeId, Link)> {
        let mut link = self.store.transport.open(node, LinkKind::LargeBlob).await?;
        send_message(&mut link, &BlobRequest::Relay { id: self.id, announced: self.announced }).await?;
        // A node declines by closing the link.
        recv_response(&mut link, FRAME_TIMEOUT).await?;
        Ok((node, link))
    }

    /// Sends the partial file as it grows, until it is stored or abandoned. Returns the number of bytes sent.
    async fn send_prefix(&mut self, link: &mut Link) -> io::Result<u64> {
        let Some(mut prefix) = self.prefix.take() else { return Ok(0) };
        let mut offset = 0;
        loop {
            let length = *prefix.length.borrow_and_update();
            if length < offset {
                return Err(io::Error::other("the upload has restarted"));
            }
            while offset < length {
                let reader = prefix.clone();
                let end = length.min(offset + FRAME_BYTES);
                // A read fails if the file has just been renamed (the upload is complete) or deleted (it was
                // abandoned). The `stored` channel is about to tell which.
                let Ok(frame) = transfer::blocking(move || reader.read(offset..end)).await else { break };
                timeout(FRAME_TIMEOUT, link.send(frame)).await??;
                offset = end;
            }
            tokio::select! { biased;
                _ = self.stored.changed() => return Ok(offset),
                grown = timeout(FRAME_TIMEOUT, prefix.length.changed()) => grown?.map_err(io::Error::other)?,
            }
        }
    }
}

/// Receives a relay and passes it on, unless this node has the blob or too many relays.
pub(super) async fn serve(
    store: &BlobStore,
    dir: &Arc<BlobDir>,
    link: &mut Link,
    id: RelayId,
    announced: Digest,
) -> io::Result<()> {
    let relays: &Relays = &store.relays;
    if dir.bytes(&announced)?.is_some() || relays.is_full() {
        return Ok(());
    }
    send_message(link, &BlobResponse::Send { from: 0 }).await?;
    // The peer closes this link if another node was faster.
    let frame = recv_frame(link).await?;
    let nodes: Vec<NodeId> = postcard::from_bytes(&frame)
        .map_err(|_| invalid_data("invalid list of nodes from a peer during a blob transfer"))?;
    let cut = relays.with_inbound(id, |relay| {
        relay.receiving_since = Some(Instant::now());
        relay.progressed_at = Instant::now();
        relay.cut.clone()
    });
    let (sender, stored) = watch::channel(None);
    let prefix = Some(dir.follow(RELAY_OWNER, &id.0));
    tokio::spawn(Hop { store: store.clone(), id, announced, nodes, prefix, stored }.run());

    let frames = futures::stream::try_unfold((link, cut), move |(link, cut)| async move {
        let Some(Ok(frame)) = cut.run_until_cancelled(recv_frame(link)).await else { return Err(UploadError::Cut) };
        relays.with_inbound(id, |relay| relay.progressed_at = Instant::now());
        if frame.is_empty() { Ok(None) } else { Ok(Some((frame, (link, cut)))) }
    });
    let received = transfer::receive_unnamed(dir, RELAY_OWNER, id.0, frames).await;
    let digest = received.as_ref().ok().map(|(digest, _)| *digest);
    sender.send_replace(digest);
    relays.with_inbound(id, |relay| {
        relay.receiving_since = None;
        relay.progressed_at = Instant::now();
        relay.stored = digest;
        relay.ended.cancel();
    });
    received.map(drop).map_err(io::Error::other)
}

/// Deletes the partial files of the relays that this node was receiving when it stopped.
pub(super) fn delete_leftovers(dir: &BlobDir) {
    for (owner, name, _) in dir.partial_uploads() {
        if owner == RELAY_OWNER
            && let Err(error) = dir.discard_upload(&owner, &name)
        {
            tracing::warn!(%error, "failed to delete the partial file of an interrupted blob transfer");
        }
    }
}
