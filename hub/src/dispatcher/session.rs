//! One agent session: a task that connects `HubSession` to QUIC streams, the leader and the state.

mod attempts;

use super::join::{Joined, join};
use super::lazy_timer::LazyTimer;
use super::listener::{close, close_session};
use super::router::{Registration, SessionEvent, Sessions};
use super::streams::{ControlError, ControlReader, StreamResult};
use super::{checkpoint, resume, submit};
use crate::dispatcher::assignments::Dispatcher;
use crate::handle::Hub;
use attempts::Stream;
use forge_event::*;
use forge_network::{Connection, StreamSender};
use forge_protocol::{
    Action, AgentToHub, Checkpoint, CloseCode, HubSession, HubToAgent, LeaderReply, Now, Signature, SubmissionId, frame,
};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The agent must accept a control frame within this time, or the connection is closed.
const CONTROL_WAIT: Duration = Duration::from_secs(10);

/// Serves a connection whose client proved `key`, until the session has ended in the log.
pub async fn serve<C: Connection>(hub: Hub, sessions: Sessions, connection: C, key: [u8; 32], stop: CancellationToken) {
    // Boxed, so that the idle session does not keep the memory that joining needed.
    let joining = Box::pin(join(&hub, &sessions, &connection, &key));
    let joined = tokio::select! {
        biased;
        () = stop.cancelled() => Err(CloseCode::GoingAway),
        joined = joining => joined,
    };
    match joined {
        Ok(joined) => {
            hub.metrics().sessions.inc();
            tracing::debug!(agent = %joined.agent, epoch = joined.epoch, "agent session up");
            // Used by reference: a future that takes a value reserves room for it twice.
            let mut session = Session::new(&hub, connection, key, joined);
            session.run(&stop).await;
            hub.metrics().sessions.dec();
        }
        Err(code) => close_session(&hub, &connection, &key, code),
    }
}

struct Session<'a, C: Connection> {
    hub: &'a Hub,
    connection: C,
    key: [u8; 32],
    agent: AgentId,
    epoch: Epoch,
    joined: EventIndex,
    machine: HubSession,
    dispatcher: Dispatcher,
    /// `None` once the connection is lost.
    registered: Option<Registration>,
    control: ControlReader<C::Receiver>,
    control_send: C::Sender,
    streams: BTreeMap<LeaseId, Stream<C>>,
    tasks: FuturesUnordered<BoxFuture<'static, StreamResult<C>>>,
    submissions: FuturesUnordered<BoxFuture<'static, (SubmissionId, LeaderReply)>>,
    /// Position of the last result that was acknowledged to the agent.
    position: u64,
    frame_buffer: Vec<u8>,
    started: Instant,
    /// When to free the buffers, if the session is idle then; `None` if they are free.
    release_at: Option<Instant>,
    timer: LazyTimer,
    /// A checkpoint is being recorded.
    checkpoint_pending: bool,
    ended: bool,
}

/// A session that was idle for this long frees its buffers. Most agents are idle most of the time.
const IDLE_RELEASE_AFTER: Duration = Duration::from_secs(2);

/// What a session waits for.
enum Input<C: Connection> {
    Stop,
    Control(Result<AgentToHub, ControlError>),
    Session(Option<SessionEvent>),
    Stream(StreamResult<C>),
    Reply(SubmissionId, LeaderReply),
    Timer,
    /// Nothing else is ready: send what the inputs led to.
    Settle,
}

impl<'a, C: Connection> Session<'a, C> {
    fn new(hub: &'a Hub, connection: C, key: [u8; 32], joined: Joined<C>) -> Session<'a, C> {
        let Joined { agent, epoch, index, control, send, registered, position } = joined;
        Session {
            hub,
            connection,
            key,
            agent,
            epoch,
            joined: index,
            machine: HubSession::new(),
            dispatcher: Dispatcher::default(),
            registered: Some(registered),
            control,
            control_send: send,
            streams: BTreeMap::new(),
            tasks: FuturesUnordered::new(),
            submissions: FuturesUnordered::new(),
            position,
            frame_buffer: Vec::new(),
            started: Instant::now(),
            release_at: None,
            timer: LazyTimer::default(),
            checkpoint_pending: false,
            ended: false,
        }
    }

    async fn run(&mut self, stop: &CancellationToken) {
        let stopped = stop.cancelled();
        tokio::pin!(stopped);
        let mut settled = false;
        self.resync();
        while !self.ended {
            let retry_at = self.machine.retry_time().map(|at| self.started + Duration::from_millis(at.0));
            let timer_at = retry_at.or(self.release_at);
            let connected = self.registered.is_some();
            let reads = connected && self.machine.has_room() && !self.tasks.is_empty();
            let input = tokio::select! {
                biased;
                () = &mut stopped => Input::Stop,
                message = self.control.next(), if connected => Input::Control(message),
                event = Registration::next(&mut self.registered), if connected => Input::Session(event),
                Some(done) = self.tasks.next(), if reads => Input::Stream(done),
                Some((id, reply)) = self.submissions.next(), if !self.submissions.is_empty() => Input::Reply(id, reply),
                () = std::future::ready(()), if !settled => Input::Settle,
                () = self.timer.wait_until(timer_at), if timer_at.is_some() => Input::Timer,
            };
            settled = matches!(input, Input::Settle);
            match input {
                Input::Stop => {
                    close(&self.connection, CloseCode::GoingAway);
                    return;
                }
                Input::Control(message) => self.handle_control(message),
                Input::Session(event) => self.handle_session_event(event),
                Input::Stream(done) => {
                    self.handle_stream(done);
                    // A packet holds the answers of several streams.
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
                Input::Timer => self.release_memory(),
                Input::Settle => {
                    self.settle().await;
                    self.release_at =
                        (!self.is_idle()).then(|| Instant::now() + IDLE_RELEASE_AFTER).or(self.release_at);
                }
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.tasks.is_empty() && self.submissions.is_empty() && self.machine.is_idle()
    }

    /// Frees the buffers of an idle session, if it is time.
    fn release_memory(&mut self) {
        if self.release_at.is_none_or(|at| Instant::now() < at) {
            return;
        }
        // A busy session sets a new time when it settles.
        self.release_at = None;
        if self.is_idle() {
            self.streams = BTreeMap::new();
            self.frame_buffer = Vec::new();
            self.dispatcher = Dispatcher::default();
            self.machine.release_memory();
            self.control.release_memory();
            self.timer.clear();
        }
    }

    fn now(&self) -> Now {
        Now(self.started.elapsed().as_millis() as u64 + 1)
    }

    /// Carries out the state machine's actions, then sends its submissions to the leader.
    async fn settle(&mut self) {
        while let Some(action) = self.machine.poll_action() {
            self.act(action).await;
        }
        let now = self.now();
        while let Some((id, submission)) = self.machine.poll_submission(now) {
            let submitted = submit::submit(self.hub.clone(), self.agent, self.epoch, submission);
            self.submissions.push(async move { (id, submitted.await) }.boxed());
        }
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::Open(lease) => self.open(lease),
            Action::Ack { lease, position, outcome } => {
                self.position = self.position.max(position);
                let metrics = self.hub.metrics();
                metrics.results.inc();
                if outcome != ResultOutcome::Accepted {
                    metrics.results_refused.inc();
                }
                if let Some(stream) = self.streams.remove(&lease) {
                    metrics.shard.record(stream.since.elapsed());
                    self.finish(lease, stream.send, &HubToAgent::Ack { position, outcome });
                }
            }
            Action::FailureRecorded { lease } => self.end_stream(lease, &HubToAgent::FailureRecorded),
            Action::Cancel { lease, reason } => self.end_stream(lease, &HubToAgent::Cancel { reason }),
            Action::SignatureRejected { position } => {
                tracing::warn!(agent = %self.agent, position, "a seal does not match the agent's chain of results");
                Box::pin(self.send_control(&HubToAgent::SignatureRejected { position })).await;
            }
            Action::Close(code) => {
                close(&self.connection, code);
                match code {
                    // The session has ended in the log already, or belongs to another connection now.
                    CloseCode::Done | CloseCode::Rejoin | CloseCode::Superseded | CloseCode::Unknown => {
                        self.ended = true;
                    }
                    _ => self.disconnected(LostReason::Protocol),
                }
            }
        }
    }

    async fn send_control(&mut self, message: &HubToAgent) {
        let bytes = frame::encode(message);
        let sent = tokio::time::timeout(CONTROL_WAIT, self.control_send.write_all(&bytes)).await;
        if sent.is_err() {
            close(&self.connection, CloseCode::Protocol);
        }
    }

    fn handle_control(&mut self, message: Result<AgentToHub, ControlError>) {
        match message {
            Ok(AgentToHub::SignResults(seal)) => self.handle_signature(seal),
            Ok(AgentToHub::Report { load_permille }) => {
                if let Some(registered) = &self.registered {
                    registered.report(load_permille);
                }
            }
            Ok(AgentToHub::Checkpoint(checkpoint)) => self.handle_checkpoint(checkpoint),
            Ok(AgentToHub::Draining) => self.machine.handle_draining(),
            Ok(AgentToHub::Leaving) => self.machine.handle_leaving(),
            // Not the message itself, which may be long.
            Ok(_) => self.protocol_error("a message on the control stream that belongs on another"),
            Err(ControlError::Frame(error)) => self.protocol_error(&error.to_string()),
            Err(ControlError::Lost) => self.disconnected(LostReason::Disconnected),
        }
    }

    fn handle_signature(&mut self, seal: Signature) {
        // An agent can only seal acknowledged results. Checking this first makes a flood of seals cheap.
        if seal.upto > self.position {
            return self.protocol_error("a seal over results that were not acknowledged");
        }
        let message = signing::message(self.agent, seal.upto, &seal.head);
        if !forge_network::verify(&self.key, &message, &seal.signature) {
            return self.protocol_error("a seal with an invalid signature");
        }
        self.machine.handle_signature(seal);
    }

    /// Records the partial result of a running attempt. Invalid ones are dropped, as no attempt depends on them.
    fn handle_checkpoint(&mut self, checkpoint: Checkpoint) {
        // Only one at a time, so that an agent cannot flood the log.
        if self.checkpoint_pending
            || !self.machine.holds(self.hub.read(|world| world.swap_attempt_number(checkpoint.lease)))
        {
            return;
        }
        match checkpoint::verify(self.hub, (self.agent, self.epoch), &self.key, checkpoint) {
            Ok(Some(fact)) => {
                self.checkpoint_pending = true;
                let recorded = checkpoint::record(self.hub.clone(), fact);
                self.push(recorded.map(|()| StreamResult::CheckpointDone));
            }
            Ok(None) => {}
            Err(what) => self.protocol_error(what),
        }
    }

    fn handle_session_event(&mut self, event: Option<SessionEvent>) {
        match event {
            Some(SessionEvent::Assigned { index, epoch, job, attempt, shards }) if epoch == self.epoch => {
                for shard in shards.iter() {
                    self.machine.handle_assigned(index, LeaseId { job, shard, attempt });
                }
            }
            Some(SessionEvent::Assigned { .. }) => {}
            Some(SessionEvent::Ended { index, job, attempt, shards, reason }) => {
                for shard in shards.iter() {
                    self.machine.handle_ended(index, LeaseId { job, shard, attempt }, reason);
                }
            }
            Some(SessionEvent::Resync) => self.resync(),
            Some(SessionEvent::HubsChanged) => self.send_hubs(),
            None => self.end(CloseCode::Superseded),
        }
        if self.registered.as_ref().is_some_and(Registration::take_missed) {
            self.resync();
        }
    }

    /// Reads the state: is this still the agent's current session, and which leases are live?
    fn resync(&mut self) {
        let (who, place) = ((self.agent, self.epoch), (self.hub.node(), self.joined));
        let seen = self.hub.read(|world| resume::live_leases(world, who, place));
        match seen {
            Ok((as_of, leases)) => {
                self.machine.handle_live(as_of, leases);
            }
            Err(code) => self.end(code),
        }
    }

    fn send_hubs(&mut self) {
        let hubs = self.hub.read(super::hubs);
        let bytes = frame::encode(&HubToAgent::Addresses(hubs));
        // The message is short and the stream nearly always empty, so the write completes at once. If it does not, the
        // agent is not reading: it reconnects and gets the addresses then.
        let written = self.control_send.write(&bytes).now_or_never();
        if !matches!(written, Some(Ok(count)) if count == bytes.len()) {
            close(&self.connection, CloseCode::Unavailable);
        }
    }

    fn protocol_error(&mut self, what: &str) {
        tracing::warn!(agent = %self.agent, what, "an agent violated the protocol");
        close(&self.connection, CloseCode::Protocol);
        self.disconnected(LostReason::Protocol);
    }

    /// The connection is lost; the session must still be ended in the log.
    fn disconnected(&mut self, reason: LostReason) {
        if self.registered.take().is_some() {
            tracing::debug!(agent = %self.agent, reason = reason.name(), "agent session over");
            self.streams.clear();
            self.tasks.clear();
            self.machine.handle_disconnected(reason);
        }
    }

    /// The session has ended in the log: close the connection.
    fn end(&mut self, code: CloseCode) {
        close_session(self.hub, &self.connection, &self.key, code);
        self.ended = true;
    }
}
