//! The task that runs one agent session, connecting `HubSession` to QUIC streams, the leader and the state.

mod attempts;
mod cached;
mod reports;

use super::assignments::JobCache;
use super::join::{Joined, join};
use super::lazy_timer::LazyTimer;
use super::listener::{close, close_session};
use super::router::{Registration, SessionEvent};
use super::streams::{ControlError, ControlReader, StreamResult};
use super::{Dispatcher, checkpoint, resume, submit};
use crate::handle::Hub;
use attempts::Stream;
use forge_event::{AgentId, DurationMs, Epoch, EventIndex, LeaseId, LostReason, ProjectId, ResultOutcome, signing};
use forge_network::{Connection, ConnectionEnd, StreamSender};
use forge_protocol::{
    Action, AgentToHub, Checkpoint, CloseCode, HubSession, HubToAgent, LeaderReply, Now, Signature, SubmissionId, frame,
};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The connection is closed if the agent does not accept a control frame within this time.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection authenticated as `key` until its session is closed in the log.
pub async fn serve<C: Connection>(dispatcher: Arc<Dispatcher>, connection: C, key: [u8; 32], stop: CancellationToken) {
    let Dispatcher { hub, metrics, .. } = &*dispatcher;
    // Boxed so that an idle session does not hold on to the handshake's memory.
    let joining = Box::pin(join(&dispatcher, &connection, &key));
    let joined = tokio::select! {
        biased;
        () = stop.cancelled() => Err(CloseCode::GoingAway),
        joined = joining => joined,
    };
    match joined {
        Ok(joined) => {
            metrics.sessions.inc();
            tracing::debug!(agent = %joined.agent, epoch = joined.epoch, "agent session started");
            // `run` borrows the session: a future that takes it by value would reserve space for it twice.
            let mut session = Session::new(&dispatcher, connection, key, joined);
            session.run(&stop).await;
            metrics.sessions.dec();
        }
        // `join` has closed the connection, with both releases as the reason.
        Err(CloseCode::Incompatible) => {}
        Err(code) => close_session(hub, &connection, &key, code),
    }
}

struct Session<'a, C: Connection> {
    hub: &'a Hub,
    dispatcher: &'a Arc<Dispatcher>,
    connection: C,
    key: [u8; 32],
    agent: AgentId,
    epoch: Epoch,
    joined: EventIndex,
    machine: HubSession,
    jobs: JobCache,
    /// The session's entry in the registry, or `None` once the connection is lost.
    registered: Option<Registration>,
    control: ControlReader<C::Receiver>,
    control_send: C::Sender,
    streams: BTreeMap<LeaseId, Stream<C>>,
    tasks: FuturesUnordered<BoxFuture<'static, StreamResult<C>>>,
    submissions: FuturesUnordered<BoxFuture<'static, (SubmissionId, LeaderReply)>>,
    /// Position of the last result acknowledged to the agent.
    position: u64,
    /// The position up to which the agent is known to have every entry of its hash chain of results. It comes from the
    /// start of the session, or from the agent's last signature.
    confirmed_position: u64,
    frame_buffer: Vec<u8>,
    started: Instant,
    /// When to free the buffers if the session is idle by then. `None` if they have already been freed.
    release_at: Option<Instant>,
    timer: LazyTimer,
    last_report: Option<reports::LastReport>,
    /// The increased time limits that this session has already sent to the agent, for the leases in its last report.
    raised_times: BTreeMap<LeaseId, DurationMs>,
    /// Maximum number of unfinished streams, including those blocked by flow control. A well-behaved agent stays far
    /// below it.
    tasks_max: usize,
    /// Whether a checkpoint is being recorded.
    checkpoint_pending: bool,
    /// Whether this session has queued attachments (results' small files) for storage since it last flushed its output.
    has_packed: bool,
    /// Limits the attachments (results' small files) that wait in this session while their project is at its memory
    /// limit. There is one permit per byte.
    waiting_room: Arc<tokio::sync::Semaphore>,
    /// The earliest time at which the agent may again ask which of its cached blobs have been deleted.
    cached_at: Instant,
    /// The projects to which the agent has proved that it once had access.
    granted_projects: BTreeSet<ProjectId>,
    ended: bool,
    /// Whether the agent has sent `Leaving`.
    is_leaving: bool,
}

/// A session frees its buffers after being idle for this long. Most agents are idle most of the time.
const IDLE_RELEASE_AFTER: Duration = Duration::from_secs(2);

/// The inputs of a session's event loop.
enum Input<C: Connection> {
    Stop,
    Control(Result<AgentToHub, ControlError>),
    Session(Option<SessionEvent>),
    Stream(StreamResult<C>),
    Reply(SubmissionId, LeaderReply),
    Timer,
    /// No other input is ready, so flush the pending output.
    Flush,
}

impl<'a, C: Connection> Session<'a, C> {
    fn new(dispatcher: &'a Arc<Dispatcher>, connection: C, key: [u8; 32], joined: Joined<C>) -> Session<'a, C> {
        let Joined { agent, epoch, index, control, send, registered, position, cpus } = joined;
        Session {
            hub: &dispatcher.hub,
            dispatcher,
            connection,
            key,
            agent,
            epoch,
            joined: index,
            machine: HubSession::new(),
            jobs: JobCache::default(),
            registered: Some(registered),
            control,
            control_send: send,
            streams: BTreeMap::new(),
            tasks: FuturesUnordered::new(),
            submissions: FuturesUnordered::new(),
            position,
            confirmed_position: position,
            frame_buffer: Vec::new(),
            started: Instant::now(),
            release_at: None,
            timer: LazyTimer::default(),
            last_report: None,
            raised_times: BTreeMap::new(),
            tasks_max: 2 * forge_protocol::limits::attempt_streams_max(cpus) as usize,
            checkpoint_pending: false,
            has_packed: false,
            waiting_room: super::packs::waiting_room(),
            cached_at: Instant::now(),
            granted_projects: BTreeSet::new(),
            ended: false,
            is_leaving: false,
        }
    }

    /// Handles the session's inputs until it ends, and flushes its output whenever no input is ready.
    async fn run(&mut self, stop: &CancellationToken) {
        let stopped = stop.cancelled();
        tokio::pin!(stopped);
        let mut flushed = false;
        self.resync();
        while !self.ended {
            let retry_at = self.machine.retry_time().map(|at| self.started + Duration::from_millis(at.0));
            let timer_at = retry_at.or(self.release_at);
            let connected = self.registered.is_some();
            let may_read_streams = connected && self.machine.has_room() && !self.tasks.is_empty();
            let input = tokio::select! {
                biased;
                () = &mut stopped => Input::Stop,
                message = self.control.next::<AgentToHub>(), if connected => Input::Control(message),
                event = Registration::next(&mut self.registered), if connected => Input::Session(event),
                Some(done) = self.tasks.next(), if may_read_streams => Input::Stream(done),
                Some((id, reply)) = self.submissions.next(), if !self.submissions.is_empty() => Input::Reply(id, reply),
                // Always ready, but the biased order reaches it only if none of the inputs above is.
                () = std::future::ready(()), if !flushed => Input::Flush,
                () = self.timer.wait_until(timer_at), if timer_at.is_some() => Input::Timer,
            };
            flushed = matches!(input, Input::Flush);
            match input {
                Input::Stop => {
                    close(&self.connection, CloseCode::GoingAway);
                    return;
                }
                Input::Control(Ok(AgentToHub::Cached(cached))) => Box::pin(self.handle_cached(cached)).await,
                Input::Control(Ok(AgentToHub::Report { load_permille, shards, attempts, samples })) => {
                    Box::pin(self.handle_report(load_permille, shards, attempts, samples)).await;
                }
                Input::Control(Ok(AgentToHub::Salvaged { lease, bytes })) => {
                    Box::pin(self.handle_salvaged(lease, bytes)).await;
                }
                Input::Control(message) => self.handle_control(message),
                Input::Session(event) => self.handle_session_event(event).await,
                Input::Stream(done) => {
                    self.handle_stream(done);
                    // One packet can carry responses for several streams, so also handle all others that are ready.
                    while self.machine.has_room()
                        && let Some(Some(done)) = self.tasks.next().now_or_never()
                    {
                        self.handle_stream(done);
                    }
                }
                Input::Reply(id, reply) => {
                    let now = self.now();
                    self.machine.handle_reply(id, reply, now);
                }
                // A retry that is due needs no handling here: the flush that follows sends it.
                Input::Timer => self.release_memory(),
                Input::Flush => {
                    self.flush().await;
                    if !self.is_idle() {
                        self.release_at = Some(Instant::now() + IDLE_RELEASE_AFTER);
                    }
                }
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.tasks.is_empty() && self.submissions.is_empty() && self.machine.is_idle()
    }

    /// Frees the session's buffers if it has been idle for long enough.
    fn release_memory(&mut self) {
        if self.release_at.is_none_or(|at| Instant::now() < at) {
            return;
        }
        // A busy session schedules a new release the next time it flushes.
        self.release_at = None;
        if self.is_idle() {
            self.streams = BTreeMap::new();
            self.frame_buffer = Vec::new();
            self.jobs = JobCache::default();
            self.machine.release_memory();
            self.control.release_memory();
            self.timer.clear();
        }
    }

    fn now(&self) -> Now {
        Now(self.started.elapsed().as_millis() as u64 + 1)
    }

    /// Executes the state machine's actions, then sends its submissions to the leader.
    async fn flush(&mut self) {
        if std::mem::take(&mut self.has_packed) {
            self.dispatcher.packer.flush();
        }
        while let Some(action) = self.machine.poll_action() {
            self.act(action).await;
        }
        let now = self.now();
        while let Some((id, submission)) = self.machine.poll_submission(now) {
            let submitted =
                submit::submit(self.dispatcher.clone(), self.agent, self.epoch, self.confirmed_position, submission);
            self.submissions.push(async move { (id, submitted.await) }.boxed());
        }
    }

    /// Carries out one action of the session's state machine.
    async fn act(&mut self, action: Action) {
        match action {
            Action::Open(lease) => self.open(lease),
            Action::Ack { lease, position, outcome } => {
                self.position = self.position.max(position);
                let metrics = &self.dispatcher.metrics;
                metrics.results.inc();
                if outcome != ResultOutcome::Accepted {
                    metrics.results_rejected.inc();
                }
                if let Some(stream) = self.streams.remove(&lease) {
                    metrics.shard.record(stream.since.elapsed());
                    self.finish(lease, stream.send, &HubToAgent::Ack { position, outcome });
                }
            }
            Action::FailureRecorded { lease } => self.end_stream(lease, &HubToAgent::FailureRecorded),
            Action::Cancel { lease, reason } => self.end_stream(lease, &HubToAgent::Cancel { reason }),
            Action::SalvageAck { lease } => Box::pin(self.acknowledge_salvage(lease)).await,
            Action::SignatureRejected { position } => {
                tracing::warn!(agent = %self.agent, position, "the agent's signature does not match the agent's result \
                    chain in the log");
                Box::pin(self.send_control(&HubToAgent::SignatureRejected { position })).await;
            }
            Action::Close(code) => {
                close(&self.connection, code);
                match code {
                    // The session is already closed in the log, or another connection has taken it over.
                    CloseCode::Done | CloseCode::Rejoin | CloseCode::Superseded | CloseCode::Unknown => {
                        self.ended = true;
                    }
                    _ => self.disconnected(LostReason::Protocol),
                }
            }
        }
    }

    /// Sends a message on the control stream, and closes the connection if the agent does not take it in time.
    async fn send_control(&mut self, message: &HubToAgent) {
        let bytes = frame::encode(message);
        let sent = tokio::time::timeout(CONTROL_TIMEOUT, self.control_send.write_all(&bytes)).await;
        if sent.is_err() {
            close(&self.connection, CloseCode::Protocol);
        }
    }

    /// Handles a message or an error from the agent's control stream.
    fn handle_control(&mut self, message: Result<AgentToHub, ControlError>) {
        match message {
            Ok(AgentToHub::SignResults(signed)) => self.handle_signature(signed),
            Ok(AgentToHub::Bandwidth { bytes_per_s }) => {
                if let Some(registered) = &self.registered {
                    registered.report_bandwidth(bytes_per_s);
                }
            }
            Ok(AgentToHub::Saving { lease }) => self.handle_saving(lease),
            Ok(AgentToHub::Checkpoint(checkpoint)) => self.handle_checkpoint(checkpoint),
            Ok(AgentToHub::Draining) => self.machine.handle_draining(),
            Ok(AgentToHub::Leaving) => {
                self.is_leaving = true;
                self.machine.handle_leaving();
            }
            // Do not log the message itself, which may be large.
            Ok(_) => self.protocol_error("unexpected message on the control stream"),
            Err(ControlError::Frame(error)) => self.protocol_error(&error.to_string()),
            Err(ControlError::Lost) if self.has_agent_stopped() => self.disconnected(LostReason::Left),
            Err(ControlError::Lost) => self.disconnected(LostReason::Disconnected),
        }
    }

    fn has_agent_stopped(&self) -> bool {
        matches!(self.connection.end(), Some(ConnectionEnd::Closed(code, _)) if code == u64::from(CloseCode::GoingAway.number()))
    }

    /// Verifies the agent's signature on its chain of results, and passes it to the state machine.
    fn handle_signature(&mut self, signed: Signature) {
        // An agent may only sign acknowledged results. Checking that first keeps a flood of signatures cheap.
        if signed.upto > self.position {
            return self.protocol_error("signature covers unacknowledged results");
        }
        let message = signing::message(self.agent, signed.upto, &signed.head);
        if !forge_network::verify(&self.key, &message, &signed.signature) {
            return self.protocol_error("invalid signature on results");
        }
        self.confirmed_position = self.confirmed_position.max(signed.upto);
        self.machine.handle_signature(signed);
    }

    /// Records a running attempt's partial result. Invalid checkpoints are dropped, since no attempt depends on them.
    fn handle_checkpoint(&mut self, checkpoint: Checkpoint) {
        // Drop the checkpoint if its lease has ended or another one is still being recorded. Recording only one at a
        // time keeps an agent from flooding the log.
        if self.checkpoint_pending || !self.machine.holds(checkpoint.lease) {
            return;
        }
        // Check the lease in the state. The session may not have heard yet that the lease has ended, and the digest of
        // the assignment can change after that.
        let lease = checkpoint.lease;
        let Some(question) = self.hub.read(|world| {
            if world.scheduler.leases().holds(self.agent, lease) {
                world.question(lease, self.hub.adapters())
            } else {
                None
            }
        }) else {
            return;
        };
        match checkpoint::verify(self.hub, (self.agent, self.epoch), &self.key, question, checkpoint) {
            Ok(Some(fact)) => {
                self.checkpoint_pending = true;
                let recorded = checkpoint::record(self.dispatcher.clone(), fact);
                self.push(recorded.map(|()| StreamResult::CheckpointDone));
            }
            Ok(None) => {}
            Err(what) => self.protocol_error(what),
        }
    }

    /// Handles an event from the router. `None` means that a newer session of the agent has replaced this one.
    async fn handle_session_event(&mut self, event: Option<SessionEvent>) {
        match event {
            Some(SessionEvent::Assigned { index, epoch, job, attempt, shards }) if epoch == self.epoch => {
                for shard in shards.iter() {
                    self.machine.handle_assigned(index, LeaseId { job, shard, attempt });
                }
            }
            // The assignment is for another session of this agent.
            Some(SessionEvent::Assigned { .. }) => {}
            Some(SessionEvent::Ended { index, job, attempt, shards, reason }) => {
                for shard in shards.iter() {
                    self.machine.handle_ended(index, LeaseId { job, shard, attempt }, reason);
                }
            }
            Some(SessionEvent::MoveRequested(lease)) => {
                Box::pin(self.send_control(&HubToAgent::HandBack(vec![lease]))).await
            }
            Some(SessionEvent::PreemptionOrdered(lease)) => Box::pin(self.send_preemptions(vec![lease])).await,
            Some(SessionEvent::Resync) => self.resync(),
            Some(SessionEvent::HubsChanged) => self.send_hubs(),
            // The agent's next session replaces this one in the log. If there is none, this one is closed as stale.
            Some(SessionEvent::Redial) => self.end(CloseCode::Rejoin),
            None => self.end(CloseCode::Superseded),
        }
        // If the router had to drop events for this session, reload the leases from the state.
        if self.registered.as_ref().is_some_and(Registration::take_missed) {
            self.resync();
        }
    }

    /// Reloads the live leases from the state, or closes the session if it is no longer the agent's current one.
    fn resync(&mut self) {
        if self.hub.refuses_agents() {
            return self.end(CloseCode::Unavailable);
        }
        let session = (self.agent, self.epoch);
        let joined_on = (self.hub.node(), self.joined);
        let live = self.hub.read(|world| resume::live_leases(world, session, joined_on));
        match live {
            Ok((as_of, leases)) => {
                self.machine.handle_live(as_of, leases);
            }
            // This node can apply the agent's departure before the leader's reply arrives. Telling the agent to
            // reconnect would then keep it from ever leaving.
            Err(CloseCode::Rejoin) if self.is_leaving && self.has_signed_all() => self.end(CloseCode::Done),
            Err(code) => self.end(code),
        }
    }

    /// Returns whether the log has the agent's signature for all of its results.
    fn has_signed_all(&self) -> bool {
        self.hub.read(|world| {
            let chain = world.agents.get(self.agent).map(|_| &world.aggregation.chains()[self.agent]);
            chain.is_some_and(|chain| chain.signed == chain.position())
        })
    }

    /// Sends the agent the current addresses of the hub's nodes.
    fn send_hubs(&mut self) {
        let hubs = self.hub.read(|world| self.dispatcher.hubs_to_remember(world));
        let bytes = frame::encode(&HubToAgent::Addresses(hubs));
        // The message is short and the stream is almost always empty, so the write completes immediately. If not, the
        // agent has stopped reading. Close the connection, and it will get the addresses when it reconnects.
        let written = self.control_send.write(&bytes).now_or_never();
        if !matches!(written, Some(Ok(count)) if count == bytes.len()) {
            close(&self.connection, CloseCode::Unavailable);
        }
    }

    fn protocol_error(&mut self, what: &str) {
        tracing::warn!(agent = %self.agent, what, "agent violated the protocol");
        close(&self.connection, CloseCode::Protocol);
        self.disconnected(LostReason::Protocol);
    }

    /// Handles a lost connection. The session still has to be closed in the log.
    fn disconnected(&mut self, reason: LostReason) {
        if self.registered.take().is_some() {
            tracing::debug!(agent = %self.agent, reason = reason.name(), "agent session closed");
            self.streams.clear();
            self.tasks.clear();
            self.machine.handle_disconnected(reason);
        }
    }

    /// Closes the connection, and records nothing in the log.
    fn end(&mut self, code: CloseCode) {
        close_session(self.hub, &self.connection, &self.key, code);
        self.ended = true;
    }
}
