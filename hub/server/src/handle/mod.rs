//! [`Hub`], the handle through which subsystems submit commands, read the committed state and subscribe to events.

mod blob_health;
pub mod committed;
pub mod horizon;
mod leader_health;
mod progress;
mod queues;
mod rules_health;
mod samples;
mod split;

pub use blob_health::{BlobHealth, DiskState, settled_voters};
pub(crate) use queues::Forward;
pub use queues::{CommandResult, Forwarder, LinkReply, ReplyTo, Request};
pub use rules_health::{HaltFlag, rules_health};
pub use samples::{SAMPLE_PAGE_MAX, SampleSource};
pub(crate) use split::Split;

use crate::clock::Clock;
use crate::disks::Disks;
use crate::retired::RetiredJobs;
use committed::{CommittedWorld, Voided};
use forge_event::{Digest, EventIndex, JobId, NodeId, Term};
use forge_log::{CommittedBatch, Log, NotReady};
use forge_projections::{Adapters, Command, CommandError, Committed, World};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use leader_health::LeaderHealth;
use progress::ProgressTable;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

/// Timeout for a command, after which its outcome is reported as unknown.
pub const COMMAND_TIMEOUT: Duration = forge_network::round_trips(10);
/// Timeout for the leader to confirm a linearizable read.
pub const BARRIER_TIMEOUT: Duration = forge_network::round_trips(5);
/// Replaces `COMMAND_TIMEOUT` and `BARRIER_TIMEOUT` while the leader is known to be unreachable.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to reach a leader.
pub(crate) const LEADER_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Time between the checks of [`Hub::eventually`].
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between the checks of [`Hub::until_stalled`].
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Rate limit for [`Hub::barrier_for_unknown_key`].
const UNKNOWN_KEYS_PER_SECOND: NonZeroU32 = NonZeroU32::new(100).expect("nonzero");

/// Whether a node is able to serve clients and agents. The [`cluster`](crate::cluster) module decides that from the
/// node's disks and network links.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fitness {
    #[default]
    Fit,
    /// The node cannot reach a majority of the voters, so it cannot replicate the files that it receives.
    CutOff,
    /// The node's disk hangs, so it has taken itself out of service until the disk responds again.
    Withdrawn,
}

/// A handle to the replicated state machine. Cheap to clone.
///
/// It holds the log, the committed state and the sending ends of the command queues, but none of the subsystems that
/// use it. See [`Node`](crate::Node) for an example.
#[derive(Clone)]
pub struct Hub(Arc<Inner>);

struct Inner {
    node: NodeId,
    log: Arc<dyn Log>,
    committed: Arc<CommittedWorld>,
    clock: Clock,
    adapters: &'static dyn Adapters,
    /// The queue of commands for this node's sequencer, which turns them into events while the node is the leader.
    requests: mpsc::Sender<Request>,
    forwarder: Forwarder,
    leader_health: LeaderHealth,
    halt: HaltFlag,
    progress: ProgressTable,
    blob_health: watch::Sender<BlobHealth>,
    disks: Arc<Disks>,
    fitness: watch::Sender<Fitness>,
    split: watch::Sender<Split>,
    unknown_keys: DefaultDirectRateLimiter,
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Hub({})", self.0.node)
    }
}

impl Hub {
    pub(crate) fn new(
        node: NodeId,
        log: Arc<dyn Log>,
        committed: Arc<CommittedWorld>,
        clock: Clock,
        adapters: &'static dyn Adapters,
        requests: mpsc::Sender<Request>,
        forwarder: Forwarder,
    ) -> Hub {
        let leader_health = LeaderHealth::default();
        let progress = ProgressTable::default();
        let unknown_keys = RateLimiter::direct(Quota::per_second(UNKNOWN_KEYS_PER_SECOND));
        let disks = Arc::new(Disks::new(log.write_timer()));
        Hub(Arc::new(Inner {
            node,
            log,
            committed,
            clock,
            adapters,
            requests,
            forwarder,
            leader_health,
            halt: HaltFlag::default(),
            progress,
            blob_health: watch::Sender::default(),
            disks,
            fitness: watch::Sender::default(),
            split: watch::Sender::default(),
            unknown_keys,
        }))
    }

    /// Sends a command to the current leader and waits for it to be committed.
    ///
    /// # Errors
    /// [`CommandError`]. A timeout is reported as `Unknown`, because the command may still be committed.
    pub async fn command(&self, command: Command) -> Result<Committed, CommandError> {
        self.command_until(Instant::now() + COMMAND_TIMEOUT, command).await
    }

    /// Like [`Hub::command`], but gives up at `deadline` at the latest.
    ///
    /// # Errors
    /// See [`Hub::command`].
    pub async fn command_until(&self, deadline: Instant, command: Command) -> Result<Committed, CommandError> {
        let deadline = deadline.min(Instant::now() + self.leader_wait(COMMAND_TIMEOUT));
        loop {
            let result = timeout_at(deadline, self.try_command(command.clone())).await;
            let result = result.unwrap_or(Err(CommandError::Unknown));
            // `NoLeader` guarantees that the command was not applied, so it is safe to retry.
            if result != Err(CommandError::NoLeader) || Instant::now() + LEADER_RETRY_DELAY >= deadline {
                return result;
            }
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
            // If the log has reached an upgrade, this process is about to restart, and more retries would delay that.
            // Give up, and leave the retry to the client.
            if self.read(World::is_at_barrier) {
                return result;
            }
        }
    }

    /// Returns the flag that the sequencer, which turns commands into events, sets when it hits a bug that forces it to
    /// reject all writes.
    pub(crate) fn halt_flag(&self) -> HaltFlag {
        self.0.halt.clone()
    }

    /// Returns whether this node is the leader, and rejects all writes because it has hit a bug in the rules that
    /// derive decisions from the state.
    pub fn is_halted(&self) -> bool {
        self.0.halt.is_set() && self.is_leader()
    }

    /// Returns whether the rules that derive decisions have recently hit a bug, as far as this node knows without
    /// asking the leader.
    pub fn rules_health(&self) -> forge_api::cluster::RulesHealth {
        self.read(|world| rules_health(world, self.clock().now(), self.is_halted()))
    }

    /// Returns how long to wait for the leader: `usual`, unless it is known to be unreachable.
    fn leader_wait(&self, usual: Duration) -> Duration {
        if self.0.leader_health.is_lost() { NO_LEADER_TIMEOUT } else { usual }
    }

    async fn try_command(&self, command: Command) -> Result<Committed, CommandError> {
        match self.leader() {
            Some(leader) if leader == self.0.node => self.command_as_leader(command).await,
            Some(leader) => self.0.forwarder.forward(leader, command).await,
            None => Err(CommandError::NoLeader),
        }
    }

    /// Sends a command to the local sequencer. Fails with `NoLeader` unless this node is the leader.
    pub(crate) async fn command_as_leader(&self, command: Command) -> Result<Committed, CommandError> {
        let (sender, receiver) = oneshot::channel();
        let request = Request { command, reply: ReplyTo::Channel(sender) };
        self.0.requests.try_send(request).map_err(|_| CommandError::Overloaded)?;
        receiver.await.unwrap_or(Err(CommandError::Unknown))
    }

    /// Queues a command forwarded by a peer. Its result is sent to `results`, tagged with `number`.
    pub(crate) fn command_for_link(&self, command: Command, number: u64, results: &mpsc::Sender<(u64, CommandResult)>) {
        let reply = ReplyTo::Link(LinkReply::new(number, results.clone()));
        let queued = self.0.requests.try_send(Request { command, reply });
        if let Err(TrySendError::Full(request) | TrySendError::Closed(request)) = queued {
            request.reply.send(Err(CommandError::Overloaded));
        }
    }

    /// Runs a query on this node's committed state. Keep it short: it blocks new events from being applied.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        self.0.committed.read(query)
    }

    /// Like [`Hub::read`], but the state that `query` sees includes the jobs `ids`, even if they have finished and
    /// moved to disk.
    ///
    /// # Errors
    /// If a retired job cannot be read from disk.
    pub fn read_jobs<R>(&self, ids: &[JobId], query: impl FnOnce(&World) -> R) -> std::io::Result<R> {
        self.0.committed.read_jobs(ids, query)
    }

    /// Returns the database of finished jobs that have left the in-memory state.
    pub fn retired(&self) -> &RetiredJobs {
        self.0.committed.retired()
    }

    pub(crate) fn committed(&self) -> &CommittedWorld {
        &self.0.committed
    }

    pub(crate) fn take_voided(&self) -> Voided {
        self.0.committed.take_voided()
    }

    /// Waits until this node has applied every write acknowledged before the call, making later reads linearizable.
    ///
    /// # Errors
    /// `NoLeader` if no quorum responds in time.
    pub async fn barrier(&self) -> Result<EventIndex, CommandError> {
        self.barrier_within(self.leader_wait(BARRIER_TIMEOUT)).await
    }

    /// Like [`Hub::barrier`], with the given timeout. Success also counts as a sign of the leader's health.
    pub(crate) async fn barrier_within(&self, timeout: Duration) -> Result<EventIndex, CommandError> {
        let started = Instant::now();
        let log = &self.0.log;
        let outcome = tokio::select! { biased;
            outcome = log.read_barrier(timeout) => outcome,
            // Once the log continues in a newer format, this process never catches up. Waiting would delay its restart.
            () = self.eventually(|_| log.superseded_by().is_some()) => Err(NotReady::Stopped),
        };
        match outcome {
            Ok(()) => {
                self.0.leader_health.confirm(started.elapsed());
                Ok(self.read(|world| EventIndex(world.head.events)))
            }
            Err(NotReady::NoLeader | NotReady::Deadline | NotReady::Stopped | NotReady::Storage { .. }) => {
                Err(CommandError::NoLeader)
            }
        }
    }

    /// Catches up with the log like `barrier`, before a key or token that this node has not seen is rejected as
    /// unknown. This is rate-limited, because any unauthenticated caller can trigger it.
    ///
    /// # Errors
    /// `Overloaded` if the rate limit is exceeded, or any error from [`Hub::barrier`].
    pub async fn barrier_for_unknown_key(&self) -> Result<EventIndex, CommandError> {
        self.0.unknown_keys.check().map_err(|_| CommandError::Overloaded)?;
        self.barrier().await
    }

    /// Waits until this node has applied event `index`. Returns `false` on timeout.
    pub async fn wait_applied(&self, index: EventIndex, within: Duration) -> bool {
        let mut applied = self.applied();
        let reached = tokio::time::timeout(within, applied.wait_for(|at| *at >= index)).await;
        matches!(reached, Ok(Ok(_)))
    }

    /// Resolves once `condition` holds for the committed state. It polls, which is cheaper than following every batch,
    /// so it may take a moment to notice.
    pub(crate) async fn eventually(&self, condition: impl Fn(&World) -> bool) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.read(&condition) {
                return;
            }
        }
    }

    /// Watches the index of the last applied event.
    pub fn applied(&self) -> watch::Receiver<EventIndex> {
        self.0.committed.applied()
    }

    /// Subscribes to committed batches. A receiver that lags must resynchronise with [`Hub::read`].
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<CommittedBatch>> {
        self.0.committed.subscribe()
    }

    /// Returns the adapters that implement the job kinds.
    pub fn adapters(&self) -> &'static dyn Adapters {
        self.0.adapters
    }

    /// Returns the cluster format that this node runs.
    pub fn format(&self) -> u8 {
        self.0.committed.format()
    }

    /// Returns the index of the last event that cannot be read, because it was pruned or has an earlier cluster format.
    /// Returns 0 if the whole log can be read. See [`horizon`].
    pub fn horizon(&self) -> EventIndex {
        horizon::of(self.log().as_ref())
    }

    /// Returns this node's ID.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the cluster's ID, which is the digest of the first batch of events in its log.
    pub fn cluster(&self) -> Digest {
        self.read(|world| world.genesis)
    }

    /// Returns the node that this node believes to be the leader, if any.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.log.role().borrow().leader
    }

    /// Returns the leader if it has recently confirmed its quorum. [`Hub::leader`] may name one that is down.
    pub fn working_leader(&self) -> Option<NodeId> {
        if self.0.leader_health.is_healthy() { self.leader() } else { None }
    }

    /// Returns how long this node takes to hear from a quorum, or zero if the nodes are close together.
    pub(crate) fn quorum_delay(&self) -> Duration {
        self.0.leader_health.delay()
    }

    /// Returns whether this node has stopped following the log, while others may be going on.
    fn is_stalled(&self) -> bool {
        let has_peers = || self.read(|world| world.cluster.members().nth(1).is_some());
        self.fitness() == Fitness::Withdrawn || (self.0.leader_health.is_stalled() && has_peers())
    }

    /// Resolves once this node has stopped following the log. A client that is waiting for new events should then ask
    /// another node.
    pub(crate) async fn until_stalled(&self) {
        loop {
            tokio::time::sleep(STALL_CHECK_INTERVAL).await;
            if self.is_stalled() {
                return;
            }
        }
    }

    /// Returns whether agents should use another node, because this one could not record their results.
    pub(crate) fn refuses_agents(&self) -> bool {
        self.fitness() != Fitness::Fit || self.is_stalled() || !self.has_formed()
    }

    /// Returns whether the cluster is ready for work: this node has received the start of the log, and all the nodes
    /// with which the cluster was to be founded have become voters.
    pub(crate) fn has_formed(&self) -> bool {
        self.read(|world| world.head.batches > 0 && !world.cluster.is_forming())
    }

    /// Returns the declared addresses that lead to other clusters.
    pub(crate) fn split(&self) -> Split {
        self.0.split.borrow().clone()
    }

    pub(crate) fn set_split(&self, split: Split) {
        self.0.split.send_replace(split);
    }

    /// Returns whether this node is able to serve clients and agents, and if not, why.
    pub fn fitness(&self) -> Fitness {
        *self.0.fitness.borrow()
    }

    pub(crate) fn set_fitness(&self, fitness: Fitness) {
        self.0.log.set_withdrawn(fitness == Fitness::Withdrawn);
        self.0.fitness.send_replace(fitness);
    }

    /// Resolves once this node has taken itself out of service because its disk hangs.
    pub(crate) async fn until_withdrawn(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.0.fitness.subscribe().wait_for(|fitness| *fitness == Fitness::Withdrawn).await;
    }

    /// Returns the monitor that measures how long writes to this node's disks take.
    pub fn disks(&self) -> &Arc<Disks> {
        &self.0.disks
    }

    pub(crate) fn leader_health(&self) -> &LeaderHealth {
        &self.0.leader_health
    }

    /// Returns the progress of running shards, which is the one part of a job's status that is not in the log.
    pub(crate) fn progress(&self) -> &ProgressTable {
        &self.0.progress
    }

    /// Returns the latest health report of this node's blob storage.
    pub fn blob_health(&self) -> BlobHealth {
        self.0.blob_health.borrow().clone()
    }

    pub(crate) fn update_blob_health(&self, change: impl FnOnce(&mut BlobHealth)) {
        self.0.blob_health.send_modify(change);
    }

    /// Returns the current Raft term, as this node knows it.
    pub fn term(&self) -> Term {
        self.0.log.role().borrow().term
    }

    /// Returns whether this node believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.0.log.role().borrow().leads().is_some()
    }

    /// Returns the node's source of time and randomness.
    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Returns the replicated log.
    pub fn log(&self) -> &Arc<dyn Log> {
        &self.0.log
    }
}
