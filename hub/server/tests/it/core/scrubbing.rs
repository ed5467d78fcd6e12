//! What an idle node reads, and when. The tests run in simulated time.

use super::{found_log, start_core_on};
use forge_event::{Digest, Timestamp};
use forge_hub::node::core::{Core, NodeResources};
use forge_hub::storage::blobs::{BlobDir, SWEEP_GRACE};
use forge_hub::storage::kv::Kv;
use forge_hub::storage::scrub::{self, ScrubConfig};
use forge_hub::{Clock, Metrics, blocking};
use std::fs;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const CONFIG: ScrubConfig = ScrubConfig {
    period_seconds: NonZeroU32::new(100).expect("nonzero"),
    bytes_per_second: NonZeroU32::new(100_000).expect("nonzero"),
};
/// Scrubbing a blob of this size takes a little over 10 s.
const BLOB_BYTES: usize = 1_000_000;

struct Node {
    core: Core,
    dir: Arc<BlobDir>,
    kv: Arc<Kv>,
    _folder: TempDir,
}

impl Node {
    async fn start() -> Node {
        blocking::set_lockstep(true);
        let folder = tempfile::tempdir().expect("create temp dir");
        let blobs = Some(BlobDir::open(folder.path().join("blobs")).expect("disk I/O"));
        let kv = Arc::new(Kv::open(&folder.path().join("kv.redb")).expect("disk I/O"));
        let (log, committed) = found_log(u64::MAX).await;
        let date = Clock::system().now();
        let started = Instant::now();
        let now = move || Timestamp(date.0 + started.elapsed().as_millis() as u64);
        let clock = Clock::supplied(Arc::new(now), Arc::new(|_| {}));
        let core = start_core_on(log, committed, clock, NodeResources { blobs, ..NodeResources::default() });
        let dir = core.blobs.dir().expect("a blob directory").clone();
        Node { core, dir, kv, _folder: folder }
    }

    /// Stores a blob without recording it.
    fn store(&self, byte: u8) -> Digest {
        let mut blob = self.dir.create().expect("disk I/O");
        blob.append(&vec![byte; BLOB_BYTES]).expect("disk I/O");
        blob.finish().expect("disk I/O").0
    }

    /// Runs a new scrubber, as a restart does, and returns how many blobs it has found intact after `seconds`.
    async fn scrub_for(&self, seconds: u64) -> u64 {
        let metrics = Arc::new(Metrics::default());
        let stop = CancellationToken::new();
        let hub = self.core.hub.clone();
        let kv = Some(self.kv.clone());
        let scrubber = tokio::spawn(scrub::run(hub, self.dir.clone(), kv, CONFIG, metrics.clone(), stop.clone()));
        sleep(Duration::from_secs(seconds)).await;
        stop.cancel();
        scrubber.await.expect("the scrubber does not panic");
        metrics.blobs_verified.get()
    }
}

#[tokio::test(start_paused = true)]
async fn scrubber_keeps_its_rate_its_place_and_its_period_across_restarts() {
    let node = Node::start().await;
    let digests = [1, 2, 3].map(|byte| node.store(byte));
    assert_eq!(node.scrub_for(25).await, 2, "the rate leaves no time for the third blob");
    assert_eq!(node.scrub_for(50).await, 1, "only the third blob is left");

    fs::write(node.dir.path(&digests[0]), "rotten").expect("disk I/O");
    assert_eq!(node.scrub_for(20).await, 0, "no pass is due");
    assert_eq!(node.scrub_for(50).await, 2);
    assert_eq!(node.dir.damaged().expect("disk I/O"), [digests[0]]);
}

#[tokio::test(start_paused = true)]
async fn files_are_listed_only_after_a_change_or_a_scrub() {
    let node = Node::start().await;
    tokio::spawn(node.core.blobs.clone().maintain(Arc::default()));
    sleep(2 * SWEEP_GRACE).await;
    let path = node.dir.path(&node.store(1));
    sleep(2 * SWEEP_GRACE).await;
    assert!(!path.exists(), "an unrecorded upload was kept");

    // The node can learn of this file only by listing its folder.
    let stray = path.with_extension("blocks");
    fs::write(&stray, "").expect("disk I/O");
    sleep(2 * SWEEP_GRACE).await;
    assert!(stray.exists(), "the idle node listed its files");
    node.scrub_for(20).await;
    assert!(!stray.exists(), "the stray file outlasted a scrub");
}
