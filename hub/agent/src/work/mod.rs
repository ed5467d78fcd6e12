//! One agent's queued and running shards.

pub(crate) mod activity;
mod host;
mod linger;
pub(crate) mod pool;
mod prefetch;
mod products;
mod report;
mod shortages;
#[cfg(test)]
mod tests;

use crate::attempt::{AgentHost, Attempt, Placement, REPORTED_AGE_MIN, Shutdown, Trigger};
use crate::blobs::{Blobs, ShardBlobs};
use crate::data_dir::running_file::RunningFile;
use crate::executors::Registry;
use crate::runner::SandboxPolicy;
use crate::session::{self, ShardEvent};
use activity::{FailureLog, ShardCounts};
use forge_event::{AttemptStatus, DurationMs, EventIndex, FailureCode, LeaseId, Phase, RELEASE, Resources};
use forge_kernels::host::Stop;
use forge_protocol::affinity::Affinity;
use forge_protocol::limits::{DETAIL_BYTES_MAX, PRESENTED_MAX};
use forge_protocol::log::{LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use forge_protocol::{Assign, AttemptOutcome, RunQueue, TaskSample};
use forge_tasks::command::{Outcome, TaskResult};
use futures::future::BoxFuture;
use host::{Checkpoints, Equipment, ShardHost};
use pool::{Pool, ReadyShard};
use prefetch::Prefetch;
use report::{Computed, Report};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

const SHUTTING_DOWN: &str = "the agent was shutting down";

/// The shards that an agent has accepted. They keep running while the agent reconnects.
pub(crate) struct Work {
    registry: Arc<Registry>,
    pub equipment: Equipment,
    /// The cluster's incarnation, which changes with each recovery or restore, when this agent last connected.
    pub incarnation: EventIndex,
    pool: Pool,
    /// The kinds that the agent's owner accepts; empty means all.
    kinds: Vec<String>,
    queue: RunQueue,
    affinity: Affinity,
    /// The instant from which `affinity` measures time.
    created: Instant,
    /// The queued tasks, each with its arrival time and the time at which it is handed back to the hub if it has not
    /// started.
    waiting_tasks: BTreeMap<LeaseId, (Instant, Option<Instant>)>,
    /// Downloads of inputs for queued shards. Dropped when the shard ends or is withdrawn.
    prefetches: BTreeMap<LeaseId, Prefetch>,
    /// The shards that have started and have no outcome yet, including tasks that only wait for an upload.
    running: BTreeMap<LeaseId, ShardHost>,
    /// Events that have not been sent to the hub yet.
    events: VecDeque<ShardEvent>,
    /// The latest time to send `events`, while they wait for further results.
    send_at: Option<Instant>,
    /// New assignments that have to wait until a cancelled shard with the same lease ID has stopped. This happens
    /// because a recovered cluster may grant the same lease ID again.
    successors: BTreeMap<LeaseId, Assign>,
    /// The most recent tasks that have run in place (directly in the user's folder), newest first, each with the
    /// cluster's incarnation at that time. Such a task must not run twice, but the hub sends its lease again if the
    /// outcome was lost with a stream.
    unrepeatable: VecDeque<(EventIndex, LeaseId)>,
    pub running_file: RunningFile,
    /// Cloned for each compute task.
    report_sender: mpsc::Sender<Report>,
    reports: mpsc::Receiver<Report>,
    pub blobs: Arc<Blobs>,
    checkpoint_interval: Duration,
    /// Shared with the agent's handle.
    pub counts: Arc<Mutex<ShardCounts>>,
    pub shutdown: Shutdown,
    failures: FailureLog,
}

impl Work {
    pub(crate) fn new(
        registry: Registry,
        policy: SandboxPolicy,
        kinds: Vec<String>,
        checkpoint_interval: Duration,
        capacity: Resources,
        running_file: RunningFile,
        pool: Pool,
        blobs: Arc<Blobs>,
    ) -> Work {
        let (report_sender, reports) = mpsc::channel(PRESENTED_MAX);
        Work {
            registry: Arc::new(registry),
            equipment: Equipment { policy: Arc::new(policy), ..Equipment::default() },
            incarnation: EventIndex::default(),
            pool,
            kinds,
            queue: RunQueue::new(capacity),
            affinity: Affinity::default(),
            created: Instant::now(),
            waiting_tasks: BTreeMap::new(),
            prefetches: BTreeMap::new(),
            running: BTreeMap::new(),
            events: VecDeque::new(),
            send_at: None,
            successors: BTreeMap::new(),
            unrepeatable: VecDeque::new(),
            running_file,
            report_sender,
            reports,
            blobs,
            checkpoint_interval,
            counts: Arc::default(),
            shutdown: Shutdown::default(),
            failures: FailureLog::default(),
        }
    }

    /// Accepts a shard. Returns its outcome if it finished immediately.
    pub(crate) fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        let lease = assign.lease;
        self.accept(assign).inspect(|outcome| self.record(lease, outcome))
    }

    /// Counts a shard's outcome, and logs it if it is a failure.
    fn record(&mut self, lease: LeaseId, outcome: &AttemptOutcome) {
        self.failures.record(lease, outcome);
        match outcome {
            AttemptOutcome::Result { .. } => self.count(|counts| counts.completed += 1),
            AttemptOutcome::Failed { .. } => self.count(|counts| counts.failed += 1),
        }
    }

    fn count(&self, change: impl FnOnce(&mut ShardCounts)) {
        change(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Queues a shard. Returns its outcome instead if it is rejected, or is short enough to run inline.
    fn accept(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        // An earlier run of this lease is still stopping, so hold the assignment until that has ended.
        if self.running.contains_key(&assign.lease) {
            self.successors.insert(assign.lease, assign);
            return None;
        }
        if self.unrepeatable.contains(&(self.incarnation, assign.lease)) {
            return Some(outcome(Err(Stop::failed(
                FailureCode::Lost,
                "the agent has already run this task in place and no longer has its result, so it does not run it \
                 again",
            ))));
        }
        let is_accepted = self.kinds.is_empty() || self.kinds.contains(&assign.kind);
        let executor = if is_accepted { self.registry.find(&assign.kind, assign.adapter_version) } else { None };
        let Some(executor) = executor else {
            let detail = format!(
                "this agent has no executor for jobs of kind {} version {}",
                assign.kind, assign.adapter_version
            );
            return Some(unstarted(Stop::failed(FailureCode::UnknownKind, detail)));
        };
        // The hub matches features, but this agent may have been downgraded since it was given the lease.
        if let Some(feature) = assign.task.as_ref().and_then(|terms| Registry::unknown_feature(&terms.features)) {
            let detail = format!("the agent runs release {RELEASE}, which does not support `{feature}`");
            return Some(unstarted(Stop::failed(FailureCode::UnknownKind, detail)));
        }
        if executor.is_instant(&assign.payload) {
            return Some(outcome(executor.run(&assign.payload, &mut ShardHost::default()).map(Computed::from)));
        }
        if assign.task.is_some() && self.shutdown.has_begun() {
            return Some(handed_back(SHUTTING_DOWN));
        }

        let lease = assign.lease;
        let now = Instant::now();
        let must_wait = self.queue.waiting().next().is_some() || !self.queue.free().covers(assign.resources);
        let prefetch = Prefetch::start(&assign, must_wait, executor.clone(), &self.blobs, &self.pool);
        let hand_back_at = assign.hand_back_after.and_then(|time| now.checked_add(Duration::from_millis(time.0)));
        let is_task = assign.task.is_some() || hand_back_at.is_some();
        if let Err(error) = self.queue.push(assign) {
            return Some(unstarted(Stop::failed(FailureCode::AgentTooSmall, error.to_string())));
        }
        if is_task {
            self.waiting_tasks.insert(lease, (now, hand_back_at));
        }
        if let Some(prefetch) = prefetch {
            self.prefetches.insert(lease, prefetch);
        }
        self.start_waiting();
        None
    }

    /// Stops a shard, or drops it if it has not started.
    pub(crate) fn cancel(&mut self, lease: LeaseId) {
        self.withdraw(lease);
        self.successors.remove(&lease);
        for event in &mut self.events {
            if let ShardEvent::Ended(ended, outcome) = event
                && *ended == lease
                && let Some(result) = session::salvage::of(outcome)
            {
                *event = ShardEvent::Salvaged(lease, result);
            }
        }
        self.events.retain(|event| !matches!(event, ShardEvent::Ended(ended, _) if *ended == lease));
        // `revoke` asks a running program to stop gracefully. Any other shard is cancelled at once.
        if let Some(host) = self.running.get(&lease)
            && !host.attempt().is_some_and(Attempt::revoke)
        {
            host.cancel();
        }
        self.start_waiting();
    }

    /// Like [`Work::cancel`], but a task may still deliver a checkpoint.
    pub(crate) fn suspend(&mut self, lease: LeaseId) {
        if self.running.get(&lease).and_then(ShardHost::attempt).is_some_and(Attempt::suspend) {
            self.events.push_back(ShardEvent::Saving(lease));
        }
        self.cancel(lease);
    }

    /// Returns whether a task that has lost its lease has yet to report its logs and any checkpoint.
    pub(crate) fn is_salvaging(&self) -> bool {
        self.running.values().any(ShardHost::is_revoked)
            || self.events.iter().any(|event| matches!(event, ShardEvent::Salvaged(..)))
    }

    /// Removes a shard from the queue if it has not started, and stops its prefetch.
    fn withdraw(&mut self, lease: LeaseId) {
        self.queue.withdraw(lease);
        self.waiting_tasks.remove(&lease);
        self.prefetches.remove(&lease);
    }

    /// Gives a shard that is still running from an earlier session the permission to access blobs that came with its
    /// repeated assignment.
    pub(crate) fn renew(&self, assign: Assign) {
        let blobs = self.running.get(&assign.lease).and_then(|host| host.attempt()?.blobs());
        if let (Some(blobs), Some(access)) = (blobs, assign.blobs) {
            blobs.renew(access);
        }
    }

    /// Raises a task's time limit to `time_left`, whether it is running or waiting.
    pub(crate) fn raise_time(&mut self, lease: LeaseId, time_left: DurationMs) {
        // A successor is a new assignment of this lease, which is waiting for the earlier run to stop.
        if let Some(terms) = self.successors.get_mut(&lease).and_then(|assign| assign.task.as_mut()) {
            terms.time_left = terms.time_left.max(time_left);
        } else if let Some(attempt) = self.running.get(&lease).and_then(ShardHost::attempt) {
            attempt.raise_time(time_left);
        }
        self.queue.raise_time(lease, time_left);
    }

    pub(crate) fn sample(&self, lease: LeaseId) -> Option<TaskSample> {
        self.running.get(&lease)?.attempt()?.sample()
    }

    pub(crate) fn resize(&mut self, capacity: Resources) {
        self.queue.resize(capacity);
        self.start_waiting();
    }

    /// Starts no more tasks, and hands back those that are waiting.
    pub(crate) fn drain(&mut self) {
        self.running_file.disable();
        self.shutdown.begin(std::time::Instant::now(), None, Trigger::Other);
        // End the idle workers now, because a drain that reaches its deadline leaves no time to do so afterwards. That
        // goes on in the background although the future is dropped.
        drop(self.retire_workers(None));
        for lease in
            Vec::from_iter(self.queue.waiting().filter(|assign| assign.task.is_some()).map(|assign| assign.lease))
        {
            self.withdraw(lease);
            self.events.push_back(ShardEvent::Ended(lease, handed_back(SHUTTING_DOWN)));
        }
        self.start_waiting();
    }

    /// Returns a task's status for the hub, once it is old enough to be reported. A queued task counts as fetching.
    pub(crate) fn status(&self, lease: LeaseId) -> Option<AttemptStatus> {
        let transferred_bytes = self.blobs.transferred_bytes();
        let Some((arrived, _)) = self.waiting_tasks.get(&lease) else {
            let host = self.running.get(&lease)?;
            let status = host.attempt()?.status(transferred_bytes);
            if host.is_parked() {
                // Have the task's resources freed while it waits for its software to be built. If the channel is full,
                // the next periodic call of this function sends the message again.
                let _ = self.report_sender.try_send(Report::Parked(lease));
            }
            return status;
        };
        if arrived.elapsed() < REPORTED_AGE_MIN {
            return None;
        }
        Some(AttemptStatus { lease, phase: Phase::Fetching, ran: DurationMs(0), batch_size: None, transferred_bytes })
    }

    /// Returns whether any task's program is running, as opposed to waiting for a transfer.
    pub(crate) fn is_running_a_program(&self) -> bool {
        self.running.keys().filter_map(|lease| self.status(*lease)).any(|status| status.phase == Phase::Running)
    }

    /// Waits for the next event from any shard that has not been cancelled. Cancel safe.
    pub(crate) async fn next(&mut self) -> ShardEvent {
        loop {
            let now = Instant::now();
            let may_wait = self.send_at.is_some_and(|at| now < at) && linger::is_harmless(&self.events, &self.queue);
            if !may_wait {
                self.send_at = None;
                if let Some(event) = self.events.pop_front() {
                    return event;
                }
            }

            // `affinity` may hold queued shards back for a while. Once such a hold has ended, try to start them.
            if self.affinity.next_due().is_some_and(|due| self.created + due <= now) {
                self.start_waiting();
            }
            let hold_end = self.affinity.next_due().map(|due| self.created + due);
            let next_hand_back = self.waiting_tasks.iter().filter_map(|(lease, (_, at))| Some(((*at)?, *lease))).min();
            if let Some((at, lease)) = next_hand_back
                && at <= now
            {
                self.hand_back(lease, "the task did not start in time, because the agent had no free CPU");
                continue;
            }
            // Wait for a report, but wake up for the next hand-back, end of a hold or sending of results.
            let due = [next_hand_back.map(|(at, _)| at), hold_end, self.send_at].into_iter().flatten().min();
            let report = match due {
                Some(due) => tokio::time::timeout_at(due, self.reports.recv()).await.ok().flatten(),
                None => self.reports.recv().await,
            };
            if let Some(event) = report.and_then(|report| self.handle(report)) {
                return event;
            }
        }
    }

    /// Handles a compute thread's report. A checkpoint is returned, and any other resulting event is queued.
    fn handle(&mut self, report: Report) -> Option<ShardEvent> {
        match report {
            // This comes from the cancelled run of a lease that has been granted again.
            Report::Checkpoint { lease, .. } if self.successors.contains_key(&lease) => {}
            Report::Checkpoint { lease, cells, result } => {
                return Some(ShardEvent::Checkpoint { lease, cells, result });
            }
            Report::Parked(lease) => self.park(lease),
            Report::Uploading(lease) => self.release(lease),
            Report::Ended(lease, result) => {
                // Only a task's result is delayed. For other shards, the hub uses the turnaround time to decide how
                // many to queue on the agent, and a delay would distort that.
                if self.send_at.is_none() && self.running.get(&lease).is_some_and(ShardHost::is_task) {
                    self.send_at = Some(Instant::now() + linger::TIME_MAX);
                }
                self.end(lease, result);
            }
        }
        None
    }

    /// Frees the resources of a task that waits for its software environment to be built. If the agent is shutting
    /// down, the task is handed back to the hub instead.
    fn park(&mut self, lease: LeaseId) {
        if !self.running.get(&lease).is_some_and(|host| host.is_parked() && !host.is_cancelled()) {
            return;
        }
        self.queue.begin_build(lease);
        self.release(lease);
        if self.shutdown.has_begun() {
            self.hand_back(lease, SHUTTING_DOWN);
        }
    }

    /// Frees the resources of a shard, unless that has been done already.
    fn release(&mut self, lease: LeaseId) {
        self.affinity.finish(&mut self.queue, lease, self.created.elapsed());
        self.prefetches.remove(&lease);
        self.start_waiting();
        self.running_file.remove(lease);
    }

    /// Forgets a shard that has ended, and queues what there is to report for its lease.
    fn end(&mut self, lease: LeaseId, result: Result<Computed, Stop>) {
        let host = self.running.remove(&lease).unwrap_or_default();
        if let Some(code) = shortages::code_of(&result) {
            self.hold_back_waiting(code);
        }
        self.queue.end_build(lease);
        self.release(lease);
        // A task that ran in place must not run again. Remember it, because its outcome may not reach the hub, which
        // would then send the lease again.
        let unrepeatable = host.attempt().filter(|attempt| attempt.is_unrepeatable());
        if let Some(attempt) = unrepeatable {
            self.unrepeatable.truncate(PRESENTED_MAX);
            self.unrepeatable.push_front((attempt.placement().incarnation, lease));
        }
        if host.is_cancelled() || host.is_revoked() {
            self.count(|counts| counts.cancelled += 1);
            if let Some(result) = salvage(&host, result) {
                self.events.push_back(ShardEvent::Salvaged(lease, result.encode()));
            }

            // If the lease was granted again while this run was stopping, that assignment can start now.
            if let Some(successor) = self.successors.remove(&lease)
                && let Some(outcome) = self.start(successor)
            {
                self.events.push_back(ShardEvent::Ended(lease, outcome));
            }
            return;
        }
        let never_started = host.is_task() && host.attempt().is_some_and(|attempt| !attempt.has_launched());
        let failed = |stop| if never_started { unstarted(stop) } else { outcome(Err(stop)) };
        let outcome = match result {
            Err(stop) if unrepeatable.is_some() => {
                let detail = if let Stop::Failed { detail, .. } = stop { detail } else { String::new() };
                failed(Stop::failed(FailureCode::Lost, detail))
            }
            // During shutdown, hand a failed task back to the hub instead of reporting the failure. The signal that is
            // stopping the agent may also have killed the task's sandbox or installer.
            Err(_) if host.is_task() && self.shutdown.has_begun() => {
                failed(Stop::failed(FailureCode::NotStartedInTime, SHUTTING_DOWN))
            }
            // The task only waited for its environment to be built, so this is not logged or counted as a failure.
            Err(stop @ Stop::Failed { code: FailureCode::NotStartedInTime, .. }) if host.is_parked() => failed(stop),
            _ => {
                let outcome = result.map_or_else(failed, |computed| outcome(Ok(computed)));
                self.record(lease, &outcome);
                outcome
            }
        };
        self.events.push_back(ShardEvent::Ended(lease, outcome));
    }

    /// Gives all queued shards back to the hub after a shard has failed because the machine ran out of a resource, such
    /// as memory or disk space, so that they do not fail too. `code` names that resource.
    fn hold_back_waiting(&mut self, code: FailureCode) {
        for lease in Vec::from_iter(self.queue.waiting().map(|assign| assign.lease)) {
            self.withdraw(lease);
            let held_back = unstarted(Stop::failed(
                code,
                "not started, because the agent ran out of a resource while running an earlier shard",
            ));
            self.events.push_back(ShardEvent::Ended(lease, held_back));
        }
    }

    /// Gives a task back to the hub, unless its program has started. It then never starts under this lease.
    pub(crate) fn hand_back(&mut self, lease: LeaseId, why: &str) {
        let is_unstarted = match self.running.get(&lease) {
            // `forbid_start` also acts: if the program has not started yet, it now never will.
            Some(host) => host.is_task() && !host.is_cancelled() && host.attempt().is_some_and(Attempt::forbid_start),
            None => self.waiting_tasks.contains_key(&lease),
        };
        if is_unstarted {
            tracing::debug!(%lease, why, "handing back a task that has not started");
            self.cancel(lease);
            self.events.push_back(ShardEvent::Ended(lease, handed_back(why)));
        }
    }

    /// Preempts a task: stops its program gracefully, as when the agent drains, or hands the task back to the hub if
    /// the program has not started.
    pub(crate) fn preempt(&mut self, lease: LeaseId) {
        self.hand_back(lease, "the hub has preempted the task");
        if let Some(attempt) = self.running.get(&lease).and_then(ShardHost::attempt) {
            attempt.preempt();
        }
    }

    /// Returns what a task has printed so far.
    pub(crate) fn read_log(&self, LogRequest { lease, stream, offset }: LogRequest) -> LogPart {
        // Do not serve the logs of a cancelled run. Job IDs can be reused after a cluster recovery, so the request may
        // be about a different job with the same lease ID.
        if let Some(host) = self.running.get(&lease)
            && !host.is_cancelled()
            && !host.is_revoked()
            && let Some(logs) = host.attempt().and_then(Attempt::logs)
        {
            // A read error is ignored here, because it fails the attempt when the attempt ends.
            return logs.of(stream).read(offset).unwrap_or_else(|_| LogPart::empty(offset));
        }
        LogPart::empty(offset)
    }

    /// Starts to end the idle Python worker processes of `group`, or of all groups for `None`. The future resolves once
    /// they have exited.
    pub(crate) fn retire_workers(&self, group: Option<WorkerGroup>) -> BoxFuture<'static, ()> {
        let registry = self.registry.clone();
        let exited = tokio::task::spawn_blocking(move || registry.retire_workers(group.as_ref()));
        Box::pin(async move { drop(exited.await) })
    }

    /// Returns the share of the agent's CPUs that are in use, from 0 to 1000.
    pub(crate) fn load_permille(&self) -> u16 {
        self.queue.load_permille()
    }

    /// Returns how far a shard has got, or 0 if it has not started.
    pub(crate) fn progress_permille(&self, lease: LeaseId) -> u16 {
        self.running.get(&lease).map_or(0, ShardHost::progress_permille)
    }

    /// Starts queued shards for as long as the next one fits.
    fn start_waiting(&mut self) {
        let leaves_worker = |assign: &Assign| assign.kind == forge_tasks::python::KIND;
        while let Some(assign) = self.affinity.start_next(&mut self.queue, self.created.elapsed(), leaves_worker) {
            let arrived = self.waiting_tasks.remove(&assign.lease).map_or_else(Instant::now, |(at, _)| at).into_std();
            self.running_file.add(assign.lease);
            let executor = self.registry.find(&assign.kind, assign.adapter_version).expect("checked in `start`");
            let gpus = assign.gpus();
            self.blobs.kept.set_free_bytes(self.queue.free().memory_bytes);
            let blobs = assign
                .blobs
                .map(|access| ShardBlobs::new(self.blobs.clone(), access).of_job(assign.project, assign.lease.job));
            let checkpoints = Checkpoints::new(assign.lease, self.report_sender.clone(), self.checkpoint_interval);
            let placement = Placement {
                incarnation: self.incarnation,
                project: assign.project,
                room: self.queue.free(),
                gpus,
                waited: arrived.elapsed(),
            };
            let host = ShardHost::new(
                assign.resources,
                placement,
                blobs,
                checkpoints,
                assign.task,
                self.shutdown.clone(),
                self.equipment.clone(),
            );
            self.running.insert(assign.lease, host.clone());
            self.pool.submit(ReadyShard {
                lease: assign.lease,
                executor: executor.clone(),
                registry: self.registry.clone(),
                payload: assign.payload,
                host,
                reports: self.report_sender.clone(),
            });
        }
        let has_tasks = self.running.values().any(ShardHost::is_task);
        self.count(|counts| {
            counts.running = self.running.len() as u64;
            counts.has_tasks = has_tasks;
        });
    }
}

impl Drop for Work {
    /// Stops all shards. The agent is shutting down in an orderly way, so none of them has crashed it.
    fn drop(&mut self) {
        self.running.values().for_each(ShardHost::cancel);
        self.running_file.disable();
    }
}

/// Returns what the hub still wants to know about a task that has lost its lease: where its logs and its checkpoint are.
fn salvage(host: &ShardHost, result: Result<Computed, Stop>) -> Option<TaskResult> {
    let was_announced = host.attempt().is_some_and(Attempt::is_suspended);
    // The hub has been told that a suspended task is saving, so it needs an answer even if nothing was stored.
    let undelivered = Outcome::NotStored(String::new());
    let decoded = match result {
        // The hub stores an attachment only with a result that it accepts, so a result that refers to one is of no use
        // here.
        Ok(Computed { result, attachment }) if host.is_task() && attachment.is_empty() => TaskResult::decode(&result),
        _ => None,
    };
    let Some(result) = decoded else {
        return if was_announced { Some(TaskResult { outcome: undelivered, ..TaskResult::default() }) } else { None };
    };
    let outcome = match result.checkpoint() {
        Some(digest) => Outcome::Checkpointed(digest),
        None if was_announced && matches!(result.outcome, Outcome::NotStored(_)) => undelivered,
        None => Outcome::Interrupted,
    };
    Some(result.without_products(outcome))
}

/// Returns the outcome with which a task is given back to the hub.
pub(crate) fn handed_back(why: &str) -> AttemptOutcome {
    unstarted(Stop::failed(FailureCode::NotStartedInTime, why))
}

/// Returns the outcome of a shard that has not started, and that this agent will never start.
fn unstarted(stop: Stop) -> AttemptOutcome {
    let mut outcome = outcome(Err(stop));
    if let AttemptOutcome::Failed { never_started, .. } = &mut outcome {
        *never_started = true;
    }
    outcome
}

/// Converts an executor's result into the outcome reported to the hub.
fn outcome(result: Result<Computed, Stop>) -> AttemptOutcome {
    let failed = |code: FailureCode, mut detail: String| {
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        AttemptOutcome::Failed { code, detail, never_started: false }
    };
    match result {
        Ok(Computed { result, .. }) if result.len() > forge_event::limits::INLINE_BYTES_MAX => failed(
            FailureCode::TooLargeInline,
            format!("result of {} bytes exceeds the 64 KiB inline limit", result.len()),
        ),
        Ok(Computed { result, attachment }) => AttemptOutcome::with_attachment(result, attachment),
        Err(Stop::Cancelled) => failed(FailureCode::Cancelled, "the shard was cancelled".into()),
        Err(Stop::BadPayload) => failed(
            FailureCode::BadPayload,
            "this agent cannot decode the shard's payload (its description of the work)".into(),
        ),
        Err(Stop::Failed { code, detail }) => failed(code, detail),
    }
}
