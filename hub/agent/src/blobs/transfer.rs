//! The HTTP requests that move blobs between an agent and the hub's nodes.
//!
//! A hub may redirect a download to its object store. If that is unreachable, the agent falls back to the hub.

use crate::machine::disk;
use bytes::Bytes;
use forge_event::{Digest, ShardReportedFailed};
use forge_projections::adapter::Fault;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, BlockHasher, digest_of};
use forge_protocol::message::{BlobAccess, BlobGrant};
use futures::StreamExt;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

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

/// The code of a transfer that no node completed, and that may work later.
pub const UNREACHABLE: &str = "blob-unreachable";

/// The HTTP clients of an agent.
#[derive(Debug, Default)]
pub struct Transfers {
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

/// What to download of a blob.
pub enum Part<'h> {
    Whole,
    /// Whole blocks, and their verified hashes.
    Blocks {
        range: Range<u64>,
        hashes: &'h [BlockHash],
    },
}

/// The contents of a blob to upload.
pub enum Upload {
    Memory(Bytes),
    File { file: Arc<File>, bytes: u64 },
}

impl Upload {
    pub fn bytes(&self) -> u64 {
        match self {
            Upload::Memory(bytes) => bytes.len() as u64,
            Upload::File { bytes, .. } => *bytes,
        }
    }

    /// Writes the contents to the start of `target`.
    pub fn copy_to(&self, target: &File) -> io::Result<()> {
        match self {
            Upload::Memory(bytes) => target.write_all_at(bytes, 0),
            Upload::File { file, bytes } => {
                let mut buffer = Vec::new();
                disk::split(0..*bytes).try_for_each(|part| {
                    buffer.resize((part.end - part.start) as usize, 0);
                    file.read_exact_at(&mut buffer, part.start)?;
                    target.write_all_at(&buffer, part.start)
                })
            }
        }
    }

    /// Returns a request body. It is sent by the connection's task, which may outlive the request, so it checks
    /// `cancelled` itself.
    fn body(&self, cancelled: Arc<AtomicBool>) -> reqwest::Body {
        let parts = futures::stream::iter(disk::split(0..self.bytes()));
        let parts = match self {
            Upload::Memory(bytes) => {
                let bytes = bytes.clone();
                parts.map(move |part| Ok(bytes.slice(part.start as usize..part.end as usize))).boxed()
            }
            Upload::File { file, .. } => {
                let file = file.clone();
                parts.then(move |part| read_part(file.clone(), part)).boxed()
            }
        };
        let check =
            move |part| if cancelled.load(Ordering::Relaxed) { Err(io::Error::other("cancelled")) } else { part };
        reqwest::Body::wrap_stream(parts.map(check))
    }
}

async fn read_part(file: Arc<File>, part: Range<u64>) -> io::Result<Bytes> {
    let read = move || {
        let mut buffer = vec![0; (part.end - part.start) as usize];
        file.read_exact_at(&mut buffer, part.start).map(|()| buffer.into())
    };
    tokio::task::spawn_blocking(read).await?
}

impl Transfers {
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

    /// Asks for the size of a blob.
    pub async fn size(&self, access: &BlobAccess, digest: &Digest, query: &str) -> Result<u64, Fault> {
        let client = self.client(Trust::Cluster(access.ca.clone()))?;
        let ask = async |base: &str| {
            let response = next_part(client.head(format!("{base}/v1/blobs/{digest}?{query}")).send()).await?;
            let response = expect_success(response).await?;
            let bytes = response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
            bytes.ok_or_else(|| FetchError::Failed("the response has no Content-Length".into()))
        };
        let (FetchError::Failed(reason) | FetchError::Rejected(_, reason) | FetchError::DiskFull(reason)) =
            match try_hubs(access, ask).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => error,
            };
        Err(Fault::new(UNREACHABLE, format!("blob {digest}: {reason}")))
    }

    /// Downloads the hashes of a blob's blocks, and verifies them against its digest.
    pub async fn block_hashes(&self, access: &BlobAccess, grant: &BlobGrant) -> Result<Vec<BlockHash>, Fault> {
        let client = self.client(Trust::Cluster(access.ca.clone()))?;
        let download = async |base: &str| {
            let url = format!("{base}/v1/blobs/{}/blocks?{}", grant.digest, grant.query);
            let response = expect_success(next_part(client.get(url).send()).await?).await?;
            let (mut body, count) = (Vec::new(), grant.bytes.div_ceil(BLOCK_BYTES));
            let append = |_, chunk: &[u8]| {
                body.extend_from_slice(chunk);
                Ok(())
            };
            receive(response, 0..count * size_of::<BlockHash>() as u64, append).await?;
            let hashes = body.as_chunks().0;
            verify(digest_of(hashes) == Some(grant.digest)).map(|()| hashes.to_vec())
        };
        try_hubs(access, download).await.map_err(|error| download_fault(grant, error))
    }

    /// Writes a part of a blob to the same offset in `file`, and verifies it.
    pub async fn download(
        &self,
        access: &BlobAccess,
        grant: &BlobGrant,
        part: &Part<'_>,
        file: &File,
    ) -> Result<(), Fault> {
        let client = self.client(Trust::Cluster(access.ca.clone()))?;
        let download = async |base: &str| {
            let url = format!("{base}/v1/blobs/{}?{}", grant.digest, grant.query);
            self.fetch(&client, &url, grant, part, file).await
        };
        try_hubs(access, download).await.map_err(|error| download_fault(grant, error))
    }

    /// Downloads from one hub, following its redirect if there is one.
    async fn fetch(
        &self,
        hub: &reqwest::Client,
        url: &str,
        grant: &BlobGrant,
        part: &Part<'_>,
        file: &File,
    ) -> Result<(), FetchError> {
        let get = |client: &reqwest::Client, url: &str| match part {
            Part::Whole => client.get(url),
            Part::Blocks { range, .. } => {
                client.get(url).header(RANGE, format!("bytes={}-{}", range.start, range.end - 1))
            }
        };
        let save = async |response| save(expect_success(response).await?, grant, part, file).await;
        let response = next_part(get(hub, url).header(ACCEPTS_REDIRECT, "1").send()).await?;
        let location = response.headers().get("location").filter(|_| response.status().is_redirection());
        let Some(location) = location else { return save(response).await };
        let from_store = async {
            let location = location.to_str().map_err(|e| e.to_string())?;
            let store = self.client(Trust::System).map_err(|fault| fault.detail)?;
            let response = next_part(get(&store, location).send()).await?;
            // Do not report the body, which may echo parts of the URL's signature.
            if !response.status().is_success() {
                return Err(FetchError::Failed(response.status().to_string()));
            }
            save(response).await
        };
        let reason = match from_store.await {
            Err(FetchError::Failed(reason)) => reason,
            done => return done,
        };
        tracing::debug!(digest = %grant.digest, reason, "object store download failed; falling back to the hub");
        let response = next_part(get(hub, url).send()).await?;
        save(response).await.map_err(|error| match error {
            FetchError::Failed(error) => FetchError::Failed(format!("{error} (object store: {reason})")),
            disk_full => disk_full,
        })
    }

    pub async fn upload(
        &self,
        access: &BlobAccess,
        digest: &Digest,
        contents: &Upload,
        cancelled: &Arc<AtomicBool>,
    ) -> Result<(), Fault> {
        let (client, bytes) = (self.client(Trust::Cluster(access.ca.clone()))?, contents.bytes());
        let timeout = READ_TIMEOUT + Duration::from_secs(bytes / UPLOAD_RATE_MIN);
        let upload = async |base: &str| {
            let url = format!("{base}/v1/blobs/{digest}?{}", access.write_query);
            let request = client.put(&url).timeout(timeout).header(CONTENT_TYPE, "application/octet-stream");
            let request = request.header(CONTENT_LENGTH, bytes).body(contents.body(cancelled.clone()));
            let response = request.send().await.map_err(describe)?;
            let status = response.status();
            if status.is_success() {
                return Ok(());
            }
            Err(classify(status, &next_part(response.text()).await.unwrap_or_default()))
        };
        try_hubs(access, upload).await.map_err(|error| {
            let (code, reason) = match error {
                FetchError::Rejected(code, reason) => (code, reason),
                FetchError::Failed(reason) | FetchError::DiskFull(reason) => (UNREACHABLE, reason),
            };
            Fault::new(code, format!("cannot upload {bytes} bytes: {reason}"))
        })
    }
}

/// Returns whether an upload failed because it exceeds a limit, as it would on any agent.
pub fn is_refusal(fault: &Fault) -> bool {
    matches!(fault.code, ShardReportedFailed::OVER_QUOTA | "output-too-large")
}

/// Classifies the response to a failed request. Its status is not enough: an ended lease is a 409, like a full quota.
fn classify(status: reqwest::StatusCode, body: &str) -> FetchError {
    let problem: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    let detail = problem["detail"].as_str().unwrap_or(body);
    match problem["code"].as_str() {
        Some("blob-lost") => FetchError::Rejected("blob-lost", detail.into()),
        Some("quota-exceeded") => FetchError::Rejected(ShardReportedFailed::OVER_QUOTA, detail.into()),
        _ if status == reqwest::StatusCode::PAYLOAD_TOO_LARGE => {
            FetchError::Rejected("output-too-large", detail.into())
        }
        _ => FetchError::Failed(format!("{status}: {detail}")),
    }
}

fn download_fault(grant: &BlobGrant, error: FetchError) -> Fault {
    match error {
        FetchError::Rejected(code, reason) => Fault::new(code, reason),
        FetchError::Failed(reason) => Fault::new(UNREACHABLE, format!("blob {}: {reason}", grant.digest)),
        FetchError::DiskFull(reason) => {
            disk::full_fault(&format!("blob {} of {} bytes: {reason}", grant.digest, grant.bytes))
        }
    }
}

/// Calls `request` with each hub's base URL until one succeeds, or fails in a way that rules out the others.
async fn try_hubs<T>(
    access: &BlobAccess,
    request: impl AsyncFn(&str) -> Result<T, FetchError>,
) -> Result<T, FetchError> {
    let mut reason = String::from("no hub address is known");
    for round in 0..ATTEMPTS {
        if round > 0 {
            tokio::time::sleep(PAUSE_MIN * (1 << (round - 1))).await;
        }
        for base in &access.bases {
            match request(base).await {
                Err(FetchError::Failed(error)) => reason = error,
                done => return done,
            }
        }
    }
    Err(FetchError::Failed(reason))
}

/// Why a transfer failed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum FetchError {
    /// The local disk is full, so trying another hub will not help.
    DiskFull(String),
    /// The hub rejected an upload for its size or has lost a blob, and so would any other. Has the shard's failure code.
    Rejected(&'static str, String),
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

fn http_error(error: reqwest::Error) -> Fault {
    Fault::new(UNREACHABLE, describe(error))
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
    Err(classify(status, &next_part(response.text()).await.unwrap_or_default()))
}

/// Writes a response body to its place in `file`, and verifies it.
async fn save(response: reqwest::Response, grant: &BlobGrant, part: &Part<'_>, file: &File) -> Result<(), FetchError> {
    match part {
        Part::Whole => {
            let mut hasher = blake3::Hasher::new();
            let write = |at, chunk: &[u8]| {
                hasher.update(chunk);
                file.write_all_at(chunk, at)
            };
            receive(response, 0..grant.bytes, write).await?;
            verify(hasher.finalize() == grant.digest.0)
        }
        Part::Blocks { range, hashes } => {
            let mut hasher = BlockHasher::starting_at(range.start);
            let write = |at, chunk: &[u8]| {
                hasher.update(chunk);
                file.write_all_at(chunk, at)
            };
            receive(response, range.clone(), write).await?;
            verify(hasher.finish() == *hashes)
        }
    }
}

fn verify(matches: bool) -> Result<(), FetchError> {
    if matches { Ok(()) } else { Err(FetchError::Failed("checksum mismatch".into())) }
}

/// Passes each chunk of a response body and its offset to `write`. The body must fill `range` exactly.
async fn receive(
    mut response: reqwest::Response,
    range: Range<u64>,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> Result<(), FetchError> {
    let wrong_length = || FetchError::Failed(format!("the response is not {} bytes long", range.end - range.start));
    let mut at = range.start;
    while let Some(chunk) = next_part(response.chunk()).await? {
        if chunk.len() as u64 > range.end - at {
            return Err(wrong_length());
        }
        write(at, &chunk)?;
        at += chunk.len() as u64;
    }
    if at == range.end { Ok(()) } else { Err(wrong_length()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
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
    fn only_a_full_quota_is_reported_as_one() {
        let conflict = |code: &str| {
            classify(reqwest::StatusCode::CONFLICT, &serde_json::json!({"code": code, "detail": "why"}).to_string())
        };
        assert_eq!(conflict("quota-exceeded"), FetchError::Rejected("blob-quota-exceeded", "why".into()));
        assert_eq!(conflict("invalid-transition"), FetchError::Failed("409 Conflict: why".into()));
    }

    #[test]
    fn downloads_fall_back_to_the_hub_and_are_verified() {
        let runtime = tokio::runtime::Runtime::new().expect("build a runtime");
        let transfers = Transfers::default();
        let client = transfers.client(Trust::Cluster(None)).expect("a client");
        let grant = BlobGrant { digest: Digest::of(b"bytes"), bytes: 5, query: String::new() };
        let fetch = |hub: SocketAddr| {
            let url = format!("http://{hub}/v1/blobs/{}?sig=secret", grant.digest);
            let file = tempfile::tempfile().expect("create a temporary file");
            let fetched = runtime.block_on(transfers.fetch(&client, &url, &grant, &Part::Whole, &file));
            fetched.map(|()| io::read_to_string(file).expect("read the download"))
        };
        let closed = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("find a closed port");
        let store = serve(|head| if head.contains("forge-direct") { "not for stores".into() } else { body("bytes") });
        let forbidden = serve(|_| "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".into());
        let (wrong, long) = (serve(|_| body("bites")), serve(|_| body("bytes and more")));
        assert_eq!(fetch(hub("bites", store)), Ok("bytes".into()), "the blob should come from the store");
        for store in [closed, forbidden, wrong, long] {
            assert_eq!(fetch(hub("bytes", store)), Ok("bytes".into()));
        }
        let Err(FetchError::Failed(reason)) = fetch(hub("bites", closed)) else { panic!("no server has the blob") };
        assert!(reason.contains("checksum mismatch") && !reason.contains("secret"), "{reason}");
    }
}
