//! Replaces a damaged `jobs.redb`, the database of finished jobs, with a copy from a peer. If no peer can send one,
//! rebuilds the database by replaying the log.

use crate::blocking::{block_on, spawn_blocking};
use crate::handle::Hub;
use crate::retired::{Condition, FILE, RetiredJobs};
use bytes::Bytes;
use forge_event::NodeId;
use forge_log::Log;
use forge_network::{Link, LinkKind, Transport};
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info, warn};

/// The first frame that a node sends on a blob link to ask a peer for a dump of its `jobs.redb`. It cannot be mistaken
/// for a request for a blob.
pub(super) const DUMP_REQUEST: &[u8] = b"jobs";
const FRAME_BYTES: usize = 256 << 10;
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a repair has failed.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a backup waits for a repair, before it goes on without the damaged records.
const BACKUP_WAIT: Duration = Duration::from_secs(300);

/// Repairs the damage that readers find in `jobs.redb`, until the future is dropped.
pub async fn run(hub: Hub, transport: Arc<dyn Transport>) {
    let retired = hub.retired();
    loop {
        if matches!(retired.condition(), Condition::Unrepaired(_)) {
            sleep(RETRY_DELAY).await;
            let checked = retired.clone();
            match spawn_blocking(move || checked.export_intact(&mut io::sink())).await {
                // The damage is gone, because the damaged records have been deleted with their jobs.
                Ok(Ok(())) => retired.set_condition(Condition::Intact),
                // The damage remains. Marking it as `Damaged` triggers another repair below.
                Ok(Err(error)) => retired.set_condition(Condition::Damaged(error.to_string())),
                Err(_) => {}
            }
        }
        if let Condition::Damaged(damage) = retired.condition() {
            warn!(damage, "repairing {FILE}, the database of finished jobs, which is damaged");
            if !copy_from_peer(retired, &**hub.log(), &*transport).await
                && let Err(error) = replay(&hub).await
            {
                error!(damage, %error, "failed to repair {FILE}; delete the damaged jobs, or restore a backup");
                retired.set_condition(Condition::Unrepaired(damage));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks every record in `jobs.redb`, and waits for the repair if one is damaged. Returns a description of the damage
/// that remains, or `None` if there is none. Blocks.
pub(super) fn check_before_backup(retired: &RetiredJobs) -> Option<String> {
    // Only damage matters here. Any other error will recur in the backup itself, which reports it.
    if retired.export_intact(&mut io::sink()).is_ok() {
        return None;
    }
    let deadline = Instant::now() + BACKUP_WAIT;
    loop {
        match retired.condition() {
            Condition::Intact => return None,
            Condition::Unrepaired(damage) => return Some(damage),
            // Give up waiting for the repair. The next iteration returns the damage.
            Condition::Damaged(damage) if Instant::now() >= deadline => {
                retired.set_condition(Condition::Unrepaired(damage))
            }
            Condition::Damaged(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Rebuilds the database from the log in a new file, and swaps that in.
async fn replay(hub: &Hub) -> io::Result<()> {
    // Catch up with the log first. The replay goes only as far as the state, which after a restart may still be behind
    // the database that is being replaced.
    let _ = hub.barrier().await;
    let retired = hub.retired().clone();
    let new = hub.retired().create_replacement()?;
    hub.committed().rebuild(&new, &**hub.log()).await?;
    spawn_blocking(move || retired.replace(&new)).await?
}

/// Replaces this node's `jobs.redb` with a copy from the first peer that has an intact one. Returns `false` if no peer
/// could send a copy.
pub async fn copy_from_peer(retired: &RetiredJobs, log: &dyn Log, transport: &dyn Transport) -> bool {
    let status = log.status();
    let peers: Vec<NodeId> =
        status.members.iter().map(|member| member.node).filter(|node| *node != status.node).collect();
    for peer in peers {
        match copy_from(retired.clone(), peer, transport).await {
            Ok(()) => {
                info!(from = %peer, "repaired {FILE}");
                return true;
            }
            Err(error) => debug!(from = %peer, %error, "failed to copy {FILE}"),
        }
    }
    false
}

/// Imports a peer's dump into a new database, and swaps that in.
async fn copy_from(retired: RetiredJobs, peer: NodeId, transport: &dyn Transport) -> io::Result<()> {
    let mut link = BlockingLink::new(timeout(OPEN_TIMEOUT, transport.open(peer, LinkKind::Blob)).await??);
    spawn_blocking(move || {
        let new = retired.create_replacement()?;
        link.write_all(DUMP_REQUEST)?;
        new.import(&mut link)?;
        retired.replace(&new)
    })
    .await?
}

/// Answers a peer's [`DUMP_REQUEST`] by sending it a dump of this node's `jobs.redb`.
pub(super) async fn send_dump(hub: &Hub, link: Link) -> io::Result<()> {
    // A failed barrier is ignored: this node is usually up to date even without a leader, and the peer checks the dump.
    let _ = hub.barrier().await;
    let retired = hub.retired().clone();
    let mut out = BufWriter::with_capacity(FRAME_BYTES, BlockingLink::new(link));
    spawn_blocking(move || {
        retired.export_intact(&mut out)?;
        // Wait for the peer to close the link, which it does once it has received everything.
        io::copy(&mut out.into_inner()?, &mut io::sink()).map(drop)
    })
    .await?
}

/// A link as a stream of bytes, for a blocking thread.
struct BlockingLink {
    link: Link,
    runtime: Handle,
    unread: Bytes,
}

impl BlockingLink {
    fn new(link: Link) -> BlockingLink {
        BlockingLink { link, runtime: Handle::current(), unread: Bytes::new() }
    }
}

impl Read for BlockingLink {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.unread = block_on(&self.runtime, timeout(FRAME_TIMEOUT, self.link.recv()))??.unwrap_or_default();
        }
        self.unread.split_to(buffer.len().min(self.unread.len())).as_ref().read(buffer)
    }
}

impl Write for BlockingLink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let frame = &bytes[..bytes.len().min(FRAME_BYTES)];
        block_on(&self.runtime, timeout(FRAME_TIMEOUT, self.link.send(Bytes::copy_from_slice(frame))))??;
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
