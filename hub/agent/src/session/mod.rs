//! Drives one connection to a hub, passing messages between the streams, the state machine and the host.

mod attachments;
mod end;
mod host;
mod reports;
pub(crate) mod salvage;
mod streams;

pub use end::{End, Phase};
pub use host::{Host, ShardEvent};

use attachments::Attachments;
use forge_event::RevokeReason::{Cancelled, Unfunded};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Capabilities, Digest, LeaseId, ResultOutcome, signing};
use forge_network::{Connection, Identity, StreamSender};
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use forge_protocol::message::Checkpoint;
use forge_protocol::{
    AgentSession, AgentToHub, AssignAction, AttemptOutcome, CancelReason, CloseCode, EndReason, Greeting, HubToAgent,
    LeaseState, Now, Welcome, frame,
};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;
use streams::{AfterWrite, MessageReader, StreamResult};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

/// Timeout for the response to `Hello`, which includes committing an event.
const WELCOME_DEADLINE: Duration = Duration::from_secs(20);
/// The connection is closed if a control message cannot be written within this time.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);
/// How long to wait for the hub to close the connection after `Leaving`.
const LEAVE_DEADLINE: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(PROGRESS_INTERVAL_MS);
/// How often the load is sampled while no shard is running.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// A command from the agent's handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    Run,
    /// Finish and deliver all shards, then disconnect.
    Drain,
    /// Deliver the results of the shards that have already ended, then disconnect and abandon the other shards.
    Leave,
    Stop,
}

/// The agent state that outlives individual connections.
pub struct AgentState<H> {
    pub machine: AgentSession,
    pub host: H,
    pub key: Identity,
    /// The ID of the cluster that the agent has enrolled in.
    cluster: Digest,
    pub cpus: u32,
    /// The agent's capabilities. A change ends the current session.
    pub offer: watch::Receiver<Capabilities>,
    started: Instant,
}

impl<H: Host> AgentState<H> {
    pub fn new(
        machine: AgentSession,
        host: H,
        key: Identity,
        cluster: Digest,
        cpus: u32,
        offer: watch::Receiver<Capabilities>,
    ) -> AgentState<H> {
        AgentState { machine, host, key, cluster, cpus, offer, started: Instant::now() }
    }

    /// Waits for `future` between sessions, and keeps the shards going meanwhile.
    ///
    /// The shards are never given up here: if the outage is the hub's, the hub keeps the agent's leases however long it
    /// lasts.
    pub async fn while_offline<T>(&mut self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return output,
                event = self.host.next() => match event {
                    ShardEvent::Ended(lease, outcome) => {
                        self.machine.handle_finished(lease, outcome);
                    }
                    ShardEvent::Saving(lease) => self.machine.handle_saving(lease),
                    ShardEvent::Salvaged(lease, result) => self.machine.handle_salvaged(lease, result),
                    // The shard is still running, so a later checkpoint or its result will replace this one.
                    ShardEvent::Checkpoint { .. } => {}
                },
            }
        }
    }

    /// Returns whether the agent may exit under `order`, because it has delivered all results and logs that the order
    /// requires.
    pub(crate) fn may_exit(&self, order: Order) -> bool {
        match order {
            Order::Run => false,
            Order::Drain => self.machine.is_idle() && !self.host.is_salvaging(),
            Order::Leave => self.machine.has_delivered_all() && !self.host.is_salvaging(),
            Order::Stop => true,
        }
    }

    /// Starts a session in the state machine, and stops the shards whose leases have ended since the last one.
    fn handle_welcome(&mut self, welcome: &Welcome) -> Result<(), End> {
        let mut suspended = BTreeSet::new();
        for (lease, state) in &welcome.leases {
            if matches!(state, LeaseState::Ended(_) | LeaseState::Recorded { outcome: ResultOutcome::Rejected(_), .. })
            {
                salvage::keep(&mut self.machine, *lease);
            }
            if matches!(state, LeaseState::Ended(EndReason::JobEnded)) {
                suspended.insert(*lease);
            }
        }
        let now = self.now();
        for lease in self.machine.handle_welcome(welcome, now).map_err(End::Chain)? {
            if suspended.contains(&lease) {
                self.host.suspend(lease);
            } else {
                self.host.cancel(lease);
            }
        }
        Ok(())
    }

    /// Returns all leases with their progress. A finished shard needs its lease until the hub has checked the result.
    fn progress(&self) -> Vec<(LeaseId, u16)> {
        let permille =
            |lease| if self.machine.outcome(lease).is_some() { 1000 } else { self.host.progress_permille(lease) };
        self.machine.leases().map(|lease| (lease, permille(lease))).collect()
    }

    /// The current time on the state machine's clock.
    fn now(&self) -> Now {
        Now(self.started.elapsed().as_millis() as u64)
    }
}

/// Runs a session until it ends, then closes the connection.
pub async fn run<C: Connection, H: Host>(
    connection: &C,
    agent: &mut AgentState<H>,
    order: &mut watch::Receiver<Order>,
) -> End {
    let end = match open(connection, agent).await {
        // Dropping the session first would finish its streams, which tells the hub that their attempts have failed.
        Ok(mut session) => close(connection, session.serve(order).await),
        Err(end) => close(connection, end),
    };
    agent.machine.handle_disconnected();
    end
}

/// Closes the connection with the code that corresponds to `end`, and returns `end`.
fn close(connection: &impl Connection, end: End) -> End {
    let code = match &end {
        End::Protocol(_) => CloseCode::Protocol,
        End::Chain(_) => CloseCode::ChainFault,
        // `GoingAway` tells the hub that this agent will not reconnect, so its shards can be reassigned at once.
        End::Stopped => CloseCode::GoingAway,
        _ => CloseCode::Done,
    };
    connection.close(code.number(), code.phrase());
    end
}

/// Exchanges `Hello` and `Welcome`.
async fn open<'a, C: Connection, H: Host>(
    connection: &'a C,
    agent: &'a mut AgentState<H>,
) -> Result<Session<'a, C, H>, End> {
    let offer = agent.offer.borrow_and_update().clone();
    let capacity = offer.resources(agent.cpus);
    let time_left = offer.time_left.map(|left| forge_event::DurationMs(left.0.saturating_sub(agent.now().0)));
    let hello = agent.machine.hello(agent.cpus, Capabilities { time_left, ..offer });
    let opening = Greeting::of_agent().followed_by(&AgentToHub::Hello(hello));
    let exchange = async {
        let (mut send, recv) = connection.open_stream().await.map_err(|_| End::of(connection, Phase::Handshake))?;
        send.write_all(&opening).await.map_err(|_| End::of(connection, Phase::Handshake))?;
        let mut control = MessageReader::new(recv);
        let first = control.next_control(connection, Phase::Handshake).await?;
        Ok((send, control, first))
    };
    let response = tokio::time::timeout(WELCOME_DEADLINE, exchange).await;
    let response = response.unwrap_or_else(|_| Err(End::Unreached("the hub did not respond in time".into())));
    // Unless the hub has answered or clearly refused, it may have recorded a session that the agent never saw.
    if !matches!(response, Ok(_) | Err(End::Closed { code: CloseCode::Duplicate, .. } | End::Incompatible(_))) {
        agent.machine.handle_unanswered();
    }
    let (send, control, first) = response?;
    let HubToAgent::Welcome(welcome) = first else { return Err(End::Protocol("expected Welcome".into())) };
    agent.handle_welcome(&welcome)?;
    agent.host.resize(capacity);
    agent.host.save_session(&welcome);
    agent.host.connected(&welcome.hubs);
    tracing::debug!(agent = %agent.machine.agent(), epoch = welcome.epoch, "session established");
    let report_at = Instant::now() + PROGRESS_INTERVAL;
    Ok(Session {
        connection,
        agent,
        send,
        control,
        tasks: FuturesUnordered::new(),
        streams: BTreeMap::new(),
        attachments: Attachments::new(),
        timer: Box::pin(tokio::time::sleep_until(report_at)),
        report_at,
        save_at: Instant::now() + SAVE_INTERVAL,
        reported: None,
        reported_bandwidth: None,
        leaving: Leaving::No,
    })
}

/// The progress of a graceful shutdown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaving {
    No,
    /// `Draining` has been sent.
    Draining,
    /// `Leaving` has been sent, and the hub should close the connection by this time.
    Left(Instant),
}

struct Session<'a, C: Connection, H> {
    connection: &'a C,
    agent: &'a mut AgentState<H>,
    send: C::Sender,
    control: MessageReader<C::Receiver>,
    tasks: FuturesUnordered<BoxFuture<'static, StreamResult<C>>>,
    /// The sending halves of attempts that have no outcome yet.
    streams: BTreeMap<LeaseId, C::Sender>,
    attachments: Attachments<C::Sender>,
    timer: Pin<Box<Sleep>>,
    report_at: Instant,
    save_at: Instant,
    /// The most recently reported load.
    reported: Option<u16>,
    reported_bandwidth: Option<u32>,
    leaving: Leaving,
}

impl<C: Connection, H: Host> Session<'_, C, H> {
    /// Handles orders, the hub's messages, shard events and timers until the session ends.
    async fn serve(&mut self, order: &mut watch::Receiver<Order>) -> End {
        // An order from before this session still applies, so have the loop handle it.
        order.mark_changed();
        let mut readiness = self.agent.host.readiness();

        // Likewise, if the agent is not ready for work, have the loop tell the hub.
        if !*readiness.borrow() {
            readiness.mark_changed();
        }
        let mut wanted = Order::Run;
        loop {
            if let Err(end) = self.send_due(wanted).await {
                return end;
            }
            let handled = tokio::select! {
                biased;
                // Fails once the agent's handle is dropped, which disables this branch.
                Ok(()) = order.changed() => {
                    wanted = *order.borrow_and_update();
                    match wanted {
                        Order::Stop => Err(End::Stopped),
                        Order::Drain | Order::Leave => self.drain().await,
                        Order::Run => Ok(()),
                    }
                }
                Ok(()) = self.agent.offer.changed(), if self.leaving == Leaving::No => Err(End::OfferChanged),
                Ok(()) = readiness.changed(), if self.leaving == Leaving::No => {
                    let is_ready = *readiness.borrow_and_update();
                    // The protocol has no message that undoes `Draining`, so an agent that is ready again starts a new
                    // session.
                    if is_ready { Err(End::OfferChanged) } else { self.send_control(&AgentToHub::Draining).await }
                }
                message = self.control.next_control(self.connection, Phase::Established) => self.handle_control(message),
                Some(result) = self.tasks.next() => self.handle_tasks(result),
                event = self.agent.host.next() => self.handle_shard(event).await,
                stream = self.connection.accept_stream() => match stream {
                    Ok((send, recv)) => {
                        self.tasks.push(streams::read_first(send, recv).boxed());
                        // Each assignment has its own stream, and one packet can open several, so accept all that are
                        // ready.
                        while let Some(Ok((send, recv))) = self.connection.accept_stream().now_or_never() {
                            self.tasks.push(streams::read_first(send, recv).boxed());
                        }
                        Ok(())
                    }
                    Err(_) => Err(self.ended()),
                },
                () = self.timer.as_mut() => self.handle_timer().await,
            };
            if let Err(end) = handled {
                return end;
            }
        }
    }

    /// Passes a shard's event on to the hub.
    async fn handle_shard(&mut self, event: ShardEvent) -> Result<(), End> {
        match event {
            ShardEvent::Checkpoint { lease, cells, result } => self.send_checkpoint(lease, cells, result).await,
            ShardEvent::Saving(lease) => {
                self.agent.machine.handle_saving(lease);
                self.send_control(&AgentToHub::Saving { lease }).await
            }
            ShardEvent::Salvaged(lease, result) => {
                self.agent.machine.handle_salvaged(lease, result);
                Ok(())
            }
            ShardEvent::Ended(lease, outcome) => {
                if self.agent.machine.handle_finished(lease, outcome)
                    && let Some(send) = self.streams.remove(&lease)
                {
                    self.send_outcome(lease, send);
                }
                Ok(())
            }
        }
    }

    /// Classifies how the connection ended. After `Leaving`, any closure counts as clean.
    fn ended(&self) -> End {
        if matches!(self.leaving, Leaving::Left(_)) { End::Left } else { End::of(self.connection, Phase::Established) }
    }

    /// Sends any attachments and control messages that are due, and arms the timer for the next ones.
    async fn send_due(&mut self, order: Order) -> Result<(), End> {
        while let Some((lease, send)) = self.attachments.pop() {
            self.write_outcome(lease, send);
        }
        let now = self.agent.now();
        if let Some(due) = self.agent.machine.poll_signature(now) {
            let message = signing::message(self.agent.machine.agent(), due.upto, &due.head);
            let signature =
                forge_protocol::Signature { upto: due.upto, head: due.head, signature: self.agent.key.sign(&message) };
            self.send_control(&AgentToHub::SignResults(signature)).await?;
        }
        while let Some((lease, bytes)) = self.agent.machine.poll_salvage() {
            self.send_control(&AgentToHub::Salvaged { lease, bytes }).await?;
        }
        if self.leaving == Leaving::Draining && self.agent.may_exit(order) {
            self.send_control(&AgentToHub::Leaving).await?;
            self.leaving = Leaving::Left(Instant::now() + LEAVE_DEADLINE);
        }

        // An agent that has shards reports more often.
        if self.agent.machine.leases().next().is_some() {
            let soon = self.agent.started + Duration::from_millis(now.0) + PROGRESS_INTERVAL;
            self.report_at = self.report_at.min(soon);
        }

        let mut due = self.report_at;
        if let Leaving::Left(until) = self.leaving {
            due = due.min(until);
        }
        if let Some(sign_at) = self.agent.machine.signature_time() {
            due = due.min(self.agent.started + Duration::from_millis(sign_at.0));
        }
        // Move a pending timer only to an earlier time. If the deadline has become later, one needless wake-up is
        // cheaper than resetting the timer for every shard.
        if due < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(due);
        }
        Ok(())
    }

    /// Does whatever is due: gives up waiting for the hub to close, saves the chain, or sends the periodic reports.
    async fn handle_timer(&mut self) -> Result<(), End> {
        let now = Instant::now();
        if matches!(self.leaving, Leaving::Left(until) if until <= now) {
            return Err(End::Left);
        }
        if self.save_at <= now {
            self.save_at = now + SAVE_INTERVAL;
            self.agent.host.save_chain(self.agent.machine.chain());
        }
        if self.report_at <= now {
            self.report_at = now + REPORT_INTERVAL;
            self.send_reports().await?;
        }
        Ok(())
    }

    /// Tells the host and the hub that the agent takes no more work, unless that has been done.
    async fn drain(&mut self) -> Result<(), End> {
        if self.leaving == Leaving::No {
            self.agent.host.draining();
            self.send_control(&AgentToHub::Draining).await?;
            self.leaving = Leaving::Draining;
        }
        Ok(())
    }

    /// Handles a message from the control stream, or the end of that stream.
    fn handle_control(&mut self, message: Result<HubToAgent, End>) -> Result<(), End> {
        let message = match message {
            Ok(message) => message,
            Err(_) if matches!(self.leaving, Leaving::Left(_)) => return Err(End::Left),
            Err(end) => return Err(end),
        };
        match message {
            HubToAgent::Addresses(hubs) => self.agent.host.hubs_changed(&hubs),
            HubToAgent::Evict(digests) => self.agent.host.evict(digests),
            HubToAgent::TimeRaised(times) => {
                for (lease, time_left) in times {
                    self.agent.host.raise_time(lease, time_left);
                }
            }
            HubToAgent::HandBack(leases) => leases.into_iter().for_each(|lease| self.agent.host.hand_back(lease)),
            HubToAgent::Preempt(leases) => leases.into_iter().for_each(|lease| self.agent.host.preempt(lease)),
            HubToAgent::SalvageAck { lease } => self.agent.machine.handle_salvage_ack(lease),
            // The node is shutting down. The agent keeps its leases and moves to another node.
            HubToAgent::Drain => return Err(End::Closed { code: CloseCode::GoingAway, was_up: true }),
            // Reconnect. The hub's `Welcome` then shows whether its hash chain of this agent's results differs from the
            // agent's own.
            HubToAgent::SignatureRejected { position } => {
                tracing::warn!(agent = %self.agent.machine.agent(), position, "the hub rejected a signature of this \
                    agent's results; reconnecting");
                return Err(End::Closed { code: CloseCode::Rejoin, was_up: true });
            }
            other => return Err(End::Protocol(format!("unexpected {other:?} on the control stream"))),
        }
        Ok(())
    }

    /// Handles one task's result, then those of all other tasks that are ready.
    fn handle_tasks(&mut self, first: StreamResult<C>) -> Result<(), End> {
        self.handle_task(first)?;
        while let Some(Some(next)) = self.tasks.next().now_or_never() {
            self.handle_task(next)?;
        }
        Ok(())
    }

    /// Acts on a completed read or write of an attempt stream or a request stream.
    fn handle_task(&mut self, result: StreamResult<C>) -> Result<(), End> {
        match result {
            StreamResult::Assign { send, reader, spec, assign } => {
                let lease = assign.lease;
                self.tasks.push(streams::read_reply(lease, reader).boxed());
                if assign.task.is_some() {
                    self.agent.machine.skip_prompt_signature(lease.job);
                    self.attachments.expect(lease, assign.project);
                }
                match self.agent.machine.handle_assign(lease, assign.question(self.agent.cluster, spec)) {
                    AssignAction::Run => match self.agent.host.start(assign) {
                        Some(outcome) => {
                            self.agent.machine.handle_finished(lease, outcome);
                            self.send_outcome(lease, send);
                        }

                        // The shard is queued or running, so keep its stream for the outcome.
                        None => drop(self.streams.insert(lease, send)),
                    },
                    AssignAction::AlreadyRunning => {
                        self.agent.host.renew(assign);
                        self.write(lease, send, frame::encode(&AgentToHub::AlreadyRunning), AfterWrite::KeepOpen);
                    }
                    AssignAction::SendOutcome => self.send_outcome(lease, send),
                }
            }
            StreamResult::ReadLog { send, request } => {
                let part = frame::encode(&AgentToHub::Log(self.agent.host.read_log(request)));
                self.write(request.lease, send, part, AfterWrite::Finish);
            }
            StreamResult::RetireWorkers { send, group } => {
                let exited = self.agent.host.retire_workers(group);
                self.tasks.push(streams::confirm_retirement(send, exited).boxed());
            }
            StreamResult::Written { lease, send } => {
                // The shard may have finished while `AlreadyRunning` was being sent.
                if self.agent.machine.outcome(lease).is_some() {
                    self.send_outcome(lease, send);
                } else {
                    self.streams.insert(lease, send);
                }
            }
            StreamResult::Reply { lease, reply } => return self.handle_reply(lease, reply),
            // A reset is equivalent to `Cancel`. A lost connection is reported by the control stream.
            StreamResult::Ended { lease: Some(lease) } if self.connection.end().is_none() => {
                return self.handle_reply(lease, HubToAgent::Cancel { reason: CancelReason::Ended });
            }
            StreamResult::Ended { .. } => {}
            StreamResult::Protocol(what) => return Err(End::Protocol(what)),
        }
        Ok(())
    }

    /// Handles the hub's last message about an attempt: an acknowledgement or a cancellation.
    fn handle_reply(&mut self, lease: LeaseId, reply: HubToAgent) -> Result<(), End> {
        self.attachments.remove(lease);
        match reply {
            HubToAgent::Ack { position, outcome } => {
                if let ResultOutcome::Rejected(code) = outcome {
                    tracing::debug!(%lease, code = code.name(), "result rejected");
                    salvage::keep(&mut self.agent.machine, lease);
                }
                let now = self.agent.now();
                self.agent.machine.handle_ack(lease, position, now).map_err(End::Chain)
            }
            HubToAgent::FailureRecorded => {
                self.agent.machine.handle_failure_recorded(lease);
                Ok(())
            }
            HubToAgent::Cancel { reason } => {
                self.streams.remove(&lease);
                salvage::keep(&mut self.agent.machine, lease);
                if self.agent.machine.handle_cancel(lease) {
                    match reason {
                        // Unlike `cancel`, `suspend` lets the task save a checkpoint first. `Ended` does not say why
                        // the lease ended, so the reason may be `Unfunded` or `Cancelled` too.
                        CancelReason::Revoked(Unfunded | Cancelled) | CancelReason::Ended => {
                            self.agent.host.suspend(lease)
                        }
                        _ => self.agent.host.cancel(lease),
                    }
                }
                Ok(())
            }
            other => Err(End::Protocol(format!("unexpected {other:?} on an attempt stream"))),
        }
    }

    /// Sends an attempt's result or failure, or queues it if it has an attachment.
    fn send_outcome(&mut self, lease: LeaseId, send: C::Sender) {
        match self.agent.machine.outcome(lease).map_or(0, AttemptOutcome::attachment_bytes) {
            0 => self.write_outcome(lease, send),
            bytes => self.attachments.push(lease, bytes, send),
        }
    }

    /// Writes an attempt's result or failure, and finishes the stream.
    fn write_outcome(&mut self, lease: LeaseId, send: C::Sender) {
        let Some(message) = self.agent.machine.outcome_message(lease) else { return };
        let bytes = frame::encode(&message);
        self.write(lease, send, bytes, AfterWrite::Finish);
    }

    /// Writes as much as possible immediately, and the rest in the background.
    fn write(&mut self, lease: LeaseId, mut send: C::Sender, bytes: Vec<u8>, after: AfterWrite) {
        let written = match send.write(&bytes).now_or_never() {
            Some(Ok(count)) => count,
            // The stream has been stopped or lost, which its reading half or the control stream reports.
            Some(Err(_)) => return,
            None => 0,
        };
        if written == bytes.len() && after == AfterWrite::Finish {
            send.finish();
        } else {
            self.tasks.push(streams::write(lease, send, bytes, written, after).boxed());
        }
    }

    /// Signs and sends a checkpoint, unless the agent has lost the lease or the checkpoint is too large for a message.
    async fn send_checkpoint(&mut self, lease: LeaseId, cells: u64, bytes: Vec<u8>) -> Result<(), End> {
        let question = self.agent.machine.question(lease);
        if question.is_none() || bytes.len() > INLINE_BYTES_MAX {
            return Ok(());
        }
        let message =
            signing::checkpoint_message(self.agent.machine.agent(), lease, cells, &Digest::of(&bytes), question);
        let signature = self.agent.key.sign(&message);
        self.send_control(&AgentToHub::Checkpoint(Checkpoint { lease, cells, bytes, signature })).await
    }

    async fn send_control(&mut self, message: &AgentToHub) -> Result<(), End> {
        let bytes = frame::encode(message);
        match tokio::time::timeout(WRITE_DEADLINE, self.send.write_all(&bytes)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.ended()),
            Err(_) => Err(End::Protocol("timed out writing to the control stream".into())),
        }
    }
}
