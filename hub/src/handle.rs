//! `Hub`: the interface of a node's core for REST, agents and effects.

use crate::clock::Clock;
use crate::cluster::peers::{self, Forwarder, MemberStatus, NodeInfo, PeerRequest, PeerStatuses, TransferError};
use crate::cluster::voters;
use crate::node::core::Offload;
use crate::sequencer::{Answer, LinkReply, ReplyTo, Request};
use crate::storage::blobs::{Bucket, Folder};
use crate::storage::committed::{CommittedWorld, Voided};
use crate::storage::kv::Kv;
use crate::storage::past::PastStates;
use crate::telemetry::activity::Activity;
use crate::telemetry::metrics::Metrics;
use forge_dashboard::LoginLinks;
use forge_event::{Digest, EventIndex, NodeId, Term};
use forge_log::files::{Files, RealFiles};
use forge_log::{CommittedBatch, Log, NotReady};
use forge_network::{Identity, Transport};
use forge_projections::{Adapters, Command, CommandError, Committed, World};
use governor::DefaultDirectRateLimiter;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

/// A command is answered within this time; afterwards the outcome counts as unknown.
pub const COMMAND_WAIT: Duration = Duration::from_secs(10);
/// Time for a linearizable read to be confirmed by the leader.
pub const BARRIER_WAIT: Duration = Duration::from_secs(5);
/// Replaces both times while no leader has answered for some seconds.
const LOST_WAIT: Duration = Duration::from_secs(1);
/// Time to find a leader that can hand over its leadership.
const TRANSFER_ASK: Duration = Duration::from_secs(3);
/// Pause between two attempts to find a leader.
const LEADER_RETRY: Duration = Duration::from_millis(25);

/// How often per second the leader is asked about unknown keys and tokens.
pub(crate) const UNKNOWN_KEYS_PER_SECOND: NonZeroU32 = NonZeroU32::new(100).expect("it is not 0");

/// How REST is reached; the same on every node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestAccess {
    /// The CA certificate of the nodes; `None` without TLS.
    pub ca_pem: Option<String>,
}

/// A node's local storage and its REST address. Simulated nodes have none of them.
#[derive(Default)]
pub struct NodeResources {
    pub log_folder: Option<PathBuf>,
    pub blobs: Option<Arc<Folder>>,
    /// The object store of the cluster's blobs; `None` if the nodes keep them.
    pub bucket: Option<Bucket>,
    pub kv: Option<Arc<Kv>>,
    pub rest: Option<RestAccess>,
    /// The log is an exported file, to which nothing can be added.
    pub is_export: bool,
}

/// A node's core. Cheap to clone.
#[derive(Clone)]
pub struct Hub(Arc<Inner>);

pub(crate) struct Inner {
    pub node: NodeId,
    pub identity: Arc<Identity>,
    pub log: Arc<dyn Log>,
    pub committed: Arc<CommittedWorld>,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub adapters: &'static dyn Adapters,
    pub requests: mpsc::Sender<Request>,
    pub forwarder: Forwarder,
    pub transport: Arc<dyn Transport>,
    pub peer_statuses: PeerStatuses,
    pub resources: NodeResources,
    pub offload: Offload,
    /// For [`Hub::barrier_for_unknown_key`].
    pub unknown_keys: DefaultDirectRateLimiter,
    pub login_links: LoginLinks,
    pub activity: Activity,
    pub past: PastStates,
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hub({})", self.0.node)
    }
}

impl Hub {
    pub(crate) fn new(inner: Inner) -> Hub {
        Hub(Arc::new(inner))
    }

    /// Sends a command to the leader, whichever node that is, and waits until it is committed.
    ///
    /// # Errors
    /// [`CommandError`]; `Unknown` also when the answer did not come in time.
    pub async fn command(&self, command: Command) -> Result<Committed, CommandError> {
        self.command_until(Instant::now() + COMMAND_WAIT, command).await
    }

    /// As [`Hub::command`], for a caller that waits until `deadline` at most.
    ///
    /// # Errors
    /// As [`Hub::command`].
    pub async fn command_until(&self, deadline: Instant, command: Command) -> Result<Committed, CommandError> {
        let deadline = deadline.min(Instant::now() + self.leader_wait(COMMAND_WAIT));
        loop {
            let answer = match timeout_at(deadline, self.try_command(command.clone())).await {
                Ok(answer) => answer,
                Err(_) => return Err(CommandError::Unknown),
            };
            // The command was certainly not applied: wait for a leader and try again.
            if answer != Err(CommandError::NoLeader) || Instant::now() + LEADER_RETRY >= deadline {
                return answer;
            }
            tokio::time::sleep(LEADER_RETRY).await;
        }
    }

    /// How long to wait for a leader; short if there has been none for a while.
    fn leader_wait(&self, usual: Duration) -> Duration {
        if self.peer_statuses().is_leader_lost() { LOST_WAIT } else { usual }
    }

    async fn try_command(&self, command: Command) -> Result<Committed, CommandError> {
        match self.leader() {
            Some(leader) if leader == self.0.node => self.command_as_leader(command).await,
            Some(leader) => self.0.forwarder.forward(leader, command).await,
            None => Err(CommandError::NoLeader),
        }
    }

    /// Sends a command to this node's sequencer, which answers only on the leader.
    pub(crate) async fn command_as_leader(&self, command: Command) -> Result<Committed, CommandError> {
        let (answer, answered) = oneshot::channel();
        let request = Request { command, reply: ReplyTo::Channel(answer) };
        self.0.requests.try_send(request).map_err(|_| CommandError::Overloaded)?;
        answered.await.unwrap_or(Err(CommandError::Unknown))
    }

    /// Sends a command that came over a link; the answer carries the command's number.
    pub(crate) fn command_for_link(&self, command: Command, number: u64, answers: &mpsc::Sender<(u64, Answer)>) {
        let reply = ReplyTo::Link(LinkReply::new(number, answers.clone()));
        let refused = self.0.requests.try_send(Request { command, reply });
        if let Err(TrySendError::Full(request) | TrySendError::Closed(request)) = refused {
            request.reply.send(Err(CommandError::Overloaded));
        }
    }

    /// Hands leadership to a voter. `Ok` once the leader received the request.
    ///
    /// # Errors
    /// [`TransferError`].
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), TransferError> {
        let deadline = Instant::now() + TRANSFER_ASK;
        loop {
            let asked = self.try_transfer(to).await;
            // The node may just be changing between voter and reserve.
            let again = matches!(asked, Err(TransferError::NoLeader | TransferError::NotAVoter | TransferError::Busy));
            if !again || Instant::now() + LEADER_RETRY >= deadline {
                return asked;
            }
            tokio::time::sleep(LEADER_RETRY).await;
        }
    }

    async fn try_transfer(&self, to: NodeId) -> Result<(), TransferError> {
        match self.leader() {
            Some(leader) if leader == self.0.node => self.transfer_as_leader(to).await,
            Some(leader) => match peers::request(&self.0.transport, leader, PeerRequest::Transfer { to }).await {
                Ok((peers::PeerResponse::Transfer(answer), _)) => answer,
                Ok(_) => Err(TransferError::Unknown),
                Err(no_answer) if no_answer.may_have_arrived => Err(TransferError::Unknown),
                Err(_) => Err(TransferError::NoLeader),
            },
            None => Err(TransferError::NoLeader),
        }
    }

    /// Hands leadership over if this node has it. A node in reserve is made a voter first; the next leader restores an
    /// odd number of voters.
    pub(crate) async fn transfer_as_leader(&self, to: NodeId) -> Result<(), TransferError> {
        let reserve = self.member_statuses_as_leader().unwrap_or_default();
        if reserve.iter().any(|m| m.node == to && m.in_reserve) {
            let voters = self.0.log.status().members.into_iter().filter(|m| m.voter).map(|m| m.node);
            self.0.log.set_voters(voters.chain([to]).collect()).await?;
        }
        self.0.log.transfer(to).await.map_err(TransferError::from)
    }

    /// The members as the leader sees them; `None` if no leader said so recently.
    pub fn member_statuses(&self) -> Option<Vec<MemberStatus>> {
        self.member_statuses_as_leader().or_else(|| self.peer_statuses().members())
    }

    /// The members as this node sees them, if it is the leader.
    pub(crate) fn member_statuses_as_leader(&self) -> Option<Vec<MemberStatus>> {
        let status = self.0.log.status();
        status.role.leads()?;
        let members = self.read(|w| w.cluster.members().map(|(id, _)| id).collect());
        let reserve = voters::reserve(&status, &members);
        let seen = status.members.iter().map(|m| MemberStatus {
            node: m.node,
            in_reserve: reserve.contains(&m.node),
            heard_ms: m.heard_ms,
            silent_ms: if m.node == status.node { 0 } else { m.silent_ms(&status.role).unwrap_or(0) },
            matched: m.matched,
            lag: m.lag,
        });
        Some(seen.collect())
    }

    /// This node's version, disk space and clock.
    pub fn node_info(&self) -> NodeInfo {
        let disk = self.0.resources.log_folder.as_ref().map(|folder| RealFiles::new(folder.clone()));
        NodeInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            disk_free_bytes: disk.and_then(|disk| disk.free_bytes().ok()),
            wall: self.0.clock.now(),
        }
    }

    /// `None` for simulated nodes and exported logs.
    pub(crate) fn log_folder(&self) -> Option<&Path> {
        self.0.resources.log_folder.as_deref()
    }

    pub(crate) fn kv(&self) -> Option<&Arc<Kv>> {
        self.0.resources.kv.as_ref()
    }

    /// Whether this is no node of a cluster, but shows an exported log.
    pub fn is_export(&self) -> bool {
        self.0.resources.is_export
    }

    /// Whether REST is served over TLS.
    pub fn serves_tls(&self) -> bool {
        self.0.resources.rest.as_ref().is_some_and(|rest| rest.ca_pem.is_some())
    }

    /// How agents reach REST; `None` where there is none.
    pub fn rest_access(&self) -> Option<&RestAccess> {
        self.0.resources.rest.as_ref()
    }

    /// REST addresses of all nodes.
    pub fn rest_urls(&self) -> Vec<String> {
        let scheme = if self.serves_tls() { "https" } else { "http" };
        self.read(|w| w.cluster.members().map(|(_, n)| format!("{scheme}://{}", n.addresses.rest)).collect())
    }

    /// What happened in the last hour.
    pub fn activity(&self) -> &Activity {
        &self.0.activity
    }

    pub(crate) fn past(&self) -> &PastStates {
        &self.0.past
    }

    pub(crate) fn login_links(&self) -> &LoginLinks {
        &self.0.login_links
    }

    /// Path of a link that logs in to the dashboard of this node, once, with this API key.
    pub fn login_link(&self, key: &str) -> String {
        self.0.login_links.add(self.0.clock.random(), key)
    }

    pub(crate) fn blob_bucket(&self) -> Option<&Bucket> {
        self.0.resources.bucket.as_ref()
    }

    pub(crate) fn blob_folder(&self) -> Option<&Arc<Folder>> {
        self.0.resources.blobs.as_ref()
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.0.transport
    }

    /// The status of the other nodes.
    pub fn peer_statuses(&self) -> &PeerStatuses {
        &self.0.peer_statuses
    }

    /// Runs a short query on the committed state of this node.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        self.0.committed.read(query)
    }

    pub(crate) fn take_voided(&self) -> Voided {
        self.0.committed.take_voided()
    }

    /// Waits until this node has applied everything that any node acknowledged before the call.
    ///
    /// # Errors
    /// `NoLeader` if no quorum answers in time.
    pub async fn barrier(&self) -> Result<EventIndex, CommandError> {
        self.barrier_within(self.leader_wait(BARRIER_WAIT)).await
    }

    pub(crate) async fn barrier_within(&self, deadline: Duration) -> Result<EventIndex, CommandError> {
        match self.0.log.read_barrier(deadline).await {
            Ok(()) => {
                self.peer_statuses().leader_confirmed();
                Ok(self.read(|w| EventIndex(w.head.events)))
            }
            Err(NotReady::NoLeader | NotReady::Deadline | NotReady::Stopped) => Err(CommandError::NoLeader),
        }
    }

    /// A barrier for requests with a key or token that this node does not know yet. Limited in number, because anyone
    /// can send unknown keys.
    ///
    /// # Errors
    /// `Overloaded` above the limit.
    pub async fn barrier_for_unknown_key(&self) -> Result<EventIndex, CommandError> {
        self.0.unknown_keys.check().map_err(|_| CommandError::Overloaded)?;
        self.barrier().await
    }

    /// Waits until this node has applied event `index`; false if that takes too long.
    pub async fn wait_applied(&self, index: EventIndex, within: Duration) -> bool {
        let mut applied = self.applied();
        let reached = tokio::time::timeout(within, applied.wait_for(|at| *at >= index)).await;
        matches!(reached, Ok(Ok(_)))
    }

    /// Index of the last applied event, as it grows.
    pub fn applied(&self) -> watch::Receiver<EventIndex> {
        self.0.committed.applied()
    }

    /// Committed turns from now on. A receiver that falls behind must read the state again with [`Hub::read`].
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<CommittedBatch>> {
        self.0.committed.subscribe()
    }

    pub fn adapters(&self) -> &'static dyn Adapters {
        self.0.adapters
    }

    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// The cluster's id: the digest of its first turn.
    pub fn cluster(&self) -> Digest {
        self.read(|w| w.genesis)
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.0.log.role().borrow().leader
    }

    /// The leader, if it answered recently and has a majority. Raft alone would also name a dead one.
    pub fn working_leader(&self) -> Option<NodeId> {
        self.leader().filter(|_| self.peer_statuses().leader_answers())
    }

    pub fn term(&self) -> Term {
        self.0.log.role().borrow().term
    }

    pub fn is_leader(&self) -> bool {
        self.0.log.role().borrow().leads().is_some()
    }

    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    pub fn log(&self) -> &Arc<dyn Log> {
        &self.0.log
    }

    pub(crate) fn offload(&self) -> Offload {
        self.0.offload
    }

    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }
}
