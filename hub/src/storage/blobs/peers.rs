//! Copies blobs between nodes, one per link.

use super::{BlobError, Folder, UploadError, transfer};
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::{Digest, NodeId};
use forge_network::{Link, LinkKind};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const FRAME_BYTES: usize = 256 * 1024;
/// Time for the other node to send or accept a frame.
const FRAME_WAIT: Duration = Duration::from_secs(10);
/// How long to wait for another transfer of the same blob, and how often to check.
const BUSY_WAIT: Duration = Duration::from_secs(60);
const BUSY_LOOK: Duration = Duration::from_millis(100);
/// Owner of these uploads in the blob folder.
pub(super) const OWNER: &str = "peers";

/// First frame of a link, from the node that opened it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
enum BlobRequest {
    /// Asks for a blob.
    Get { digest: Digest },
    /// Offers a blob.
    Put { digest: Digest, bytes: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
enum BlobResponse {
    /// To `Get`: this many bytes follow.
    Has { bytes: u64 },
    /// To `Get`: this node does not have it.
    Lacks,
    /// To `Put`: the blob is here and synced.
    Kept,
    /// To `Put`: send the bytes from this offset on.
    Send { from: u64 },
    /// To `Put`: try again later.
    Busy,
}

fn bad(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

async fn send_message<T: Serialize>(link: &mut Link, message: &T) -> io::Result<()> {
    let frame = postcard::to_stdvec(message).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    timeout(FRAME_WAIT, link.send(Bytes::from(frame))).await?
}

async fn recv_frame(link: &mut Link) -> io::Result<Bytes> {
    timeout(FRAME_WAIT, link.recv()).await??.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn recv_response(link: &mut Link, wait: Duration) -> io::Result<BlobResponse> {
    let frame = timeout(wait, link.recv()).await??.ok_or(io::ErrorKind::UnexpectedEof)?;
    postcard::from_bytes(&frame).map_err(|_| bad("invalid response"))
}

/// Serves a link that another node opened.
pub async fn serve(hub: Hub, mut link: Link) {
    let Ok(folder) = hub.blobs().cloned() else { return };
    let served = async {
        match postcard::from_bytes(&recv_frame(&mut link).await?).map_err(|_| bad("invalid request"))? {
            BlobRequest::Get { digest } => serve_get(&folder, &mut link, digest).await,
            BlobRequest::Put { digest, bytes } => serve_put(&folder, &mut link, digest, bytes).await,
        }
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "a blob transfer with another node failed");
    }
}

async fn serve_get(folder: &Arc<Folder>, link: &mut Link, digest: Digest) -> io::Result<()> {
    let Some(bytes) = folder.bytes(&digest)? else { return send_message(link, &BlobResponse::Lacks).await };
    send_message(link, &BlobResponse::Has { bytes }).await?;
    send(folder, link, digest, 0, bytes).await?;
    // The other node closes the link once it has everything.
    timeout(FRAME_WAIT, link.recv()).await?.map(drop)
}

async fn send(folder: &Arc<Folder>, link: &mut Link, digest: Digest, from: u64, bytes: u64) -> io::Result<()> {
    let mut at = from;
    while at < bytes {
        let count = (bytes - at).min(FRAME_BYTES as u64) as usize;
        let (frame, _) = transfer::read(folder, digest, at, count, None).await?;
        timeout(FRAME_WAIT, link.send(frame)).await??;
        at += count as u64;
    }
    Ok(())
}

/// Waits while another transfer of this blob is in progress.
pub(super) async fn wait_for_transfer(folder: &Arc<Folder>, digest: &Digest) {
    let over = async {
        while folder.is_busy(OWNER, digest) {
            tokio::time::sleep(BUSY_LOOK).await;
        }
    };
    // After the time limit, the caller finds that the blob is still busy.
    let _ = timeout(BUSY_WAIT, over).await;
}

async fn serve_put(folder: &Arc<Folder>, link: &mut Link, digest: Digest, bytes: u64) -> io::Result<()> {
    wait_for_transfer(folder, &digest).await;
    if folder.bytes(&digest)?.is_some() {
        return send_message(link, &BlobResponse::Kept).await;
    }
    let from = folder.uploaded(OWNER, &digest);
    send_message(link, &BlobResponse::Send { from }).await?;
    match receive(folder, link, digest, from, bytes).await {
        Ok(()) => send_message(link, &BlobResponse::Kept).await,
        Err(UploadError::Io(error)) => Err(error),
        Err(_) => send_message(link, &BlobResponse::Busy).await,
    }
}

/// Receives the rest of a blob.
async fn receive(
    folder: &Arc<Folder>,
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
    transfer::receive(folder, OWNER, digest, from, frames).await.map(drop)
}

async fn push(hub: Hub, to: NodeId, digest: Digest, bytes: u64) -> io::Result<()> {
    let folder = hub.blobs().map_err(io::Error::other)?.clone();
    let mut link = timeout(FRAME_WAIT, hub.transport().open(to, LinkKind::Blob)).await??;
    send_message(&mut link, &BlobRequest::Put { digest, bytes }).await?;
    // The response may be delayed by another transfer of the same blob.
    let first = recv_response(&mut link, BUSY_WAIT + FRAME_WAIT).await?;
    match first {
        BlobResponse::Kept => return Ok(()),
        BlobResponse::Send { from } if from <= bytes => send(&folder, &mut link, digest, from, bytes).await?,
        _ => return Err(bad("the node cannot take the blob now")),
    }
    match recv_response(&mut link, FRAME_WAIT).await? {
        BlobResponse::Kept => Ok(()),
        _ => Err(bad("the node did not store the blob")),
    }
}

/// Copies a local blob to the other voters until a majority has it. The remaining copies continue in the background.
pub(super) async fn replicate(hub: &Hub, digest: Digest, bytes: u64) -> Result<(), BlobError> {
    let node = hub.node();
    let voters: Vec<NodeId> = hub.log().status().members.into_iter().filter(|m| m.voter).map(|m| m.node).collect();
    let needed = voters.len() / 2 + 1;
    let mut have = usize::from(voters.contains(&node));
    let mut pushes: FuturesUnordered<_> = voters
        .into_iter()
        .filter(|voter| *voter != node)
        .map(|voter| tokio::spawn(push(hub.clone(), voter, digest, bytes)))
        .collect();
    while have < needed {
        match pushes.next().await {
            Some(Ok(Ok(()))) => have += 1,
            Some(Ok(Err(error))) => tracing::debug!(%digest, %error, "a blob was not copied to another node"),
            Some(Err(_)) => {}
            None => return Err(BlobError::NoMajority),
        }
    }
    Ok(())
}

/// Fetches a blob from the first node that has it.
pub(super) async fn fetch(hub: &Hub, digest: Digest) -> Result<u64, BlobError> {
    let folder = hub.blobs()?.clone();
    let others: Vec<NodeId> =
        hub.read(|w| w.cluster.members().map(|(id, _)| id).filter(|id| *id != hub.node()).collect());
    let mut silent = 0;
    for other in others {
        wait_for_transfer(&folder, &digest).await;
        if let Some(bytes) = folder.bytes(&digest)? {
            return Ok(bytes);
        }
        match fetch_from(hub, &folder, other, digest).await {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => {}
            Err(error) => {
                silent += 1;
                tracing::debug!(%digest, from = %other, %error, "a blob was not fetched");
            }
        }
    }
    // Another transfer may have brought it.
    wait_for_transfer(&folder, &digest).await;
    folder.bytes(&digest)?.ok_or(BlobError::Missing { digest, silent })
}

async fn fetch_from(hub: &Hub, folder: &Arc<Folder>, from: NodeId, digest: Digest) -> io::Result<Option<u64>> {
    let mut link = timeout(FRAME_WAIT, hub.transport().open(from, LinkKind::Blob)).await??;
    send_message(&mut link, &BlobRequest::Get { digest }).await?;
    let BlobResponse::Has { bytes } = recv_response(&mut link, FRAME_WAIT).await? else { return Ok(None) };
    match receive(folder, &mut link, digest, 0, bytes).await {
        Ok(()) => Ok(Some(bytes)),
        Err(UploadError::Io(error)) => Err(error),
        Err(other) => Err(io::Error::other(other)),
    }
}
