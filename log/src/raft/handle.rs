//! The [`Log`] implementation for [`RaftLog`].

use super::proposals::propose;
use super::{Core, Metrics, RaftLog, members, within};
use crate::backup::{self, BackupSegments, BackupWriter, Capture};
use crate::disk_timer::DiskTimer;
use crate::handover::Handover;
use crate::log::{
    AppendRejection, Appended, Fault, Log, MembershipError, NotReady, ReadBatch, ReadError, ReadFrame, SealedSegment,
    SnapshotBytes,
};
use crate::machine::FrozenState;
use crate::role::{Role, Status};
use crate::rpc::server::read_index;
use crate::rpc::wire::{RaftRequest, RaftResponse};
use crate::snapshot;
use forge_event::codec::{FRAME_HEADER_BYTES, unframe};
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{Digest, EventIndex, Head, NodeId, Term, Version};
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const MEMBERSHIP_DEADLINE: Duration = Duration::from_secs(30);
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(1);
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(120);
const PURGE_DEADLINE: Duration = Duration::from_secs(30);
/// Delay between attempts to get the leader's commit index for a linearizable read.
const BARRIER_PAUSE: Duration = Duration::from_millis(10);
/// Maximum size of a frame, including its header.
const FRAME_BYTES_MAX: usize = BATCH_BYTES_MAX + FRAME_HEADER_BYTES;

impl Log for RaftLog {
    fn append(&self, term: Term, frame: Vec<u8>) -> BoxFuture<'static, Appended> {
        let rejected = |rejection| ready(Appended::Rejected(rejection)).boxed();
        if frame.len() > FRAME_BYTES_MAX {
            return rejected(AppendRejection::TooLong);
        }
        // A malformed frame in the log would halt every node.
        let is_one_batch =
            matches!(unframe(&frame, BATCH_BYTES_MAX), Ok((format, _, [])) if format == self.core.machine.format());
        assert!(is_one_batch, "append requires exactly one encoded batch of this node's cluster format");
        if self.core.space.is_degraded() {
            return rejected(AppendRejection::StorageDegraded);
        }
        if *self.core.stopped.borrow() || self.core.is_closing.load(Ordering::SeqCst) {
            return rejected(AppendRejection::Stopped);
        }
        propose(&self.core.raft, term, frame.into()).boxed()
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.core.role.subscribe()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.core.progress.index.subscribe()
    }

    fn wait_applied(&self, index: u64) -> BoxFuture<'static, bool> {
        let log = self.core.clone();
        Box::pin(async move { log.reach(index).await.is_ok() })
    }

    fn read_barrier(&self, deadline: Duration) -> BoxFuture<'static, Result<(), NotReady>> {
        let log = self.core.clone();
        Box::pin(async move {
            let mut timeout_error = NotReady::Deadline;
            let passed = tokio::time::timeout(deadline, log.barrier(&mut timeout_error)).await;
            passed.unwrap_or(Err(timeout_error))
        })
    }

    fn bootstrap(&self, address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        change(members::bootstrap(self.core.raft.clone(), self.core.node, address))
    }

    fn add_learner(&self, node: NodeId, address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        change(members::add_learner(self.core.raft.clone(), node, address))
    }

    fn set_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'static, Result<(), MembershipError>> {
        change(members::set_voters(self.core.raft.clone(), voters))
    }

    fn remove(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        change(members::remove(self.core.raft.clone(), node))
    }

    fn transfer(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        change(members::transfer(self.core.raft.clone(), node))
    }

    fn status(&self) -> Status {
        self.core.status()
    }

    fn snapshot(&self) -> BoxFuture<'static, Result<u64, NotReady>> {
        let log = self.core.clone();
        Box::pin(within(SNAPSHOT_DEADLINE, NotReady::Deadline, async move { log.snapshot_and_mark().await }))
    }

    fn handover(&self) -> BoxFuture<'static, Result<(), NotReady>> {
        let log = self.core.clone();
        Box::pin(async move { log.wait_for_handover().await })
    }

    fn superseded_by(&self) -> Option<Version> {
        *self.core.progress.superseded_by.borrow()
    }

    fn handovers(&self) -> Vec<Handover> {
        self.core.archive.handovers()
    }

    fn peer_version(&self, node: NodeId) -> Option<Version> {
        self.core.network.transport.version_of(node)
    }

    fn snapshot_between(&self, after: EventIndex, upto: EventIndex) -> io::Result<Option<SnapshotBytes>> {
        let archive = &self.core.archive;
        let base = archive.base().filter(|(_, last)| after < *last && *last <= upto).map(|(file, _)| file);
        let handover =
            archive.handovers().into_iter().rfind(|handover| after < handover.last() && handover.last() <= upto);
        // Prefer the newest regular snapshot in the range, then that of the last upgrade, and then the one that
        // replaces the pruned events (the base).
        let fallback = handover.map(|handover| handover.file(&archive.files)).or(base);
        // Ignore snapshots from before the pruned point or the last upgrade, because no replay could start there.
        let after = handover.map_or(after, |handover| handover.last()).max(archive.pruned());
        let newer = if after < upto { snapshot::between(&archive.files, after, upto)? } else { None };
        let Some(file) = newer.or(fallback) else { return Ok(None) };
        let bytes: Box<dyn Read + Send> = Box::new(file.bytes());
        Ok(Some(bytes.take(archive.files.length(&file.name)?)))
    }

    fn prune(&self, head: Head, state: FrozenState) -> BoxFuture<'static, io::Result<()>> {
        let log = self.core.clone();
        Box::pin(async move {
            let last = log.archive.segment_ending_at(head)?;
            if log.status().snapshot < Some(last.raft_index) {
                // Take a snapshot that covers the pruned range first. Until there is one, a restart needs the earlier
                // snapshots and Raft entries, so they cannot be removed.
                within(SNAPSHOT_DEADLINE, NotReady::Deadline, log.take_snapshot()).await.map_err(io::Error::other)?;
            }
            let archive = log.archive.clone();
            let version = Version::with_format(log.machine.format());
            log.executor.offload("forge-prune", move || archive.prune(last, version, state)).await
        })
    }

    fn pruned(&self) -> EventIndex {
        self.core.archive.pruned()
    }

    fn backup(&self, out: &mut dyn BackupWriter, capture: Capture<'_>) -> io::Result<BackupSegments> {
        let Core { store, archive, machine, progress, backups, .. } = &*self.core;
        // The log is not purged while this clone exists.
        let _running = backups.clone();
        backup::write((store, archive), (&**machine, progress), out, capture)
    }

    fn segment_file(&self, digest: &Digest) -> Option<(String, u64)> {
        self.core.archive.file_with(digest).map(|file| (file.name, file.sealed.bytes))
    }

    fn purge(&self, archived: EventIndex) -> BoxFuture<'static, Result<(), NotReady>> {
        let log = self.core.clone();
        Box::pin(within(PURGE_DEADLINE, NotReady::Deadline, async move { log.purge(archived).await }))
    }

    fn scrub(&self, after: EventIndex) -> Option<(EventIndex, u64)> {
        self.core.archive.scrub(after)
    }

    fn segments(&self, after: EventIndex) -> Vec<SealedSegment> {
        self.core.archive.segments(after)
    }

    fn segment_count(&self) -> watch::Receiver<u64> {
        self.core.archive.count()
    }

    fn write_timer(&self) -> Arc<DiskTimer> {
        self.core.store.write_timer()
    }

    fn set_withdrawn(&self, is_withdrawn: bool) {
        self.core.network.silence.set_withdrawn(is_withdrawn);
    }

    fn make_room(&self) {
        self.core.space.make_room();
    }

    fn storage_degraded(&self) -> watch::Receiver<bool> {
        self.core.space.degraded()
    }

    fn read(&self, from: EventIndex) -> BoxStream<'static, Result<ReadBatch, ReadError>> {
        let format = self.core.machine.format();
        let batches = self.read_frames(from).map(move |read| crate::archive::Archive::decode(read?, format));
        // The stream ends after its first error.
        let until_error = batches.scan(false, |has_failed, read| {
            let is_over = std::mem::replace(has_failed, read.is_err());
            ready(if is_over { None } else { Some(read) })
        });
        until_error.boxed()
    }

    fn read_frames(&self, from: EventIndex) -> BoxStream<'static, Result<ReadFrame, ReadError>> {
        self.core.archive.clone().read(from, self.core.progress.readable(&*self.core.machine))
    }

    fn fatal(&self) -> BoxFuture<'static, Fault> {
        let mut fault = self.core.fault.subscribe();
        Box::pin(async move {
            match fault.wait_for(Option::is_some).await.ok().and_then(|fault| fault.clone()) {
                Some(fault) => fault,
                // The log shut down without a fault, so this future never resolves.
                None => std::future::pending().await,
            }
        })
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.core.clone().stop())
    }

    fn shutdown_with_snapshot(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.core.clone().stop_with_snapshot())
    }
}

/// Applies the timeout to a membership change.
fn change(
    change: impl Future<Output = Result<(), MembershipError>> + Send + 'static,
) -> BoxFuture<'static, Result<(), MembershipError>> {
    within(MEMBERSHIP_DEADLINE, MembershipError::Deadline, change).boxed()
}

impl Core {
    /// Waits until this node has applied all that the leader has committed, retrying until the log stops. Keeps
    /// `timeout_error` set to what the caller should report if it gives up.
    pub(super) async fn barrier(&self, timeout_error: &mut NotReady) -> Result<(), NotReady> {
        loop {
            if *self.stopped.borrow() {
                return Err(NotReady::Stopped);
            }
            // The leader gets the index to wait for from its own Raft. Any other node learns who leads, and asks it.
            let response = read_index(&self.raft).await;
            let leader = match response {
                Ok(Ok(index)) => return self.reach(index).await,
                Ok(Err(leader)) => leader,
                Err(_) => None,
            };
            let leader = leader.filter(|leader| *leader != self.node.0);
            *timeout_error = if leader.is_some() { NotReady::Deadline } else { NotReady::NoLeader };
            if let Some(leader) = leader {
                let mut client = self.network.client(NodeId(leader));
                let mut role = self.role.subscribe();
                let response = tokio::select! { biased;
                    response = client.request(RaftRequest::ReadIndex, forge_network::round_trips(3)) => response.ok(),
                    _ = role.changed() => None,
                };
                if let Some(RaftResponse::ReadIndex(Ok(index))) = response {
                    return self.reach(index).await;
                }
            }
            sleep(BARRIER_PAUSE).await;
        }
    }

    /// Waits until Raft entry `index` has been applied, or the log stops.
    pub(super) async fn reach(&self, index: u64) -> Result<(), NotReady> {
        let mut applied = self.progress.index.subscribe();
        let mut stopped = self.stopped.subscribe();
        tokio::select! {
            biased;
            reached = applied.wait_for(|at| *at >= index) => reached.map(drop).map_err(|_| NotReady::Stopped),
            _ = stopped.wait_for(|stopped| *stopped) => Err(NotReady::Stopped),
        }
    }

    /// Waits until a snapshot covers all that has been applied, and returns its Raft index.
    pub(super) async fn take_snapshot(&self) -> Result<u64, NotReady> {
        let mut metrics = self.raft.metrics();
        let wanted = self.progress.readable(&*self.machine).log_id.map_or(0, |id| id.index);
        let covering_snapshot = |metrics: &Metrics| {
            let newest = metrics.borrow_watched().snapshot?.index;
            if newest >= wanted { Some(newest) } else { None }
        };
        loop {
            if let Some(index) = covering_snapshot(&metrics) {
                return Ok(index);
            }
            self.raft.trigger().snapshot().await.map_err(|_| NotReady::Stopped)?;
            // Trigger again if no snapshot appears in time. openraft ignores the trigger while it is building an
            // earlier snapshot, and discards a snapshot that covers no entries.
            let retry_at = tokio::time::Instant::now() + SNAPSHOT_RETRY_DELAY;
            while covering_snapshot(&metrics).is_none() {
                let Ok(changed) = tokio::time::timeout_at(retry_at, metrics.changed()).await else { break };
                changed.map_err(|_| NotReady::Stopped)?;
            }
        }
    }

    /// Purges entries that are archived and at least `purge_keep_entries` before the snapshot.
    async fn purge(&self, archived: EventIndex) -> Result<(), NotReady> {
        let mut metrics = self.raft.metrics();
        let snapshot = metrics.borrow_watched().snapshot.map_or(0, |id| id.index);
        let Some(purgeable) = snapshot.checked_sub(self.purge_keep_entries) else { return Ok(()) };
        let Some(archived) = self.archive.index_of(archived) else { return Ok(()) };
        let upto = purgeable.min(archived);
        // A running backup holds a clone of `backups`, and needs the entries to stay.
        let is_backing_up = Arc::strong_count(&self.backups) > 1;
        if self.store.purged() >= Some(upto) || is_backing_up {
            return Ok(());
        }
        self.raft.trigger().purge_log(upto).await.map_err(|_| NotReady::Stopped)?;
        while metrics.borrow_watched().purged.is_none_or(|id| id.index < upto) {
            metrics.changed().await.map_err(|_| NotReady::Stopped)?;
        }
        Ok(())
    }
}
