//! Blob transfers of clients and agents.
//!
//! HTTP is not simulated. A request takes the same steps as the REST handler, on the node's production blob store: it
//! checks the signed URL and the lease, reserves quota, writes the file, replicates it and records it.

use crate::network::{Endpoint, Network};
use crate::node::Cluster;
use crate::plan::NODES;
use crate::rng::SimRng;
use crate::trace::{Kind, Trace};
use bytes::Bytes;
use forge_event::{AgentId, BlobRecorded, Digest, LeaseId, RequestOrigin};
use forge_hub::Hub;
use forge_hub::storage::blobs::{self, BlobError, BlobStore, Holder, LimitError, Writer};
use forge_projections::genesis::PROJECT;
use forge_projections::{CommandError, Rejection};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;

/// Time after which a request is retried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What authorises a request.
#[derive(Clone, Debug)]
pub enum Access {
    /// The project's API key.
    Key,
    /// The query string of an agent's signed URL.
    Signed(String),
}

/// Why a request failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferError {
    /// Another node, or a later attempt, may succeed. Never returned by [`Transfers`].
    Transient,
    /// The URL's lease has ended.
    Denied,
    OverQuota,
    /// The project does not have the blob.
    NotFound,
}

/// Sends one client's or agent's requests to random nodes, until one of them gives a definitive response.
pub(crate) struct Transfers {
    pub from: Endpoint,
    pub cluster: Cluster,
    pub network: Network,
    pub trace: Trace,
    pub rng: SimRng,
}

impl Transfers {
    /// Uploads a blob, and returns once it is replicated and recorded.
    pub async fn upload(&mut self, access: &Access, bytes: Vec<u8>) -> Result<(), TransferError> {
        let bytes = Bytes::from(bytes);
        let outcome = self.request(|hub, store| put(hub, store, access.clone(), bytes.clone())).await;
        match outcome {
            Ok(()) => self.trace.count_workload("blob uploaded"),
            Err(TransferError::OverQuota) => self.trace.count_workload("upload over quota"),
            Err(_) => {}
        }
        outcome
    }

    pub async fn download(&mut self, access: &Access, digest: Digest) -> Result<Vec<u8>, TransferError> {
        let trace = self.trace.clone();
        self.request(|hub, store| get(hub, store, access.clone(), digest, trace.clone())).await
    }

    async fn request<T: Send + 'static, F: Future<Output = Result<T, TransferError>> + Send + 'static>(
        &mut self,
        handler: impl Fn(Hub, BlobStore) -> F,
    ) -> Result<T, TransferError> {
        loop {
            let node = self.rng.between(1, NODES);
            self.trace.note(Kind::Command, self.from.number(), node, b"blob");
            let there = Endpoint::Node(node);
            if self.network.send_once(self.from, there).await
                && let Some(((hub, died), store)) = self.cluster.hub(node).zip(self.cluster.blobs(node))
            {
                // As in the REST server, a caller that gives up does not stop the handler.
                let handling = tokio::spawn(died.run_until_cancelled_owned(handler(hub, store)));
                if let Ok(Ok(Some(response))) = tokio::time::timeout(RESPONSE_TIMEOUT, handling).await
                    && !matches!(response, Err(TransferError::Transient))
                    && self.network.send_once(there, self.from).await
                {
                    return response;
                }
            }
            self.trace.count_fault("blob transfer retried");
            tokio::time::sleep(self.rng.ms(10, 200)).await;
        }
    }
}

/// Returns the agent and the lease behind a request, or `None` for a client.
async fn authorise(
    (hub, store): (&Hub, &BlobStore),
    access: &Access,
    method: &str,
    digest: &Digest,
) -> Result<Option<(AgentId, LeaseId)>, TransferError> {
    hub.barrier().await.map_err(|_| TransferError::Transient)?;
    let Access::Signed(query) = access else { return Ok(None) };
    match store.verify_signed_query(query, method, digest).map(|grant| grant.holder) {
        Ok(Holder::Agent { agent, lease }) if hub.read(|world| world.has_blob_access(agent, lease)) => {
            Ok(Some((agent, lease)))
        }
        _ => Err(TransferError::Denied),
    }
}

pub async fn put(hub: Hub, store: BlobStore, access: Access, body: Bytes) -> Result<(), TransferError> {
    put_with_pause(hub, store, access, body, std::future::ready(())).await
}

/// Like [`put`], but the second half of the body arrives only after `pause`.
pub async fn put_with_pause(
    hub: Hub,
    store: BlobStore,
    access: Access,
    mut body: Bytes,
    pause: impl Future<Output = ()>,
) -> Result<(), TransferError> {
    let digest = Digest::of(&body);
    let bytes = body.len() as u64;
    let uploader = authorise((&hub, &store), &access, "PUT", &digest).await?;
    let partial = forge_hub::storage::blobs::Partial { project: PROJECT, user: None, uploader, digest, part: None };
    let writer = Writer::Upload(partial);
    let owner = partial.owner();
    let mut reservation = store.reserve(PROJECT, writer);
    reservation.grow_to(bytes).map_err(|error| match error {
        LimitError::Quota { .. } | LimitError::Attempt { .. } => TransferError::OverQuota,
        LimitError::Contended => TransferError::Transient,
        LimitError::LeaseEnded => TransferError::Denied,
    })?;
    let dir = store.dir().map_err(|_| TransferError::Transient)?;
    if bytes >= blobs::LARGE_BLOB_BYTES_MIN {
        store.start_relay(partial);
    }
    let first_half = body.split_to(body.len() / 2);
    let second_half = futures::stream::once(async move {
        pause.await;
        Ok(body)
    });
    let parts = futures::stream::iter([Ok(first_half)]).chain(second_half);
    blobs::receive(dir, &owner, digest, 0, parts).await.map_err(|_| TransferError::Transient)?;
    store.complete_relay(partial, digest);
    let by = RequestOrigin { key: Some(forge_projections::genesis::ADMIN_KEY), ..RequestOrigin::default() };
    let job = uploader.map(|(_, lease)| lease.job);
    let is_implicit = uploader.is_none() && digest.0[0] < 64;
    let blob = BlobRecorded { project: PROJECT, digest, bytes, job, uploader, is_implicit, ..BlobRecorded::default() };
    let origin = if uploader.is_some() { None } else { Some(by) };
    store.record(origin, blob).await.map(drop).map_err(|error| match error {
        BlobError::Record(CommandError::Rejected(Rejection::QuotaExceeded { .. })) => TransferError::OverQuota,
        _ => TransferError::Transient,
    })
}

async fn get(
    hub: Hub,
    store: BlobStore,
    access: Access,
    digest: Digest,
    trace: Trace,
) -> Result<Vec<u8>, TransferError> {
    authorise((&hub, &store), &access, "GET", &digest).await?;
    let bytes = hub.read(|world| world.tenants.blobs().get(PROJECT, &digest).map(|blob| blob.bytes));
    let bytes = bytes.ok_or(TransferError::NotFound)?;
    let is_local = store.dir().is_ok_and(|dir| matches!(dir.bytes(&digest), Ok(Some(_))));
    let parts = store.read(digest, None, bytes).await.map_err(|_| TransferError::Transient)?;
    let parts: Vec<Bytes> = parts.try_collect().await.map_err(|_| TransferError::Transient)?;
    trace.count_workload(if is_local { "blob downloaded" } else { "blob downloaded via a peer" });
    Ok(parts.concat())
}
