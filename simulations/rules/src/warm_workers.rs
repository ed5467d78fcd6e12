//! Python jobs on one agent whose memory they fill, so that each new worker evicts another and loads a model.
//!
//! Runs both halves of worker affinity: the hub's rules and the agent's run queue.

use crate::rng::SimRng;
use crate::setup;
use forge_adapters::Registry;
use forge_event::{
    AgentId, Capabilities, CommandConsent, DurationMs, Event, Fact, JobId, LeaseId, ProjectConsentSet, Resources,
    Timestamp,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{joined, received, submission};
use forge_projections::adapter::Adapter;
use forge_projections::genesis::PROJECT;
use forge_protocol::affinity::Affinity;
use forge_protocol::{Assign, RunQueue};
use forge_tasks::command::{TaskResult, TaskValue};
use forge_tasks::python::record::{self, Status};
use forge_tasks::python::{self, Python, Source};
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const TICK_MS: u64 = 50;
const LOAD_MS: u64 = 1_000;
/// The resources that a Python worker reserves, which is the hub's default for a task.
const WORKER: Resources = Resources::one_cpu(1 << 30);
/// The number of calls in a job: as many as fit into a spec.
const CALLS_PER_JOB: u64 = 900;
/// How far one job's compute time may be ahead of another's: what affinity allows, plus a margin for running calls and
/// for the error of the hub's estimates.
const LEAD_MS_MAX: u64 = 40_000;

/// What a job has received.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub person: &'static str,
    pub calls: u64,
    pub loads: u64,
    pub cpu_ms: u64,
}

/// A hub with one agent.
#[derive(Debug)]
pub struct SharedAgent {
    hub: MemoryHub,
    agent: AgentId,
    cpus: u32,
    call_ms: u64,
    now: Timestamp,
    queue: RunQueue,
    affinity: Affinity,
    /// When each call ends, and its duration.
    running: BTreeMap<LeaseId, (Timestamp, u64)>,
    /// The job of each idle worker, oldest first.
    idle: VecDeque<JobId>,
    jobs: BTreeMap<JobId, Tally>,
    rng: SimRng,
}

impl SharedAgent {
    /// Creates an agent on which a call takes `call_ms` on average.
    pub fn new(seed: u64, cpus: u32, call_ms: u64) -> SharedAgent {
        let mut hub = setup::hub(seed, &Registry);
        let provider = hub.provider("provider");
        hub.request(ProjectConsentSet { project: PROJECT, provider, is_allowed: true }.into());
        let agent = hub.enrol(provider, true);
        let capacity = WORKER.times(cpus.into());
        let capabilities = Capabilities {
            cpu_class: "avx2".into(),
            memory_bytes: capacity.memory_bytes,
            disk_bytes: 1 << 40,
            software: vec!["python-3.12".into()],
            commands: CommandConsent { projects: vec![PROJECT.to_string()], ..CommandConsent::default() },
            ..Capabilities::default()
        };
        hub.commit_one(joined(agent, 1, cpus, capabilities).into());
        SharedAgent {
            now: hub.world.at,
            hub,
            agent,
            cpus,
            call_ms,
            queue: RunQueue::new(capacity),
            affinity: Affinity::default(),
            running: BTreeMap::new(),
            idle: VecDeque::new(),
            jobs: BTreeMap::new(),
            rng: SimRng::of(seed, "durations"),
        }
    }

    /// Submits a job for a person.
    pub fn submit(&mut self, person: &'static str) {
        let index = [CALLS_PER_JOB].into_iter().chain(0..=CALLS_PER_JOB).flat_map(u64::to_le_bytes);
        let items = Source::Inline { bytes: index.chain((0..CALLS_PER_JOB).map(|_| b'.')).collect() };
        let spec = json!({"python": "3.12", "function": {"base64": "Ti4="}, "items": items});
        let spec = Python.check_spec(&spec, None).expect("the spec is valid").spec;
        let submitted = submission(python::KIND, Python.version(), spec, None);
        let job = JobId::from_event(setup::request_as(&mut self.hub, person, submitted.into()));
        self.hub.run_effect(job);
        self.jobs.insert(job, Tally { person, ..Tally::default() });
    }

    /// Runs for a time in which no job ends, and returns what each job has received.
    ///
    /// # Panics
    /// Panics if shares are ever unfair, or if a decision cannot be derived again from the log.
    pub fn run(mut self, time: DurationMs) -> Vec<Tally> {
        for _ in 0..time.0 / TICK_MS {
            self.now = self.now.after(DurationMs(TICK_MS));
            self.receive_leases();
            let results = self.finish_calls();
            self.start_calls();
            if !results.is_empty() {
                self.hub.step(self.now, results);
                self.hub.step(self.now, vec![self.hub.signature(self.agent)]);
            }
            self.assert_leads_are_bounded();
        }
        self.hub.replay();
        self.jobs.into_values().collect()
    }

    fn receive_leases(&mut self) {
        for decision in self.hub.take_decisions() {
            assert!(!matches!(decision, Event::LeaseExpired(_)), "a call has starved: {decision:?}");
            let Event::ShardAssigned(e) = decision else { continue };
            let world = &self.hub.world;
            for lease in e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt }) {
                let assign = Assign {
                    lease,
                    project: PROJECT,
                    kind: python::KIND.into(),
                    adapter_version: Python.version(),
                    resources: WORKER,
                    hand_back_after: world.scheduler.prefetch_timeout(&world.jobs[e.job], self.agent, lease),
                    payload: Vec::new(),
                    blobs: None,
                    task: None,
                };
                self.queue.push(assign).expect("a call fits");
            }
        }
    }

    fn finish_calls(&mut self) -> Vec<Fact> {
        let mut results = Vec::new();
        for (lease, (_, duration_ms)) in self.running.extract_if(.., |_, (end, _)| *end <= self.now) {
            self.affinity.finish(&mut self.queue, lease, Duration::from_millis(self.now.0));
            self.idle.push_back(lease.job);
            let value = Some(TaskValue::Inline(record::encode(Status::Returned, b"N.")));
            let result = TaskResult { duration_ms, value, ..TaskResult::default() }.encode();
            results.push(received((self.agent, 1), (lease.job, lease.attempt), &[(lease.shard, result)]).into());
        }
        results
    }

    fn start_calls(&mut self) {
        let now = Duration::from_millis(self.now.0);
        while let Some(Assign { lease, .. }) = self.affinity.start_next(&mut self.queue, now, |_| true) {
            let tally = self.jobs.get_mut(&lease.job).expect("the job was submitted");
            let mut duration_ms = self.rng.between(self.call_ms * 3 / 4, self.call_ms * 5 / 4);
            if let Some(warm) = self.idle.iter().position(|job| *job == lease.job) {
                self.idle.remove(warm);
            } else {
                tally.loads += 1;
                duration_ms += LOAD_MS;
            }
            tally.calls += 1;
            tally.cpu_ms += duration_ms;
            self.running.insert(lease, (self.now.after(DurationMs(duration_ms)), duration_ms));
            if self.running.len() + self.idle.len() > self.cpus as usize {
                self.idle.pop_front();
            }
        }
    }

    /// The invariant: no person is far ahead of another, and no job is far ahead of another job of the same person.
    fn assert_leads_are_bounded(&self) {
        let total_ms =
            |person: &str| -> u64 { self.jobs.values().filter(|job| job.person == person).map(|job| job.cpu_ms).sum() };
        for one in self.jobs.values() {
            for other in self.jobs.values() {
                let lead_ms = if one.person == other.person {
                    one.cpu_ms.abs_diff(other.cpu_ms)
                } else {
                    total_ms(one.person).abs_diff(total_ms(other.person))
                };
                assert!(lead_ms <= LEAD_MS_MAX, "a lead of {lead_ms} ms on {} CPUs: {:?}", self.cpus, self.jobs);
            }
        }
    }
}
