//! An agent that queues its tasks, reports on them, hands them back and signs its results like a real one.

use super::{Breakage, Case};
use crate::rng::SimRng;
use forge_adapters::command::{self, Outcome, TaskResult};
use forge_event::{
    AgentId, AttemptStatus, AttemptsObserved, Capabilities, CommandConsent, DurationMs, Epoch, Event, Fact,
    FailureCode, LeaseId, Phase, Resources, Runs, ShardReportedFailed, Timestamp,
};
use forge_memory_hub::{MemoryHub, facts};
use forge_projections::World;
use forge_projections::genesis::PROJECT;
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use forge_protocol::{Assign, RunQueue};
use std::collections::BTreeMap;

/// Every machine stays in its first session.
const EPOCH: Epoch = 1;
const TASK: Resources = Resources::one_cpu(1 << 30);
/// How long a program runs if it fails at once.
const EXIT_MS: u64 = 5;

struct Attempt {
    started: Timestamp,
    duration: DurationMs,
    ending: Result<Outcome, FailureCode>,
}

pub(super) struct Machine {
    id: AgentId,
    case: Case,
    /// Whether the tasks that start from now on fail.
    pub is_broken: bool,
    queue: RunQueue,
    /// The tasks in the queue, each with the time at which it is handed back, if it was prefetched.
    waiting: BTreeMap<LeaseId, Option<Timestamp>>,
    running: BTreeMap<LeaseId, Attempt>,
}

impl Machine {
    pub fn new(id: AgentId, case: Case) -> Machine {
        let queue = RunQueue::new(TASK.times(case.cpus.into()));
        Machine { id, case, is_broken: false, queue, waiting: BTreeMap::new(), running: BTreeMap::new() }
    }

    pub fn joined(&self) -> Fact {
        let capabilities = Capabilities {
            memory_bytes: 64 << 30,
            disk_bytes: 1 << 40,
            commands: CommandConsent { projects: vec![PROJECT.to_string()], ..CommandConsent::default() },
            ..facts::capabilities()
        };
        facts::joined(self.id, EPOCH, self.case.cpus, capabilities).into()
    }

    /// Acts on an event if it concerns this machine.
    pub fn receive(&mut self, world: &World, event: &Event, now: Timestamp) {
        match event {
            Event::ShardAssigned(e) if e.agent == self.id => {
                for shard in e.shards.iter() {
                    self.enqueue(world, LeaseId { job: e.job, shard, attempt: e.attempt }, now);
                }
            }
            Event::MoveRequested(e) if e.agent == self.id => {
                let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
                if let Some(hand_back_at) = self.waiting.get_mut(&lease) {
                    *hand_back_at = Some(now);
                }
            }
            Event::LeaseRevoked(e) if e.agent == self.id => {
                for shard in e.shards.iter() {
                    self.stop(LeaseId { job: e.job, shard, attempt: e.attempt });
                }
            }
            Event::LeaseExpired(e) => panic!("a lease of a responsive agent has expired in {}: {e:?}", self.case),
            _ => {}
        }
    }

    fn enqueue(&mut self, world: &World, lease: LeaseId, now: Timestamp) {
        let job = &world.jobs[lease.job];
        let hand_back_after = world.scheduler.prefetch_timeout(job, self.id, lease);
        self.waiting.insert(lease, hand_back_after.map(|time| now.after(time)));
        let assign = Assign {
            lease,
            project: PROJECT,
            kind: command::KIND.into(),
            adapter_version: job.submitted.adapter_version,
            resources: TASK,
            hand_back_after,
            payload: Vec::new(),
            blobs: None,
            task: None,
        };
        self.queue.push(assign).expect("a task fits");
    }

    fn stop(&mut self, lease: LeaseId) {
        self.waiting.remove(&lease);
        self.running.remove(&lease);
        self.queue.withdraw(lease);
        self.queue.finish(lease);
    }

    /// Starts a waiting task. Returns `false` if there is none, or no CPU is free.
    pub fn start_next(&mut self, now: Timestamp) -> bool {
        let Some(Assign { lease, .. }) = self.queue.start_next() else { return false };
        let case = self.case;
        let mut rng = SimRng::of(case.seed, &format!("duration {}", lease.shard));
        let usual_ms = rng.between(case.task_ms * 3 / 4, case.task_ms * 5 / 4);
        let (ms, ending) = if self.is_broken {
            match case.breakage {
                Breakage::Exits => (EXIT_MS, Ok(Outcome::Exited(127))),
                Breakage::Hangs => (case.time_limit_ms(), Ok(Outcome::Timeout)),
                Breakage::CannotBuild => (EXIT_MS, Err(FailureCode::EnvironmentFailed)),
            }
        } else if case.is_bad_input(lease.shard) {
            (if case.fails_early { EXIT_MS } else { usual_ms }, Ok(Outcome::Exited(1)))
        } else {
            (usual_ms, Ok(Outcome::Exited(0)))
        };
        self.waiting.remove(&lease);
        self.running.insert(lease, Attempt { started: now, duration: DurationMs(ms), ending });
        true
    }

    /// Ends the attempts that are due, and returns what the machine has to tell the hub.
    pub fn messages(&mut self, hub: &MemoryHub, now: Timestamp) -> Vec<Fact> {
        let agent = self.id;
        let mut messages = Vec::new();
        if hub.world.aggregation.chains()[agent].unsigned_count() > 0 {
            messages.push(hub.signature(agent));
        }
        for (lease, attempt) in self.running.extract_if(.., |_, attempt| now.since(attempt.started) >= attempt.duration)
        {
            self.queue.finish(lease);
            messages.push(match attempt.ending {
                Ok(outcome) => {
                    let result = TaskResult { outcome, duration_ms: attempt.duration.0, ..TaskResult::default() };
                    facts::received((agent, EPOCH), (lease.job, lease.attempt), &[(lease.shard, result.encode())])
                        .into()
                }
                Err(code) => failed(agent, lease, code),
            });
        }
        for (lease, _) in self.waiting.extract_if(.., |_, hand_back_at| hand_back_at.is_some_and(|at| at <= now)) {
            self.queue.withdraw(lease);
            messages.push(failed(agent, lease, FailureCode::NotStartedInTime));
        }
        if now.0.is_multiple_of(PROGRESS_INTERVAL_MS) {
            messages.extend(self.progress(&hub.world, now));
        }
        messages
    }

    /// Returns the facts that follow from a progress report: a renewal, and the phases of long attempts.
    fn progress(&self, world: &World, now: Timestamp) -> Vec<Fact> {
        let is_held = |lease: &LeaseId| self.running.contains_key(lease) || self.waiting.contains_key(lease);
        let renewal = world.scheduler.renewal((self.id, EPOCH), is_held, &world.cluster, now);
        let mut messages = Vec::from_iter(renewal.map(Fact::from));
        let mut attempts = Vec::new();
        for (&lease, attempt) in &self.running {
            let ran = now.since(attempt.started);
            let status = AttemptStatus { lease, phase: Phase::Running, ran, batch_size: None, transferred_bytes: 0 };
            if ran.0 >= 1_000 && world.is_news(self.id, &status) {
                attempts.push(status);
            }
        }
        if !attempts.is_empty() {
            messages.push(AttemptsObserved { agent: self.id, epoch: EPOCH, attempts }.into());
        }
        messages
    }
}

fn failed(agent: AgentId, LeaseId { job, shard, attempt }: LeaseId, code: FailureCode) -> Fact {
    ShardReportedFailed { job, agent, epoch: EPOCH, attempt, shards: Runs::one(shard), code }.into()
}
