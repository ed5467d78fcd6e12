//! Blobs in an S3-compatible object store, shared by all nodes of a cluster.
//!
//! ```text
//! PREFIX/CLUSTER/blob/ab/<hex digest>     a blob
//! PREFIX/CLUSTER/doomed/<hex digest>      a mark: the blob may be about to be deleted (`garbage.rs`)
//! ```
//! Blobs are uploaded from a local file whose digest is known, and hashed again on the way. So an object that exists is
//! complete.

use super::{Folder, UploadError, peers, transfer};
use crate::node::config::BlobStore;
use bytes::Bytes;
use forge_event::Digest;
use futures::stream::{BoxStream, StreamExt};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{
    Attribute, Attributes, BackoffConfig, ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, RetryConfig, WriteMultipart,
};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Longer blobs are uploaded in parts of this size. S3 allows 10,000 parts, which is enough for the largest blob.
const PART_BYTES: usize = 8 << 20;
/// Parts of one blob, and blobs, that are uploaded at once.
const PARTS_AT_ONCE: usize = 4;
const SENDING_MAX: usize = 8;
/// Time for a request without a body (less than REST allows for its own), and for a part.
pub(super) const REQUEST_WAIT: Duration = Duration::from_secs(8);
const PART_WAIT: Duration = Duration::from_secs(120);
/// Time for a whole upload. S3 dates an object by the start of its upload, and unrecorded objects are deleted after an
/// hour.
const SEND_WAIT: Duration = Duration::from_secs(1800);
/// A download that brings no data for this long is given up.
const BODY_IDLE_WAIT: Duration = Duration::from_secs(30);
/// Retries of a failed request, and the time for all of them.
const RETRIES_MAX: usize = 3;
const RETRY_WAIT: Duration = Duration::from_secs(5);
/// Uploads of one blob, if it may have been deleted at the same time.
const PUTS_MAX: usize = 3;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the table [blobs] of node.toml: {0}")]
    Settings(String),
    #[error("the object store has no bucket of the name that node.toml says")]
    NoBucket,
    #[error("the object store refuses this node's credentials, or they do not allow what is asked")]
    Denied(#[source] object_store::Error),
    #[error("the object store does not have it")]
    Missing,
    #[error("the object store returned wrong data")]
    Damaged,
    #[error("the object store does not answer in time")]
    Late,
    #[error("the object store is busy with the same blob, or with too many")]
    Busy,
    #[error("the object store cannot be reached, or failed")]
    Failed(#[source] object_store::Error),
    #[error("the disk of this node")]
    Disk(#[from] io::Error),
}

impl StoreError {
    /// Whether the error may go away by itself.
    pub fn may_pass(&self) -> bool {
        matches!(self, StoreError::Late | StoreError::Busy | StoreError::Failed(_))
    }
}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> StoreError {
        use object_store::Error;
        match &error {
            // A missing bucket and a missing object differ only in the response body.
            Error::NotFound { source, .. } if source.to_string().contains("NoSuchBucket") => StoreError::NoBucket,
            Error::NotFound { .. } => StoreError::Missing,
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => StoreError::Denied(error),
            _ => StoreError::Failed(error),
        }
    }
}

/// The blobs of a cluster in an object store. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    /// `None` for the in-memory store of tests.
    signer: Option<Arc<dyn Signer>>,
    pub(super) root: Path,
    sending: Arc<Semaphore>,
    /// Size of a node's local cache. Units: bytes.
    pub cache_bytes: u64,
    name: Arc<str>,
}

/// Omits the store's own debug output, which contains credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Bucket({}, {})", self.name, self.root)
    }
}

/// A stream of bytes.
pub type Parts = BoxStream<'static, io::Result<Bytes>>;

impl Bucket {
    /// Opens the configured store with credentials from the environment, without sending a request.
    ///
    /// # Errors
    /// [`StoreError::Settings`].
    pub fn open(settings: &BlobStore) -> Result<Bucket, StoreError> {
        // This fails if the process has chosen a TLS provider already, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let backoff =
            BackoffConfig { init_backoff: Duration::from_millis(100), max_backoff: Duration::from_secs(2), base: 2.0 };
        let retry = RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: RETRY_WAIT };
        // A long download has no total time limit, only one for each read.
        let options = ClientOptions::new().with_timeout_disabled().with_read_timeout(BODY_IDLE_WAIT);
        let mut builder = AmazonS3Builder::from_env()
            .with_client_options(options)
            .with_retry(retry)
            // Not every store supports bulk deletion, and blobs are deleted one by one anyway.
            .with_disable_bulk_delete(true)
            .with_bucket_name(&settings.bucket)
            .with_region(&settings.region);
        if let Some(endpoint) = &settings.endpoint {
            builder = builder.with_endpoint(endpoint).with_allow_http(is_plain(endpoint)?);
        }
        let wrong = |error: &dyn std::fmt::Display| StoreError::Settings(error.to_string());
        let store = Arc::new(builder.build().map_err(|e| wrong(&e))?);
        let root = Path::parse(&settings.prefix).map_err(|e| wrong(&e))?;
        let endpoint = settings.endpoint.as_deref().unwrap_or("Amazon S3");
        let name = format!("bucket {} of {endpoint}", settings.bucket);
        Ok(Bucket::of(store.clone(), Some(store), root, settings.cache_bytes, &name))
    }

    fn of(
        store: Arc<dyn ObjectStore>,
        signer: Option<Arc<dyn Signer>>,
        root: Path,
        cache_bytes: u64,
        name: &str,
    ) -> Bucket {
        Bucket { store, signer, root, sending: Arc::new(Semaphore::new(SENDING_MAX)), cache_bytes, name: name.into() }
    }

    #[cfg(test)]
    pub(super) fn in_memory() -> Bucket {
        Bucket::of(Arc::new(object_store::memory::InMemory::new()), None, Path::from("test"), 0, "memory")
    }

    /// The folder of one cluster. Clusters that share a bucket do not see each other's blobs.
    pub fn within(&self, cluster: &Digest) -> Bucket {
        Bucket { root: self.root.clone().join(&cluster.hex()[..32]), ..self.clone() }
    }

    /// Tests the store: writes, lists and reads a small object.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn check(&self, node: &str) -> Result<(), StoreError> {
        let probe = self.root.clone().join("probe").join(node);
        within(REQUEST_WAIT, self.store.put(&probe, "forge".into())).await?;
        let mut listing = self.store.list(Some(&self.root));
        within(REQUEST_WAIT, async { listing.next().await.transpose() }).await?;
        within(REQUEST_WAIT, async { self.store.get(&probe).await?.bytes().await }).await.map(drop)
    }

    pub(super) fn key(&self, digest: &Digest) -> Path {
        let hex = digest.hex();
        self.root.clone().join("blob").join(&hex[..2]).join(hex)
    }

    /// Metadata of an object; `None` if it does not exist.
    pub(super) async fn meta(&self, key: &Path) -> Result<Option<ObjectMeta>, StoreError> {
        match within(REQUEST_WAIT, self.store.head(key)).await {
            Ok(meta) => Ok(Some(meta)),
            Err(StoreError::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a blob is there.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn has(&self, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.meta(&self.key(digest)).await?.is_some())
    }

    /// A URL that lets anybody read a blob from the store for a while.
    ///
    /// # Errors
    /// [`StoreError`], for example if there are no credentials.
    pub async fn signed_url(&self, digest: &Digest, ttl: Duration) -> Result<String, StoreError> {
        let signer = self.signer.as_ref().ok_or_else(|| StoreError::Settings("this store cannot sign URLs".into()))?;
        let (key, ttl) = (self.key(digest), ttl.max(Duration::from_secs(1)));
        Ok(within(REQUEST_WAIT, signer.signed_url(axum::http::Method::GET, &key, ttl)).await?.to_string())
    }

    /// Uploads a blob from the local folder. Afterwards it is durable and stays for at least an hour.
    ///
    /// The blob is uploaded even if the store has it, because the old copy may be about to be deleted.
    ///
    /// # Errors
    /// [`StoreError`]; then the store has the whole blob or nothing.
    pub async fn put(&self, folder: &Arc<Folder>, digest: Digest) -> Result<(), StoreError> {
        for _ in 0..PUTS_MAX {
            timeout(SEND_WAIT, self.send(folder, digest)).await.map_err(|_| StoreError::Late)??;
            match self.put_again_after(&digest).await? {
                None => return Ok(()),
                Some(wait) => tokio::time::sleep(wait).await,
            }
        }
        Err(StoreError::Busy)
    }

    async fn send(&self, folder: &Arc<Folder>, digest: Digest) -> Result<(), StoreError> {
        let batch = timeout(PART_WAIT, self.sending.acquire()).await.map_err(|_| StoreError::Busy)?;
        let _batch = batch.expect("the semaphore is never closed");
        let bytes = folder.bytes(&digest)?.ok_or(StoreError::Missing)?;
        let key = self.key(&digest);
        let attributes = Attributes::from_iter([(Attribute::ContentType, "application/octet-stream")]);
        if bytes <= PART_BYTES as u64 {
            let hasher = Some(blake3::Hasher::new());
            let (whole, hasher) = transfer::read(folder, digest, 0, bytes as usize, hasher).await?;
            is_whole(hasher, &digest)?;
            let options = PutOptions { attributes, ..PutOptions::default() };
            return within(PART_WAIT, self.store.put_opts(&key, whole.into(), options)).await.map(drop);
        }
        let options = PutMultipartOptions { attributes, ..PutMultipartOptions::default() };
        let upload = within(REQUEST_WAIT, self.store.put_multipart_opts(&key, options)).await?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        let sent = async {
            let (mut hasher, mut at) = (Some(blake3::Hasher::new()), 0);
            while at < bytes {
                let count = (bytes - at).min(PART_BYTES as u64);
                let (part, hashed) = transfer::read(folder, digest, at, count as usize, hasher).await?;
                (hasher, at) = (hashed, at + count);
                within(PART_WAIT, upload.wait_for_capacity(PARTS_AT_ONCE)).await?;
                upload.put(part);
            }
            is_whole(hasher, &digest)?;
            // The time limit below is then for the last part and the completion alone.
            within(PART_WAIT, upload.wait_for_capacity(1)).await
        };
        match sent.await {
            Ok(()) => within(PART_WAIT, upload.finish()).await.map(drop),
            Err(error) => {
                // If this fails, the bucket's own rules delete the invisible parts later.
                let _ = within(REQUEST_WAIT, upload.abort()).await;
                Err(error)
            }
        }
    }

    async fn get(&self, digest: &Digest, range: Option<(u64, u64)>) -> Result<(u64, Parts), StoreError> {
        let options = GetOptions::new().with_range(range.map(|(first, last)| first..last + 1));
        let got = within(REQUEST_WAIT, self.store.get_opts(&self.key(digest), options)).await?;
        let bytes = got.meta.size;
        let parts = futures::stream::try_unfold(got.into_stream(), |mut parts| async move {
            match timeout(BODY_IDLE_WAIT, parts.next()).await {
                Ok(Some(Ok(part))) => Ok(Some((part, parts))),
                Ok(Some(Err(error))) => Err(io::Error::other(error)),
                Ok(None) => Ok(None),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            }
        });
        Ok((bytes, parts.boxed()))
    }

    /// Reads a blob of this length, or a range of it. A whole blob is hashed; if the digest is wrong, the stream fails
    /// before its end.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn read(&self, digest: Digest, range: Option<(u64, u64)>, bytes: u64) -> Result<Parts, StoreError> {
        let (found, parts) = self.get(&digest, range).await?;
        if found != bytes {
            return Err(StoreError::Damaged);
        }
        Ok(if range.is_some() { parts } else { hashed(parts, digest) })
    }

    /// Downloads a blob into the local folder; gives its length in bytes.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn fetch(&self, folder: &Arc<Folder>, digest: Digest) -> Result<u64, StoreError> {
        peers::wait_for_transfer(folder, &digest).await;
        if let Some(bytes) = folder.bytes(&digest)? {
            return Ok(bytes);
        }
        let (_, parts) = self.get(&digest, None).await?;
        let parts = parts.map(|part| part.map_err(|_| UploadError::Cut));
        match transfer::receive(folder, peers::OWNER, digest, 0, parts).await {
            Ok(bytes) => Ok(bytes),
            Err(UploadError::Mismatch { .. }) => Err(StoreError::Damaged),
            Err(UploadError::Offset { .. } | UploadError::Cut) => Err(StoreError::Late),
            Err(UploadError::Busy) => Err(StoreError::Busy),
            Err(UploadError::Io(error)) => Err(error.into()),
        }
    }
}

/// Sends a request with a time limit.
pub(super) async fn within<T>(
    limit: Duration,
    asked: impl Future<Output = object_store::Result<T>>,
) -> Result<T, StoreError> {
    timeout(limit, asked).await.map_err(|_| StoreError::Late)?.map_err(StoreError::from)
}

/// Whether an endpoint has no TLS, which is allowed only on this machine.
fn is_plain(endpoint: &str) -> Result<bool, StoreError> {
    let Some(rest) = endpoint.strip_prefix("http://") else { return Ok(false) };
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']']);
    let local = host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if !local {
        return Err(StoreError::Settings(format!(
            "{endpoint} has no TLS, which only a loopback address may go without"
        )));
    }
    Ok(true)
}

fn is_whole(hasher: Option<blake3::Hasher>, digest: &Digest) -> Result<(), StoreError> {
    let fits = hasher.is_some_and(|hasher| hasher.finalize().as_bytes() == &digest.0);
    if fits { Ok(()) } else { Err(StoreError::Damaged) }
}

/// Passes data on while hashing it. The last piece follows only if the digest is right.
fn hashed(parts: Parts, digest: Digest) -> Parts {
    let begin = (parts, Some(blake3::Hasher::new()), None::<Bytes>);
    let steps = futures::stream::try_unfold(begin, move |(mut parts, hasher, mut held)| async move {
        let Some(mut hasher) = hasher else { return Ok(None) };
        loop {
            let next = parts.next().await.transpose()?;
            if let Some(part) = next {
                hasher.update(&part);
                if let Some(ready) = held.replace(part) {
                    return Ok(Some((ready, (parts, Some(hasher), held))));
                }
            } else if hasher.finalize().as_bytes() == &digest.0 {
                return Ok(held.map(|last| (last, (parts, None, None))));
            } else {
                tracing::error!(%digest, "the object store returned wrong data");
                return Err(io::Error::new(io::ErrorKind::InvalidData, "damaged in the object store"));
            }
        }
    });
    steps.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::TryStreamExt;

    fn folder(name: &str) -> Arc<Folder> {
        let root = std::env::temp_dir().join(format!("forge-bucket-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&root);
        Arc::new(Folder::open(root).expect("a temporary folder"))
    }

    async fn whole(bucket: &Bucket, digest: Digest, bytes: u64) -> io::Result<Vec<u8>> {
        let parts = bucket.read(digest, None, bytes).await.expect("it is there");
        Ok(parts.try_collect::<Vec<Bytes>>().await?.concat())
    }

    #[tokio::test]
    async fn a_blob_of_many_parts_comes_back_whole_and_in_ranges() {
        let (bucket, from, to) = (Bucket::in_memory(), folder("from"), folder("to"));
        for count in [0, 11, 3 * PART_BYTES + 5] {
            let blob: Vec<u8> = (0..count as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
            let (digest, bytes) = from.store(&mut [io::Result::Ok(blob.clone())].into_iter()).expect("a disk");
            assert!(matches!(bucket.read(digest, None, bytes).await, Err(StoreError::Missing)));
            bucket.put(&from, digest).await.expect("it is put");
            assert!(whole(&bucket, digest, bytes).await.expect("it is whole") == blob);
            assert_eq!(bucket.fetch(&to, digest).await.expect("it is fetched"), bytes);
            assert_eq!(to.is_whole(&digest).expect("a disk"), Some(true));
            if count > 10 {
                let parts = bucket.read(digest, Some((4, 9)), bytes).await.expect("it is there");
                assert_eq!(parts.try_collect::<Vec<Bytes>>().await.expect("a range").concat(), blob[4..10]);
            }
        }
    }

    #[tokio::test]
    async fn damaged_blobs_are_neither_uploaded_nor_read_completely() {
        let (bucket, folder) = (Bucket::in_memory(), folder("changed"));
        let (digest, bytes) = folder.store(&mut [io::Result::Ok(b"bytes".to_vec())].into_iter()).expect("a disk");
        std::fs::write(folder.path(&digest), b"bites").expect("a disk");
        assert!(matches!(bucket.put(&folder, digest).await, Err(StoreError::Damaged)));
        assert!(!bucket.has(&digest).await.expect("it answers"));
        bucket.store.put(&bucket.key(&digest), "bites".into()).await.expect("it is put");
        assert_eq!(whole(&bucket, digest, bytes).await.expect_err("it is cut").kind(), io::ErrorKind::InvalidData);
        folder.remove(&digest).expect("a disk");
        assert!(matches!(bucket.fetch(&folder, digest).await, Err(StoreError::Damaged)));
        assert_eq!(folder.bytes(&digest).expect("a disk"), None);
    }

    #[test]
    fn only_a_loopback_endpoint_goes_without_tls() {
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
}
