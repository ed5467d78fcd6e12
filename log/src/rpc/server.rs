//! The server side of Raft RPCs, with one task per incoming link.

use super::client::{Network, within};
use super::transfer;
use super::wire::{
    AppendResponse, EncodedVoteRequest, Numbered, RaftRequest, RaftResponse, TransferRejection, decode_append,
    decode_message, invalid_data, recv_message, send_message,
};
use crate::apply::{AppliedProgress, Applier, as_snapshot};
use crate::archive::Archive;
use crate::election::SharedTimer;
use crate::encoding::{EncodedVote, to_bytes};
use crate::files::Files;
use crate::options::Executor;
use crate::rollback::RollbackDetector;
use crate::snapshot::{self, SnapshotFile};
use crate::store::{LogStore, Space};
use crate::types::{Entry, Payload, Types, Vote};
use forge_event::NodeId;
use forge_network::{FrameReceiver, Inbox, Incoming, Link, LinkKind, Peer};
use futures::{StreamExt, stream};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteRequest};
use openraft::{EntryPayload, LinearizerOption, Raft, ReadPolicy};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Timeout for each message.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(30);
/// How long a follower with a full disk stalls an append before it closes the link.
const SPACE_WAIT: Duration = Duration::from_secs(2);

/// Serves a node's incoming links.
#[derive(Clone)]
pub struct Server {
    pub raft: Raft<Types, Applier>,
    pub timer: SharedTimer,
    pub store: LogStore,
    pub rollback_detector: Arc<RollbackDetector>,
    pub files: Arc<dyn Files>,
    pub executor: Executor,
    pub space: Arc<Space>,
    pub archive: Arc<Archive>,
    pub progress: AppliedProgress,
    pub network: Network,
    /// The queue of nodes that have asked for a snapshot. [`Server::send_requested_snapshots`] serves it.
    pub snapshot_requests: mpsc::Sender<NodeId>,
    /// A counter that gives each incoming snapshot a unique file name.
    pub receiving: Arc<AtomicU64>,
}

impl Server {
    /// Serves links until the inbox closes, forwarding those meant for the hub to `hub`.
    pub async fn run(self, mut inbox: Inbox, hub: mpsc::Sender<Incoming>) {
        let mut links = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                Some(ended) = links.join_next() => {
                    if let Err(error) = ended {
                        tracing::warn!(%error, "the task that serves a Raft connection from a peer panicked");
                    }
                }
                incoming = inbox.recv() => match incoming {
                    None => return,
                    Some(incoming) => self.dispatch_link(incoming, &hub, &mut links),
                }
            }
        }
    }

    /// Passes an incoming link to the hub, or spawns a task that serves it.
    fn dispatch_link(&self, incoming: Incoming, hub: &mpsc::Sender<Incoming>, links: &mut JoinSet<()>) {
        if incoming.kind.is_for_hub() {
            if let Err(TrySendError::Full(_)) = hub.try_send(incoming) {
                tracing::warn!("dropped an incoming request from another node: the hub's queue is full");
            }
            return;
        }
        let Peer::Member(from) = incoming.from else { return };
        if self.network.silence.is_withdrawn() {
            return;
        }
        let server = self.clone();
        let kind = incoming.kind;
        let link = incoming.link;
        links.spawn(async move {
            let served = match kind {
                LinkKind::Append => server.serve_appends(from, link).await,
                LinkKind::Heartbeat => server.serve_heartbeats(from, link).await,
                LinkKind::Vote | LinkKind::Read => server.serve_requests(from, link).await,
                LinkKind::Snapshot => server.receive_snapshot(link).await,
                LinkKind::Archive => server.archive.clone().serve(link, server.progress.applied.subscribe()).await,
                // These kinds were passed to the hub above.
                LinkKind::Forward | LinkKind::Blob | LinkKind::LargeBlob | LinkKind::Join => Ok(()),
            };
            if let Err(error) = served {
                tracing::debug!(%from, ?kind, %error, "peer link failed");
            }
        });
    }

    /// Responds to appends in order, each once its entries are durable, while reading ahead.
    async fn serve_appends(&self, from: NodeId, link: Link) -> io::Result<()> {
        let (mut sender, receiver) = link.split();
        // Raft reads a bounded number of requests ahead, in a task that ends with this stream.
        let requests =
            stream::unfold((self.clone(), receiver, 0), move |(server, mut receiver, previous)| async move {
                match server.next_append(from, &mut *receiver).await {
                    Ok(None) => None,
                    Ok(Some((found, request))) if found == previous + 1 => Some((request, (server, receiver, found))),
                    Ok(Some(_)) => {
                        tracing::debug!("a Raft append request was lost or duplicated");
                        None
                    }
                    Err(error) => {
                        tracing::debug!(%error, "the stream of Raft appends from the leader failed");
                        None
                    }
                }
            });
        let mut results = Box::pin(self.raft.stream_append(Box::pin(requests)).zip(stream::iter(1..)));
        while let Some((result, number)) = results.next().await {
            let body = match result {
                Ok(result) => AppendResponse::from(result),
                Err(fatal) => AppendResponse::Failed(fatal.to_string()),
            };
            within(MESSAGE_DEADLINE, send_message(&mut *sender, &to_bytes(&Numbered { number, body }))).await?;
        }
        Ok(())
    }

    /// Reads the next append and its number, once Raft may handle it.
    async fn next_append(
        &self,
        from: NodeId,
        receiver: &mut dyn FrameReceiver,
    ) -> io::Result<Option<(u64, AppendEntriesRequest<Types>)>> {
        let Some(message) = recv_message(receiver).await? else { return Ok(None) };
        self.network.silence.check_takes_part()?;
        let (number, request, stored) = decode_append(&message)?;
        self.rollback_detector.hear(from, stored);
        // Reject an append that contradicts an entry which this node has committed, as can happen if a majority has
        // lost data. Raft assumes that committed entries match, and would acknowledge it without checking.
        let mut ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        if ids.any(|id| self.store.is_contradicted_by(&request.vote, id)) {
            return Err(invalid_data("the leader lacks entries that this node has committed"));
        }
        if self.needs_snapshot_for(&request.entries) {
            let wanted = RaftRequest::Snapshot { format: self.network.machine.format() };
            self.network.snapshot_client(from).request(wanted, forge_network::round_trips(3)).await?;
            return Err(invalid_data("a new node cannot apply the batches of an earlier cluster format"));
        }
        wait_for_space(&request.entries, &self.space).await?;
        Ok(Some((number, request)))
    }

    /// Returns whether this node has no state yet, and cannot build one from these entries because some have an earlier
    /// cluster format. It then has to ask the leader for a snapshot.
    fn needs_snapshot_for(&self, entries: &[Entry]) -> bool {
        let has_older_format = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(Payload(frame)) => {
                // A frame's first byte is its cluster format.
                frame.first().is_some_and(|format| *format < self.network.machine.format())
            }
            _ => false,
        };
        self.progress.applied.borrow().head.batches == 0 && entries.iter().any(has_older_format)
    }

    /// Sends a snapshot to each node that asks for one. Raft itself sends a snapshot only if the entries that a node
    /// needs have been purged.
    pub async fn send_requested_snapshots(self, mut requests: mpsc::Receiver<NodeId>) {
        while let Some(node) = requests.recv().await {
            if let Err(error) = self.send_snapshot(node).await {
                tracing::info!(%node, %error, "failed to send a snapshot to a new node");
            }
            // Nodes ask until they have a snapshot, so the requests that arrived meanwhile may be outdated.
            while requests.try_recv().is_ok() {}
        }
    }

    /// Sends the newest snapshot to a node. Fails unless this node is the leader.
    async fn send_snapshot(&self, to: NodeId) -> io::Result<()> {
        let vote = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if !metrics.state.is_leader() {
                return Err(io::Error::other("this node is not the leader"));
            }
            metrics.vote
        };
        let file = snapshot::newest(&self.files)?.ok_or(io::ErrorKind::NotFound)?;
        self.network.snapshot_client(to).send_snapshot(vote, file, MESSAGE_DEADLINE).await.map(drop)
    }

    /// Responds to heartbeats one at a time. Each of them restarts the election timer.
    async fn serve_heartbeats(&self, from: NodeId, mut link: Link) -> io::Result<()> {
        let (sender, receiver) = link.halves();
        while let Some((number, request)) = self.next_append(from, receiver).await? {
            self.timer.lock().heartbeat(request.vote.leader_id.term, tokio::time::Instant::now());
            let body = match self.raft.append_entries(request).await {
                Ok(response) => AppendResponse::from(response),
                Err(error) => AppendResponse::Failed(error.to_string()),
            };
            within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&Numbered { number, body }))).await?;
        }
        Ok(())
    }

    /// Responds to each [`RaftRequest`] on a link until the peer closes it.
    async fn serve_requests(&self, from: NodeId, mut link: Link) -> io::Result<()> {
        let (sender, receiver) = link.halves();
        while let Some(message) = recv_message(receiver).await? {
            let request: Numbered<RaftRequest> = decode_message(&message, "a request")?;
            let body = within(MESSAGE_DEADLINE, self.respond(from, request.body))
                .await
                .unwrap_or_else(|e| RaftResponse::Failed(e.to_string()));
            within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&Numbered { number: request.number, body })))
                .await?;
        }
        Ok(())
    }

    /// Handles one request. A node that was rolled back, meaning that it has fewer entries than it was once seen to
    /// hold, neither gets a vote nor gives one.
    async fn respond(&self, from: NodeId, request: RaftRequest) -> io::Result<RaftResponse> {
        self.network.silence.check_takes_part()?;
        if let RaftRequest::PreVote(vote) | RaftRequest::Vote(vote) = &request {
            self.rollback_detector.check_own_log(from, vote.stored);
            let stored = self.rollback_detector.stored_count_of(from);
            let candidate_log_end = vote.last.map_or(0, |id| id.index + 1);
            if candidate_log_end < stored {
                return Ok(RaftResponse::RolledBack { stored });
            }
        }
        if request != RaftRequest::ReadIndex && self.rollback_detector.is_repairing() {
            return Err(io::Error::other("this node was rolled back and takes no part in elections"));
        }
        Ok(match request {
            RaftRequest::PreVote(vote) => {
                vote_response(self.raft.pre_vote(self.vote_request(vote)).await.map_err(other)?)
            }
            RaftRequest::Vote(vote) => vote_response(self.raft.vote(self.vote_request(vote)).await.map_err(other)?),
            RaftRequest::Snapshot { format } if format != self.network.machine.format() => {
                RaftResponse::Failed("the leader has another cluster format".into())
            }
            RaftRequest::Snapshot { .. } => {
                // If the queue is full, the node asks again.
                let _ = self.snapshot_requests.try_send(from);
                RaftResponse::SnapshotRequested
            }
            RaftRequest::TransferLeader { .. } if self.progress.is_superseded() => {
                RaftResponse::Failed("this node cannot lead until it is upgraded".into())
            }
            RaftRequest::TransferLeader { from, to, last } => {
                let request = TransferLeaderRequest::new(from.into(), to, last);
                let result = self.raft.handle_transfer_leader(request).await.map_err(other)?;
                RaftResponse::Transfer(result.map_err(|rejected| match rejected {
                    TransferLeaderError::VoteChanged { expected, actual } => {
                        TransferRejection::Vote { expected: (&expected).into(), actual: (&actual).into() }
                    }
                    TransferLeaderError::LogNotFlushed { expected, actual } => {
                        TransferRejection::NotFlushed { expected, actual }
                    }
                }))
            }
            RaftRequest::ReadIndex => RaftResponse::ReadIndex(read_index(&self.raft).await?),
        })
    }

    /// Converts a vote request from its wire form.
    ///
    /// The message, whose encoding cannot change, does not name the leader that has asked for a leadership transfer. It
    /// must be the leader of the term before the candidate's. If this node follows that leader, the transfer lets it
    /// vote although it has heard from that leader recently.
    fn vote_request(&self, encoded: EncodedVoteRequest) -> VoteRequest<Types> {
        let mut request = VoteRequest::<Types>::new(encoded.vote.into(), encoded.last);
        let followed = self.raft.metrics().borrow_watched().vote;
        if encoded.transfer && followed.leader_id.term + 1 == request.vote.leader_id.term {
            request.leadership_transfer_from = Some(followed);
        }
        request
    }

    /// Receives and installs a snapshot, then responds with this node's vote.
    async fn receive_snapshot(&self, mut link: Link) -> io::Result<()> {
        let (sender, receiver) = link.halves();

        // Outside the snapshot directory, so that a restart never loads a snapshot that Raft did not install.
        let name = format!("received/{:06}.part", self.receiving.fetch_add(1, Ordering::Relaxed));
        let vote = transfer::receive(receiver, &self.files, &name, &self.executor, &self.space).await?;
        let installed = self.install(vote, &name).await;
        let files = self.files.clone();
        self.executor.offload("forge-snapshot-remove", move || files.remove(&name)).await?;
        let response: Result<EncodedVote, String> = installed.map(|vote| (&vote).into()).map_err(|e| e.to_string());
        within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&response))).await
    }

    /// Verifies a received snapshot and passes it to Raft.
    async fn install(&self, vote: Vote, file_name: &str) -> io::Result<Vote> {
        let file = SnapshotFile { files: self.files.clone(), name: file_name.to_owned() };
        let unverified = file.clone();
        let verify = move || {
            let mut reader = unverified.open()?;
            let head = reader.header.clone();
            // Verify both sections: the state, then the projection.
            reader.section(|_| ())?;
            reader.section(|_| ())?;
            reader.finish().map(|()| head)
        };
        let head = self.executor.offload("forge-snapshot-check", verify).await?;
        let response = self.raft.install_full_snapshot(vote, as_snapshot(file, head)).await.map_err(other)?;
        Ok(response.vote)
    }
}

/// Stalls entries while the disk is full. Heartbeats and votes use separate links and are unaffected.
async fn wait_for_space<T>(entries: &[T], space: &Space) -> io::Result<()> {
    if entries.is_empty() || !space.is_degraded() {
        return Ok(());
    }
    let mut degraded = space.degraded();
    // Release some of the reserved disk space, because these entries may be the deletions that free the disk.
    space.make_room();
    match timeout(SPACE_WAIT, degraded.wait_for(|degraded| !degraded)).await {
        Ok(_) => Ok(()),
        Err(_) => Err(io::ErrorKind::StorageFull.into()),
    }
}

/// Returns the Raft index that a linearizable read must wait for, or `Err(leader)` if this node is not the leader.
///
/// # Errors
/// If a quorum does not confirm the leadership in time, or Raft has stopped.
pub async fn read_index(raft: &Raft<Types, Applier>) -> io::Result<Result<u64, Option<u64>>> {
    // Allow two round trips: one for the heartbeat that is already in flight, and one for the next, which confirms that
    // this node is still the leader.
    let options = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(forge_network::round_trips(2));
    match raft.get_read_linearizer(options).await {
        Ok(linearizer) => Ok(Ok(linearizer.read_log_id().index())),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Ok(Err(forward.leader_id)),
        Err(error) => Err(other(error)),
    }
}

fn vote_response(response: openraft::raft::VoteResponse<Types>) -> RaftResponse {
    RaftResponse::Vote { vote: (&response.vote).into(), granted: response.vote_granted, last: response.last_log_id }
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error.to_string())
}
