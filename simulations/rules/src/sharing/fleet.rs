//! Reliable machines that run each task for a known time.

use super::Task;
use crate::setup;
use forge_adapters::Registry;
use forge_event::{
    AgentId, Capabilities, CommandConsent, DurationMs, Event, Fact, JobId, JobSubmitted, LeaseId, ProjectConsentSet,
    ProjectId, ProviderId, Timestamp,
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
}

pub struct Fleet {
    pub hub: MemoryHub,
    provider: ProviderId,
    projects: Vec<ProjectId>,
    /// The number of CPUs of each machine.
    pub machines: BTreeMap<AgentId, u32>,
    pub tasks: BTreeMap<JobId, Task>,
    pub running: BTreeMap<LeaseId, Running>,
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
        let (machines, tasks, running, unsigned) = Default::default();
        Fleet { hub, provider, projects, machines, tasks, running, unsigned }
    }

    pub fn add_machine(&mut self, cpus: u32) -> AgentId {
        let projects = self.projects.iter().map(ProjectId::to_string).collect();
        let capabilities = Capabilities {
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
    pub fn submit(&mut self, task: Task, count: u64) -> JobId {
        let job = JobId::from_event(self.hub.request(submission(task, count).into()));
        self.tasks.insert(job, task);
        self.hub.run_effect(job);
        job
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
            let result = TaskResult { outcome: Outcome::Exited(0), duration_ms, ..TaskResult::default() };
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
        for event in self.hub.take_decisions() {
            observe(self, &event);
            match event {
                Event::ShardAssigned(e) => {
                    let task = self.tasks[&e.job];
                    let ends = now.after(DurationMs(task.run_s * 1000));
                    for shard in e.shards.iter() {
                        let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                        self.running.insert(lease, Running { agent: e.agent, task, started: now, ends });
                    }
                }
                Event::LeaseExpired(_) | Event::LeaseRevoked(_) | Event::JobFailed(_) | Event::ShardAbandoned(_) => {
                    panic!("nothing should go wrong on reliable machines: {event:?}")
                }
                _ => {}
            }
        }
    }
}

/// Returns a hub that keeps no log, because these runs are long.
pub fn hub(seed: u64) -> MemoryHub {
    setup::hub(seed, &Registry).without_log()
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
