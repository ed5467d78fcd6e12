//! The blob scrubber: fetches missing blobs and repairs corrupt ones.

use super::verify_files::verify_files;
use super::{BlobDir, BlobError, BlobStore, bucket_upkeep, sweep};
use crate::blocking::spawn_blocking;
use crate::handle::Hub;
use crate::storage::kv::Kv;
use crate::telemetry::metrics::Metrics;
use forge_event::Digest;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Number of passes between full verifications, which makes them roughly hourly.
const ROUNDS_PER_FULL_SCRUB: u64 = 360;
/// Number of recorded blobs examined per read of the state.
const PAGE_SIZE: usize = 1000;

/// Statistics for one pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Round {
    pub fetched: u64,
    pub damaged: u64,
}

/// Scrubs and sweeps the blobs periodically until `stop` is cancelled.
pub async fn run(store: BlobStore, kv: Option<Arc<Kv>>, metrics: Arc<Metrics>, stop: CancellationToken) {
    // Side by side, because a verification can take hours.
    futures::join!(scrub(store.clone(), kv, metrics, stop.clone()), stop.run_until_cancelled(sweep::run(&store)));
}

async fn scrub(store: BlobStore, kv: Option<Arc<Kv>>, metrics: Arc<Metrics>, stop: CancellationToken) {
    let Ok(dir) = store.dir().cloned() else { return };
    for number in 0u64.. {
        tokio::select! { biased;
            () = stop.cancelled() => return,
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
        }
        // The first pass verifies every file, because a disk fault may have caused the restart. An interrupted
        // verification resumes where it left off.
        let full = number % ROUNDS_PER_FULL_SCRUB == 0;
        let pass = async {
            let damaged = if full { remove_damaged(&store.hub, &dir, kv.clone(), &metrics, &stop).await? } else { 0 };
            round(&store, &dir, full).await.map(|done| Round { damaged, ..done })
        };
        match pass.await {
            Ok(done) if done != Round::default() => {
                info!(fetched = done.fetched, damaged = done.damaged, "blob scrub finished");
            }
            Ok(_) => {}
            Err(error) => warn!(%error, "blob scrub failed"),
        }
    }
}

/// Restores missing blobs. The object store is only scanned if `full` is set.
async fn round(store: &BlobStore, dir: &Arc<BlobDir>, full: bool) -> Result<Round, BlobError> {
    let hub = &store.hub;
    let mut done = Round::default();
    match store.bucket() {
        Some(bucket) => bucket_upkeep::round(hub, dir, &bucket, full).await?,
        None => done.fetched = fetch_missing(store, dir).await?,
    }
    Ok(done)
}

/// Fetches recorded blobs that are missing locally and returns how many were fetched.
async fn fetch_missing(store: &BlobStore, dir: &Arc<BlobDir>) -> io::Result<u64> {
    let mut fetched = 0;
    let mut last = None;
    loop {
        let page: Vec<Digest> = store.hub.read(|w| {
            let blobs = w.tenants.blobs().from(last.unwrap_or_default()).map(|(digest, _)| digest);
            blobs.filter(|digest| Some(*digest) != last).take(PAGE_SIZE).collect()
        });
        if page.is_empty() {
            return Ok(fetched);
        }
        last = page.last().copied();
        let dir = dir.clone();
        let missing = move || -> io::Result<Vec<Digest>> {
            let mut missing = Vec::new();
            for digest in page {
                if dir.bytes(&digest)?.is_none() {
                    missing.push(digest);
                }
            }
            Ok(missing)
        };
        for digest in spawn_blocking(missing).await.map_err(io::Error::other)?? {
            match store.fetch(digest).await {
                Ok(_) => fetched += 1,
                Err(error) => debug!(%digest, %error, "failed to fetch missing blob"),
            }
        }
    }
}

/// Starts or resumes a full verification and returns the number of corrupt files found.
async fn remove_damaged(
    hub: &Hub,
    dir: &Arc<BlobDir>,
    kv: Option<Arc<Kv>>,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> io::Result<u64> {
    let (dir, clock, stop) = (dir.clone(), hub.clock().clone(), stop.clone());
    let work = move || {
        let stats = verify_files(&dir, kv.as_deref(), &clock, || stop.is_cancelled())?;
        let indexed = kv.and_then(|kv| kv.blob_count().ok()).unwrap_or(0);
        Ok::<_, io::Error>((stats, indexed))
    };
    let (stats, indexed) = spawn_blocking(work).await.map_err(io::Error::other)??;
    metrics.blobs_verified.inc_by(stats.verified);
    metrics.blobs_damaged.inc_by(stats.damaged);
    metrics.kv_blobs.set(i64::try_from(indexed).unwrap_or(i64::MAX));
    Ok(stats.damaged)
}
