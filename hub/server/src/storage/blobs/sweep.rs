//! Frees the space of blobs that the log no longer references, on this node's disk and in the object store.
//!
//! There is one sweep for the disk and one for the object store. Both compare what is stored with the state instead of
//! following events, so it does not matter whether a node was down during a deletion or learnt of it from a snapshot. A
//! sweep that found nothing to delete is repeated only after something has changed, or after a scrub (the periodic
//! check of all stored data).

use super::catalog::Revision;
use super::{BlobDir, BlobStore, Bucket, SWEEP_GRACE};
use super::{Owner, visit_all};
use crate::blocking::spawn_blocking;
use crate::handle::Hub;
use forge_event::Digest;
use forge_projections::{Command, CommandError, NotAccepting};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

/// The shortest pause between two sweeps.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The pause between two sweeps lasts at least this many times as long as the last listing of the stored files took.
/// This bounds the load when there are many blobs.
const PAUSE_FACTOR: u32 = 10;

/// Sweeps the disk and any object store periodically, until the future is dropped.
pub(super) async fn run(store: &BlobStore) {
    let Ok(dir) = store.dir() else { return };
    futures::join!(sweep_disk(store, dir), sweep_bucket(store, dir));
}

/// Returns whether this node has a record of a blob. Errs on the side of `true` if the lookup fails.
fn is_known(hub: &Hub, digest: &Digest) -> bool {
    !matches!(Owner::Cluster.bytes_of(hub, digest), Ok(None))
}

/// Returns those of the blobs in `candidates` that certainly have no record, and so may be deleted. It scans all
/// records, because a lookup by digest would miss a record whose key is damaged.
fn confirm(hub: &Hub, mut candidates: BTreeSet<Digest>) -> io::Result<BTreeSet<Digest>> {
    if !candidates.is_empty() {
        visit_all(&hub.read(Clone::clone), hub.retired(), |digest, _| {
            candidates.remove(&digest);
            Ok(())
        })?;
    }
    Ok(if hub.retired().is_damaged() { BTreeSet::new() } else { candidates })
}

/// Waits until this node has applied every `blob.recorded` that the leader has received. Returns `false` if that fails.
///
/// A read barrier is not enough, because a stalled leader commits a record long after its sender has given up.
async fn catch_up(hub: &Hub) -> bool {
    // If the leader rejects the flush because its disk is full, it has rejected the earlier commands too, so none of
    // them can still be committed.
    let flushed = hub.command(Command::Flush).await;
    matches!(flushed, Ok(_) | Err(CommandError::NotAccepting(NotAccepting::StorageDegraded)))
        && hub.barrier().await.is_ok()
}

/// Deletes unrecorded files and abandoned uploads from this node's disk periodically.
async fn sweep_disk(store: &BlobStore, dir: &Arc<BlobDir>) {
    let hub = &store.hub;
    // The revision before the last sweep, or `None` if that sweep found something to delete.
    let mut swept = None;
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        store.delete_abandoned_uploads();
        let revision = Revision::of(hub, dir);
        let should_list = swept != Some(revision);
        match remove_files(hub, dir, should_list).await {
            Ok((listing_time, was_clean)) => {
                pause = PAUSE_MIN.max(listing_time * PAUSE_FACTOR);
                swept = if was_clean { Some(revision) } else { None };
            }
            Err(error) => warn!(%error, "failed to delete unreferenced blobs"),
        }
    }
}

/// Deletes abandoned uploads. If `should_list` is set, also lists the blob files and deletes those that have no record.
/// Returns how long the listing took, and `true` if it found no file without a record.
async fn remove_files(hub: &Hub, dir: &Arc<BlobDir>, should_list: bool) -> io::Result<(Duration, bool)> {
    let started = Instant::now();
    let shared_dir = dir.clone();
    let reader = hub.clone();
    let list = move || {
        let now = reader.clock().uncorrected();
        shared_dir.remove_old_uploads(reader.read(|world| world.cluster.timeline().confirmed(now)))?;
        if should_list { shared_dir.orphans(|digest| is_known(&reader, digest)) } else { Ok(BTreeSet::new()) }
    };
    let unrecorded = spawn_blocking(list).await.map_err(io::Error::other)??;
    let as_of = Instant::now();
    let was_clean = unrecorded.is_empty();
    // Catch up with the log before deleting, since a listed file may have a record that this node has not applied. With
    // nothing to delete, `remove_unpinned` still has to forget expired pins.
    if was_clean || catch_up(hub).await {
        let dir = dir.clone();
        let hub = hub.clone();
        let remove = move || dir.remove_unpinned(&Vec::from_iter(confirm(&hub, unrecorded)?), as_of);
        if let removed @ 1.. = spawn_blocking(remove).await.map_err(io::Error::other)?? {
            debug!(removed, "deleted unreferenced blobs from disk");
        }
    }
    Ok((as_of - started, was_clean))
}

/// On the leader, deletes unrecorded blobs from the object store: after a blob has been removed from the state, and
/// after an election or a scrub, to find uploads that were never recorded.
async fn sweep_bucket(store: &BlobStore, dir: &BlobDir) {
    let hub = &store.hub;
    // The number of removed blobs, the Raft term and the number of scrubs before the last sweep, or `None` if that
    // sweep found something to delete.
    let mut swept = None;
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        let Some(bucket) = store.bucket() else { return };
        let removal_count = hub.read(|world| world.tenants.blobs().removed_count());
        let counts = (removal_count, hub.term(), dir.scrub_count());
        if !hub.is_leader() || swept == Some(counts) || dir.is_sweep_paused() {
            continue;
        }
        match remove_objects(hub, &bucket).await {
            Ok((listing_time, was_clean)) => {
                pause = PAUSE_MIN.max(listing_time * PAUSE_FACTOR);
                swept = if was_clean { Some(counts) } else { None };
            }
            Err(error) => warn!(%error, "failed to delete unreferenced blobs from the object store"),
        }
    }
}

/// Deletes the objects that have no blob record from the object store. Returns how long the listing took, and `true` if
/// it found no such object.
async fn remove_objects(hub: &Hub, bucket: &Bucket) -> Result<(Duration, bool), super::StoreError> {
    let started = Instant::now();
    let mut unrecorded = bucket.list_unrecorded(|digest| is_known(hub, digest)).await?;
    let listing_time = started.elapsed();
    if unrecorded.is_empty() {
        return Ok((listing_time, true));
    }
    // A blob is uploaded before it is recorded, so give recent uploads time to get their record.
    sleep(SWEEP_GRACE).await;
    let reader = hub.clone();
    let listed = unrecorded.iter().map(|(digest, _)| *digest).collect();
    let confirmed = super::transfer::blocking(move || confirm(&reader, listed)).await?;
    unrecorded.retain(|(digest, _)| confirmed.contains(digest));
    let hub = hub.clone();
    let removed = bucket.remove_unrecorded(unrecorded, &move |digest| is_recorded(hub.clone(), digest)).await?;
    debug!(removed, "deleted unreferenced blobs from the object store");
    Ok((listing_time, false))
}

/// Returns whether the log references a blob. Errs on the side of `true` if that cannot be determined.
fn is_recorded(hub: Hub, digest: Digest) -> BoxFuture<'static, bool> {
    // An unknown blob may only be too new for this node, so look again after catching up.
    async move { is_known(&hub, &digest) || !catch_up(&hub).await || is_known(&hub, &digest) }.boxed()
}
