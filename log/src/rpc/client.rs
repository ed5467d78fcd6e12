//! The client side of Raft RPCs. Heartbeats, appends, votes and snapshots each use their own link.

use super::transfer;
use super::wire::{
    AppendResponse, EncodedVoteRequest, Numbered, RaftRequest, RaftResponse, TransferRejection, decode_message,
    encode_append, invalid_data, recv_message, send_message,
};
use crate::encoding::to_bytes;
use crate::machine::StateMachine;
use crate::options::Executor;
use crate::rollback::{RollbackDetector, StoredCounts};
use crate::silence::Silence;
use crate::snapshot::SnapshotFile;
use crate::store::LogEnds;
use crate::types::{Types, Vote};
use forge_event::NodeId;
use forge_network::{Link, LinkKind, Transport};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use openraft::alias::SnapshotOf;
use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Maximum number of pipelined appends awaiting a response.
const IN_FLIGHT_MAX: usize = 64;
/// A new commit index is piggybacked on the next entries, or sent alone after this delay. Under steady load this halves
/// the number of messages per batch and cuts a single writer's latency by 25%.
const COMMIT_WAIT: Duration = Duration::from_millis(2);
/// Timeout for the response to the oldest append in flight, which includes the follower's fsync.
const APPEND_TIMEOUT: Duration = forge_network::round_trips(4);
/// Timeout for a vote, which includes the voter's fsync. A vote that arrives late still counts.
const VOTE_TIMEOUT: Duration = Duration::from_secs(16);

/// Creates the clients through which Raft sends messages, one for each peer and kind of message.
#[derive(Clone)]
pub struct Network {
    pub transport: Arc<dyn Transport>,
    pub rollback_detector: Arc<RollbackDetector>,
    pub silence: Arc<Silence>,
    /// The end of this node's log.
    pub ends: watch::Receiver<LogEnds>,
    pub machine: Arc<dyn StateMachine>,
    pub executor: Executor,
}

/// Sends one kind of message to one peer.
pub struct PeerClient {
    transport: Arc<dyn Transport>,
    rollback_detector: Arc<RollbackDetector>,
    silence: Arc<Silence>,
    to: NodeId,
    /// The end of this node's log, for replication. `None` for heartbeats, which are not pipelined.
    ends: Option<watch::Receiver<LogEnds>>,
    /// What is needed to add the state machine's on-disk data to a snapshot. `None` unless this client sends snapshots.
    exporter: Option<(Arc<dyn StateMachine>, Executor)>,
    /// The link from the previous exchange, kept for reuse.
    kept: Option<Link>,
    number: u64,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &openraft::BasicNode) -> PeerClient {
        PeerClient { ends: Some(self.ends.clone()), ..self.client(NodeId(target)) }
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &openraft::BasicNode) -> PeerClient {
        self.client(NodeId(target))
    }

    async fn new_snapshot_client(&mut self, target: u64, _node: &openraft::BasicNode) -> PeerClient {
        self.snapshot_client(NodeId(target))
    }
}

impl Network {
    /// Returns a client for requests and heartbeats.
    pub fn client(&self, to: NodeId) -> PeerClient {
        PeerClient {
            transport: self.transport.clone(),
            rollback_detector: self.rollback_detector.clone(),
            silence: self.silence.clone(),
            to,
            ends: None,
            exporter: None,
            kept: None,
            number: 0,
        }
    }

    /// Returns a client that can also send snapshots.
    pub fn snapshot_client(&self, to: NodeId) -> PeerClient {
        let exporter = Some((self.machine.clone(), self.executor.clone()));
        PeerClient { exporter, ..self.client(to) }
    }
}

impl PeerClient {
    /// Sends a numbered request and waits for its response. The link is reused unless the exchange fails.
    async fn exchange<T: DeserializeOwned>(
        &mut self,
        kind: LinkKind,
        encode: impl FnOnce(u64) -> Vec<u8>,
        deadline: Duration,
    ) -> io::Result<T> {
        self.silence.check_takes_part()?;
        self.number += 1;
        let number = self.number;
        let exchange = async {
            let mut link = match self.kept.take() {
                Some(link) => link,
                None => self.transport.open(self.to, kind).await?,
            };
            let (sender, receiver) = link.halves();
            send_message(sender, &encode(number)).await?;
            let message = recv_message(receiver).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            io::Result::Ok((link, message))
        };
        let (link, message) = within(deadline, exchange).await?;
        let response: Numbered<T> = decode_message(&message, "a response")?;
        if response.number != number {
            return Err(invalid_data("response does not match the request"));
        }
        self.kept = Some(link);
        Ok(response.body)
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// If the connection fails, `deadline` passes, or the peer reports a failure.
    pub async fn request(&mut self, request: RaftRequest, deadline: Duration) -> io::Result<RaftResponse> {
        let kind = if matches!(request, RaftRequest::ReadIndex) { LinkKind::Read } else { LinkKind::Vote };
        let encode = |number| to_bytes(&Numbered { number, body: request });
        match self.exchange(kind, encode, deadline).await? {
            RaftResponse::Failed(reason) => Err(io::Error::other(reason)),
            response => Ok(response),
        }
    }

    /// Asks a peer for a vote or a pre-vote. If the peer has seen this node hold more entries than it has now, this
    /// node's disk was rolled back, so it stops taking part in elections until it has caught up.
    async fn request_vote(&mut self, request: RaftRequest, deadline: Duration) -> io::Result<VoteResponse<Types>> {
        match self.request(request, deadline).await? {
            RaftResponse::Vote { vote, granted, last } => Ok(VoteResponse::new(Vote::from(vote), last, granted)),
            RaftResponse::RolledBack { stored } => {
                self.rollback_detector.check_own_log(self.to, stored);
                Err(io::Error::other(
                    "the peer does not vote for a rolled-back node: this node has lost log entries that it once stored",
                ))
            }
            _ => Err(invalid_data("expected a vote response")),
        }
    }

    /// Converts a vote request to its wire form, adding how many entries the recipient is known to have stored.
    fn encoded_vote(&self, request: &VoteRequest<Types>) -> EncodedVoteRequest {
        EncodedVoteRequest {
            vote: (&request.vote).into(),
            last: request.last_log_id,
            transfer: request.leadership_transfer_from.is_some(),
            stored: self.rollback_detector.stored_count_of(self.to),
        }
    }

    /// Sends a snapshot together with the state machine's on-disk data, and returns the peer's current Raft vote.
    pub(super) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotFile,
        deadline: Duration,
    ) -> io::Result<Vote> {
        self.silence.check_may_lead()?;
        let (machine, executor) = self.exporter.clone().expect("Raft sends snapshots through a snapshot client");
        let link = within(deadline, self.transport.open(self.to, LinkKind::Snapshot)).await?;
        let chunks = executor.stream("forge-snapshot-send", move |out| snapshot.export(&*machine, out));
        transfer::send(link, vote, chunks, deadline).await
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.silence.check_may_lead().map_err(unreachable)?;
        let stored = self.rollback_detector.stored();
        let encode = |number| encode_append(number, &request, stored);
        let response = self.exchange(LinkKind::Heartbeat, encode, option.hard_ttl()).await;
        response.and_then(AppendResponse::into_result).map_err(unreachable)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // Only a replication client watches the ends of the log, and pipelines its appends.
        let Some(ends) = self.ends.clone() else { return stream_append_sequential(self, input, option) };
        Box::pin(async move {
            self.silence.check_may_lead().map_err(unreachable)?;
            let link =
                within(APPEND_TIMEOUT, self.transport.open(self.to, LinkKind::Append)).await.map_err(unreachable)?;
            Ok(pipeline(link, input, ends, self.rollback_detector.stored(), self.silence.clone())
                .map(|item| item.map_err(unreachable))
                .boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = RaftRequest::Vote(self.encoded_vote(&request));
        self.request_vote(request, VOTE_TIMEOUT).await.map_err(unreachable)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = RaftRequest::PreVote(self.encoded_vote(&request));
        self.request_vote(request, option.hard_ttl()).await.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let send = self.send_snapshot(vote, snapshot.snapshot, option.hard_ttl());
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let transfer = RaftRequest::TransferLeader {
            from: request.from_leader().into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied(),
        };
        match self.request(transfer, option.hard_ttl()).await.map_err(unreachable)? {
            RaftResponse::Transfer(result) => Ok(result.map_err(|rejected| match rejected {
                TransferRejection::Vote { expected, actual } => {
                    TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() }
                }
                TransferRejection::NotFlushed { expected, actual } => {
                    TransferLeaderError::LogNotFlushed { expected, actual }
                }
            })),
            _ => Err(unreachable(invalid_data("expected a transfer response"))),
        }
    }
}

/// Aborts the sending task when the response stream is dropped.
struct StopOnDrop(AbortHandle);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Pipelines appends and yields their responses in order. The stream ends after the first error or conflict.
fn pipeline<S>(
    link: Link,
    mut input: S,
    mut ends: watch::Receiver<LogEnds>,
    mut stored: StoredCounts,
    silence: Arc<Silence>,
) -> impl Stream<Item = io::Result<AppendResult<Types>>> + Send
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let (mut sender, receiver) = link.split();
    // The numbers of the requests that await a response.
    let (in_flight_tx, in_flight_rx) = mpsc::channel(IN_FLIGHT_MAX);
    let sending = tokio::spawn(async move {
        for number in 1.. {
            let Some(request) = input.next().await else { return };
            if in_flight_tx.send(number).await.is_err() {
                return;
            }
            // Only the first append on a link carries `stored`.
            let message = encode_append(number, &request, std::mem::take(&mut stored));
            let sent = match silence.check_may_lead() {
                Ok(()) => within(APPEND_TIMEOUT, send_message(&mut *sender, &message)).await,
                silent => silent,
            };
            drop(message);
            if let Err(error) = sent {
                tracing::debug!(%error, "failed to send an append");
                return;
            }
            if let Some(last) = request.entries.last() {
                // Raft stops replicating by ending `input`, and keeps the link until this task has noticed.
                let _ = timeout(APPEND_TIMEOUT, wait_for_updates(&mut ends, last.index() + 1)).await;
            }
        }
    });
    // The stream reads one response per request in flight. Dropping its state also stops the sending task.
    let state = Some((receiver, in_flight_rx, StopOnDrop(sending.abort_handle())));
    stream::unfold(state, move |state| async move {
        let (mut receiver, mut in_flight_rx, sending) = state?;
        let number: u64 = in_flight_rx.recv().await?;
        let result = async {
            let message = within(APPEND_TIMEOUT, recv_message(&mut *receiver)).await?;
            let message = message.ok_or(io::ErrorKind::UnexpectedEof)?;
            let response: Numbered<AppendResponse> = decode_message(&message, "an append response")?;
            if response.number != number {
                return Err(invalid_data("a Raft append request was lost or duplicated"));
            }
            response.body.into_result()
        }
        .await;
        let state = if matches!(result, Ok(Ok(_))) { Some((receiver, in_flight_rx, sending)) } else { None };
        Some((result, state))
    })
}

/// Waits until there are entries at or after `next`, or a new commit index has been pending for [`COMMIT_WAIT`].
async fn wait_for_updates(ends: &mut watch::Receiver<LogEnds>, next: u64) {
    let has_new_entries = |ends: &LogEnds| ends.written > next;
    let is_only_commit_new = ends
        .wait_for(|ends| has_new_entries(ends) || ends.committed >= next)
        .await
        .is_ok_and(|ends| !has_new_entries(&ends));
    if is_only_commit_new {
        // Wait briefly for entries to carry the new commit index. After a timeout, the index is sent alone.
        let _ = timeout(COMMIT_WAIT, ends.wait_for(has_new_entries)).await;
    }
}

/// Runs `work` with a timeout.
///
/// # Errors
/// `TimedOut` if `deadline` passes first, and otherwise the error of `work`.
pub async fn within<T>(deadline: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(deadline, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn unreachable(error: io::Error) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}
