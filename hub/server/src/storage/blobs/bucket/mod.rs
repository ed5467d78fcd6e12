//! Blobs in an S3-compatible object store, shared by all nodes of a cluster.
//!
//! ```text
//! PREFIX/CLUSTER/blob/ab/<hex digest>     a blob
//! PREFIX/CLUSTER/blocks/<hex digest>      its block hashes, if it has more than one part
//! PREFIX/CLUSTER/doomed/<hex digest>      a deletion mark (see `garbage.rs`)
//! ```
//! Blobs are uploaded from a local file with a known digest and rehashed in transit, so any object that exists is
//! complete.

mod in_flight;

use super::{BlobDir, UploadError, peers, transfer};
use bytes::Bytes;
use forge_event::Digest;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, aligned, are_blocks_of, digest_of};
use futures::stream::{BoxStream, StreamExt};
use in_flight::InFlight;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{
    Attribute, Attributes, BackoffConfig, ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, RetryConfig, WriteMultipart,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

/// Part size for multipart uploads. S3's limit of 10,000 parts is enough for the largest blob.
pub(super) const PART_BYTES: usize = 8 << 20;
/// Maximum number of concurrent parts per upload.
const CONCURRENT_PARTS_MAX: usize = 4;
/// Timeout for a request without a body, which is shorter than the REST deadline.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// How often an upload checks that the store still responds while a part is in flight. A part reports no progress.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for uploading one part even if the store stays responsive. It corresponds to 2 KiB per second.
const PART_TIMEOUT: Duration = Duration::from_secs(4096);
/// A download is aborted after receiving no data for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of retries of a failed request, and their total time budget.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of times that a blob is uploaded, if garbage collection may be deleting it at the same time.
const PUTS_MAX: usize = 3;

/// The `[blobs]` table of `node.toml`: stores blobs in an S3-compatible object store instead of on the nodes. Must be
/// identical on every node.
///
/// Credentials come from the environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`) or from an
/// instance role, and are never stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    /// For example, `https://s3.example.org`. Defaults to Amazon S3 in `region`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    pub bucket: String,
    #[serde(default = "default_region")]
    pub region: String,
    /// Key prefix, for example `compute/blobs`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// Size limit of the local cache, excluding files in use.
    #[serde(default = "default_cache_bytes")]
    pub cache_bytes: u64,
}

fn default_region() -> String {
    "us-east-1".into()
}

fn default_cache_bytes() -> u64 {
    16 << 30
}

/// Why the object store could not be configured or used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("invalid [blobs] table in node.toml: {0}")]
    Settings(String),
    #[error("the bucket configured in node.toml does not exist")]
    NoBucket,
    #[error("access to the object store was denied; check this node's credentials and permissions")]
    Denied(#[source] object_store::Error),
    #[error("object not found in the object store")]
    Missing,
    #[error("checksum mismatch in data from the object store")]
    Damaged,
    #[error("object store request timed out")]
    Timeout,
    #[error("too many concurrent object store transfers, or this blob is already being transferred")]
    Busy,
    #[error("object store request failed")]
    Failed(#[source] object_store::Error),
    #[error("local disk I/O failed")]
    Disk(#[from] io::Error),
}

impl StoreError {
    /// Returns whether retrying may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, StoreError::Timeout | StoreError::Busy | StoreError::Failed(_))
    }
}

impl From<object_store::Error> for StoreError {
    fn from(error: object_store::Error) -> StoreError {
        use object_store::Error;
        match &error {
            // Only the response body distinguishes a missing bucket from a missing object.
            Error::NotFound { source, .. } if source.to_string().contains("NoSuchBucket") => StoreError::NoBucket,
            Error::NotFound { .. } => StoreError::Missing,
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => StoreError::Denied(error),
            _ => StoreError::Failed(error),
        }
    }
}

/// A client for the object store that holds a cluster's blobs. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    /// Creates presigned URLs. It is `None` for the in-memory store used in tests.
    signer: Option<Arc<dyn Signer>>,
    pub(super) root: Path,
    in_flight: Arc<InFlight>,
    /// Whether the object store has failed its last test of writing and reading a blob ([`Bucket::check_blobs`]).
    pub(super) is_suspect: Arc<AtomicBool>,
    /// Size limit of the node's local cache.
    pub cache_bytes: u64,
    name: Arc<str>,
}

/// Omits the client's own debug output, which contains credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Bucket({}, {})", self.name, self.root)
    }
}

/// A stream of bytes.
pub type Parts = BoxStream<'static, io::Result<Bytes>>;

impl Bucket {
    /// Creates a client with credentials from the environment. Sends no requests.
    ///
    /// # Errors
    /// [`StoreError::Settings`].
    pub fn open(settings: &BucketConfig) -> Result<Bucket, StoreError> {
        forge_network::install_crypto_provider();
        let backoff =
            BackoffConfig { init_backoff: Duration::from_millis(100), max_backoff: Duration::from_secs(2), base: 2.0 };
        let retry = RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT };
        // We time out each request ourselves. The client's read timeout would also abort an upload that is merely slow.
        let options = ClientOptions::new().with_timeout_disabled();
        let mut builder = AmazonS3Builder::from_env()
            .with_client_options(options)
            .with_retry(retry)
            // Not every store supports bulk deletion, and blobs are deleted one at a time anyway.
            .with_disable_bulk_delete(true)
            .with_bucket_name(&settings.bucket)
            .with_region(&settings.region);
        if let Some(endpoint) = &settings.endpoint {
            builder = builder.with_endpoint(endpoint).with_allow_http(is_plain(endpoint)?);
        }
        let bad_settings = |error: &dyn std::fmt::Display| StoreError::Settings(error.to_string());
        let store = Arc::new(builder.build().map_err(|e| bad_settings(&e))?);
        let root = Path::parse(&settings.prefix).map_err(|e| bad_settings(&e))?;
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
        Bucket {
            store,
            signer,
            root,
            in_flight: Arc::default(),
            is_suspect: Arc::default(),
            cache_bytes,
            name: name.into(),
        }
    }

    #[cfg(test)]
    pub(super) fn in_memory() -> Bucket {
        Bucket::of(Arc::new(object_store::memory::InMemory::new()), None, Path::from("test"), 0, "memory")
    }

    /// Scopes the client to one cluster's prefix, so that clusters can share a bucket.
    pub fn within(&self, cluster: &Digest) -> Bucket {
        Bucket { root: self.root.clone().join(&cluster.hex()[..32]), ..self.clone() }
    }

    /// Checks connectivity and permissions by writing, listing and reading a small object.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn check(&self, node: &str) -> Result<(), StoreError> {
        self.probe(node).await?;
        let mut listing = self.store.list(Some(&self.root));
        within(REQUEST_TIMEOUT, async { listing.next().await.transpose() }).await.map(drop)
    }

    /// Writes a small object and reads it back.
    pub(super) async fn probe(&self, node: &str) -> Result<(), StoreError> {
        self.round_trip(&self.root.clone().join("probe").join(node), b"forge").await
    }

    /// Stores random `contents` as a blob and reads them back. This tells a broken store from one that has lost a
    /// single blob.
    pub(super) async fn check_blobs(&self, contents: [u8; 32]) -> Result<(), StoreError> {
        let key = self.key(&Digest::of(&contents));
        let checked = self.round_trip(&key, &contents).await;
        self.is_suspect.store(checked.is_err(), Ordering::Relaxed);
        // If this fails, the sweeper deletes the object.
        let _ = within(REQUEST_TIMEOUT, self.store.delete(&key)).await;
        checked
    }

    async fn round_trip(&self, key: &Path, contents: &[u8]) -> Result<(), StoreError> {
        within(REQUEST_TIMEOUT, self.store.put(key, contents.to_vec().into())).await?;
        let read = within(REQUEST_TIMEOUT, async { self.store.get(key).await?.bytes().await }).await?;
        if read == contents { Ok(()) } else { Err(StoreError::Damaged) }
    }

    /// Waits for `request`, typically one part of an upload, for as long as the object store answers other requests,
    /// and at most for `PART_TIMEOUT`.
    async fn while_responsive<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, StoreError> {
        let unresponsive = async {
            let key = self.root.clone().join("clock");
            loop {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
                match within(READ_TIMEOUT, self.store.head(&key)).await {
                    // Even "not found" shows that the store is answering.
                    Ok(_) | Err(StoreError::Missing) => {}
                    Err(error) => return error,
                }
            }
        };
        tokio::select! {
            biased;
            outcome = within(PART_TIMEOUT, request) => outcome,
            error = unresponsive => Err(error),
        }
    }

    pub(super) fn key(&self, digest: &Digest) -> Path {
        let hex = digest.hex();
        self.root.clone().join("blob").join(&hex[..2]).join(hex)
    }

    pub(super) fn hashes_key(&self, digest: &Digest) -> Path {
        self.root.clone().join("blocks").join(digest.hex())
    }

    /// Returns an object's metadata, or `None` if it does not exist.
    pub(super) async fn meta(&self, key: &Path) -> Result<Option<ObjectMeta>, StoreError> {
        match within(REQUEST_TIMEOUT, self.store.head(key)).await {
            Ok(meta) => Ok(Some(meta)),
            Err(StoreError::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the store has a blob.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn has(&self, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.meta(&self.key(digest)).await?.is_some())
    }

    /// Returns a presigned download URL that expires after `ttl`.
    ///
    /// # Errors
    /// [`StoreError`], for example if there are no credentials.
    pub async fn signed_url(&self, digest: &Digest, ttl: Duration) -> Result<String, StoreError> {
        let signer = self
            .signer
            .as_ref()
            .ok_or_else(|| StoreError::Settings("this object store cannot sign download URLs".into()))?;
        let key = self.key(digest);
        let ttl = ttl.max(Duration::from_secs(1));
        Ok(within(REQUEST_TIMEOUT, signer.signed_url(axum::http::Method::GET, &key, ttl)).await?.to_string())
    }

    /// Uploads a local blob. On success it is durable and safe from garbage collection for a short while.
    ///
    /// The blob is uploaded even if it already exists, because the existing copy may be about to be deleted.
    ///
    /// # Errors
    /// [`StoreError`]. The store never holds a partial blob.
    pub async fn put(&self, dir: &Arc<BlobDir>, digest: Digest) -> Result<(), StoreError> {
        for _ in 0..PUTS_MAX {
            self.send(dir, digest).await?;
            match self.reupload_delay(&digest).await? {
                None => return Ok(()),
                // A concurrent deletion may remove what was just uploaded, so wait for it and upload again.
                Some(wait) => tokio::time::sleep(wait).await,
            }
        }
        Err(StoreError::Busy)
    }

    /// Uploads a blob once: in one request if it fits into a part, and otherwise in parts, followed by its block
    /// hashes.
    async fn send(&self, dir: &Arc<BlobDir>, digest: Digest) -> Result<(), StoreError> {
        let buffered_bytes_max = dir.bytes(&digest)?.unwrap_or(0).min((CONCURRENT_PARTS_MAX * PART_BYTES) as u64);
        let _permit = self.while_responsive(async { Ok(self.in_flight.admit(buffered_bytes_max).await) }).await?;
        let file = transfer::open(dir, digest).await?;
        let bytes = file.bytes();
        let key = self.key(&digest);
        let attributes = Attributes::from_iter([(Attribute::ContentType, "application/octet-stream")]);
        if bytes <= PART_BYTES as u64 {
            let contents = transfer::read(&file, 0..bytes, PART_BYTES as u64).await?;
            let options = PutOptions { attributes, ..PutOptions::default() };
            return self.while_responsive(self.store.put_opts(&key, contents.into(), options)).await.map(drop);
        }

        let options = PutMultipartOptions { attributes, ..PutMultipartOptions::default() };
        let upload = within(REQUEST_TIMEOUT, self.store.put_multipart_opts(&key, options)).await?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        let sent = async {
            for offset in (0..bytes).step_by(PART_BYTES) {
                let part = transfer::read(&file, offset..bytes, PART_BYTES as u64).await?;
                self.while_responsive(upload.wait_for_capacity(CONCURRENT_PARTS_MAX)).await?;
                upload.put(part);
            }

            // Drain pending parts, so that the timeout below covers only the last part and the completion request.
            self.while_responsive(upload.wait_for_capacity(1)).await
        };
        match sent.await {
            Ok(()) => {
                self.while_responsive(upload.finish()).await?;
                let hashes = transfer::block_hashes(file.clone()).await?;
                self.while_responsive(self.store.put(&self.hashes_key(&digest), hashes.into())).await.map(drop)
            }
            Err(error) => {
                // If this fails, the bucket's lifecycle rules clean up the orphaned parts.
                let _ = within(REQUEST_TIMEOUT, upload.abort()).await;
                Err(error)
            }
        }
    }

    /// Starts a download of a blob or a range of it. Returns the size of the whole blob, and the stream.
    async fn get(&self, digest: &Digest, range: Option<Range<u64>>) -> Result<(u64, Parts), StoreError> {
        let options = GetOptions::new().with_range(range);
        let response = within(REQUEST_TIMEOUT, self.store.get_opts(&self.key(digest), options)).await?;
        let bytes = response.meta.size;
        let parts = futures::stream::try_unfold(response.into_stream(), |mut parts| async move {
            match timeout(READ_TIMEOUT, parts.next()).await {
                Ok(Some(Ok(part))) => Ok(Some((part, parts))),
                Ok(Some(Err(error))) => Err(io::Error::other(error)),
                Ok(None) => Ok(None),
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            }
        });
        Ok((bytes, parts.boxed()))
    }

    /// Returns the verified block hashes of a blob of size `bytes`, if the store has them.
    pub(super) async fn block_hashes(&self, digest: Digest, bytes: u64) -> Result<Option<Vec<BlockHash>>, StoreError> {
        // Block hashes are stored only for blobs that were uploaded in several parts.
        if bytes <= PART_BYTES as u64 {
            return Ok(None);
        }
        let key = self.hashes_key(&digest);
        let length = bytes.div_ceil(BLOCK_BYTES) * size_of::<BlockHash>() as u64;
        match within(REQUEST_TIMEOUT, self.store.get_range(&key, 0..length)).await {
            Err(StoreError::Missing) => Ok(None),
            read => Ok(Some(read?.as_chunks().0.to_vec()).filter(|hashes| digest_of(hashes) == Some(digest))),
        }
    }

    /// Streams a range of a blob of size `bytes`, verifying each block. Returns `None` if the blob has to be fetched whole,
    /// because it is small or something is wrong with it.
    pub(super) async fn read(
        &self,
        dir: &Arc<BlobDir>,
        digest: Digest,
        range: Range<u64>,
        bytes: u64,
    ) -> Result<Option<Parts>, StoreError> {
        let Some(hashes) = self.block_hashes(digest, bytes).await? else { return Ok(None) };
        if dir.is_lost(&digest) {
            return Ok(None);
        }
        let blocks = aligned(&range, bytes);
        let reader = match self.get(&digest, Some(blocks.clone())).await {
            Ok((stored_bytes, parts)) if stored_bytes == bytes => tokio_util::io::StreamReader::new(parts),
            Ok(_) | Err(StoreError::Missing) => return Ok(None),
            Err(error) => return Err(error),
        };

        let Range { start, end } = range;
        let verified_blocks = futures::stream::try_unfold(
            (reader, blocks.start, hashes, dir.clone()),
            move |(mut reader, offset, hashes, dir)| async move {
                if offset >= end {
                    return Ok(None);
                }
                let mut block = vec![0; (bytes - offset).min(BLOCK_BYTES) as usize];
                reader.read_exact(&mut block).await?;
                if !are_blocks_of(&hashes, offset, &block) {
                    // The client resumes its download, which then looks for a copy in the other nodes' caches.
                    dir.mark_lost(digest);
                    tracing::error!(%digest, "checksum mismatch in blob from the object store");
                    return Err(io::Error::other(StoreError::Damaged));
                }
                // The first and last blocks may extend beyond the requested range, so trim them.
                let wanted = start.saturating_sub(offset) as usize..(end - offset).min(BLOCK_BYTES) as usize;
                Ok(Some((Bytes::from(block).slice(wanted), (reader, offset + BLOCK_BYTES, hashes, dir))))
            },
        );
        Ok(Some(verified_blocks.boxed()))
    }

    /// Downloads a blob into the local directory and returns its size.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn fetch(&self, dir: &Arc<BlobDir>, digest: Digest) -> Result<u64, StoreError> {
        peers::wait_for_transfer(dir, &digest).await;
        if let Some(bytes) = dir.bytes(&digest)? {
            return Ok(bytes);
        }
        let (_, parts) = self.get(&digest, None).await?;
        let parts = parts.map(|part| part.map_err(|_| UploadError::Cut));
        match transfer::receive(dir, peers::OWNER, digest, 0, parts).await {
            Ok(bytes) => Ok(bytes),
            Err(UploadError::Mismatch { .. }) => Err(StoreError::Damaged),
            Err(UploadError::Offset { .. } | UploadError::Cut) => Err(StoreError::Timeout),
            Err(UploadError::Busy) => Err(StoreError::Busy),
            Err(UploadError::Io(error)) => Err(error.into()),
        }
    }
}

/// Runs a request with a timeout.
pub(super) async fn within<T>(
    limit: Duration,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, StoreError> {
    timeout(limit, request).await.map_err(|_| StoreError::Timeout)?.map_err(StoreError::from)
}

/// Returns whether an endpoint uses plain HTTP, which is only allowed for loopback addresses.
fn is_plain(endpoint: &str) -> Result<bool, StoreError> {
    let Some(rest) = endpoint.strip_prefix("http://") else { return Ok(false) };
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']']);
    let local = host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if !local {
        return Err(StoreError::Settings(format!(
            "{endpoint} must use HTTPS; plain HTTP is only allowed for loopback addresses"
        )));
    }
    Ok(true)
}

#[cfg(test)]
mod tests;
