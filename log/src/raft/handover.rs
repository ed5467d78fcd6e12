//! Prepares a running log for an upgrade, by writing the snapshot from which a build with the next cluster format takes
//! over (see [`crate::handover`]).

use super::Core;
use crate::apply::{AppliedProgress, Applier};
use crate::handover::{self, Handover};
use crate::log::NotReady;
use crate::snapshot;
use crate::types::Types;
use forge_event::Version;
use openraft::Raft;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a node checks whether an upgrade has ended its cluster format. Polling keeps the check off the path of
/// every append.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a shutdown waits for its snapshot.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(60);

/// Completes an upgrade on this node, by taking a snapshot as soon as a batch has been applied to the converted state.
/// From then on, the previous build refuses the data directory, instead of opening on-disk data that this build has
/// changed.
pub(super) async fn conclude_import(raft: Raft<Types, Applier>, progress: AppliedProgress) {
    let mut applied = progress.applied.subscribe();
    let has_continued = applied.wait_for(|applied| !progress.is_imported(applied.head)).await.is_ok();
    if has_continued {
        // An error means that Raft has stopped. The next start then repeats the import.
        let _ = raft.trigger().snapshot().await;
    }
}

impl Core {
    /// Waits until this build's cluster format has ended and a snapshot is marked for the next build to import. See
    /// [`Log::handover`](crate::Log::handover).
    pub(super) async fn wait_for_handover(&self) -> Result<(), NotReady> {
        while !*self.stopped.borrow() {
            if self.progress.has_format_ended(&*self.machine) && self.snapshot_and_mark().await.is_ok() {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(NotReady::Stopped)
    }

    /// Takes a snapshot and returns its Raft index. If an upgrade has ended this build's cluster format, also marks the
    /// snapshot as the one from which the next format takes over.
    pub(super) async fn snapshot_and_mark(&self) -> Result<u64, NotReady> {
        let has_ended = self.progress.has_format_ended(&*self.machine);
        let point = Handover { head: self.machine.head(), version: Version::with_format(self.machine.format()) };
        let index = self.take_snapshot().await?;
        if has_ended {
            let files = self.archive.files.clone();
            // A pending snapshot came from a peer in the newer format. The next build installs that one, so this node's
            // own, older state is not marked.
            let mark = move || if handover::pending(&files)?.is_some() { Ok(()) } else { point.mark(&*files) };
            let marked = self.executor.offload("forge-handover", mark).await;
            marked.map_err(|error| NotReady::Storage { reason: error.to_string() })?;
        }
        Ok(index)
    }

    /// Stops the log, after writing a snapshot for an upgrade if that is possible; see
    /// [`Log::shutdown_with_snapshot`](crate::Log::shutdown_with_snapshot).
    pub(super) async fn stop_with_snapshot(self: Arc<Self>) {
        self.is_closing.store(true, Ordering::SeqCst);
        let is_running = self.fault.borrow().is_none() && !*self.stopped.borrow();
        if is_running && self.store.end() > 0 {
            let written = timeout(SHUTDOWN_DEADLINE, self.write_last_snapshot()).await;
            if let Err(error) = written.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                tracing::warn!(%error, "failed to write a snapshot at shutdown; run this release again before an upgrade");
            }
        }
        self.stop().await;
    }

    /// At shutdown, writes a snapshot from which a build with the next cluster format can take over. Does nothing
    /// unless an upgrade has ended the current format, or this node is the only member.
    async fn write_last_snapshot(&self) -> io::Result<()> {
        if self.space.is_degraded() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.progress.has_format_ended(&*self.machine) {
            return self.snapshot_and_mark().await.map(drop).map_err(io::Error::other);
        }
        // Ask Raft itself, because its metrics list no members just after it has started.
        let members = self.raft.with_raft_state(|state| {
            Vec::from_iter(state.membership_state.effective().membership().nodes().map(|(id, _)| *id))
        });
        let members = members.await.map_err(|error| io::Error::other(error.to_string()))?;
        if members != [self.node.0] {
            // The other members may append further batches, so no snapshot of this node is a handover point.
            return Ok(());
        }

        // The barrier waits until this node is elected. It also queues behind the last proposals, so they are in the
        // log once it returns.
        self.barrier(&mut NotReady::Deadline).await.map_err(io::Error::other)?;
        // Repeat until the snapshot covers the last entry, since entries may be appended while it is written.
        loop {
            self.reach(self.store.end() - 1).await.map_err(io::Error::other)?;
            let snapshot_index = self.take_snapshot().await.map_err(io::Error::other)?;
            if snapshot_index + 1 == self.store.end() {
                break;
            }
        }

        self.raft.shutdown().await.map_err(|error| io::Error::other(error.to_string()))?;
        let files = self.archive.files.clone();
        let end = self.store.end();
        self.executor.offload("forge-handover", move || snapshot::mark_if_complete(&files, end)).await
    }
}
