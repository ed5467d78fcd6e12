//! Tests of the bucket client.

use super::*;
use futures::future::try_join_all;
use futures::{FutureExt, TryStreamExt};
use object_store::throttle::{ThrottleConfig, ThrottledStore};

fn dir(name: &str) -> Arc<BlobDir> {
    let root = std::env::temp_dir().join(format!("forge-bucket-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&root);
    Arc::new(BlobDir::open(root).expect("create temp dir"))
}

async fn contents(bucket: &Bucket, digest: Digest, range: Range<u64>, bytes: u64) -> io::Result<Vec<u8>> {
    let parts = bucket.read(&dir(&digest.hex()), digest, range, bytes).await.expect("exists").expect("is large");
    Ok(parts.try_collect::<Vec<Bytes>>().await?.concat())
}

#[tokio::test]
async fn multipart_blob_round_trips_in_full_and_by_range() {
    let bucket = Bucket::in_memory();
    let from = dir("from");
    let to = dir("to");
    for count in [0, 11, 3 * PART_BYTES + 5] {
        let blob: Vec<u8> = (0..count as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        let (digest, bytes) = from.store(&mut [io::Result::Ok(blob.clone())].into_iter()).expect("disk I/O");
        assert!(matches!(bucket.fetch(&to, digest).await, Err(StoreError::Missing)));
        bucket.put(&from, digest).await.expect("upload");

        assert_eq!(bucket.fetch(&to, digest).await.expect("fetch blob"), bytes);
        assert_eq!(to.is_intact(&digest).expect("disk I/O"), Some(true));
        if count > PART_BYTES {
            assert!(contents(&bucket, digest, 0..bytes, bytes).await.expect("blob is intact") == blob);
            let mut rotten = blob.clone();
            rotten[600_000] ^= 1;
            bucket.store.put(&bucket.key(&digest), rotten.into()).await.expect("upload");
            assert!(contents(&bucket, digest, 4..300_000, bytes).await.expect("other blocks") == blob[4..300_000]);
            contents(&bucket, digest, 599_999..600_001, bytes).await.expect_err("a corrupt block");
        }
    }
}

#[tokio::test]
async fn corrupt_blobs_fail_to_upload_and_download() {
    let bucket = Bucket::in_memory();
    let dir = dir("changed");
    let (digest, _) = dir.store(&mut [io::Result::Ok(b"bytes".to_vec())].into_iter()).expect("disk I/O");
    std::fs::write(dir.path(&digest), b"bites").expect("disk I/O");
    assert!(matches!(bucket.put(&dir, digest).await, Err(StoreError::Disk(_))));
    assert!(!bucket.has(&digest).await.expect("store request"));
    bucket.store.put(&bucket.key(&digest), "bites".into()).await.expect("upload");

    dir.remove(&digest).expect("disk I/O");
    assert!(matches!(bucket.fetch(&dir, digest).await, Err(StoreError::Damaged)));
    assert_eq!(dir.bytes(&digest).expect("disk I/O"), None);
}

#[tokio::test(start_paused = true)]
async fn small_uploads_wait_neither_for_each_other_nor_for_large_ones() {
    let delay = Duration::from_millis(100);
    let config = ThrottleConfig { wait_put_per_call: delay, ..ThrottleConfig::default() };
    let store = Arc::new(ThrottledStore::new(object_store::memory::InMemory::new(), config));
    let bucket = Bucket { store, ..Bucket::in_memory() };
    let admit_large = |_| bucket.in_flight.admit(PART_BYTES as u64).now_or_never();
    let large = Vec::from_iter((0..40).map_while(admit_large));
    assert_eq!(large.len() * PART_BYTES, 256 << 20);

    let dir = dir("in-flight");
    let digests = (0..100u8).map(|byte| dir.store(&mut [Ok(vec![byte])].into_iter()).expect("disk I/O").0);
    let started = tokio::time::Instant::now();
    try_join_all(digests.map(|digest| bucket.put(&dir, digest))).await.expect("upload");
    assert!(started.elapsed() < 2 * delay, "{:?}", started.elapsed());
}

#[test]
fn plain_http_is_only_allowed_on_loopback() {
    for (endpoint, plain) in [
        ("https://s3.example.org", Some(false)),
        ("http://127.0.0.1:8333", Some(true)),
        ("http://[::1]:8333/x", Some(true)),
        ("http://localhost", Some(true)),
        ("http://10.0.0.1:8333", None),
        ("http://s3.example.org", None),
    ] {
        assert_eq!(is_plain(endpoint).ok(), plain, "{endpoint}");
    }
}
