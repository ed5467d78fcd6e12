//! Keeps the local blobs complete: fetches missing ones, repairs damaged ones, and deletes those that no event names.

use super::verify_files::verify_files;
use super::{BlobError, Folder, bucket_upkeep};
use crate::handle::Hub;
use forge_event::Digest;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// All files are verified every this many rounds: about once an hour.
const ROUNDS_A_SCRUB: u64 = 360;
/// Younger unrecorded files are kept, because an event may be about to name them.
pub(super) const UNRECORDED_AGE_MIN: Duration = Duration::from_secs(3600);
/// Recorded blobs that are checked per read of the state.
const LOOKED_AT: usize = 1000;

/// Counts of one round.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Round {
    pub fetched: u64,
    pub damaged: u64,
    pub removed: u64,
}

pub async fn run(hub: Hub, stop: CancellationToken) {
    let Ok(folder) = hub.blobs().cloned() else { return };
    for number in 0u64.. {
        tokio::select! { biased;
            () = stop.cancelled() => return,
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
        }
        // The first round verifies all files, because the disk may have caused the restart. An interrupted verification
        // continues.
        let whole = number % ROUNDS_A_SCRUB == 0;
        match round(&hub, &folder, whole, &stop).await {
            Ok(done) if done != Round::default() => {
                info!(fetched = done.fetched, damaged = done.damaged, removed = done.removed, "blobs were checked");
            }
            Ok(_) => {}
            Err(error) => warn!(%error, "the blobs could not be checked"),
        }
    }
}

/// One round. With `whole`, all files are verified too.
async fn round(hub: &Hub, folder: &Arc<Folder>, whole: bool, stop: &CancellationToken) -> Result<Round, BlobError> {
    let mut done = Round::default();
    if whole {
        done.damaged = remove_damaged(hub, folder, stop).await?;
    }
    done.removed = remove_unrecorded(hub, folder).await?;
    match hub.bucket() {
        Some(bucket) => bucket_upkeep::round(hub, folder, &bucket, whole, &mut done).await?,
        None => done.fetched = fetch_missing(hub, folder).await?,
    }
    Ok(done)
}

/// Fetches recorded blobs that are not here; gives their number.
async fn fetch_missing(hub: &Hub, folder: &Arc<Folder>) -> io::Result<u64> {
    let mut fetched = 0;
    let mut last = None;
    loop {
        let page: Vec<Digest> = hub.read(|w| {
            let blobs = w.projects.blobs.from(last.unwrap_or_default()).map(|(digest, _)| digest);
            blobs.filter(|digest| Some(*digest) != last).take(LOOKED_AT).collect()
        });
        if page.is_empty() {
            return Ok(fetched);
        }
        last = page.last().copied();
        let folder = folder.clone();
        let missing = move || -> io::Result<Vec<Digest>> {
            let mut missing = Vec::new();
            for digest in page {
                if folder.bytes(&digest)?.is_none() {
                    missing.push(digest);
                }
            }
            Ok(missing)
        };
        for digest in tokio::task::spawn_blocking(missing).await.map_err(io::Error::other)?? {
            match hub.fetch_blob(digest).await {
                Ok(_) => fetched += 1,
                Err(error) => debug!(%digest, %error, "a blob was not fetched"),
            }
        }
    }
}

/// Starts or continues the verification of all files.
async fn remove_damaged(hub: &Hub, folder: &Arc<Folder>, stop: &CancellationToken) -> io::Result<u64> {
    let (folder, kv, clock, stop) = (folder.clone(), hub.kv().cloned(), hub.clock().clone(), stop.clone());
    let work = move || {
        let passed = verify_files(&folder, kv.as_deref(), &clock, || stop.is_cancelled())?;
        let indexed = kv.and_then(|kv| kv.blob_count().ok()).unwrap_or(0);
        Ok::<_, io::Error>((passed, indexed))
    };
    let (passed, indexed) = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??;
    let metrics = hub.metrics();
    metrics.blobs_verified.inc_by(passed.verified);
    metrics.blobs_damaged.inc_by(passed.damaged);
    metrics.kv_blobs.set(i64::try_from(indexed).unwrap_or(i64::MAX));
    Ok(passed.damaged)
}

async fn remove_unrecorded(hub: &Hub, folder: &Arc<Folder>) -> io::Result<u64> {
    let (listing, now) = (folder.clone(), hub.clock().now());
    // Damaged copies are deleted whatever their age, once no event names them.
    let list = move || -> io::Result<Vec<(Digest, Duration)>> {
        listing.remove_old_uploads(now)?;
        let damaged = listing.damaged()?.into_iter().map(|digest| (digest, Duration::MAX));
        listing.list(now).map(|whole| whole.into_iter().chain(damaged).collect())
    };
    let old: BTreeSet<Digest> = tokio::task::spawn_blocking(list)
        .await
        .map_err(io::Error::other)??
        .into_iter()
        .filter(|(_, age)| *age > UNRECORDED_AGE_MIN)
        .map(|(digest, _)| digest)
        .collect();
    // This node's state may be old: wait until it is current before deleting anything.
    if old.is_empty() || hub.barrier().await.is_err() {
        return Ok(0);
    }
    let mut removed = 0;
    for digest in old {
        if hub.read(|w| w.projects.blobs.bytes_of(&digest).is_none()) {
            folder.remove(&digest)?;
            removed += 1;
        }
    }
    Ok(removed)
}
