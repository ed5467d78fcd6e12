//! Transfers blobs between nodes, one blob per link.

use super::{BlobDir, BlobError, BlobStore, SWEEP_GRACE, UploadError, transfer};
use crate::handle::COMMAND_TIMEOUT;
use bytes::Bytes;
use forge_event::{Digest, NodeId};
use forge_network::{Link, LinkKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

const FRAME_BYTES: usize = 256 * 1024;
/// Timeout for sending or receiving a frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a concurrent transfer of the same blob, and how often to poll it.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// While a quorum is incomplete, the voters that have the blob confirm it this often, so that they do not sweep it.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// A confirmation counts for this long, which leaves time to record the blob.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(4);
const _: () = assert!(CONFIRMATION_AGE_MAX.as_secs() + COMMAND_TIMEOUT.as_secs() < SWEEP_GRACE.as_secs());
/// Owner name for these uploads in the blob directory.
pub(super) const OWNER: &str = "peers";

/// The opening frame of a link.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
enum BlobRequest {
    /// Asks for a blob.
    Get { digest: Digest },
    /// Offers a blob.
    Put { digest: Digest, bytes: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
enum BlobResponse {
    /// Response to `Get`: this many bytes follow.
    Has { bytes: u64 },
    /// Response to `Get`: this node does not have the blob.
    NotFound,
    /// Response to `Put`: the blob is durably stored.
    Stored,
    /// Response to `Put`: send the data starting at this offset.
    Send { from: u64 },
    /// Response to `Put`: try again later.
    Busy,
}

fn bad(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

async fn send_message<T: Serialize>(link: &mut Link, message: &T) -> io::Result<()> {
    let frame = postcard::to_stdvec(message).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    timeout(FRAME_TIMEOUT, link.send(Bytes::from(frame))).await?
}

async fn recv_frame(link: &mut Link) -> io::Result<Bytes> {
    timeout(FRAME_TIMEOUT, link.recv()).await??.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn recv_response(link: &mut Link, wait: Duration) -> io::Result<BlobResponse> {
    let frame = timeout(wait, link.recv()).await??.ok_or(io::ErrorKind::UnexpectedEof)?;
    postcard::from_bytes(&frame).map_err(|_| bad("invalid response"))
}

/// Handles an inbound blob link.
pub async fn serve(store: BlobStore, mut link: Link) {
    let Ok(dir) = store.dir().cloned() else { return };
    let served = async {
        match postcard::from_bytes(&recv_frame(&mut link).await?).map_err(|_| bad("invalid request"))? {
            BlobRequest::Get { digest } => serve_get(&dir, &mut link, digest).await,
            BlobRequest::Put { digest, bytes } => serve_put(&dir, &mut link, digest, bytes).await,
        }
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "blob transfer with peer failed");
    }
}

async fn serve_get(dir: &Arc<BlobDir>, link: &mut Link, digest: Digest) -> io::Result<()> {
    let Some(bytes) = dir.bytes(&digest)? else { return send_message(link, &BlobResponse::NotFound).await };
    send_message(link, &BlobResponse::Has { bytes }).await?;
    send(dir, link, digest, 0, bytes).await?;
    // The peer closes the link once it has received everything.
    timeout(FRAME_TIMEOUT, link.recv()).await?.map(drop)
}

async fn send(dir: &Arc<BlobDir>, link: &mut Link, digest: Digest, from: u64, bytes: u64) -> io::Result<()> {
    let mut at = from;
    while at < bytes {
        let count = (bytes - at).min(FRAME_BYTES as u64) as usize;
        let (frame, _) = transfer::read(dir, digest, at, count, None).await?;
        timeout(FRAME_TIMEOUT, link.send(frame)).await??;
        at += count as u64;
    }
    Ok(())
}

/// Waits for any concurrent transfer of this blob to finish.
pub(super) async fn wait_for_transfer(dir: &Arc<BlobDir>, digest: &Digest) {
    let over = async {
        while dir.is_busy(OWNER, digest) {
            tokio::time::sleep(BUSY_POLL_INTERVAL).await;
        }
    };
    // On timeout, the caller will find the blob still busy.
    let _ = timeout(BUSY_TIMEOUT, over).await;
}

async fn serve_put(dir: &Arc<BlobDir>, link: &mut Link, digest: Digest, bytes: u64) -> io::Result<()> {
    let _pin = dir.pin(digest);
    wait_for_transfer(dir, &digest).await;
    if dir.bytes(&digest)?.is_some() {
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
    let frames = futures::stream::try_unfold((link, from), |(link, at)| async move {
        if at >= bytes {
            return Ok(None);
        }
        let frame = recv_frame(link).await?;
        let at = at + frame.len() as u64;
        if frame.is_empty() || at > bytes { Err(UploadError::Cut) } else { Ok(Some((frame, (link, at)))) }
    });
    transfer::receive(dir, OWNER, digest, from, frames).await.map(drop)
}

async fn push(store: BlobStore, to: NodeId, digest: Digest, bytes: u64) -> io::Result<()> {
    let dir = store.dir().map_err(io::Error::other)?.clone();
    let mut link = timeout(FRAME_TIMEOUT, store.transport.open(to, LinkKind::Blob)).await??;
    send_message(&mut link, &BlobRequest::Put { digest, bytes }).await?;
    // A concurrent transfer of the same blob may delay the response.
    let first = recv_response(&mut link, BUSY_TIMEOUT + FRAME_TIMEOUT).await?;
    match first {
        BlobResponse::Stored => return Ok(()),
        BlobResponse::Send { from } if from <= bytes => send(&dir, &mut link, digest, from, bytes).await?,
        _ => return Err(bad("peer cannot accept the blob right now")),
    }
    match recv_response(&mut link, FRAME_TIMEOUT).await? {
        BlobResponse::Stored => Ok(()),
        _ => Err(bad("peer did not store the blob")),
    }
}

/// Pushes a blob to a voter again and again while `outcomes` is open. Reports when it confirmed, or `None` on failure.
async fn keep_pushing(
    store: BlobStore,
    voter: NodeId,
    (digest, bytes): (Digest, u64),
    outcomes: mpsc::Sender<(NodeId, Option<Instant>)>,
) {
    loop {
        let pushed = push(store.clone(), voter, digest, bytes).await;
        let pushed = pushed.inspect_err(|error| tracing::debug!(%digest, %error, "failed to replicate blob to peer"));
        let confirmed = pushed.ok().map(|()| Instant::now());
        let is_wanted = outcomes.send((voter, confirmed)).await.is_ok() && confirmed.is_some();
        if !is_wanted || timeout(CONFIRM_INTERVAL, outcomes.closed()).await.is_ok() {
            return;
        }
    }
}

/// Pushes a local blob to the other voters and returns once a quorum has it. The remaining transfers continue in the
/// background.
pub(super) async fn replicate(store: &BlobStore, digest: Digest, bytes: u64) -> Result<(), BlobError> {
    let hub = &store.hub;
    let node = hub.node();
    let voters: Vec<NodeId> = hub.log().status().members.into_iter().filter(|m| m.voter).map(|m| m.node).collect();
    let needed = voters.len() / 2 + 1;
    let (own, mut possible) = (usize::from(voters.contains(&node)), voters.len());
    let (sender, mut outcomes) = mpsc::channel(needed);
    for voter in voters.into_iter().filter(|voter| *voter != node) {
        tokio::spawn(keep_pushing(store.clone(), voter, (digest, bytes), sender.clone()));
    }
    drop(sender);
    let mut confirmed: BTreeMap<NodeId, Option<Instant>> = BTreeMap::new();
    while own + confirmed.values().flatten().filter(|at| at.elapsed() < CONFIRMATION_AGE_MAX).count() < needed {
        let (voter, at) = outcomes.recv().await.ok_or(BlobError::NoMajority)?;
        confirmed.insert(voter, at);
        possible -= usize::from(at.is_none());
        if possible < needed {
            return Err(BlobError::NoMajority);
        }
    }
    Ok(())
}

/// Fetches a blob from the first node that has it.
pub(super) async fn fetch(store: &BlobStore, digest: Digest) -> Result<u64, BlobError> {
    let (hub, dir) = (&store.hub, store.dir()?.clone());
    let others: Vec<NodeId> =
        hub.read(|w| w.cluster.members().map(|(id, _)| id).filter(|id| *id != hub.node()).collect());
    let mut unreachable = 0;
    for other in others {
        wait_for_transfer(&dir, &digest).await;
        if let Some(bytes) = dir.bytes(&digest)? {
            return Ok(bytes);
        }
        match fetch_from(store, &dir, other, digest).await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => {}
            Err(error) => {
                unreachable += 1;
                tracing::debug!(%digest, from = %other, %error, "failed to fetch blob from peer");
            }
        }
    }
    // A concurrent transfer may have delivered it.
    wait_for_transfer(&dir, &digest).await;
    dir.bytes(&digest)?.ok_or(BlobError::Missing { digest, unreachable })
}

async fn fetch_from(store: &BlobStore, dir: &Arc<BlobDir>, from: NodeId, digest: Digest) -> io::Result<Option<u64>> {
    let mut link = timeout(FRAME_TIMEOUT, store.transport.open(from, LinkKind::Blob)).await??;
    send_message(&mut link, &BlobRequest::Get { digest }).await?;
    let BlobResponse::Has { bytes } = recv_response(&mut link, FRAME_TIMEOUT).await? else { return Ok(None) };
    match receive(dir, &mut link, digest, 0, bytes).await {
        Ok(()) => Ok(Some(bytes)),
        Err(UploadError::Io(error)) => Err(error),
        Err(other) => Err(io::Error::other(other)),
    }
}
