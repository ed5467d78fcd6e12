//! Snapshot transfers. Both sides hold a few chunks at a time, and do their file I/O off the Raft thread.

use super::client::within;
use super::wire::{SnapshotOffer, SnapshotPart, decode_message, invalid_data, recv_message, send_message};
use crate::encoding::{EncodedVote, to_bytes};
use crate::files::Files;
use crate::options::Executor;
use crate::snapshot::SNAPSHOT_BYTES_MAX;
use crate::store::Space;
use crate::types::Vote;
use bytes::Bytes;
use forge_network::{FrameReceiver, Link};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for each message that the receiver waits for.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(30);
/// How many bytes of a snapshot the receiver buffers before it writes them to disk.
const WRITE_BYTES: usize = 4 << 20;
/// For every this many bytes of a snapshot, the sender waits one more `deadline` for the receiver to install it.
const INSTALL_BYTES_PER_DEADLINE: u64 = 64 << 20;

/// Sends a snapshot and returns the receiver's vote. `deadline` applies to each step, so any size can be sent.
///
/// # Errors
/// If the snapshot cannot be read, the connection fails or times out, or the receiver reports a failure.
pub async fn send(
    mut link: Link,
    vote: Vote,
    mut chunks: BoxStream<'static, io::Result<Bytes>>,
    deadline: Duration,
) -> io::Result<Vote> {
    let (sender, receiver) = link.halves();
    within(deadline, send_message(sender, &to_bytes(&SnapshotOffer { vote: EncodedVote::from(&vote) }))).await?;
    let mut bytes = 0;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.inspect_err(|error| tracing::warn!(%error, "failed to read the snapshot for a peer"))?;
        bytes += chunk.len() as u64;
        within(deadline, send_message(sender, &to_bytes(&SnapshotPart::Chunk(&chunk)))).await?;
    }
    within(deadline, send_message(sender, &to_bytes(&SnapshotPart::End))).await?;

    let install_steps = u32::try_from(1 + bytes / INSTALL_BYTES_PER_DEADLINE).unwrap_or(u32::MAX);
    let install_deadline = deadline.saturating_mul(install_steps);
    let message = within(install_deadline, recv_message(receiver)).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let response: Result<EncodedVote, String> = decode_message(&message, "a snapshot response")?;
    response.map(Vote::from).map_err(io::Error::other)
}

/// Stores an incoming snapshot as `name`, without verifying it, and returns the sender's vote.
///
/// # Errors
/// If the connection fails, a message is malformed, the snapshot exceeds 1 TiB, or the disk is full or fails.
pub async fn receive(
    receiver: &mut dyn FrameReceiver,
    files: &Arc<dyn Files>,
    name: &str,
    executor: &Executor,
    space: &Space,
) -> io::Result<Vote> {
    const THREAD: &str = "forge-snapshot-receive";
    let offer: SnapshotOffer = decode_message(&next_message(receiver).await?, "a snapshot offer")?;
    let files = files.clone();
    let name = name.to_owned();
    let mut file = executor.offload(THREAD, move || files.create(&name)).await?;
    let mut buffer = Vec::new();
    let mut received = 0;
    loop {
        let message = next_message(receiver).await?;
        let SnapshotPart::Chunk(chunk) = decode_message(&message, "a snapshot chunk")? else { break };
        received += chunk.len() as u64;
        if received > SNAPSHOT_BYTES_MAX {
            return Err(invalid_data("snapshot exceeds 1 TiB"));
        }
        buffer.extend_from_slice(chunk);
        if buffer.len() >= WRITE_BYTES {
            if space.is_degraded() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let full = std::mem::take(&mut buffer);
            file = executor.offload(THREAD, move || file.write(&full).map(|()| file)).await?;
        }
    }
    executor.offload(THREAD, move || file.write(&buffer).and_then(|()| file.finish())).await?;
    Ok(offer.vote.into())
}

async fn next_message(receiver: &mut dyn FrameReceiver) -> io::Result<Bytes> {
    within(MESSAGE_DEADLINE, recv_message(receiver)).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
