//! The sequencer's task: connects the state machine to the command queue and the log.

use super::guard::Guard;
use super::log_clock::{LogClock, Notice, READ_INTERVAL};
use crate::clock::Clock;
use crate::handle::committed::CommittedWorld;
use crate::handle::{CommandResult, HaltFlag, ReplyTo, Request};
use crate::telemetry::metrics::Metrics;
use forge_event::{ClockRead, Clocks, Event, Fact, LeaderResumed, NodeId, Term};
use forge_log::{AppendRejection, Appended, Log};
use forge_projections::{Adapters, Command, CommandError, NotAccepting, World, leader_started};
use futures::StreamExt;
use futures::future::BoxFuture;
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

/// How long a leader rejects all writes after a panic in the state machine that it found no way to avoid, before it
/// tries again.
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

    pub halt: HaltFlag,
    pub stop: CancellationToken,
}

/// In-flight appends, oldest first. Each resolves to its outcome and latency.
type Appends = FuturesOrdered<BoxFuture<'static, (Appended, Duration)>>;

/// The shortest period without a committed batch that is logged. Shorter ones are not, because every leadership
/// transfer can cause one.
const STALL_LOGGED_MIN: Duration = Duration::from_secs(1);

/// A period during which no batch commits. Its start and end are each logged once.
#[derive(Default)]
struct Stall {
    since: Option<Instant>,
    batches: u64,
    is_logged: bool,
}

impl Stall {
    /// Counts a batch that did not commit, and warns once the stall has lasted for [`STALL_LOGGED_MIN`].
    fn lost(&mut self, why: &dyn std::fmt::Debug) {
        self.batches += 1;
        if self.since.get_or_insert_with(Instant::now).elapsed() >= STALL_LOGGED_MIN && !self.is_logged {
            self.is_logged = true;
            warn!(?why, "leader cannot commit batches of events, so writes are failing");
        }
    }

    /// Records that a batch has been committed, which ends any period without commits. Logs that if the period's start
    /// was logged.
    fn committed(&mut self) {
        if let Stall { since: Some(since), batches, is_logged: true } = std::mem::take(self) {
            let seconds = since.elapsed().as_secs_f32();
            info!(seconds, batches, "leader is committing batches again, so writes have resumed");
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
        let current_role = *role.borrow_and_update();
        match current_role.leads() {
            // Nothing can be appended while the disk is full, so fail fast.
            Some(_) if *degraded.borrow_and_update() => tokio::select! { biased;
                () = sequencer.stop.cancelled() => return,
                changed = role.changed() => if changed.is_err() { return },
                changed = degraded.changed() => if changed.is_err() { return },
                request = sequencer.requests.recv() => match request {
                    Some(request) => refuse_on_full_disk(&sequencer, request),
                    None => return,
                },
            },
            Some(last_index) => {
                tokio::select! { biased;
                    () = sequencer.stop.cancelled() => return,
                    caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, sequencer.log.wait_applied(last_index)) => {
                        if matches!(caught_up, Ok(true)) {
                            lead(&mut sequencer, current_role.term, &mut stall).await;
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
        // The log is still empty. `cluster::genesis` writes the first batch, so wait briefly and let the caller retry.
        tokio::time::sleep(Duration::from_millis(5)).await;
        return;
    }
    let time = &mut LogClock::start(world.clocks(), Instant::now(), sequencer.clock.now());
    let node = sequencer.node;
    // A term normally begins with `LeaderStarted`. A removed node leads only until it has handed over, and is no longer
    // a member, so it begins with `LeaderResumed` instead.
    let is_member = world.cluster.members().any(|(member, _)| member == node);
    let first_fact = if is_member { leader_started(node, term).into() } else { LeaderResumed { node }.into() };
    let mut machine = Guard::new(world, sequencer.adapters);
    let mut appends = Appends::new();
    record(sequencer, &mut machine, time, first_fact);
    let mut readings = tokio::time::interval(READ_INTERVAL);
    readings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    // After a failed append, stop taking commands, and only wait for the appends that are still in flight.
    while !machine.is_broken() {
        let salt = || sequencer.clock.random();
        loop {
            let now = read_clocks(sequencer, &mut machine, time);
            let Some(frame) = machine.close_batch(now, salt) else { break };
            time.appended();
            append(sequencer, &mut appends, term, frame);
        }
        let now = time.now();
        let wake_delay = machine.wake_at().map(|at| Duration::from_millis(at.since(now.at).0));
        if let Some(panic) = machine.due_panic() {
            let committed = sequencer.committed.read(World::clone);
            // A later leader has written to the log, so no batch with these clocks could follow it.
            if committed.elapsed() > now.elapsed {
                break;
            }
            let Some((containment, frame)) = machine.recover(committed, sequencer.node, now, salt) else {
                return halt(sequencer, machine, &panic).await;
            };
            let jobs = Vec::from_iter(containment.jobs.iter().map(ToString::to_string)).join(",");
            let steps = Vec::from_iter(containment.steps.iter().map(|step| step.name())).join(",");
            let rejected = containment.requests.len();
            error!(
                panic,
                jobs,
                steps,
                rejected,
                "contained a bug in the rules of the hub's state machine by failing jobs, rejecting requests or \
                 suspending steps; please report it"
            );
            append(sequencer, &mut appends, term, frame);
        }
        send_responses(sequencer, machine.take_responses());

        tokio::select! { biased;
            () = sequencer.stop.cancelled() => break,
            Some(outcome) = appends.next() => {
                let (_, took) = &outcome;
                time.committed(*took);
                handle_outcome(sequencer, &mut machine, outcome, stall);
            }
            request = sequencer.requests.recv(), if machine.has_room() => {
                let Some(request) = request else { break };
                submit(sequencer, &mut machine, time, request);
                for _ in 1..COMMANDS_BATCH_MAX {
                    if !machine.has_room() { break }
                    match sequencer.requests.try_recv() {
                        Ok(request) => submit(sequencer, &mut machine, time, request),
                        Err(_) => break,
                    }
                }
            }
            // These two arms only wake the loop: to make a decision that is due, and to read the clocks.
            () = tokio::time::sleep(wake_delay.unwrap_or_default()), if wake_delay.is_some() => {}
            _ = readings.tick() => {}
            _ = role.wait_for(|r| r.leads().is_none() || r.term != term), if appends.is_empty() => break,
            _ = degraded.wait_for(|degraded| *degraded), if appends.is_empty() => break,
        }
    }
    send_responses(sequencer, machine.take_responses());
    // Without a quorum, an append never ends, so a node that is stopping does not wait for it.
    while let Some(Some(outcome)) = sequencer.stop.run_until_cancelled(appends.next()).await {
        handle_outcome(sequencer, &mut machine, outcome, stall);
        send_responses(sequencer, machine.take_responses());
    }
    for _ in 0..appends.len() {
        machine.not_committed(CommandError::Unknown);
    }
    send_responses(sequencer, machine.abandon(&CommandError::NoLeader));
    debug!(node = %sequencer.node, term, "stopped accepting commands as the leader");
}

/// Rejects all commands for [`HALT_PAUSE`], because the state machine panics and nothing avoids that. The caller then
/// tries again.
async fn halt(sequencer: &mut Sequencer, machine: Guard<ReplyTo>, panic: &str) {
    error!(
        panic,
        "cannot contain a bug in the rules of the hub's state machine, which keeps panicking; rejecting all writes"
    );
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

/// Returns the clocks of the open batch, or reads them for a new one. If they show a stall or a change of time that the
/// log must record, begins the new batch with that fact.
fn read_clocks(sequencer: &Sequencer, machine: &mut Guard<ReplyTo>, time: &mut LogClock) -> Clocks {
    let Some(head) = machine.between_batches() else {
        time.keep_awake(Instant::now());
        return time.now();
    };
    let node = sequencer.node;
    let before = time.now();
    match time.read(Instant::now(), sequencer.clock.now(), || head.has_running_timers()) {
        Some(Notice::Stalled) => {
            info!("leader has resumed after a stall; the lost time does not count against agents' leases");
            record(sequencer, machine, time, LeaderResumed { node }.into());
        }
        Some(Notice::TimeChanged) => record(sequencer, machine, time, ClockRead { node }.into()),
        None => {}
    }
    if time.now().offset_ms() != before.offset_ms() {
        warn!(from = %before.at, to = %time.now().at, "the date has jumped on the leader's system clock");
    }
    time.now()
}

/// Submits a fact that the sequencer itself reports, such as the start of a term, and ignores the response.
fn record(sequencer: &Sequencer, machine: &mut Guard<ReplyTo>, time: &LogClock, fact: Fact) {
    let (response, _) = oneshot::channel();
    machine.submit(Command::Fact(fact), ReplyTo::Channel(response), time.now(), || sequencer.clock.random());
}

/// Rejects a command while the disk is full. If the command would free space or revoke access, the node first releases
/// the disk space that it keeps in reserve, so that a retry of the command can succeed.
fn refuse_on_full_disk(sequencer: &Sequencer, Request { command, reply }: Request) {
    use Event::*;
    if let Command::Fact(Fact { event, .. }) = &command
        && let JobDeleted(_)
        | BlobDeleted(_)
        | ProjectDeleted(_)
        | JobCancelRequested(_)
        | TasksCancelRequested(_)
        | UserRemoved(_)
        | KeyRevoked(_)
        | ProjectRetentionSet(_)
        | RetentionChanged(_)
        | LogPruned(_) = event
    {
        sequencer.log.make_room();
    }
    // If there is room now, `NoLeader` makes the caller retry.
    let is_full = *sequencer.log.storage_degraded().borrow();
    reply.send(Err(if is_full {
        CommandError::NotAccepting(NotAccepting::StorageDegraded)
    } else {
        CommandError::NoLeader
    }));
}

fn submit(sequencer: &Sequencer, machine: &mut Guard<ReplyTo>, time: &mut LogClock, request: Request) {
    let salt = || sequencer.clock.random();
    let now = read_clocks(sequencer, machine, time);
    machine.submit(request.command, request.reply, now, salt);
}

fn append(sequencer: &Sequencer, appends: &mut Appends, term: Term, frame: Vec<u8>) {
    let append = sequencer.log.append(term, frame);
    let since = Instant::now();
    appends.push_back(Box::pin(async move { (append.await, since.elapsed()) }));
}

/// Passes the outcome of the oldest append to the state machine, and updates the stall and the metrics.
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
        let counter = if response.is_ok() { &metrics.commands } else { &metrics.commands_rejected };
        counter.inc();
        reply.send(response);
    }
}
