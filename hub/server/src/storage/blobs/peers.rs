//! Transfers blobs between nodes, one blob per link.

use super::dir::BlobFile;
use super::relay::{self, LARGE_BLOB_BYTES_MIN, RelayId};
use super::{BlobDir, BlobError, BlobStore, Owner, SWEEP_GRACE, UploadError, transfer};
use crate::handle::COMMAND_TIMEOUT;
use crate::storage::job_records;
use bytes::Bytes;
use forge_event::{Digest, NodeId};
use forge_network::{Link, LinkKind};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

pub(super) const FRAME_BYTES: u64 = forge_protocol::blocks::BLOCK_BYTES;
/// Maximum number of times that a node is asked for a blob. A node that finds its copy corrupt no longer offers it on a
/// retry.
const TRIES_MAX: usize = 3;
/// Timeout for receiving a frame, on a connection that it may share with a hundred other transfers.
pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a sender, which has up to 16 frames in its buffer and cannot see them arrive. If they stall, the receiver
/// closes the link much sooner.
const SEND_TIMEOUT: Duration = FRAME_TIMEOUT.saturating_mul(16);
/// How often a concurrent transfer of the same blob is polled.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// While too few voters have a new blob, those that have it are asked to confirm it again this often, so that they do
/// not delete it as unrecorded.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// How long a voter's confirmation that it has a blob counts towards the quorum. This leaves time to record the blob in
/// the log before the voter could delete it as unrecorded.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(4);
const _: () = assert!(CONFIRMATION_AGE_MAX.as_secs() + COMMAND_TIMEOUT.as_secs() < SWEEP_GRACE.as_secs());
/// The owner name under which the blob directory keeps partial transfers from other nodes, apart from clients' uploads.
pub(super) const OWNER: &str = "peers";

/// The first message on a connection for transferring a blob between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) enum BlobRequest {
    /// Asks for a blob.
    Get { digest: Digest },
    /// Offers a blob.
    Put(Offer),
    /// Invites the node to join a relay: a chain of nodes that pass a large blob on while it is still being uploaded.
    Relay { id: RelayId, announced: Digest },
}

/// A blob that the sender has stored, and wants the receiver to confirm.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) struct Offer {
    digest: Digest,
    bytes: u64,
    /// Whether the blob has been offered before, so that a node need not verify its copy again.
    is_repeat: bool,
    /// The relay (a chain of nodes that pass the blob on during its upload) through which the receiver should be
    /// getting the blob already, if there is one.
    relay: Option<RelayId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) enum BlobResponse {
    /// Response to `Get`: the node has this many bytes, and waits for `Send`.
    Has { bytes: u64 },
    /// Response to `Get`: this node does not have the blob.
    NotFound,
    /// Response to `Put`: the blob is durably stored.
    Stored,
    /// Response to `Put`, `Relay` or `Has`: send the data starting at this offset.
    Send { from: u64 },
    /// Response to `Put`: try again later.
    Busy,
    /// Response to `Put`: the blob is still arriving through a chain of other nodes (a relay), and the node will
    /// respond again.
    Arriving,
}

pub(super) fn invalid_data(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

pub(super) async fn send_message<T: Serialize>(link: &mut Link, message: &T) -> io::Result<()> {
    let frame = postcard::to_vec(message).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    timeout(FRAME_TIMEOUT, link.send(Bytes::from(frame))).await?
}

pub(super) async fn recv_frame(link: &mut Link) -> io::Result<Bytes> {
    timeout(FRAME_TIMEOUT, link.recv()).await??.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

pub(super) async fn recv_response(link: &mut Link, wait: Duration) -> io::Result<BlobResponse> {
    let frame = timeout(wait, link.recv()).await??.ok_or(io::ErrorKind::UnexpectedEof)?;
    postcard::from_bytes(&frame).map_err(|_| invalid_data("invalid response from a peer during a blob transfer"))
}

/// Handles an inbound blob link.
pub async fn serve(store: BlobStore, mut link: Link) {
    let Ok(dir) = store.dir().cloned() else { return };
    let served = async {
        let request = recv_frame(&mut link).await?;
        if request == job_records::DUMP_REQUEST {
            return job_records::send_dump(&store.hub, link).await;
        }
        match postcard::from_bytes(&request)
            .map_err(|_| invalid_data("invalid request from a peer during a blob transfer"))?
        {
            BlobRequest::Get { digest } => serve_get(&dir, &mut link, digest).await,
            BlobRequest::Put(offer) => serve_put(&store, &dir, &mut link, offer).await,
            BlobRequest::Relay { id, announced } => relay::serve(&store, &dir, &mut link, id, announced).await,
        }
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "blob transfer with peer failed");
    }
}

/// Tells a peer whether this node has a blob, and sends it if the peer then asks for it.
async fn serve_get(dir: &Arc<BlobDir>, link: &mut Link, digest: Digest) -> io::Result<()> {
    let Some(file) = super::dir::if_exists(transfer::open(dir, digest).await)? else {
        return send_message(link, &BlobResponse::NotFound).await;
    };
    send_message(link, &BlobResponse::Has { bytes: file.bytes() }).await?;
    // The peer asks all nodes at once, and closes this link if another was faster.
    let BlobResponse::Send { from } = recv_response(link, FRAME_TIMEOUT).await? else {
        return Err(invalid_data("invalid request from a peer during a blob transfer"));
    };
    send(&file, link, from).await?;
    // Wait for the peer to close the link, which it does once it has received everything.
    timeout(SEND_TIMEOUT, link.recv()).await?.map(drop)
}

/// Sends a blob in frames, from `offset` to its end.
async fn send(file: &Arc<BlobFile>, link: &mut Link, mut offset: u64) -> io::Result<()> {
    while offset < file.bytes() {
        let frame = transfer::read(file, offset..file.bytes(), FRAME_BYTES).await?;
        offset += frame.len() as u64;
        timeout(SEND_TIMEOUT, link.send(frame)).await??;
    }
    Ok(())
}

/// Waits until no other transfer of this blob from a peer is in progress, or until that transfer has stalled. After a
/// stall, the blob is still locked by that transfer.
pub(super) async fn wait_for_transfer(dir: &Arc<BlobDir>, digest: &Digest) {
    let mut received = 0;
    let mut progressed_at = Instant::now();
    while dir.is_busy(OWNER, digest) && progressed_at.elapsed() < FRAME_TIMEOUT {
        tokio::time::sleep(BUSY_POLL_INTERVAL).await;
        let uploaded = dir.uploaded(OWNER, digest);
        if uploaded != received {
            received = uploaded;
            progressed_at = Instant::now();
        }
    }
}

/// Receives a blob that a peer offers, unless this node has an intact copy, and confirms that it is stored.
async fn serve_put(store: &BlobStore, dir: &Arc<BlobDir>, link: &mut Link, offer: Offer) -> io::Result<()> {
    let Offer { digest, bytes, is_repeat, relay } = offer;
    let _pin = dir.pin(digest);
    let mut is_verified = is_repeat;
    // A node that already had the blob has declined the relay.
    if let Some(id) = relay
        && (dir.bytes(&digest)?.is_none() || store.relays.knows(id))
    {
        is_verified = store.relays.wait(id, digest, link).await?;
    }
    wait_for_transfer(dir, &digest).await;
    // Verify an existing copy before confirming it, because a corrupt one must not count towards a quorum.
    let local = dir.clone();
    let verification = transfer::blocking(move || local.is_intact(&digest));
    if dir.bytes(&digest)?.is_some() && (is_verified || matches!(verification.await, Ok(Some(true)))) {
        return send_message(link, &BlobResponse::Stored).await;
    }
    let from = dir.uploaded(OWNER, &digest);
    send_message(link, &BlobResponse::Send { from }).await?;
    match receive(dir, link, digest, from, bytes).await {
        Ok(()) => send_message(link, &BlobResponse::Stored).await,
        Err(UploadError::Io(error)) => Err(error),
        Err(_) => send_message(link, &BlobResponse::Busy).await,
    }
}

/// Receives a blob, starting at offset `from`.
async fn receive(
    dir: &Arc<BlobDir>,
    link: &mut Link,
    digest: Digest,
    from: u64,
    bytes: u64,
) -> Result<(), UploadError> {
    let frames = futures::stream::try_unfold((link, from), |(link, offset)| async move {
        if offset >= bytes {
            return Ok(None);
        }
        let frame = recv_frame(link).await.map_err(|_| UploadError::Cut)?;
        let offset = offset + frame.len() as u64;
        if frame.is_empty() || offset > bytes { Err(UploadError::Cut) } else { Ok(Some((frame, (link, offset)))) }
    });
    transfer::receive(dir, OWNER, digest, from, frames).await.map(drop)
}

/// Offers a blob to a node, sends whatever the node lacks of it, and waits for the node's confirmation.
async fn push(store: &BlobStore, to: NodeId, offer: Offer) -> io::Result<()> {
    if offer.is_repeat || offer.bytes < LARGE_BLOB_BYTES_MIN {
        return push_over(LinkKind::Blob, store, to, offer).await;
    }
    let Err(error) = push_over(LinkKind::LargeBlob, store, to, offer).await else { return Ok(()) };
    tracing::debug!(digest = %offer.digest, %to, %error, "failed to push a large blob; resuming over QUIC");
    push_over(LinkKind::Blob, store, to, Offer { relay: None, ..offer }).await
}

async fn push_over(kind: LinkKind, store: &BlobStore, to: NodeId, offer: Offer) -> io::Result<()> {
    let Offer { digest, bytes, .. } = offer;
    let dir = store.dir().map_err(io::Error::other)?.clone();
    let mut link = timeout(FRAME_TIMEOUT, store.transport.open(to, kind)).await??;
    send_message(&mut link, &BlobRequest::Put(offer)).await?;
    // Use the long timeout, because the peer waits for any other transfer of the same blob before it responds.
    let mut response = recv_response(&mut link, SEND_TIMEOUT).await?;
    while response == BlobResponse::Arriving {
        response = recv_response(&mut link, SEND_TIMEOUT).await?;
    }
    match response {
        BlobResponse::Stored => return Ok(()),
        BlobResponse::Send { from } if from <= bytes => {
            send(&transfer::open(&dir, digest).await?, &mut link, from).await?
        }
        _ => return Err(invalid_data("peer cannot accept the blob right now")),
    }
    match recv_response(&mut link, SEND_TIMEOUT).await? {
        BlobResponse::Stored => Ok(()),
        _ => Err(invalid_data("peer did not store the blob")),
    }
}

/// Pushes a blob to a voter, and repeats that to keep the voter's confirmation fresh until `outcomes` is closed.
/// Reports the time of each confirmation on `outcomes`. After a failure, it reports `None` and stops.
async fn keep_pushing(
    store: BlobStore,
    voter: NodeId,
    mut offer: Offer,
    outcomes: mpsc::Sender<(NodeId, Option<Instant>)>,
) {
    let digest = offer.digest;
    loop {
        let pushed = push(&store, voter, offer).await;
        let pushed = pushed.inspect_err(|error| tracing::debug!(%digest, %error, "failed to replicate blob to peer"));
        let confirmed = pushed.ok().map(|()| Instant::now());
        let should_repeat = outcomes.send((voter, confirmed)).await.is_ok() && confirmed.is_some();
        // The timeout is the pause before the next round. It ends early once nobody waits for confirmations.
        if !should_repeat || timeout(CONFIRM_INTERVAL, outcomes.closed()).await.is_ok() {
            return;
        }
        offer = Offer { is_repeat: true, relay: None, ..offer };
    }
}

/// Pushes a local blob to the other voters and returns once a quorum has it. The remaining transfers continue in the
/// background.
pub(super) async fn replicate(store: &BlobStore, digest: Digest, bytes: u64) -> Result<(), BlobError> {
    let relay = relay::find_or_start(store, digest, bytes);
    reach_quorum(store, Offer { digest, bytes, is_repeat: false, relay }).await
}

/// Like [`replicate`], for a blob that the voters should have already. That takes one round trip if they do.
pub(super) async fn replicate_again(store: &BlobStore, digest: Digest, bytes: u64) -> Result<(), BlobError> {
    reach_quorum(store, Offer { digest, bytes, is_repeat: true, relay: None }).await
}

async fn reach_quorum(store: &BlobStore, offer: Offer) -> Result<(), BlobError> {
    let node = store.hub.node();
    let voters = store.hub.log().status().voters();
    let quorum_size = voters.len() / 2 + 1;
    let own_copies = if voters.contains(&node) { 1 } else { 0 };
    let mut voters_left = voters.len();
    let (sender, mut outcomes) = mpsc::channel(quorum_size);
    for voter in voters.iter().copied().filter(|voter| *voter != node) {
        tokio::spawn(keep_pushing(store.clone(), voter, offer, sender.clone()));
    }
    drop(sender);

    let mut confirmed: BTreeMap<NodeId, Instant> = BTreeMap::new();
    // Only recent confirmations count, because a peer eventually deletes a blob that has not been recorded.
    while own_copies + confirmed.values().filter(|at| at.elapsed() < CONFIRMATION_AGE_MAX).count() < quorum_size {
        let (voter, confirmed_at) = outcomes.recv().await.ok_or(BlobError::NoMajority)?;
        if let Some(at) = confirmed_at {
            confirmed.insert(voter, at);
        } else {
            confirmed.remove(&voter);
            voters_left -= 1;
        }
        if voters_left < quorum_size {
            return Err(BlobError::NoMajority);
        }
    }
    Ok(())
}

/// Fetches a blob from the first node that offers it. A removed node is asked too, until it has left the Raft group.
pub(super) async fn fetch(store: &BlobStore, digest: Digest) -> Result<u64, BlobError> {
    let hub = &store.hub;
    let dir = store.dir()?;
    let others = hub.log().status().members.into_iter().map(|member| member.node).filter(|node| *node != hub.node());
    let mut tries_by_node = BTreeMap::from_iter(others.map(|node| (node, 0)));
    let mut unreachable = 0;
    let recorded_bytes = Owner::Cluster.bytes_of(hub, &digest).ok().flatten();
    let kind = if recorded_bytes >= Some(LARGE_BLOB_BYTES_MIN) { LinkKind::LargeBlob } else { LinkKind::Blob };
    if let Some(ended) = store.relays.arrival(digest) {
        ended.cancelled().await;
    }
    loop {
        wait_for_transfer(dir, &digest).await;
        if let Some(bytes) = dir.bytes(&digest)? {
            return Ok(bytes);
        }
        // Give up on the nodes whose transfers keep failing, and count them as unreachable.
        unreachable += tries_by_node.extract_if(.., |_, count| *count == TRIES_MAX).count();
        if tries_by_node.is_empty() {
            return Err(BlobError::Missing { digest, unreachable });
        }

        let mut answers: FuturesUnordered<_> =
            tries_by_node.keys().map(|&node| async move { (node, ask(store, node, kind, digest).await) }).collect();
        while let Some((node, answer)) = answers.next().await {
            if answer.is_err() {
                unreachable += 1;
            }
            let Ok(Some((mut link, bytes))) = answer else {
                tries_by_node.remove(&node);
                continue;
            };
            // Drop the requests to the other nodes. If this transfer fails, the outer loop asks them again.
            answers.clear();
            *tries_by_node.entry(node).or_default() += 1;
            let from = dir.uploaded(OWNER, &digest).min(bytes);
            if send_message(&mut link, &BlobResponse::Send { from }).await.is_ok() {
                match receive(dir, &mut link, digest, from, bytes).await {
                    Ok(()) => return Ok(bytes),
                    Err(UploadError::Io(error)) => return Err(error.into()),
                    Err(error) => tracing::debug!(%digest, from = %node, %error, "failed to fetch blob from peer"),
                }
            }
        }
    }
}

/// Returns a link on which a node will send a blob, and the blob's size, or `None` if the node does not have it.
async fn ask(store: &BlobStore, node: NodeId, kind: LinkKind, digest: Digest) -> io::Result<Option<(Link, u64)>> {
    let mut link = timeout(FRAME_TIMEOUT, store.transport.open(node, kind)).await??;
    send_message(&mut link, &BlobRequest::Get { digest }).await?;
    let BlobResponse::Has { bytes } = recv_response(&mut link, FRAME_TIMEOUT).await? else { return Ok(None) };
    Ok(Some((link, bytes)))
}
