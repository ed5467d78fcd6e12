//! Downloads and uploads blobs over HTTP, using the signed URLs in a shard's assignment, and verifies the downloads.

use crate::machine::disk;
use forge_api::Code;
use forge_client::{Caches, Client, Config, Error, Sink, Timeouts, Upload, UploadOptions};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, BlockHasher, digest_of};
use forge_protocol::message::{BlobAccess, BlobGrant};
use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long a transfer that makes no progress keeps trying the hub's nodes before it fails.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum number of attempts before a transfer fails. A deadline alone would allow too few when a whole fleet connects
/// to one node, because each attempt then takes until its timeout.
const ATTEMPTS_MIN: usize = 12;
/// How often the progress of an upload is counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// The failure code of a transfer that the hub is temporarily unable to serve.
pub const POSTPONED: FailureCode = FailureCode::Overloaded;
/// How often transfers try the preferred URL again after they have failed over to another node. That URL may be a cache
/// at the agent's site, which should not be abandoned because of one failure.
const RETURN_INTERVAL: Duration = Duration::from_secs(60);
/// The most HTTP clients that are kept for reuse. There is one for each list of nodes, and shards that were assigned in
/// earlier sessions may list other nodes.
const CLIENTS_MAX: usize = 4;
/// Downloads are written to disk in chunks of this size, which is that of a huge page. Python workers that memory-map
/// the file then take far fewer page faults.
const WRITE_BYTES: usize = 2 << 20;

/// The HTTP clients of an agent.
#[derive(Default)]
pub struct Transfers {
    clients: Mutex<Clients>,
    /// The total of all downloads and uploads so far.
    pub transferred_bytes: AtomicU64,
}

#[derive(Default)]
struct Clients {
    preferred_url: Option<String>,
    /// When transfers last went back to `preferred_url`.
    returned_at: Option<Instant>,
    /// The cached clients, each with its nodes' URLs and its CA certificate, newest first.
    cached: VecDeque<(Vec<String>, Option<String>, Arc<Client>)>,
}

impl std::fmt::Debug for Transfers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transfers").finish_non_exhaustive()
    }
}

impl Transfers {
    fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the URL of the node that transfers try first.
    pub fn prefer(&self, url: Option<String>) {
        self.clients().preferred_url = url;
    }

    /// Returns the rate of recent large downloads, in bytes per second.
    pub fn bandwidth(&self) -> Option<u64> {
        self.clients().cached.iter().find_map(|(.., client)| client.bandwidth())
    }

    /// Returns a client for the nodes in `access`, with the preferred URL first. Recent clients are reused.
    fn client(&self, access: &BlobAccess) -> Result<Arc<Client>, Error> {
        let Clients { preferred_url, returned_at, cached } = &mut *self.clients();

        // Clients may have failed over to other nodes, so send them back to the preferred one from time to time.
        if preferred_url.is_some() && returned_at.is_none_or(|at| at.elapsed() >= RETURN_INTERVAL) {
            *returned_at = Some(Instant::now());
            for (.., client) in cached.iter() {
                client.return_to_first_node();
            }
        }
        let others = access.bases.iter().filter(|base| Some(*base) != preferred_url.as_ref());
        let nodes = Vec::from_iter(preferred_url.iter().chain(others).cloned());
        if let Some((.., client)) = cached.iter().find(|(urls, ca, _)| (urls, ca) == (&nodes, &access.ca)) {
            return Ok(client.clone());
        }
        let client = Arc::new(Client::new(Config {
            nodes: nodes.clone(),
            ca_pem: access.ca.clone().map(String::into_bytes),
            // A proxy may present a certificate of its own.
            trusts_system_roots: true,
            timeouts: Timeouts { unreachable: UNREACHABLE_TIMEOUT, ..Timeouts::default() },
            transfer_attempts_min: ATTEMPTS_MIN,
            spares_connections: true,
            ..Config::default()
        })?);
        cached.truncate(CLIENTS_MAX - 1);
        cached.push_front((nodes, access.ca.clone(), client.clone()));
        Ok(client)
    }

    /// Asks for the size of a blob.
    ///
    /// # Errors
    /// If the hub rejects the request, or the transfer fails.
    pub async fn size(&self, access: &BlobAccess, digest: Digest, query: &str) -> Result<u64, Fault> {
        let found = async { self.client(access)?.stat(&format!("/v1/blobs/{digest}?{query}"), digest).await };
        let found = found.await.map_err(|error| fault(&format!("blob {digest}"), error))?;
        found
            .map(|blob| blob.bytes)
            .ok_or_else(|| Fault::new(FailureCode::BlobUnreachable, format!("blob {digest} was not found on the hub")))
    }

    /// Downloads `range` of a blob, which must consist of whole blocks, to the same offset in `file`, and verifies it.
    /// `hashes` caches the hashes of all of the blob's blocks.
    ///
    /// # Errors
    /// If the transfer fails, a block does not match its hash, or the file cannot be written.
    pub async fn download(
        &self,
        access: &BlobAccess,
        grant: &BlobGrant,
        range: Range<u64>,
        hashes: &OnceCell<Vec<BlockHash>>,
        file: &File,
    ) -> Result<(), Fault> {
        let download = async {
            let client = &*self.client(access)?;
            let attempt =
                |caches| try_download(client, grant, range.clone(), caches, hashes, file, &self.transferred_bytes);
            match attempt(Caches::Use).await {
                Err(Error::DigestMismatch(_)) => client.avoid_store(),
                done => return done,
            };
            // The bytes were corrupt, so try once more without trusting any cache on the way.
            attempt(Caches::Refresh).await
        };
        download.await.map_err(|error| fault(&format!("blob {} of {} bytes", grant.digest, grant.bytes), error))
    }

    /// Downloads a range of a blob into memory, without verifying it.
    ///
    /// # Errors
    /// If the hub rejects the request, or the transfer fails.
    pub async fn excerpt(&self, access: &BlobAccess, grant: &BlobGrant, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        let path = format!("/v1/blobs/{}?{}", grant.digest, grant.query);
        let mut contents = Vec::new();
        let append: Sink<'_> = &mut |chunk| {
            self.transferred_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            contents.extend_from_slice(chunk);
            Ok(())
        };
        let failed = |error| fault(&format!("blob {}", grant.digest), error);
        self.client(access).map_err(failed)?.receive(&path, range, append).await.map_err(failed)?;
        Ok(contents)
    }

    /// Uploads a blob with an attempt's signed URL.
    ///
    /// # Errors
    /// If the hub rejects the request, or the transfer fails.
    pub async fn upload(&self, access: &BlobAccess, digest: &Digest, contents: &Upload) -> Result<(), Fault> {
        let path = format!("/v1/blobs/{digest}?{}", access.write_query);
        let options = UploadOptions::default();
        let sent = options.sent.clone();
        let mut upload = std::pin::pin!(async { self.client(access)?.put(&path, contents, options).await });
        let mut counted_bytes = 0;
        let outcome = loop {
            // The timeout only wakes this loop to count the bytes sent so far. The upload goes on.
            let outcome = tokio::time::timeout(COUNT_INTERVAL, &mut upload).await;
            let sent_bytes = sent.load(Ordering::Relaxed).max(counted_bytes);
            self.transferred_bytes.fetch_add(sent_bytes - counted_bytes, Ordering::Relaxed);
            counted_bytes = sent_bytes;
            if let Ok(outcome) = outcome {
                break outcome;
            }
        };
        outcome.map_err(|error| fault(&format!("cannot upload {} bytes", contents.bytes()), error))
    }
}

/// Downloads `range` into `file` once. A whole blob is verified against its digest, and a part against the block
/// hashes.
async fn try_download(
    client: &Client,
    grant: &BlobGrant,
    range: Range<u64>,
    caches: Caches,
    hashes: &OnceCell<Vec<BlockHash>>,
    file: &File,
    transferred_bytes: &AtomicU64,
) -> Result<(), Error> {
    let path = format!("/v1/blobs/{}?{}", grant.digest, grant.query);
    let mut hasher = BlockHasher::starting_at(range.start);
    let receive = async {
        let mut write = |bytes: &[u8]| {
            let written = file.write_all_at(bytes, hasher.offset());
            hasher.update(bytes);
            written.map_err(|error| Error::File { path: "blob cache".into(), error })
        };
        let mut pending = Vec::new();
        let gather: Sink<'_> = &mut |chunk| {
            transferred_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            pending.extend_from_slice(chunk);
            while pending.len() >= WRITE_BYTES {
                write(&pending[..WRITE_BYTES])?;
                pending.drain(..WRITE_BYTES);
            }
            Ok(())
        };
        client.receive_with(&path, range.clone(), caches, gather).await?;
        write(&pending)
    };
    let is_intact = if range == (0..grant.bytes) {
        receive.await?;
        let (digest, _) = hasher.finish_blob();
        digest == grant.digest
    } else {
        let (hashes, received) =
            futures::future::join(hashes.get_or_try_init(|| block_hashes(client, grant)), receive).await;
        let blocks = (range.start / BLOCK_BYTES) as usize..range.end.div_ceil(BLOCK_BYTES) as usize;
        received.and(hashes)?.get(blocks) == Some(&hasher.finish()[..])
    };
    if is_intact { Ok(()) } else { Err(Error::DigestMismatch(grant.digest)) }
}

/// Downloads the hashes of a blob's blocks, and verifies them against its digest.
async fn block_hashes(client: &Client, grant: &BlobGrant) -> Result<Vec<BlockHash>, Error> {
    let path = format!("/v1/blobs/{}/blocks?{}", grant.digest, grant.query);
    let mut body = Vec::new();
    let expected_bytes = grant.bytes.div_ceil(BLOCK_BYTES) as usize * size_of::<BlockHash>();
    let append: Sink<'_> = &mut |chunk| {
        body.extend_from_slice(chunk);
        if body.len() <= expected_bytes { Ok(()) } else { Err(Error::DigestMismatch(grant.digest)) }
    };
    client.receive(&path, forge_client::WHOLE, append).await?;
    let hashes = body.as_chunks().0;
    if digest_of(hashes) == Some(grant.digest) { Ok(hashes.to_vec()) } else { Err(Error::DigestMismatch(grant.digest)) }
}

/// Returns whether an upload failed because it exceeds a limit, as it would on any agent.
pub fn is_refusal(fault: &Fault) -> bool {
    matches!(fault.code, FailureCode::BlobQuotaExceeded | FailureCode::OutputTooLarge)
}

/// Converts the error of a transfer to a shard failure. `what` names the transfer in the message.
fn fault(what: &str, error: Error) -> Fault {
    let problem = match error {
        Error::Problem(problem) => problem,
        Error::File { error, .. } => return disk::fault(FailureCode::AgentDisk, what, &error),
        other => return Fault::new(FailureCode::BlobUnreachable, format!("{what}: {other}")),
    };
    let code = match problem.code {
        Code::BlobLost => return Fault::new(FailureCode::BlobLost, problem.detail),
        Code::QuotaExceeded => FailureCode::BlobQuotaExceeded,
        Code::PayloadTooLarge => FailureCode::OutputTooLarge,
        _ if matches!(problem.status, 429 | 502..=504) => POSTPONED,
        _ => FailureCode::BlobUnreachable,
    };
    Fault::new(code, format!("{what}: {}", problem.detail))
}
