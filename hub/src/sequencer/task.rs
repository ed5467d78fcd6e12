//! The sequencer's task: connects the state machine to the command queue and the log.

use super::guard::Guard;
use super::log_clock::{LogClock, SKEW_MAX};
use crate::clock::Clock;
use crate::cluster::peers::request_node_info;
use crate::handle::committed::CommittedWorld;
use crate::handle::{CommandResult, HaltFlag, ReplyTo, Request};
use crate::telemetry::metrics::Metrics;
use forge_event::{LeaderStarted, NodeId, Term, Timestamp};
use forge_log::{AppendRejection, Appended, Log};
use forge_network::Transport;
use forge_projections::{Adapters, Command, CommandError, NotAccepting, World};
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesOrdered;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

/// Capacity of the command queue. Further commands fail with `Overloaded`.
pub const COMMANDS_WAITING_MAX: usize = 4096;
/// Maximum number of commands dequeued at once.
const COMMANDS_BATCH_MAX: usize = 1024;
/// How long a new leader waits to apply entries from earlier terms before rechecking its role.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Back-off bounds for a leader whose appends are being rejected.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(160);
/// Timeout for a new leader to read the other nodes' clocks.
const CLOCK_CHECK_TIMEOUT: Duration = forge_network::round_trips(1);

/// How long a leader waits before it tries again after a bug that it could not contain.
const HALT_PAUSE: Duration = Duration::from_secs(5);

/// The inputs of [`run`].
pub struct Sequencer {
    pub node: NodeId,
    pub log: Arc<dyn Log>,
    pub committed: Arc<CommittedWorld>,
    pub clock: Clock,
    pub adapters: &'static dyn Adapters,
    pub metrics: Arc<Metrics>,
    pub requests: mpsc::Receiver<Request>,
    /// Used to read the other nodes' clocks.
    pub transport: Arc<dyn Transport>,
    pub halt: HaltFlag,
    pub stop: CancellationToken,
}

/// In-flight appends, oldest first. Each resolves to its outcome and latency.
type Appends = FuturesOrdered<BoxFuture<'static, (Appended, Duration)>>;

/// Shorter stalls are not logged, because every leadership transfer can cause one.
const STALL_LOGGED_MIN: Duration = Duration::from_secs(1);

/// A period during which no batch commits. Its start and end are each logged once.
#[derive(Default)]
struct Stall {
    since: Option<Instant>,
    batches: u64,
    is_logged: bool,
}

impl Stall {
    fn lost(&mut self, why: &dyn std::fmt::Debug) {
        self.batches += 1;
        if self.since.get_or_insert_with(Instant::now).elapsed() >= STALL_LOGGED_MIN && !self.is_logged {
            self.is_logged = true;
            warn!(?why, "leader cannot commit batches");
        }
    }

    fn committed(&mut self) {
        if let Stall { since: Some(since), batches, is_logged: true } = std::mem::take(self) {
            let seconds = since.elapsed().as_secs_f32();
            info!(seconds, batches, "leader is committing batches again");
        }
    }
}

/// Runs until `stop` is cancelled. Rejects all commands while this node is not the leader.
pub async fn run(mut sequencer: Sequencer) {
    let mut role = sequencer.log.role();
    let mut degraded = sequencer.log.storage_degraded();
    let mut stall = Stall::default();
    let mut pause = RETRY_MIN;
    loop {
        let now = *role.borrow_and_update();
        match now.leads() {
            // Nothing can be appended while the disk is full, so fail fast.
            Some(_) if *degraded.borrow_and_update() => tokio::select! { biased;
                () = sequencer.stop.cancelled() => return,
                changed = role.changed() => if changed.is_err() { return },
                changed = degraded.changed() => if changed.is_err() { return },
                request = sequencer.requests.recv() => match request {
                    Some(request) => request.reply.send(Err(CommandError::NotAccepting(NotAccepting::StorageDegraded))),
                    None => return,
                },
            },
            Some(last_index) => {
                tokio::select! { biased;
                    () = sequencer.stop.cancelled() => return,
                    caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, sequencer.log.wait_applied(last_index)) => {
                        if matches!(caught_up, Ok(true)) {
                            lead(&mut sequencer, now.term, &mut stall).await;
                        }
                    }
                }
                if sequencer.stop.is_cancelled() {
                    return;
                }
                // An append may have been rejected while this node is still the leader. Retry with exponential
                // back-off.
                tokio::time::sleep(pause).await;
                pause = if stall.since.is_some() { (pause * 2).min(RETRY_MAX) } else { RETRY_MIN };
            }
            None => tokio::select! { biased;
                () = sequencer.stop.cancelled() => return,
                changed = role.changed() => {
                    stall = Stall::default();
                    if changed.is_err() {
                        return;
                    }
                }
                request = sequencer.requests.recv() => match request {
                    Some(request) => request.reply.send(Err(CommandError::NoLeader)),
                    None => return,
                },
            },
        }
    }
}

/// Sequences commands until an append fails or the role changes.
async fn lead(sequencer: &mut Sequencer, term: Term, stall: &mut Stall) {
    let mut role = sequencer.log.role();
    let mut degraded = sequencer.log.storage_degraded();
    let world = sequencer.committed.read(World::clone);
    if world.head.batches == 0 {
        // The first batch is written by `cluster::genesis`.
        tokio::time::sleep(Duration::from_millis(5)).await;
        return;
    }
    let time = start_log_clock(sequencer, world.at).await;
    let term_start = term_start(sequencer, &world, &time, term);
    let mut machine = Guard::new(world, sequencer.adapters);
    let mut appends = Appends::new();
    submit(sequencer, &mut machine, &time, term_start);
    // Once an append has failed, only the outcomes of the others are left to wait for.
    while !machine.is_broken() {
        let now = || time.at(sequencer.clock.now());
        let salt = || sequencer.clock.random();
        while let Some(frame) = machine.close_batch(now(), salt) {
            append(sequencer, &mut appends, term, frame);
        }
        let wake = machine.wake_at().map(|at| Duration::from_millis(at.since(now()).0));
        if let Some(panic) = machine.due_panic() {
            let committed = sequencer.committed.read(World::clone);
            let Some((containment, frame)) = machine.recover(committed, sequencer.node, now(), salt) else {
                return halt(sequencer, machine, &panic).await;
            };
            let jobs = Vec::from_iter(containment.jobs.iter().map(ToString::to_string)).join(",");
            let steps = Vec::from_iter(containment.steps.iter().map(|step| step.name())).join(",");
            let rejected = containment.requests.len();
            error!(panic, jobs, steps, rejected, "contained a bug in the rules; please report it");
            append(sequencer, &mut appends, term, frame);
        }
        send_responses(sequencer, machine.take_responses());
        tokio::select! { biased;
            () = sequencer.stop.cancelled() => break,
            Some(outcome) = appends.next() => handle_outcome(sequencer, &mut machine, outcome, stall),
            request = sequencer.requests.recv(), if machine.has_room() => {
                let Some(request) = request else { break };
                submit(sequencer, &mut machine, &time, request);
                for _ in 1..COMMANDS_BATCH_MAX {
                    if !machine.has_room() { break }
                    match sequencer.requests.try_recv() {
                        Ok(request) => submit(sequencer, &mut machine, &time, request),
                        Err(_) => break,
                    }
                }
            }
            () = tokio::time::sleep(wake.unwrap_or_default()), if wake.is_some() => {}
            _ = role.wait_for(|r| r.leads().is_none() || r.term != term), if appends.is_empty() => break,
            _ = degraded.wait_for(|degraded| *degraded), if appends.is_empty() => break,
        }
    }
    send_responses(sequencer, machine.take_responses());
    while let Some(outcome) = appends.next().await {
        handle_outcome(sequencer, &mut machine, outcome, stall);
        send_responses(sequencer, machine.take_responses());
    }
    send_responses(sequencer, machine.abandon(&CommandError::NoLeader));
    debug!(node = %sequencer.node, term, "stopped sequencing");
}

/// Rejects all commands for [`HALT_PAUSE`], because no batch can be derived. The caller then tries again.
async fn halt(sequencer: &mut Sequencer, machine: Guard<ReplyTo>, panic: &str) {
    error!(panic, "cannot contain a bug in the rules; rejecting all writes");
    sequencer.halt.set(true);
    send_responses(sequencer, machine.abandon(&CommandError::Internal));
    let until = Instant::now() + HALT_PAUSE;
    loop {
        tokio::select! { biased;
            () = sequencer.stop.cancelled() => return,
            () = tokio::time::sleep_until(until) => return,
            Some(request) = sequencer.requests.recv() => request.reply.send(Err(CommandError::Internal)),
        }
    }
}

/// Starts the log clock for this term. If the local clock is far ahead of the log, a quorum must confirm it.
async fn start_log_clock(sequencer: &Sequencer, last: Timestamp) -> LogClock {
    let asks = LogClock::needs_agreement(last, sequencer.clock.now());
    let agreed = if asks { clocks_agree(sequencer).await } else { Some(false) };
    let time = LogClock::start(last, sequencer.clock.now(), agreed == Some(true));
    if time.is_slewing() && agreed == Some(false) {
        let node = sequencer.node;
        let wall = sequencer.clock.now();
        warn!(%node, %wall, log = %last, "leader's clock disagrees with the majority; slewing log time");
    }
    time
}

/// Returns whether a majority of the voters' clocks agree with this node's, or `None` if too few responded.
async fn clocks_agree(sequencer: &Sequencer) -> Option<bool> {
    let voters = sequencer.log.status().members.into_iter().filter(|m| m.voter).map(|m| m.node);
    let voters: Vec<NodeId> = voters.collect();
    let requests = voters.iter().map(async |voter| {
        if *voter == sequencer.node {
            return Some(true);
        }
        let status = tokio::time::timeout(
            CLOCK_CHECK_TIMEOUT,
            request_node_info(&sequencer.transport, &sequencer.clock, *voter),
        )
        .await;
        status.ok()?.ok().map(|seen| seen.clock_ahead_ms.unsigned_abs() <= SKEW_MAX.0)
    });
    let responses: Vec<bool> = join_all(requests).await.into_iter().flatten().collect();
    let majority = voters.len() / 2 + 1;
    // The in-memory log used in tests has no members.
    let agree = voters.is_empty() || responses.iter().filter(|agrees| **agrees).count() >= majority;
    (agree || responses.len() >= majority).then_some(agree)
}

/// Returns the term's first fact, which names the new leader and extends all deadlines.
fn term_start(sequencer: &Sequencer, world: &World, time: &LogClock, term: Term) -> Request {
    let wall = sequencer.clock.now();
    let extend_ms = world.deadline_extension(time.at(wall)).0;
    let (response, _) = oneshot::channel();
    let fact = LeaderStarted { node: sequencer.node, term, wall, extend_ms };
    Request { command: Command::Fact(fact.into()), reply: ReplyTo::Channel(response) }
}

fn submit(sequencer: &Sequencer, machine: &mut Guard<ReplyTo>, time: &LogClock, request: Request) {
    let salt = || sequencer.clock.random();
    let now = time.at(sequencer.clock.now());
    machine.submit(request.command, request.reply, now, salt);
}

fn append(sequencer: &Sequencer, appends: &mut Appends, term: Term, frame: Vec<u8>) {
    let append = sequencer.log.append(term, frame);
    let since = Instant::now();
    appends.push_back(Box::pin(async move { (append.await, since.elapsed()) }));
}

fn handle_outcome(
    sequencer: &Sequencer,
    machine: &mut Guard<ReplyTo>,
    (outcome, took): (Appended, Duration),
    stall: &mut Stall,
) {
    match outcome {
        Appended::Committed { .. } => {
            stall.committed();
            sequencer.halt.set(false);
            sequencer.metrics.commit.record(took);
            machine.committed();
        }
        Appended::Rejected(rejection) => {
            stall.lost(&rejection);
            machine.not_committed(match rejection {
                AppendRejection::StorageDegraded => CommandError::NotAccepting(NotAccepting::StorageDegraded),
                AppendRejection::TooLong => CommandError::Internal,
                _ => CommandError::NoLeader,
            });
        }
        Appended::Unknown => {
            stall.lost(&"append outcome unknown");
            machine.not_committed(CommandError::Unknown);
        }
    }
}

fn send_responses(sequencer: &Sequencer, responses: Vec<(ReplyTo, CommandResult)>) {
    for (reply, response) in responses {
        let metrics = &sequencer.metrics;
        if response.is_ok() { &metrics.commands } else { &metrics.commands_rejected }.inc();
        reply.send(response);
    }
}
