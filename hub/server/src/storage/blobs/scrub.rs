//! The blob scrubber: finds corrupt files that nobody has read.

use super::verify_files::verify_files;
use super::{BlobDir, BlobStore, bucket_maintenance, sweep};
use crate::blocking::spawn_blocking;
use crate::handle::Hub;
use crate::storage::kv::Kv;
use crate::telemetry::metrics::Metrics;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Number of passes between full verifications, which makes them roughly hourly.
const ROUNDS_PER_FULL_SCRUB: u64 = 360;

/// Scrubs, repairs and sweeps the blobs periodically until `stop` is cancelled.
pub async fn run(store: BlobStore, kv: Option<Arc<Kv>>, metrics: Arc<Metrics>, stop: CancellationToken) {
    let verified_for = watch::Sender::new(BTreeSet::new());
    // These tasks run concurrently, because a full verification can take hours.
    futures::join!(
        scrub(store.clone(), kv, metrics.clone(), stop.clone()),
        stop.run_until_cancelled(super::repair::run(&store, &metrics, verified_for.subscribe())),
        stop.run_until_cancelled(super::node_removal::run(&store, &verified_for)),
        stop.run_until_cancelled(super::monitor::run(&store)),
        stop.run_until_cancelled(sweep::run(&store))
    );
}

/// Verifies all files about once an hour, and maintains the object store's cache in every round.
async fn scrub(store: BlobStore, kv: Option<Arc<Kv>>, metrics: Arc<Metrics>, stop: CancellationToken) {
    let Ok(dir) = store.dir().cloned() else { return };
    for number in 0u64.. {
        // The first pass verifies every file, because a disk fault may have caused the restart. It starts at once, before
        // there are new files, which are hashed on arrival. An interrupted verification resumes where it left off.
        let is_full = number % ROUNDS_PER_FULL_SCRUB == 0;
        if is_full && let Err(error) = remove_damaged(&store.hub, &dir, kv.clone(), &metrics, &stop).await {
            warn!(%error, "blob scrub failed");
        }
        tokio::select! { biased;
            () = stop.cancelled() => return,
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
        }
        if let Some(bucket) = store.bucket()
            && let Err(error) = bucket_maintenance::round(&store.hub, &dir, &bucket, is_full).await
        {
            warn!(%error, "maintenance of the object store's cache failed");
        }
    }
}

/// Starts or resumes a verification of all local files, which quarantines the corrupt ones, and updates the metrics.
async fn remove_damaged(
    hub: &Hub,
    dir: &Arc<BlobDir>,
    kv: Option<Arc<Kv>>,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> io::Result<()> {
    let dir = dir.clone();
    let clock = hub.clock().clone();
    let stop = stop.clone();
    let work = move || {
        let stats = verify_files(&dir, kv.as_deref(), &clock, || stop.is_cancelled())?;
        let indexed = kv.and_then(|kv| kv.blob_count().ok()).unwrap_or(0);
        Ok::<_, io::Error>((stats, indexed))
    };
    let (stats, indexed) = spawn_blocking(work).await.map_err(io::Error::other)??;
    metrics.blobs_verified.inc_by(stats.verified);

    metrics.kv_blobs.set(i64::try_from(indexed).unwrap_or(i64::MAX));
    Ok(())
}
