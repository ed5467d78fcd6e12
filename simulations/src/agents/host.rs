//! Runs an agent's shards in simulated time, in the order that the production queue allows.

use super::{SimAgent, blob_shard, program};
use crate::clock::sleep_until;
use crate::invariants::{Observation, salvages_are_kept};
use crate::network::Endpoint;
use crate::rest::Caller;
use crate::trace::Kind;
use crate::work;
use forge_agent::session::{Host, ShardEvent};
use forge_event::{AttemptStatus, DurationMs, FailureCode, LeaseId, Phase, ProcessId, Resources, signing};
use forge_protocol::{AgentSession, Assign, AttemptOutcome, HubAddress, RunQueue, TaskSample};
use forge_tasks::command::{Outcome, TaskResult};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Nominal duration of a stalled shard, used to schedule its checkpoint.
const UNFINISHED_MS: u64 = 200;
/// How long a task stalls. It is finite, because the hub cannot tell a stalled task from a long one and would wait for
/// its whole time limit.
const STALLED_TASK_MS: u64 = 10_000;

/// The longest that a preempted task takes to stop.
const STOPPING_MS_MAX: u64 = 500;

/// A task that takes this long to start is building its software.
const BUILD_MS_MIN: u64 = 6_500;

/// The share of tasks in place whose agent fails after it has started them.
const FAILURE_AFTER_START_PERMILLE: u32 = 50;

/// A shard that is being computed.
struct Shard {
    assign: Assign,
    /// When the computation starts. This is in the future while a task is fetching its inputs.
    started: Instant,
    /// When the computation will end. `None` while the shard is stalled or `transferring`.
    done_at: Option<Instant>,
    checkpoint_at: Option<Instant>,
    /// Whether this is a task in place whose start has not been recorded yet.
    awaits_start_in_place: bool,
    /// Whether the hub has told the agent to stop this task.
    is_preempted: bool,
    /// The blob transfers of a shard whose simulated run time has passed. Yields its result, or the code of its
    /// failure.
    transferring: Option<BoxFuture<'static, Result<Vec<u8>, FailureCode>>>,
}

pub(super) struct SimHost {
    pub agent: SimAgent,
    /// Number of process restarts. Each one loses all in-memory state.
    start_number: u64,
    capacity: Resources,
    queue: RunQueue,
    running: BTreeMap<LeaseId, Shard>,
    /// The tasks that are waiting for their software to be built, each with the time at which the build ends.
    building: BTreeMap<LeaseId, Instant>,
    /// The results of stopped tasks, until the session is told.
    salvaged: BTreeMap<LeaseId, TaskResult>,
    /// Notified when the session gets a salvaged result that the hub expects.
    pub on_salvage: Arc<Notify>,
    /// The tasks that have been given up unstarted, until the session is told.
    handed_back: Vec<LeaseId>,
    /// The suspended commands that have yet to announce their checkpoints.
    saving: Vec<LeaseId>,
    /// The tasks in place that this process has started.
    started_in_place: BTreeSet<LeaseId>,
}

fn after_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

/// Returns a failure that makes no promise about whether the shard has started.
fn failed(code: FailureCode) -> AttemptOutcome {
    AttemptOutcome::Failed { code, detail: String::new(), never_started: false }
}

impl SimHost {
    pub fn new(agent: SimAgent, capacity: Resources) -> SimHost {
        SimHost {
            agent,
            start_number: 0,
            capacity,
            queue: RunQueue::new(capacity),
            running: BTreeMap::new(),
            building: BTreeMap::new(),
            salvaged: BTreeMap::new(),
            on_salvage: Arc::default(),
            handed_back: Vec::new(),
            saving: Vec::new(),
            started_in_place: BTreeSet::new(),
        }
    }

    /// Returns the state with which the agent's current process starts.
    pub fn new_session(&self) -> AgentSession {
        AgentSession::new(self.agent.id, 0, signing::START).in_process(ProcessId(self.start_number))
    }

    /// Loses all shards, and returns those that were running.
    pub fn crash(&mut self) -> Vec<LeaseId> {
        let running: Vec<LeaseId> = self.running.keys().copied().collect();
        self.queue = RunQueue::new(self.capacity);
        self.building.clear();
        self.handed_back.clear();
        self.start_number += 1;
        running.iter().for_each(|lease| self.stop(*lease));
        self.started_in_place.clear();
        running
    }

    pub fn observe_session_end(&self, salvages: &[LeaseId]) {
        self.observe(&Observation::SessionEnded { agent: self.agent.id, start_number: self.start_number, salvages });
    }

    fn observe(&self, observation: &Observation<'_>) {
        if !self.agent.is_dishonest {
            self.agent.oracle.observe(observation);
        }
    }

    fn start_waiting(&mut self) {
        while let Some(assign) = self.queue.start_next() {
            self.observe(&Observation::Started { agent: self.agent.id, lease: assign.lease, gpus: assign.gpus() });
            let task_ms = program::result(&assign, &self.agent).map(|result| result.duration_ms);
            let SimAgent { behaviour, rng, released, long_shards, is_dishonest, .. } = &mut self.agent;
            let estimate_ms = task_ms.unwrap_or_else(|| work::duration_ms(&assign.kind, &assign.payload));
            let honest_ms = long_shards.map_or(estimate_ms, |long_shards| long_shards.run_time_ms(estimate_ms));
            let duration_ms = behaviour.duration_ms(honest_ms, *released.borrow(), rng);
            let stalled_ms = if *released.borrow() { honest_ms } else { STALLED_TASK_MS };
            let duration_ms = duration_ms.or(task_ms.map(|_| stalled_ms));
            // A checkpoint is sent halfway through, even for shards that never finish.
            let checkpoint_at = after_ms(duration_ms.unwrap_or(UNFINISHED_MS) / 2);
            let checkpoint_at = if !*is_dishonest && assign.kind == "monte_carlo" { Some(checkpoint_at) } else { None };
            let fetch_ms = if assign.kind == forge_tasks::command::KIND && rng.chance(150) {
                rng.between(2_000, 9_000)
            } else {
                0
            };
            let done_at = duration_ms.map(|ms| after_ms(fetch_ms + ms));
            let lease = assign.lease;
            let is_parked = fetch_ms >= BUILD_MS_MIN
                && assign.task.as_ref().is_some_and(|terms| forge_event::is_parked_by_build(lease, terms.attempt));
            let awaits_start_in_place = program::runs_in_place(&assign, &self.agent);
            let started = after_ms(fetch_ms);
            let shard = Shard {
                assign,
                started,
                done_at,
                checkpoint_at,
                awaits_start_in_place,
                is_preempted: false,
                transferring: None,
            };
            self.running.insert(lease, shard);
            if is_parked {
                self.stop(lease);
                self.building.insert(lease, after_ms(fetch_ms));
            }
        }
        self.record_starts();
    }

    /// Records the tasks in place whose programs have started by now.
    fn record_starts(&mut self) {
        for (&lease, shard) in &mut self.running {
            if shard.awaits_start_in_place && shard.started <= Instant::now() {
                shard.awaits_start_in_place = false;
                self.started_in_place.insert(lease);
                self.agent.trace.count_workload("task started in place");
                self.agent.oracle.observe(&Observation::StartedInPlace { agent: self.agent.id, lease });
            }
        }
    }

    /// Frees the resources of a shard if it is running.
    fn stop(&mut self, lease: LeaseId) {
        self.record_starts();
        if self.running.remove(&lease).is_some() {
            self.queue.finish(lease);
            self.observe(&Observation::Stopped { agent: self.agent.id, lease });
        }
    }

    fn take_due(&mut self) -> Option<ShardEvent> {
        self.record_starts();
        if let Some(lease) = self.saving.pop() {
            return Some(ShardEvent::Saving(lease));
        }
        if let Some((lease, result)) = self.salvaged.pop_first() {
            let agent = self.agent.id;
            if self.agent.oracle.read(|world| salvages_are_kept::is_expected(world, agent, lease)) {
                self.observe(&Observation::Salvaged { agent, start_number: self.start_number, lease });
                self.on_salvage.notify_waiters();
            }
            return Some(ShardEvent::Salvaged(lease, result.encode()));
        }
        let now = Instant::now();
        self.handed_back.extend(self.building.extract_if(.., |_, end| *end <= now).map(|(lease, _)| lease));
        if let Some(lease) = self.handed_back.pop() {
            return Some(ShardEvent::Ended(lease, AttemptOutcome::unstarted(FailureCode::NotStartedInTime, "")));
        }
        for (lease, shard) in &mut self.running {
            if shard.checkpoint_at.take_if(|at| *at <= now).is_some()
                && let Some((cells, result)) = work::half_result(&shard.assign.kind, &shard.assign.payload)
            {
                return Some(ShardEvent::Checkpoint { lease: *lease, cells, result });
            }
        }
        for (lease, shard) in &mut self.running {
            if shard.done_at.take_if(|at| *at <= now).is_none() {
                continue;
            }
            if self.started_in_place.contains(lease) && self.agent.rng.chance(FAILURE_AFTER_START_PERMILLE) {
                // A shortage usually strikes before a task starts, so its code must not be taken for a promise.
                let lease = *lease;
                return Some(self.finish(lease, Err(FailureCode::AgentDiskFull), Vec::new()));
            }
            if shard.is_preempted {
                let lease = *lease;
                let result = TaskResult { outcome: Outcome::Interrupted, duration_ms: 1, ..TaskResult::default() };
                return Some(self.finish(lease, Ok(result.encode()), Vec::new()));
            }
            if let Some(result) = program::result(&shard.assign, &self.agent) {
                let lease = *lease;
                let duration_ms = self.agent.behaviour.claimed_ms(result.duration_ms);
                let (result, attachment) = program::attach(lease.shard, TaskResult { duration_ms, ..result });
                return Some(self.finish(lease, Ok(result.encode()), attachment));
            }
            let Assign { kind, payload, blobs, .. } = &shard.assign;
            let Some(access) = blobs.clone() else {
                let lease = *lease;
                let result = work::compute(kind, payload).ok_or(FailureCode::BadPayload);
                return Some(self.finish(lease, result, Vec::new()));
            };
            let SimAgent { number, cluster, network, trace, rng, .. } = &mut self.agent;
            let cluster = cluster.clone();
            let network = network.clone();
            let trace = trace.clone();
            let caller = Caller { from: Endpoint::Agent(*number), cluster, network, trace, rng: rng.fork() };
            let volume = crate::matrices::Volume { agent: *number };
            shard.transferring = Some(Box::pin(blob_shard::run(caller, access, volume, kind.clone(), payload.clone())));
        }
        None
    }

    fn finish(&mut self, lease: LeaseId, result: Result<Vec<u8>, FailureCode>, attachment: Vec<u8>) -> ShardEvent {
        self.stop(lease);
        self.start_waiting();
        let outcome = match result {
            Ok(honest) => {
                AttemptOutcome::with_attachment(self.agent.behaviour.result(honest, &mut self.agent.rng), attachment)
            }
            Err(code) => failed(code),
        };
        ShardEvent::Ended(lease, outcome)
    }

    /// Resumes stalled shards once the faults are over.
    fn release(&mut self) {
        for shard in self.running.values_mut().filter(|shard| shard.done_at.is_none() && shard.transferring.is_none()) {
            shard.done_at = self.agent.behaviour.duration_ms(0, true, &mut self.agent.rng).map(after_ms);
        }
    }
}

impl Host for SimHost {
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        if self.started_in_place.contains(&assign.lease) {
            return Some(failed(FailureCode::Lost));
        }
        // Imitate a memory estimate that is too low: in jobs with even IDs, a shard runs out of memory if it has
        // reserved some, but less than a quarter of the agent's.
        let job = assign.lease.job.0;
        let too_little = 1..crate::plan::AGENT_MEMORY_BYTES / 4;
        if assign.task.is_none() && job.is_multiple_of(2) && too_little.contains(&assign.resources.memory_bytes) {
            return Some(failed(FailureCode::OutOfMemory));
        }
        let is_released = *self.agent.released.borrow();
        if !self.running.is_empty() && self.agent.behaviour.is_short(is_released, &mut self.agent.rng) {
            return Some(AttemptOutcome::unstarted(FailureCode::AgentOutOfFiles, ""));
        }
        let agent = self.agent.number;
        let start_number = self.start_number;
        let lease = assign.lease;
        self.observe(&Observation::Computed { agent, start_number, lease });
        self.agent.trace.note(Kind::Computed, agent, lease.job.0, &lease.shard.to_le_bytes());
        if let Err(error) = self.queue.push(assign) {
            return Some(AttemptOutcome::unstarted(FailureCode::AgentTooSmall, error.to_string()));
        }
        self.start_waiting();
        None
    }

    fn raise_time(&mut self, lease: LeaseId, time_left: DurationMs) {
        self.observe(&Observation::TimeRaised { lease, time_left });
        self.queue.raise_time(lease, time_left);
        let Some(shard) = self.running.get_mut(&lease) else { return };
        let duration_ms = |assign: &Assign| program::result(assign, &self.agent).map_or(0, |result| result.duration_ms);
        let before_ms = duration_ms(&shard.assign);
        if let Some(terms) = &mut shard.assign.task {
            terms.time_left = terms.time_left.max(time_left);
        }
        let extra = Duration::from_millis(duration_ms(&shard.assign) - before_ms);
        shard.done_at = shard.done_at.map(|at| at + extra);
    }

    fn hand_back(&mut self, lease: LeaseId) {
        let is_fetching = self.running.get(&lease).is_some_and(|shard| shard.started > Instant::now());
        if is_fetching || self.building.contains_key(&lease) {
            self.stop(lease);
            self.cancel(lease);
            self.handed_back.push(lease);
        }
    }

    fn preempt(&mut self, lease: LeaseId) {
        self.hand_back(lease);
        if let Some(shard) = self.running.get_mut(&lease).filter(|shard| !shard.is_preempted) {
            shard.is_preempted = true;
            let stops_at = after_ms(self.agent.rng.between(0, STOPPING_MS_MAX));
            shard.done_at = Some(shard.done_at.map_or(stops_at, |done_at| done_at.min(stops_at)));
        }
    }

    fn cancel(&mut self, lease: LeaseId) {
        if self.running.get(&lease).is_some_and(|shard| shard.assign.task.is_some()) {
            self.salvaged.insert(lease, TaskResult::default().without_products(Outcome::Interrupted));
        }
        self.queue.withdraw(lease);
        self.building.remove(&lease);
        self.handed_back.retain(|other| *other != lease);
        self.stop(lease);
        self.start_waiting();
    }

    fn suspend(&mut self, lease: LeaseId) {
        let saved = self.running.get(&lease).and_then(|shard| program::last_checkpoint(&shard.assign, &self.agent));
        self.cancel(lease);
        if let Some(result) = saved {
            self.salvaged.insert(lease, result);
            self.saving.push(lease);
        }
    }

    async fn next(&mut self) -> ShardEvent {
        loop {
            if let Some(event) = self.take_due() {
                return event;
            }
            let due = self.running.values().flat_map(|shard| [shard.done_at, shard.checkpoint_at]).flatten();
            let starts = self.running.values().filter(|shard| shard.awaits_start_in_place).map(|shard| shard.started);
            let next = due.chain(starts).chain(self.building.values().copied()).min();
            let transferred = poll_fn(|context| {
                let mut done = self.running.iter_mut().filter_map(|(lease, shard)| {
                    let Poll::Ready(result) = shard.transferring.as_mut()?.as_mut().poll(context) else { return None };
                    Some((*lease, result))
                });
                done.next().map_or(Poll::Pending, Poll::Ready)
            });
            tokio::select! { biased;
                (lease, result) = transferred => return self.finish(lease, result, Vec::new()),
                () = sleep_until(next) => {}
                Ok(()) = self.agent.released.changed() => self.release(),
            }
        }
    }

    fn load_permille(&self) -> u16 {
        self.queue.load_permille()
    }

    fn progress_permille(&self, lease: LeaseId) -> u16 {
        let Some(Shard { started, done_at, .. }) = self.running.get(&lease) else { return 0 };
        // A stalled shard claims to be almost done.
        let permille =
            |done_at: Instant| started.elapsed().as_millis() * 1000 / (done_at - *started).as_millis().max(1);
        done_at.map_or(999, permille).min(999) as u16
    }

    fn status(&self, lease: LeaseId) -> Option<AttemptStatus> {
        let is_building = self.building.contains_key(&lease);
        if is_building || self.running.get(&lease)?.started > Instant::now() {
            return Some(AttemptStatus {
                lease,
                phase: if is_building { Phase::Building } else { Phase::Fetching },
                ran: DurationMs(0),
                batch_size: None,
                transferred_bytes: 0,
            });
        }
        let shard = self.running.get(&lease).filter(|shard| shard.started.elapsed().as_secs() > 0)?;
        let batch_size =
            program::result(&shard.assign, &self.agent)?.earlier.map(|earlier| u32::from(earlier.count) + 1);
        Some(AttemptStatus {
            transferred_bytes: 0,
            lease,
            phase: Phase::Running,
            ran: DurationMs(shard.started.elapsed().as_millis() as u64),
            batch_size,
        })
    }

    fn sample(&self, lease: LeaseId) -> Option<TaskSample> {
        let ran = self.status(lease).filter(|status| status.phase == Phase::Running)?.ran;
        Some(TaskSample {
            lease,
            ran,
            cpu_time: ran,
            peak_memory_bytes: 1 << 20,
            cpus_permille: 1000,
            memory_bytes: 1 << 20,
        })
    }

    fn connected(&mut self, _: &[HubAddress]) {
        self.agent.trace.note(Kind::Session, self.agent.number, 0, &[]);
    }

    fn hubs_changed(&mut self, _: &[HubAddress]) {}

    fn save_chain(&mut self, _: (u64, [u8; 32])) {}
}
