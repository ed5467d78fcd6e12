//! Downloads and uploads blobs through signed URLs, and caches downloads on disk.
//!
//! A hub may redirect a download to its object store. If the store is unreachable, the agent falls back to the hub.
//!
//! All calls block and are meant for compute threads.

use crate::disk;
use bytes::Bytes;
use forge_event::Digest;
use forge_projections::adapter::{self, Fault};
use forge_protocol::message::{BlobAccess, BlobGrant};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;

/// The cache directory, relative to the agent's data directory.
pub const FOLDER: &str = "blobs";
/// Maximum size of the cache. The oldest downloads are evicted first.
const CACHE_BYTES_MAX: u64 = 8 << 30;
/// The cache shrinks to keep at least this much disk space free.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// File name suffix of incomplete downloads.
const PARTIAL: &str = ".part";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a response's headers, and for each chunk of its body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest acceptable upload rate, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 64 << 10;
/// The request header that opts in to redirects to an object store.
const ACCEPTS_REDIRECT: &str = "forge-direct";
/// How many times every hub is tried before the shard fails. The delay between rounds doubles from `PAUSE_MIN`.
const ATTEMPTS: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Blob access shared by all shards of an agent.
#[derive(Debug)]
pub struct Blobs {
    folder: PathBuf,
    runtime: Handle,
    clients: Mutex<BTreeMap<Trust, reqwest::Client>>,
}

/// Which certificates an HTTP client trusts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trust {
    /// The system's root certificates, for object stores.
    System,
    /// Only the cluster's CA, for hubs.
    Cluster(Option<String>),
}

impl Blobs {
    /// Opens the cache in `folder`. HTTP requests run on `runtime`.
    pub fn new(folder: PathBuf, runtime: Handle) -> Blobs {
        // Remove incomplete downloads left behind by a killed agent.
        for file in fs::read_dir(&folder).into_iter().flatten().flatten().filter(|file| !is_complete(&file.path())) {
            let _ = fs::remove_file(file.path());
        }
        Blobs { folder, runtime, clients: Mutex::default() }
    }

    fn client(&self, trust: Trust) -> Result<reqwest::Client, Fault> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&trust) {
            return Ok(client.clone());
        }
        // Fails if the embedding application has already installed a provider, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // reqwest's own read timeout is not used, because it would also abort long uploads.
        let mut builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).tls_backend_rustls();
        if let Trust::Cluster(ca) = &trust {
            let trusted = ca.iter().map(|pem| reqwest::Certificate::from_pem_bundle(pem.as_bytes()));
            let trusted = trusted.collect::<Result<Vec<_>, _>>().map_err(http_error)?.concat();
            // Redirects are followed manually, because the object store needs different root certificates.
            builder = builder.redirect(reqwest::redirect::Policy::none()).tls_certs_only(trusted);
        }
        let client = builder.build().map_err(http_error)?;
        clients.insert(trust, client.clone());
        Ok(client)
    }

    /// Downloads a blob from a hub, following its redirect if there is one.
    async fn fetch(&self, hub: &reqwest::Client, url: &str, digest: &Digest, path: &Path) -> Result<(), FetchError> {
        let response = next_part(hub.get(url).header(ACCEPTS_REDIRECT, "1").send()).await?;
        let location = response.headers().get("location").filter(|_| response.status().is_redirection());
        let Some(location) = location else { return save(response, digest, path).await };
        let from_store = async {
            let location = location.to_str().map_err(|e| e.to_string())?;
            let store = self.client(Trust::System).map_err(|fault| fault.detail)?;
            let response = next_part(store.get(location).send()).await?;
            // Do not report the body, which may echo parts of the URL's signature.
            if !response.status().is_success() {
                return Err(FetchError::Failed(response.status().to_string()));
            }
            save(response, digest, path).await
        };
        let reason = match from_store.await {
            Err(FetchError::Failed(reason)) => reason,
            done => return done,
        };
        tracing::debug!(%digest, reason, "object store download failed; falling back to the hub");
        let response = next_part(hub.get(url).send()).await?;
        save(response, digest, path).await.map_err(|error| match error {
            FetchError::Failed(error) => FetchError::Failed(format!("{error} (object store: {reason})")),
            disk_full => disk_full,
        })
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(digest.hex())
    }

    /// Returns the path of a cached blob, downloading it first if necessary.
    fn fetch_to_cache(&self, access: &BlobAccess, grant: &BlobGrant) -> Result<PathBuf, Fault> {
        let path = self.path(&grant.digest);
        if fs::metadata(&path).is_ok_and(|meta| meta.len() == grant.bytes) {
            return Ok(path);
        }
        fs::create_dir_all(&self.folder).map_err(|e| disk_error(&e))?;
        self.make_room(grant.bytes);
        let client = self.client(Trust::Cluster(access.ca.clone()))?;
        let download = async |base: &str| {
            let url = format!("{base}/v1/blobs/{}?{}", grant.digest, grant.query);
            self.fetch(&client, &url, &grant.digest, &path).await
        };
        match self.try_hubs(access, download) {
            Ok(()) => Ok(path),
            Err(FetchError::Failed(reason)) => {
                Err(Fault::new("blob-unreachable", format!("blob {}: {reason}", grant.digest)))
            }
            Err(FetchError::DiskFull(reason)) => {
                Err(disk::full_fault(&format!("blob {} of {} bytes: {reason}", grant.digest, grant.bytes)))
            }
        }
    }

    fn put(&self, access: &BlobAccess, bytes: Bytes) -> Result<Digest, Fault> {
        let digest = Digest::of(&bytes);
        let client = self.client(Trust::Cluster(access.ca.clone()))?;
        let timeout = READ_TIMEOUT + Duration::from_secs(bytes.len() as u64 / UPLOAD_RATE_MIN);
        let upload = async |base: &str| {
            let url = format!("{base}/v1/blobs/{digest}?{}", access.write_query);
            let request = client.put(&url).timeout(timeout).header("content-type", "application/octet-stream");
            let response = request.body(bytes.clone()).send().await.map_err(describe)?;
            expect_success(response).await.map(|_| digest)
        };
        self.try_hubs(access, upload).map_err(|error| {
            let (FetchError::Failed(reason) | FetchError::DiskFull(reason)) = error;
            Fault::new("blob-unreachable", format!("cannot upload {} bytes: {reason}", bytes.len()))
        })
    }

    /// Calls `request` with each hub's base URL until one succeeds or the local disk is full.
    fn try_hubs<T>(
        &self,
        access: &BlobAccess,
        request: impl AsyncFn(&str) -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        let mut reason = String::from("no hub address is known");
        for round in 0..ATTEMPTS {
            if round > 0 {
                std::thread::sleep(PAUSE_MIN * (1 << (round - 1)));
            }
            for base in &access.bases {
                match self.runtime.block_on(request(base)) {
                    Err(FetchError::Failed(error)) => reason = error,
                    done => return done,
                }
            }
        }
        Err(FetchError::Failed(reason))
    }

    /// Evicts the oldest blobs until another `bytes` fit.
    fn make_room(&self, bytes: u64) {
        let Ok(files) = fs::read_dir(&self.folder) else { return };
        let mut known: Vec<(SystemTime, u64, PathBuf)> = files
            .flatten()
            .filter_map(|file| {
                let meta = file.metadata().ok()?;
                Some((meta.modified().ok()?, meta.len(), file.path()))
            })
            .collect();
        known.sort();
        let mut total: u64 = known.iter().map(|(_, length, _)| length).sum();
        let mut free = disk::free_bytes(&self.folder).unwrap_or(u64::MAX);
        for (_, length, path) in known.into_iter().filter(|(.., path)| is_complete(path)) {
            if total + bytes <= CACHE_BYTES_MAX && free >= bytes.saturating_add(FREE_BYTES_MIN) {
                return;
            }
            // Shards that have the file open can still read it.
            if fs::remove_file(path).is_ok() {
                total -= length;
                free = free.saturating_add(length);
            }
        }
    }
}

/// Whether `path` is a finished download.
fn is_complete(path: &Path) -> bool {
    !path.to_string_lossy().ends_with(PARTIAL)
}

/// Why a download failed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum FetchError {
    /// The local disk is full, so trying another hub will not help.
    DiskFull(String),
    Failed(String),
}

impl From<String> for FetchError {
    fn from(reason: String) -> FetchError {
        FetchError::Failed(reason)
    }
}

impl From<io::Error> for FetchError {
    fn from(error: io::Error) -> FetchError {
        if disk::is_disk_full(&error) {
            FetchError::DiskFull(error.to_string())
        } else {
            FetchError::Failed(error.to_string())
        }
    }
}

/// Formats an error and its causes. The URL is omitted because it contains a signature and the result may be logged.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut text = error.to_string();
    let mut source = std::error::Error::source(&error);
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

fn disk_error(error: &io::Error) -> Fault {
    disk::fault("agent-disk", "blob cache", error)
}

fn http_error(error: reqwest::Error) -> Fault {
    Fault::new("blob-unreachable", describe(error))
}

/// Waits up to [`READ_TIMEOUT`] for the next part of a response.
async fn next_part<T>(part: impl Future<Output = reqwest::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(READ_TIMEOUT, part).await {
        Ok(part) => part.map_err(describe),
        Err(_) => Err(format!("no response within {READ_TIMEOUT:?}")),
    }
}

/// Converts an unsuccessful response into an error containing its status and body.
async fn expect_success(response: reqwest::Response) -> Result<reqwest::Response, FetchError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    Err(FetchError::Failed(format!("{status}: {}", next_part(response.text()).await.unwrap_or_default())))
}

/// Writes a response body to a temporary file, then renames it to `path` if its digest matches.
async fn save(response: reqwest::Response, digest: &Digest, path: &Path) -> Result<(), FetchError> {
    let mut response = expect_success(response).await?;
    let folder = path.parent().expect("cache paths have a parent");
    let mut file = tempfile::Builder::new().suffix(PARTIAL).tempfile_in(folder)?;
    let mut hasher = blake3::Hasher::new();
    while let Some(chunk) = next_part(response.chunk()).await? {
        hasher.update(&chunk);
        file.write_all(&chunk)?;
    }
    if hasher.finalize().as_bytes() != &digest.0 {
        return Err(FetchError::Failed("checksum mismatch".into()));
    }
    file.persist(path).map_err(|e| e.error)?;
    Ok(())
}

/// Access to the blobs that one shard may read and write.
#[derive(Clone, Debug)]
pub struct ShardBlobs {
    blobs: Arc<Blobs>,
    access: Arc<BlobAccess>,
    /// Files opened by this shard.
    open: Arc<Mutex<BTreeMap<Digest, File>>>,
}

impl ShardBlobs {
    pub(crate) fn new(blobs: Arc<Blobs>, access: BlobAccess) -> ShardBlobs {
        ShardBlobs { blobs, access: Arc::new(access), open: Arc::default() }
    }

    fn grant(&self, digest: &Digest) -> Result<&BlobGrant, Fault> {
        let grant = self.access.read.iter().find(|grant| grant.digest == *digest);
        grant.ok_or_else(|| Fault::new("blob-not-granted", format!("the shard has no access to {digest}")))
    }
}

impl adapter::Blobs for ShardBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.grant(digest).map(|grant| grant.bytes)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if !open.contains_key(digest) {
            let path = self.blobs.fetch_to_cache(&self.access, self.grant(digest)?)?;
            open.insert(*digest, File::open(path).map_err(|e| disk_error(&e))?);
        }
        let file = open.get_mut(digest).expect("opened above");
        file.seek(SeekFrom::Start(first)).and_then(|_| file.read_exact(buffer)).map_err(|e| disk_error(&e))
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let mut bytes = Vec::new();
        for part in parts {
            let mut part = part?;
            // Most blobs arrive as a single part, possibly gigabytes in size, so avoid copying it.
            if bytes.is_empty() { bytes = part } else { bytes.append(&mut part) }
        }
        let length = bytes.len() as u64;
        Ok((self.blobs.put(&self.access, bytes.into())?, length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::net::{SocketAddr, TcpListener};

    /// Serves HTTP requests. `response` maps a request's head to the complete response.
    fn serve(response: impl Fn(&str) -> String + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a socket");
        let address = listener.local_addr().expect("valid address");
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                // The client may have disconnected.
                let _ = (&stream).write_all(response(&head.join("\n")).as_bytes());
            }
        });
        address
    }

    fn body(bytes: &str) -> String {
        format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{bytes}", bytes.len())
    }

    /// A hub that serves `bytes`, but redirects clients to `store` if they opt in.
    fn hub(bytes: &'static str, store: SocketAddr) -> SocketAddr {
        serve(move |head| {
            let redirect = "HTTP/1.1 307 Temporary Redirect\r\ncontent-length: 0\r\nconnection: close\r\n";
            if head.contains("forge-direct: 1") {
                format!("{redirect}location: http://{store}/it?X-Amz=secret\r\n\r\n")
            } else {
                body(bytes)
            }
        })
    }

    #[test]
    fn downloads_fall_back_to_the_hub_and_are_verified() {
        let runtime = tokio::runtime::Runtime::new().expect("build a runtime");
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let blobs = Blobs::new(folder.path().into(), runtime.handle().clone());
        let client = blobs.client(Trust::Cluster(None)).expect("a client");
        let (good, path) = (Digest::of(b"bytes"), folder.path().join("blob"));
        let fetch = |hub: SocketAddr| {
            let url = format!("http://{hub}/v1/blobs/{good}?sig=secret");
            let fetched = runtime.block_on(blobs.fetch(&client, &url, &good, &path));
            fetched.map(|()| fs::read(&path).expect("the download was renamed"))
        };
        let closed = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("find a closed port");
        let store = serve(|head| if head.contains("forge-direct") { "not for stores".into() } else { body("bytes") });
        let forbidden = serve(|_| "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".into());
        let wrong = serve(|_| body("bites"));
        assert_eq!(fetch(hub("bites", store)), Ok(b"bytes".to_vec()), "the blob should come from the store");
        for store in [closed, forbidden, wrong] {
            assert_eq!(fetch(hub("bytes", store)), Ok(b"bytes".to_vec()));
        }
        fs::remove_file(&path).expect("it exists");
        let Err(FetchError::Failed(reason)) = fetch(hub("bites", closed)) else { panic!("no server has the blob") };
        assert!(reason.contains("checksum mismatch") && !reason.contains("secret"), "{reason}");
        assert_eq!(
            fs::read_dir(folder.path()).expect("create a temporary directory").count(),
            0,
            "an incomplete download was left behind"
        );
    }
}
