//! Downloads and uploads blobs with signed URLs, and caches downloads on disk.
//!
//! A hub may redirect a download to its object store. If that is not reachable, the hub sends the blob itself.
//!
//! Blocking: called by compute threads.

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

/// Folder of the cache in the agent's data folder.
pub const FOLDER: &str = "blobs";
/// Size of the cache. The least recently downloaded blobs are removed first. Units: bytes.
const CACHE_BYTES_MAX: u64 = 8 << 30;
/// The cache shrinks to leave this much space to other users of the disk. Units: bytes.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Ending of incomplete downloads.
const PARTIAL: &str = ".part";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a response, or for the next part of its body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// An upload that is slower fails. Units: bytes per second.
const UPLOAD_RATE_MIN: u64 = 64 << 10;
/// Header by which the agent accepts redirects to an object store.
const ACCEPTS_REDIRECT: &str = "forge-direct";
/// Attempts with all hubs before the shard fails, and the first pause between them. Each pause doubles.
const ATTEMPTS: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Blob access shared by all shards of an agent.
#[derive(Debug)]
pub struct Blobs {
    folder: PathBuf,
    runtime: Handle,
    clients: Mutex<BTreeMap<Trust, reqwest::Client>>,
}

/// Whose certificates an HTTP client accepts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trust {
    /// Object stores: those that the system's root certificates confirm.
    System,
    /// Hubs: those of the cluster's CA only.
    Cluster(Option<String>),
}

impl Blobs {
    /// Opens the cache in `folder`. `runtime` runs the HTTP clients.
    pub fn new(folder: PathBuf, runtime: Handle) -> Blobs {
        // Remove incomplete downloads of an agent that was killed.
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
        // Fails if the embedding program has already installed a provider, which is fine.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // reqwest's own read timeout would also end uploads that take longer.
        let mut builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).tls_backend_rustls();
        if let Trust::Cluster(ca) = &trust {
            let trusted = ca.iter().map(|pem| reqwest::Certificate::from_pem_bundle(pem.as_bytes()));
            let trusted = trusted.collect::<Result<Vec<_>, _>>().map_err(http_error)?.concat();
            // Redirects lead to an object store, which has another certificate.
            builder = builder.redirect(reqwest::redirect::Policy::none()).tls_certs_only(trusted);
        }
        let client = builder.build().map_err(http_error)?;
        clients.insert(trust, client.clone());
        Ok(client)
    }

    /// Downloads a blob from a hub, or from where the hub redirects to.
    async fn fetch(&self, hub: &reqwest::Client, url: &str, digest: &Digest, path: &Path) -> Result<(), FetchError> {
        let response = next_part(hub.get(url).header(ACCEPTS_REDIRECT, "1").send()).await?;
        let location = response.headers().get("location").filter(|_| response.status().is_redirection());
        let Some(location) = location else { return save(response, digest, path).await };
        let from_store = async {
            let location = location.to_str().map_err(|e| e.to_string())?;
            let store = self.client(Trust::System).map_err(|fault| fault.detail)?;
            let response = next_part(store.get(location).send()).await?;
            // Do not report the body: it may contain parts of the signature.
            if !response.status().is_success() {
                return Err(FetchError::Failed(response.status().to_string()));
            }
            save(response, digest, path).await
        };
        let why = match from_store.await {
            Err(FetchError::Failed(why)) => why,
            done => return done,
        };
        tracing::debug!(%digest, why, "the object store did not send a blob; trying the hub");
        let response = next_part(hub.get(url).send()).await?;
        save(response, digest, path).await.map_err(|error| match error {
            FetchError::Failed(error) => FetchError::Failed(format!("{error}; and from the object store: {why}")),
            no_room => no_room,
        })
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(digest.hex())
    }

    /// Path of a blob in the cache. Downloads it if necessary.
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
            Err(FetchError::Failed(why)) => {
                Err(Fault::new("blob-unreachable", format!("blob {}: {why}", grant.digest)))
            }
            Err(FetchError::DiskFull(why)) => {
                Err(disk::no_room(&format!("blob {} of {} bytes: {why}", grant.digest, grant.bytes)))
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
            let (FetchError::Failed(why) | FetchError::DiskFull(why)) = error;
            Fault::new("blob-unreachable", format!("keeping {} bytes: {why}", bytes.len()))
        })
    }

    /// Calls `request` with the URL of each hub until one succeeds, or the agent's disk is full.
    fn try_hubs<T>(
        &self,
        access: &BlobAccess,
        request: impl AsyncFn(&str) -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        let mut why = String::from("no hub is known");
        for round in 0..ATTEMPTS {
            if round > 0 {
                std::thread::sleep(PAUSE_MIN * (1 << (round - 1)));
            }
            for base in &access.bases {
                match self.runtime.block_on(request(base)) {
                    Err(FetchError::Failed(error)) => why = error,
                    done => return done,
                }
            }
        }
        Err(FetchError::Failed(why))
    }

    /// Removes the oldest blobs until `bytes` more fit.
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

/// False for an incomplete download.
fn is_complete(path: &Path) -> bool {
    !path.to_string_lossy().ends_with(PARTIAL)
}

/// Why a download failed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum FetchError {
    /// The agent's disk is full. Trying another hub does not help.
    DiskFull(String),
    Failed(String),
}

impl From<String> for FetchError {
    fn from(why: String) -> FetchError {
        FetchError::Failed(why)
    }
}

impl From<io::Error> for FetchError {
    fn from(error: io::Error) -> FetchError {
        if disk::is_no_room(&error) {
            FetchError::DiskFull(error.to_string())
        } else {
            FetchError::Failed(error.to_string())
        }
    }
}

/// The error with all its causes, without the URL, because that contains a signature and the text may be logged.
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
    disk::fault("agent-disk", "the cache of blobs", error)
}

fn http_error(error: reqwest::Error) -> Fault {
    Fault::new("blob-unreachable", describe(error))
}

/// Waits for the next part of a response, at most for [`READ_TIMEOUT`].
async fn next_part<T>(part: impl Future<Output = reqwest::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(READ_TIMEOUT, part).await {
        Ok(part) => part.map_err(describe),
        Err(_) => Err(format!("no answer within {READ_TIMEOUT:?}")),
    }
}

/// Fails with the status and the body of a response that reports an error.
async fn expect_success(response: reqwest::Response) -> Result<reqwest::Response, FetchError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    Err(FetchError::Failed(format!("{status}: {}", next_part(response.text()).await.unwrap_or_default())))
}

/// Writes a response body to a temporary file, and renames it to `path` if its hash is right.
async fn save(response: reqwest::Response, digest: &Digest, path: &Path) -> Result<(), FetchError> {
    let mut response = expect_success(response).await?;
    let folder = path.parent().expect("a file of the cache");
    let mut file = tempfile::Builder::new().suffix(PARTIAL).tempfile_in(folder)?;
    let mut hasher = blake3::Hasher::new();
    while let Some(chunk) = next_part(response.chunk()).await? {
        hasher.update(&chunk);
        file.write_all(&chunk)?;
    }
    if hasher.finalize().as_bytes() != &digest.0 {
        return Err(FetchError::Failed("other bytes came".into()));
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
        grant.ok_or_else(|| Fault::new("blob-not-granted", format!("the shard may not read {digest}")))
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
            // Most blobs come in one part, which may have gigabytes.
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

    /// Serves HTTP requests: `answer` gets the request's head and returns the whole response.
    fn serve(answer: impl Fn(&str) -> String + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                // The client may have disconnected.
                let _ = (&stream).write_all(answer(&head.join("\n")).as_bytes());
            }
        });
        address
    }

    fn body(bytes: &str) -> String {
        format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{bytes}", bytes.len())
    }

    /// A hub that stores `bytes`, and redirects clients that accept it to `store`.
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
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let folder = tempfile::tempdir().expect("a folder");
        let blobs = Blobs::new(folder.path().into(), runtime.handle().clone());
        let client = blobs.client(Trust::Cluster(None)).expect("a client");
        let (good, path) = (Digest::of(b"bytes"), folder.path().join("blob"));
        let fetch = |hub: SocketAddr| {
            let url = format!("http://{hub}/v1/blobs/{good}?sig=secret");
            let fetched = runtime.block_on(blobs.fetch(&client, &url, &good, &path));
            fetched.map(|()| fs::read(&path).expect("the download was renamed"))
        };
        let closed = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("a port that nobody serves");
        let store = serve(|head| if head.contains("forge-direct") { "not for stores".into() } else { body("bytes") });
        let refuses = serve(|_| "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".into());
        let wrong = serve(|_| body("bites"));
        assert_eq!(fetch(hub("bites", store)), Ok(b"bytes".to_vec()), "only the store gets a request");
        for store in [closed, refuses, wrong] {
            assert_eq!(fetch(hub("bytes", store)), Ok(b"bytes".to_vec()));
        }
        fs::remove_file(&path).expect("it is there");
        let Err(FetchError::Failed(why)) = fetch(hub("bites", closed)) else { panic!("no server has the blob") };
        assert!(why.contains("other bytes") && !why.contains("secret"), "{why}");
        assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 0, "incomplete files are removed");
    }
}
