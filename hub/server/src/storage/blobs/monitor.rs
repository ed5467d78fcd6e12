//! Monitors this node's free disk space and the object store's availability, and reports both in the node's health.

use super::{BlobDir, BlobStore, Bucket};
use crate::handle::{DiskState, Hub};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of `INTERVAL`s between two probes of a working object store, while there are unfinished jobs and while
/// there are none. Probes are rare when idle, because stores charge for each request.
const PROBE_INTERVALS_BUSY: u32 = 5;
const PROBE_INTERVALS_IDLE: u32 = 30;

/// Monitors the disk and any object store, until the future is dropped.
pub(super) async fn run(store: &BlobStore) {
    let Ok(dir) = store.dir() else { return };
    match &store.bucket {
        Some(bucket) => drop(futures::join!(watch_disk(store, dir), watch_bucket(&store.hub, bucket))),
        None => watch_disk(store, dir).await,
    }
}

/// Keeps the disk's state in the node's health up to date, and logs each change.
async fn watch_disk(BlobStore { hub, bucket, .. }: &BlobStore, dir: &BlobDir) {
    loop {
        // With an object store, local files are a cache that evicts as needed, so they do not count as stored.
        let stored_bytes = if bucket.is_some() { 0 } else { hub.read(|world| world.tenants.blobs().total_bytes()) };
        let disk = dir.disk_state(stored_bytes);
        if disk != hub.blob_health().disk {
            match disk {
                DiskState::Ample => info!("the disk has enough free space again"),
                DiskState::Low => {
                    warn!("the disk is nearly full; to find out what uses the space, see `forge blob list --by-job`")
                }
                DiskState::Full => warn!(
                    "the disk has no room for files (blobs); to find out what uses the space, see `forge blob list \
                     --by-job`"
                ),
            }
            hub.update_blob_health(|health| health.disk = disk);
        }
        sleep(INTERVAL).await;
    }
}

/// Probes the object store regularly, and reports its availability in the node's health. While the store is failing, it
/// is probed in every `INTERVAL`.
async fn watch_bucket(hub: &Hub, bucket: &Bucket) {
    // Start with a full count, so that the first probe is not delayed.
    let mut intervals_waited = PROBE_INTERVALS_IDLE;
    loop {
        sleep(INTERVAL).await;
        intervals_waited += 1;
        let is_suspect = bucket.is_suspect.load(Ordering::Relaxed);
        let was_failing = hub.blob_health().store_error.is_some();
        let is_busy = hub.read(|world| world.jobs.count() > world.jobs.settled_count());
        let probe_intervals = if is_busy { PROBE_INTERVALS_BUSY } else { PROBE_INTERVALS_IDLE };
        if !is_suspect && !was_failing && intervals_waited < probe_intervals {
            continue;
        }
        intervals_waited = 0;
        let probed = if is_suspect {
            bucket.within(&hub.cluster()).check_blobs(hub.clock().random()).await
        } else {
            bucket.probe(&hub.node().to_string()).await
        };
        match &probed {
            Err(error) if !was_failing => {
                let cause = std::error::Error::source(error).map(ToString::to_string);
                warn!(%error, cause, "the object store is unavailable; jobs wait for it");
            }
            Ok(()) if was_failing => info!("the object store is available again"),
            _ => {}
        }
        hub.update_blob_health(|health| health.store_error = probed.err().map(|error| error.to_string()));
    }
}
