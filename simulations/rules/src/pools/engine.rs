//! A batch system with a queue, its machines' agents, and the pool's loop in front of it.

use super::{CPUS, invariants};
use crate::rng::SimRng;
use forge_event::{
    AgentEnrolled, AgentId, AgentLost, Capabilities, CommandConsent, Digest, DurationMs, EventIndex, Fact, JobId,
    LeaseId, LostReason, PoolPolled, PoolSpec, ProjectConsentSet, ShardIndex,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{joined, received};
use forge_projections::genesis::PROJECT;
use forge_tasks::command::{Outcome, TaskResult};
use std::collections::{BTreeMap, BTreeSet};

const IDLE_TIMEOUT_S: u64 = 30;
const POLL_INTERVAL_S: u64 = 5;
const MEMORY_BYTES: u64 = 32 << 30;

/// The settings of a pool, and the behaviour of its engine.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    pub machines_max: u32,
    /// Each machine waits in the engine's queue for a random time within these bounds.
    pub delay_s: (u64, u64),
    pub gpu: Option<&'static str>,
    /// The time limit of each machine.
    pub lifetime_s: Option<u64>,
}

#[derive(Clone, Copy)]
pub enum Machine {
    Queued { until_s: u64 },
    Running { agent: AgentId, started_at_s: u64, busy_at_s: u64 },
}

pub struct Engine {
    pub site: Site,
    pub machines: BTreeMap<EventIndex, Machine>,
    /// The time for which machines have been running, summed over them.
    pub machine_s: u64,
    /// Whether starts fail, responses are lost, machines are killed and the loop dies.
    pub has_faults: bool,
    pub next_poll_s: u64,
    settings: PoolPolled,
    failed: Vec<EventIndex>,
    /// The tasks that a time limit has cut off after a machine's whole life.
    outlasting: BTreeSet<(JobId, ShardIndex)>,
    rng: SimRng,
}

impl Engine {
    /// Creates a pool with a provider of its own.
    pub fn new(hub: &mut MemoryHub, site: Site, mut rng: SimRng) -> Engine {
        let provider = hub.provider("provider");
        hub.request(ProjectConsentSet { project: PROJECT, provider, is_allowed: true }.into());
        let spec = PoolSpec {
            runner: "simulation".into(),
            machines_max: site.machines_max,
            cpus: Some(CPUS),
            memory_bytes: Some(MEMORY_BYTES),
            gpu: site.gpu.map(String::from),
            commands: CommandConsent { projects: vec![PROJECT.to_string()], ..CommandConsent::default() },
            time_limit: site.lifetime_s.map(|seconds| DurationMs(seconds * 1000)),
            idle_timeout: DurationMs(IDLE_TIMEOUT_S * 1000),
            ..PoolSpec::default()
        };
        let settings = PoolPolled { provider, name: "pool".into(), spec, ..PoolPolled::default() };
        hub.request(settings.clone().into());
        Engine {
            site,
            machines: BTreeMap::new(),
            machine_s: 0,
            has_faults: false,
            next_poll_s: rng.below(POLL_INTERVAL_S),
            settings,
            failed: Vec::new(),
            outlasting: BTreeSet::new(),
            rng,
        }
    }

    /// Simulates one second. `task_s` returns how long a task takes.
    pub fn tick(&mut self, hub: &mut MemoryHub, now_s: u64, task_s: &impl Fn(LeaseId) -> u64) {
        for (id, machine) in self.machines.clone() {
            let next = match machine {
                Machine::Queued { until_s } if now_s < until_s => Some(machine),
                Machine::Queued { .. } => {
                    self.boot(hub, id).map(|agent| Machine::Running { agent, started_at_s: now_s, busy_at_s: now_s })
                }
                Machine::Running { agent, started_at_s, busy_at_s } => {
                    self.machine_s += 1;
                    let busy_at_s = if work(hub, agent, task_s) { now_s } else { busy_at_s };
                    if self.stays(hub, agent, now_s - started_at_s, now_s - busy_at_s) {
                        Some(Machine::Running { agent, started_at_s, busy_at_s })
                    } else {
                        None
                    }
                }
            };
            match next {
                Some(next) => self.machines.insert(id, next),
                None => self.machines.remove(&id),
            };
        }
        if now_s >= self.next_poll_s {
            self.poll(hub, now_s);
            self.next_poll_s = now_s + if self.is_unlucky(5) { self.rng.between(30, 600) } else { POLL_INTERVAL_S };
        }
        assert!(self.machines.len() <= self.site.machines_max as usize, "a pool has exceeded its maximum");
    }

    fn is_unlucky(&mut self, permille: u32) -> bool {
        self.has_faults && self.rng.chance(permille)
    }

    /// Starts a machine's agent. Returns `None` if its token is no longer valid.
    fn boot(&mut self, hub: &mut MemoryHub, enrolment: EventIndex) -> Option<AgentId> {
        let enrolled =
            AgentEnrolled { provider: self.settings.provider, anchor: false, public_key: self.rng.bytes(), enrolment };
        let commit = hub.commit_admitted(vec![enrolled.into()]);
        if commit.fact_count == 0 {
            return None;
        }
        let agent = AgentId::from_event(commit.first);
        let capabilities = Capabilities {
            cpu_class: "avx2".into(),
            gpu: self.settings.spec.gpu.clone(),
            memory_bytes: MEMORY_BYTES,
            disk_bytes: 1 << 40,
            commands: self.settings.spec.commands.clone(),
            time_left: self.settings.spec.time_limit,
            is_ephemeral: true,
            ..Capabilities::default()
        };
        hub.commit_one(joined(agent, 1, CPUS, capabilities).into());
        Some(agent)
    }

    /// Ends an agent's session if it is killed, out of time or idle for too long. Returns whether it is still there.
    fn stays(&mut self, hub: &mut MemoryHub, agent: AgentId, age_s: u64, idle_s: u64) -> bool {
        let reason = match idle_s {
            IDLE_TIMEOUT_S.. => LostReason::Left,
            _ if self.site.lifetime_s.is_some_and(|lifetime_s| age_s >= lifetime_s) => {
                invariants::assert_no_task_outlasts_twice(&hub.world, agent, age_s, &mut self.outlasting);
                LostReason::Left
            }
            _ if self.is_unlucky(1) => LostReason::Disconnected,
            _ => return true,
        };
        hub.commit_one(AgentLost { agent, epoch: 1, reason }.into());
        false
    }

    /// Does what the loop and the hub's route do for one poll.
    fn poll(&mut self, hub: &mut MemoryHub, now_s: u64) {
        let failed = std::mem::take(&mut self.failed);
        let mut listed = Vec::from_iter(self.machines.keys().chain(&failed).copied());
        listed.sort_unstable();
        let mut poll = PoolPolled { listed: Some(listed), failed, ..self.settings.clone() };
        if let Some(count) = hub.world.pool_poll(&poll, hub.world.elapsed()) {
            poll.token_digests = (0..count).map(|_| Digest(self.rng.bytes())).collect();
            hub.request(poll.clone().into());
        }
        let is_response_lost = self.is_unlucky(50);
        if is_response_lost {
            return;
        }
        for id in hub.world.machines_to_cancel(&poll) {
            let cancelled = self.machines.remove(&id);
            assert!(!matches!(cancelled, Some(Machine::Running { .. })), "machine {id} was cancelled while it ran");
        }
        for (id, _) in poll.token_digests.iter().filter_map(|token| hub.world.agents.enrolments().with_token(token)) {
            if self.is_unlucky(50) {
                self.failed.push(id);
            } else {
                let until_s = now_s + self.rng.between(self.site.delay_s.0, self.site.delay_s.1);
                self.machines.insert(id, Machine::Queued { until_s });
                invariants::assert_start_is_needed(&hub.world, self);
            }
        }
    }
}

/// Renews an agent's leases and delivers the tasks that it has finished. Returns whether it had any work.
fn work(hub: &mut MemoryHub, agent: AgentId, task_s: &impl Fn(LeaseId) -> u64) -> bool {
    let world = &hub.world;
    let grants = world.scheduler.leases().of(agent);
    let is_busy = !grants.is_empty();
    let renewal = world.scheduler.renewal((agent, 1), |_| true, &world.cluster, world.at);
    let mut facts = Vec::from_iter(renewal.map(Fact::from));
    for grant in grants {
        let duration_ms = grant.age(world.elapsed()).0;
        for lease in grant.leases().filter(|lease| task_s(*lease) * 1000 <= duration_ms) {
            let result = TaskResult { outcome: Outcome::Exited(0), duration_ms, ..TaskResult::default() };
            facts.push(received((agent, 1), (lease.job, lease.attempt), &[(lease.shard, result.encode())]).into());
        }
    }
    if !facts.is_empty() {
        hub.commit_admitted(facts);
        hub.commit_admitted(vec![hub.signature(agent)]);
    }
    is_busy
}
