//! Reliable machines that run each task for a known time.

use super::Task;
use super::shares::Person;
use crate::setup;
use forge_adapters::Registry;
use forge_event::{
    AgentId, Capabilities, CommandConsent, DurationMs, Event, EventBatch, Fact, Features, JobId, JobSubmitted, LeaseId,
    ProjectConsentSet, ProjectId, ProviderId, Timestamp,
};
use forge_memory_hub::{MemoryHub, facts};
use forge_projections::Adapters;
use forge_tasks::command::{self, Outcome, TaskResult};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The time that every task gets to stop.
pub const GRACE_S: u64 = 10;
/// Every agent has one session.
const EPOCH: forge_event::Epoch = 1;

/// An attempt on a machine.
#[derive(Clone, Copy, Debug)]
pub struct Running {
    pub agent: AgentId,
    pub task: Task,
    pub started: Timestamp,
    pub ends: Timestamp,
    /// The job for which the hub has preempted the task.
    pub stopped_for: Option<JobId>,
}

pub struct Fleet {
    pub hub: MemoryHub,
    provider: ProviderId,
    projects: Vec<ProjectId>,
    /// The number of CPUs of each machine.
    pub machines: BTreeMap<AgentId, u32>,
    pub tasks: BTreeMap<JobId, Task>,
    pub running: BTreeMap<LeaseId, Running>,
    /// The number of each job's tasks that are neither running nor done.
    waiting_counts: BTreeMap<JobId, u64>,
    /// Since when each job has had such tasks.
    pub waiting_since: BTreeMap<JobId, Timestamp>,
    pub log: Vec<EventBatch>,
    /// The agents that have results to sign.
    unsigned: BTreeSet<AgentId>,
}

impl Fleet {
    /// Returns a fleet without machines, whose provider these projects of `hub` allow.
    pub fn new(mut hub: MemoryHub, projects: Vec<ProjectId>) -> Fleet {
        let provider = hub.provider("provider");
        for &project in &projects {
            hub.request(ProjectConsentSet { project, provider, is_allowed: true }.into());
        }
        let (machines, tasks, running, waiting_counts, waiting_since, log, unsigned) = Default::default();
        Fleet { hub, provider, projects, machines, tasks, running, waiting_counts, waiting_since, log, unsigned }
    }

    pub fn add_machine(&mut self, cpus: u32, can_preempt: bool) -> AgentId {
        let mut features = forge_tasks::features::of_tasks();
        if can_preempt {
            features.extend([Features::PREEMPT]);
        }
        let mut projects = Vec::from_iter(self.projects.iter().map(ProjectId::to_string));
        projects.sort();
        let capabilities = Capabilities {
            features: Some(features),
            memory_bytes: 1 << 40,
            disk_bytes: 1 << 50,
            commands: CommandConsent { projects, ..CommandConsent::default() },
            ..facts::capabilities()
        };
        let agent = self.hub.enrol(self.provider, false);
        self.hub.commit_one(facts::joined(agent, EPOCH, cpus, capabilities).into());
        self.machines.insert(agent, cpus);
        agent
    }

    /// Submits a job of `count` equal tasks now.
    pub fn submit_as(&mut self, person: Person, task: Task, count: u64) -> JobId {
        let submitted = JobSubmitted { project: person.0, ..submission(task, count) };
        let job = JobId::from_event(setup::request_in(&mut self.hub, person, submitted.into()));
        self.tasks.insert(job, task);
        self.add_waiting(job, count);
        self.hub.run_effect(job);
        job
    }

    fn add_waiting(&mut self, job: JobId, count: u64) {
        let waiting_count = self.waiting_counts.entry(job).or_default();
        if *waiting_count == 0 {
            self.waiting_since.insert(job, self.hub.world.at);
        }
        *waiting_count += count;
    }

    /// Returns the jobs that have waiting tasks, each with their number.
    pub fn waiting(&self) -> impl Iterator<Item = (JobId, u64)> {
        self.waiting_counts.iter().map(|(job, count)| (*job, *count)).filter(|(_, count)| *count > 0)
    }

    pub fn free_cpus(&self, agent: AgentId) -> u32 {
        let on_agent = self.running.values().filter(|running| running.agent == agent);
        self.machines[&agent] - on_agent.map(|running| running.task.cpus).sum::<u32>()
    }

    /// Returns when a machine or the hub next has something to do.
    pub fn next_time(&self) -> Option<Timestamp> {
        let now = self.hub.world.at;
        if !self.unsigned.is_empty() {
            return Some(now);
        }
        let ends = self.running.values().map(|running| running.ends);
        ends.chain(self.hub.next_decision_time()).min().map(|next| next.max(now))
    }

    /// Commits what the machines have to say at `now`.
    pub fn step(&mut self, now: Timestamp) {
        let mut facts = Vec::from_iter(std::mem::take(&mut self.unsigned).into_iter().map(|id| self.hub.signature(id)));
        for (lease, running) in self.running.extract_if(.., |_, running| running.ends <= now) {
            let duration_ms = now.since(running.started).0;
            let outcome = if running.stopped_for.is_some() { Outcome::Interrupted } else { Outcome::Exited(0) };
            let result = TaskResult { outcome, duration_ms, ..TaskResult::default() };
            let results = [(lease.shard, result.encode())];
            facts.push(facts::received((running.agent, EPOCH), (lease.job, lease.attempt), &results).into());
            self.unsigned.insert(running.agent);
        }
        let world = &self.hub.world;
        for &agent in self.machines.keys() {
            facts.extend(world.scheduler.renewal((agent, EPOCH), |_| true, &world.cluster, now).map(Fact::from));
        }
        self.hub.step(now, facts);
    }

    /// Lets the machines act on the hub's latest decisions. `observe` sees each decision first.
    pub fn receive(&mut self, mut observe: impl FnMut(&Fleet, &Event)) {
        let now = self.hub.world.at;
        let batches = self.hub.take_batches();
        for event in batches.iter().flat_map(|batch| &batch.decisions) {
            observe(self, event);
            match event {
                Event::ShardAssigned(e) => {
                    let task = self.tasks[&e.job];
                    let ends = now.after(DurationMs(task.run_s * 1000));
                    for shard in e.shards.iter() {
                        let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                        self.running
                            .insert(lease, Running { agent: e.agent, task, started: now, ends, stopped_for: None });
                    }
                    *self.waiting_counts.entry(e.job).or_default() -= e.shards.count();
                }
                Event::PreemptionOrdered(e) => {
                    let running = self.running.get_mut(&e.lease()).expect("only a running task is preempted");
                    running.stopped_for = Some(e.for_job);
                    running.ends = running.ends.min(now.after(DurationMs(GRACE_S * 1000)));
                }
                Event::ShardRequeued(e) => self.add_waiting(e.job, e.shards.count()),
                Event::LeaseExpired(_) | Event::LeaseRevoked(_) | Event::JobFailed(_) | Event::ShardAbandoned(_) => {
                    panic!("nothing should go wrong on reliable machines: {event:?}")
                }
                _ => {}
            }
        }
        self.log.extend(batches);
    }
}

pub fn hub(seed: u64) -> MemoryHub {
    setup::hub(seed, &Registry)
}

fn submission(task: Task, count: u64) -> JobSubmitted {
    let adapter = Registry.newest(command::KIND).expect("commands are built in");
    let spec = json!({
        "argv": ["sim"],
        "each": [{"name": "n", "from": 1, "to": count}],
        "retries": 0,
        "time_limit": format!("{}s", task.limit_s),
        "grace_period": format!("{GRACE_S}s"),
    });
    let spec = adapter.check_spec(&spec, None).expect("the spec is valid").spec;
    let mut job = facts::submission(command::KIND, adapter.version(), spec, None);
    job.requirements.cpus = task.cpus;
    job.allow_wait = true;
    job
}
