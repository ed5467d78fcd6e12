//! Makes sure that this node has a copy of every blob, and keeps the node's [`BlobHealth`] up to date.
//!
//! Each repair pass compares the files on disk with the blobs that the log records, and fetches the missing ones. A
//! pass starts as soon as the node has started, the voters have changed, or a read or a write has failed, and otherwise
//! every few seconds. A healthy node skips the comparison while the [`Revision`] stays the same, which means that
//! neither the records nor the files have changed.

use super::catalog::Revision;
use super::transfer::blocking;
use super::{BlobDir, BlobError, BlobStore, Owner, peers, visit_all};
use crate::handle::{BlobHealth, Hub, settled_voters};
use crate::retired::Condition;
use crate::telemetry::metrics::Metrics;
use forge_event::{Digest, NodeId};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info};

/// The shortest pause between two repair passes of a healthy node. `RETRY_PAUSE` is the shortest pause for a node that
/// is not healthy.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two repair passes lasts at least this many times as long as the last comparison of the disk with
/// the log took. This bounds the load on a node with many blobs.
const PAUSE_FACTOR: u32 = 20;
/// How often the repair task checks, while it pauses between passes, whether the next pass should start early.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of concurrent fetches.
const FETCHES_MAX: usize = 8;
/// Maximum number of missing blobs that one repair pass fetches. `LOST_MAX` is the maximum number of lost blobs, which
/// no node had when last asked, that one pass asks for again.
const MISSING_MAX: usize = 100_000;
const LOST_MAX: usize = 256;

/// Fetches missing blobs periodically, until the future is dropped.
pub(super) async fn run(store: &BlobStore, metrics: &Metrics, verified: watch::Receiver<BTreeSet<NodeId>>) {
    let hub = &store.hub;
    let Ok(dir) = store.dir() else { return };
    let mut repair = Repair { store, dir, lost_cursor: None, compared: None };
    loop {
        // Read the voters first, so that the barrier covers every blob that was recorded under an earlier set of
        // voters.
        let voters = settled_voters(&hub.log().status());
        if voters.is_none() || hub.barrier().await.is_err() {
            sleep(POLL_INTERVAL).await;
            continue;
        }

        // Before the pass starts, note the removed nodes for which this node has verified its own files. A verification
        // that ends during the pass may quarantine files that the pass has already counted as present.
        let verified_for = verified.borrow().clone();
        let health = BlobHealth { voters: voters.clone(), verified_for: verified_for.clone(), ..BlobHealth::default() };
        let outcome = repair.pass(health).await;
        let pause = outcome.inspect_err(|error| dir.report_failure(error)).unwrap_or(RETRY_PAUSE);
        let incidents = dir.take_incidents();
        metrics.blobs_damaged.inc_by(incidents.quarantined_count);
        report(hub, incidents.failure);

        // Pause, but start again early after a disk incident, a change of voters or a new verification.
        let until = Instant::now() + if incidents.quarantined_count > 0 { RETRY_PAUSE } else { pause };
        let is_current = || settled_voters(&hub.log().status()) == voters && *verified.borrow() == verified_for;
        while Instant::now() < until && !dir.has_incidents() && is_current() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Records the disk's latest failure, or its absence, in the node's health, and logs a change.
fn report(hub: &Hub, failure: Option<String>) {
    match (&failure, hub.blob_health().error) {
        (Some(error), None) => error!(error, "this node cannot store or read files; check its disk"),
        (None, Some(_)) => info!("this node can store and read files again"),
        _ => {}
    }
    hub.update_blob_health(|health| health.error = failure);
}

struct Repair<'a> {
    store: &'a BlobStore,
    dir: &'a Arc<BlobDir>,
    /// Where the next pass resumes in the list of lost blobs, which no node had when last asked. They are requested
    /// again, in case one has been uploaded to another node since.
    lost_cursor: Option<Digest>,
    /// The `Revision` just before the last comparison of the disk with the log. While it stays the same, a healthy node
    /// skips the comparison.
    compared: Option<Revision>,
}

impl Repair<'_> {
    /// Finds and fetches the blobs that this node lacks, updates its health, and returns the pause before the next
    /// pass. `found` is the health report to fill in, with `voters` and `verified_for` already set.
    async fn pass(&mut self, mut found: BlobHealth) -> io::Result<Duration> {
        let store = self.store;
        let hub = &self.store.hub;
        let started = Instant::now();
        let old_health = hub.blob_health();
        let shared_store = store.clone();
        let dir = self.dir.clone();
        let is_routine = old_health.is_synced()
            && old_health.voters == found.voters
            && old_health.verified_for == found.verified_for;
        // Until a first pass has completed, there may be local files that the object store lacks.
        if old_health.voters.is_none()
            && let Some(bucket) = store.bucket()
            && let Err(error) = super::bucket_maintenance::upload_local_blobs(hub, self.dir, &bucket).await
        {
            tracing::warn!(%error, "failed to check that the object store has this node's files");
            return Ok(PAUSE_MIN);
        }

        let revision = Revision::of(hub, self.dir);
        let is_unchanged = is_routine && self.compared == Some(revision);
        let old_total_count = old_health.total_count;
        let (found, missing) = blocking(move || {
            if !is_routine {
                dir.probe()?;
            }
            // A blob stops counting as lost once it has no record, or has a local copy again. An error proves neither.
            dir.retain_lost(|digest| {
                !matches!(Owner::Cluster.bytes_of(&shared_store.hub, digest), Ok(None))
                    && !matches!(dir.bytes(digest), Ok(Some(_)))
            });
            let missing = if is_unchanged || shared_store.bucket().is_some() {
                found.total_count = old_total_count;
                Vec::new()
            } else {
                compare(&shared_store, &dir, is_routine, &mut found)?
            };
            Ok((found, missing))
        })
        .await?;
        self.compared = Some(revision);
        let pause = started.elapsed() * PAUSE_FACTOR;

        let has_more = found.missing_count > missing.len() as u64;
        let blocked_count = old_health.blocked_count.min(found.missing_count);
        let lost_count = self.dir.lost_count() as u64;
        hub.update_blob_health(|health| {
            let store_error = health.store_error.take();
            *health = BlobHealth {
                blocked_count,
                lost_count,
                error: old_health.error,
                disk: health.disk,
                store_error,
                ..found
            }
        });

        let copied = self.fetch(missing).await;
        if copied > 0 {
            info!(blobs = copied, seconds = started.elapsed().as_secs(), "copied missing blobs from other nodes");
        }
        let asked_at = Instant::now();
        self.ask_for_lost().await;
        // Looking for a lost blob in the object store can mean downloading a whole corrupt copy. Lengthen the pause in
        // proportion to the time that this took, to bound the traffic.
        let pause = if store.bucket().is_some() { pause + asked_at.elapsed() * PAUSE_FACTOR } else { pause };
        hub.update_blob_health(|health| health.lost_count = self.dir.lost_count() as u64);

        if hub.blob_health().is_synced() {
            Ok(pause.max(PAUSE_MIN))
        } else if has_more && copied > 0 {
            Ok(Duration::ZERO)
        } else {
            Ok(pause.max(RETRY_PAUSE))
        }
    }

    /// Fetches the `missing` blobs, and returns how many were copied.
    async fn fetch(&self, missing: Vec<(Digest, u64)>) -> u64 {
        let fetches = missing.into_iter().map(|(digest, bytes)| async move { (bytes, self.store.fetch(digest).await) });
        let mut fetches = futures::stream::iter(fetches).buffer_unordered(FETCHES_MAX);
        let mut copied = 0;
        let mut blocked = 0;
        while let Some((bytes, fetched)) = fetches.next().await {
            if fetched.is_ok() {
                copied += 1;
            }
            self.store.hub.update_blob_health(|health| match fetched {
                // A blob that no node has counts as lost from now on, so it is no longer missing either.
                Ok(_) | Err(BlobError::Missing { unreachable: 0, .. }) => {
                    health.missing_count -= 1;
                    health.missing_bytes -= bytes;
                    health.blocked_count = blocked;
                }
                Err(error) => {
                    debug!(%error, "failed to fetch missing blob");
                    blocked += 1;
                    // The count may still be from the previous pass. Only progress, in the arm above, may lower it.
                    health.blocked_count = health.blocked_count.max(blocked);
                }
            });
        }
        copied
    }

    /// Tries to fetch the next [`LOST_MAX`] lost blobs again, and stops at a transient error.
    async fn ask_for_lost(&mut self) {
        for digest in self.dir.lost_blobs(self.lost_cursor.take(), LOST_MAX) {
            self.lost_cursor = Some(digest);
            if self.store.fetch(digest).await.is_err_and(|error| error.is_transient()) {
                return;
            }
        }
    }
}

/// Compares the disk with the recorded blobs. Stores the numbers of recorded and missing blobs in `health`, and returns
/// the digests and sizes of up to [`MISSING_MAX`] missing blobs.
fn compare(
    store: &BlobStore,
    dir: &BlobDir,
    is_routine: bool,
    health: &mut BlobHealth,
) -> io::Result<Vec<(Digest, u64)>> {
    let hub = &store.hub;
    let mut missing = Vec::new();
    visit_all(&hub.read(Clone::clone), hub.retired(), |digest, bytes| {
        health.total_count += 1;
        // A new blob is already on a majority of voters, so this node stays healthy while its own copy is still
        // arriving.
        let is_arriving = is_routine && (dir.is_busy(peers::OWNER, &digest) || store.relays.arrival(digest).is_some());
        if is_arriving {
            // The transfer may still fail, so the next pass has to look again.
            dir.note_change();
        }
        let stored = dir.bytes(&digest)?;
        if stored.is_some_and(|stored| stored != bytes) {
            dir.quarantine(&digest)?;
        }
        if stored != Some(bytes) && !is_arriving && !dir.is_lost(&digest) {
            health.missing_count += 1;
            health.missing_bytes += bytes;
            if missing.len() < MISSING_MAX {
                missing.push((digest, bytes));
            }
        }
        Ok(())
    })?;
    // If `jobs.redb` is damaged, the comparison has skipped some blobs. Clear `voters`, so that the node does not count
    // as having checked its files until the database has been repaired.
    if matches!(hub.retired().condition(), Condition::Damaged(_)) {
        health.voters = None;
    }
    Ok(missing)
}
