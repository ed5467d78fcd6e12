//! An agent that queues its tasks, reports on them, hands them back and signs its results like a real one.

use super::{Breakage, Case, Mode, Onset, Program};
use crate::rng::SimRng;
use forge_event::{
    AgentId, AgentJoined, AttemptStatus, AttemptsObserved, Capabilities, Checks, CommandConsent, DurationMs, Epoch,
    Fact, FailureCode, LeaseId, Phase, ResultReceived, Runs, ShardIndex, ShardReportedFailed, Timestamp,
};
use forge_memory_hub::{MemoryHub, facts};
use forge_projections::World;
use forge_projections::genesis::{ADMIN, ADMIN_KEY, PROJECT};
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use forge_tasks::command::{Outcome, TaskResult};
use std::collections::BTreeMap;

/// The fields of a task that has succeeded.
pub(super) const RIGHT_FIELDS: &str = r#"{"x":1}"#;
const WRONG_FIELDS: &str = r#"{"x":2}"#;
/// How long a program runs if it fails at once.
const EXIT_MS: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Success,
    Failure,
    Broken(Breakage),
}

#[derive(Clone, Copy)]
struct Attempt {
    started: Timestamp,
    ends: Timestamp,
    ending: Ending,
}

pub(super) struct Machine {
    id: AgentId,
    case: Case,
    rng: SimRng,
    pub is_broken: bool,
    pub host: String,
    /// The model of the machine's GPU, on which its results then depend.
    pub gpu: Option<&'static str>,
    /// How long the machine's first task takes, if not as long as its case says.
    pub first_task_time: Option<DurationMs>,
    /// The number of the machine's session, or 0 until it has joined.
    pub epoch: Epoch,
    pub attempt_count: u64,
    pub broken_attempt_count: u64,
    /// The task of each attempt whose program has started.
    pub started: Vec<ShardIndex>,
    /// The tasks in the queue, each with the time at which it is handed back, if it was prefetched.
    waiting: Vec<(LeaseId, Option<Timestamp>)>,
    running: BTreeMap<LeaseId, Attempt>,
    /// When the machine next has something to say, unless it is idle.
    pub wakes_at: Option<Timestamp>,
}

impl Machine {
    pub fn new(id: AgentId, case: Case, rng: SimRng, is_broken: bool) -> Machine {
        Machine {
            id,
            case,
            rng,
            is_broken,
            host: id.to_string(),
            gpu: None,
            first_task_time: None,
            epoch: 0,
            attempt_count: 0,
            broken_attempt_count: 0,
            started: Vec::new(),
            waiting: Vec::new(),
            running: BTreeMap::new(),
            wakes_at: None,
        }
    }

    /// Starts a session, and reports any tasks that were running as lost in a crash.
    pub fn join(&mut self) -> Fact {
        let mut capabilities = Capabilities {
            host: self.host.clone(),
            gpu: self.gpu.map(String::from),
            memory_bytes: 64 << 30,
            disk_bytes: 1 << 40,
            commands: CommandConsent { projects: vec![PROJECT.to_string()], ..CommandConsent::default() },
            ..facts::capabilities()
        };
        if self.case.mode == Mode::InPlace {
            capabilities.commands.projects.insert(0, CommandConsent::key_entry(ADMIN_KEY));
            capabilities.commands.projects.push(CommandConsent::owner_entry(ADMIN));
            capabilities.commands.volumes.push((PROJECT.to_string(), "/users".into()));
            // After a power cut, an agent does not know what it was running.
            if self.epoch % 2 == 1 {
                self.running.clear();
            }
        }
        self.epoch += 1;
        let crashed = std::mem::take(&mut self.running).into_keys().collect();
        AgentJoined { crashed, ..facts::joined(self.id, self.epoch, self.case.cpus, capabilities) }.into()
    }

    pub fn enqueue(&mut self, world: &World, lease: LeaseId) {
        let hand_back_after = world.scheduler.prefetch_timeout(&world.jobs[lease.job], self.id, lease);
        self.waiting.push((lease, hand_back_after.map(|time| world.at.after(time))));
        self.start_waiting(world.at);
    }

    pub fn stop(&mut self, lease: LeaseId, now: Timestamp) {
        self.waiting.retain(|(other, _)| *other != lease);
        self.running.remove(&lease);
        self.wakes_at = Some(now);
    }

    /// Fills the free CPUs, and sets the time of the next message.
    fn start_waiting(&mut self, now: Timestamp) {
        while self.running.len() < self.case.cpus as usize && !self.waiting.is_empty() {
            let (lease, _) = self.waiting.remove(0);
            let ending = self.next_ending(lease);
            let duration = self.first_task_time.take().unwrap_or_else(|| self.duration_of(ending));
            let ends = now.after(duration);
            self.running.insert(lease, Attempt { started: now, ends, ending });
            self.attempt_count += 1;
            use Breakage::{CannotBuild, CannotStart, HandBack, Shortage};
            if !matches!(ending, Ending::Broken(CannotStart | CannotBuild | Shortage | HandBack)) {
                self.started.push(lease.shard);
            }
            self.broken_attempt_count += u64::from(matches!(ending, Ending::Broken(_)));
        }
        let next_report = Timestamp((now.0 + 1).next_multiple_of(PROGRESS_INTERVAL_MS));
        let ends = self.running.values().map(|attempt| attempt.ends);
        let hand_backs = self.waiting.iter().filter_map(|(_, at)| *at);
        self.wakes_at = ends.chain(hand_backs).chain([next_report]).min();
    }

    fn next_ending(&mut self, lease: LeaseId) -> Ending {
        let case = self.case;
        let is_affected = match case.onset {
            Onset::Always | Onset::Late => true,
            Onset::Midway => self.attempt_count >= case.task_count / case.machine_count / 2,
            // This starts with the second attempt, because a machine of a large fleet may get no third.
            Onset::Seventh => self.attempt_count % 7 == 1,
        };
        if self.is_broken && is_affected {
            Ending::Broken(case.breakage)
        } else if case.is_bad_input(lease.shard) || case.program == Program::Random && self.rng.chance(300) {
            Ending::Failure
        } else {
            Ending::Success
        }
    }

    fn duration_of(&mut self, ending: Ending) -> DurationMs {
        let case = self.case;
        DurationMs(match ending {
            Ending::Broken(Breakage::Timeout) => case.time_limit_ms(),
            Ending::Broken(Breakage::HandBack) => 2 * case.task_ms,
            Ending::Broken(_) if case.breaks_early => EXIT_MS,
            Ending::Failure if case.fails_early => EXIT_MS,
            _ => self.rng.between(case.task_ms * 3 / 4, case.task_ms * 5 / 4),
        })
    }

    /// Ends the attempts that are due, and returns what the machine has to tell the hub.
    pub fn wake(&mut self, hub: &MemoryHub, now: Timestamp) -> Vec<Fact> {
        let mut messages = Vec::new();
        if hub.world.aggregation.chains()[self.id].unsigned_count() > 0 {
            messages.push(hub.signature(self.id));
        }
        if self.running.is_empty() && self.waiting.is_empty() {
            self.wakes_at = None;
            return messages;
        }
        while let Some((&lease, &attempt)) = self.running.iter().find(|(_, attempt)| attempt.ends <= now) {
            messages.extend(self.report_end(lease, attempt));
            self.running.remove(&lease);
        }
        let overdue = Vec::from_iter(self.waiting.extract_if(.., |(_, at)| at.is_some_and(|at| at <= now)));
        for (lease, _) in overdue {
            messages.push(self.failed(lease, FailureCode::NotStartedInTime));
        }
        if now.0.is_multiple_of(PROGRESS_INTERVAL_MS) {
            messages.extend(self.progress(&hub.world, now));
        }
        self.start_waiting(now);
        messages
    }

    fn report_end(&mut self, lease: LeaseId, attempt: Attempt) -> Option<Fact> {
        let session = (self.id, self.epoch);
        let duration_ms = attempt.ends.since(attempt.started).0;
        let received = |outcome: Outcome, fields: Option<&str>| {
            let result = TaskResult { outcome, duration_ms, fields: fields.map(String::from), ..TaskResult::default() };
            facts::received(session, (lease.job, lease.attempt), &[(lease.shard, result.encode())])
        };
        let breakage = match attempt.ending {
            Ending::Success => {
                let fields = self.gpu.map_or(RIGHT_FIELDS.into(), |model| format!(r#"{{"x":"{model}"}}"#));
                return Some(received(Outcome::Exited(0), Some(&fields)).into());
            }
            Ending::Failure => return Some(received(Outcome::Exited(1), None).into()),
            Ending::Broken(breakage) => breakage,
        };
        Some(match breakage {
            Breakage::Exit => received(Outcome::Exited(127), None).into(),
            Breakage::Signal => received(Outcome::Signalled(11), None).into(),
            Breakage::Timeout => received(Outcome::Timeout, None).into(),
            Breakage::OutOfMemory => received(Outcome::OutOfMemory, None).into(),
            Breakage::RefusedOutputs => received(Outcome::NotStored("too large".into()), None).into(),
            Breakage::Preemption => received(Outcome::Interrupted, None).into(),
            Breakage::CannotStart => self.failed(lease, FailureCode::AgentDisk),
            Breakage::CannotBuild => self.failed(lease, FailureCode::EnvironmentFailed),
            Breakage::Shortage => self.failed(lease, FailureCode::AgentOutOfFiles),
            Breakage::Crash => self.join(),
            Breakage::InvalidResult => {
                ResultReceived { checks: Checks { bits: 1 }, ..received(Outcome::Exited(0), None) }.into()
            }
            Breakage::Silence => return None,
            Breakage::HandBack => self.failed(lease, FailureCode::NotStartedInTime),
            Breakage::FalseSuccess => received(Outcome::Exited(0), Some(WRONG_FIELDS)).into(),
        })
    }

    fn failed(&self, LeaseId { job, shard, attempt }: LeaseId, code: FailureCode) -> Fact {
        // Every code that this machine reports arises before the program starts.
        let never_started = true;
        ShardReportedFailed {
            job,
            agent: self.id,
            epoch: self.epoch,
            attempt,
            shards: Runs::one(shard),
            code,
            never_started,
        }
        .into()
    }

    /// Returns the facts that follow from a progress report: a renewal, and the phases of long attempts.
    fn progress(&self, world: &World, now: Timestamp) -> Vec<Fact> {
        let is_held =
            |lease: &LeaseId| self.running.contains_key(lease) || self.waiting.iter().any(|(other, _)| other == lease);
        let renewal = world.scheduler.renewal((self.id, self.epoch), is_held, &world.cluster, now);
        let mut messages = Vec::from_iter(renewal.map(Fact::from));
        let mut attempts = Vec::new();
        for (&lease, attempt) in &self.running {
            let ran = now.since(attempt.started);
            let status = AttemptStatus { lease, phase: Phase::Running, ran, batch_size: None, transferred_bytes: 0 };
            let has_started = attempt.ending != Ending::Broken(Breakage::HandBack);
            if has_started && ran.0 >= 1_000 && world.is_news(self.id, &status) {
                attempts.push(status);
            }
        }
        if !attempts.is_empty() {
            messages.push(AttemptsObserved { agent: self.id, epoch: self.epoch, attempts }.into());
        }
        messages
    }
}
