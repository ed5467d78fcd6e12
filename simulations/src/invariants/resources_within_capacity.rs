//! The shards that run on an agent never need more CPUs or memory than it declared, and neither do those that the hub
//! has to reserve for. Needs are taken from the jobs' submissions, not from the scheduler's or the agent's accounts.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, EventIndex, JobId, LeaseId, Requirements};
use forge_projections::World;
use std::collections::{BTreeMap, BTreeSet};

/// Shards that are estimated to take longer are never prefetched.
const SHORT_SLEEP_US_MAX: u64 = 2_000_000;

#[derive(Clone, Copy, Default, Debug)]
struct Amount {
    cpus: u64,
    memory_bytes: u64,
}

impl Amount {
    fn fits(self, count: u64, into: Amount) -> bool {
        self.cpus * count <= into.cpus && self.memory_bytes * count <= into.memory_bytes
    }
}

#[derive(Default)]
pub struct ResourcesWithinCapacity {
    /// What each shard of a job needs, and whether it is long.
    jobs: BTreeMap<JobId, (Amount, bool)>,
    declared: BTreeMap<AgentId, Amount>,
    running: BTreeMap<AgentId, BTreeSet<LeaseId>>,
    /// The leases of shards that are too long or too large to be prefetched.
    reserving: BTreeMap<AgentId, BTreeSet<LeaseId>>,
}

impl Invariant for ResourcesWithinCapacity {
    fn name(&self) -> &'static str {
        "resources_within_capacity"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { agent, lease, .. } => {
                self.running.entry(*agent).or_default().insert(*lease);
                self.check(*agent, &self.running[agent], "runs")
            }
            Observation::Stopped { agent, lease } => {
                self.running.entry(*agent).or_default().remove(lease);
                Ok(())
            }
            Observation::Committed { batch, world, .. } => {
                batch.batch.events().for_each(|(index, event)| self.record(index, event));
                self.check_reservations(world)
            }
            _ => Ok(()),
        }
    }
}

impl ResourcesWithinCapacity {
    fn record(&mut self, index: EventIndex, event: &Event) {
        match event {
            Event::JobSubmitted(e) => {
                let Requirements { cpus, memory_bytes, .. } = e.requirements;
                let spec: serde_json::Value = serde_json::from_slice(&e.spec).unwrap_or_default();
                let is_long = spec["sleep_us"].as_u64().is_some_and(|sleep_us| sleep_us > SHORT_SLEEP_US_MAX);
                let needs = Amount { cpus: cpus.max(1).into(), memory_bytes };
                self.jobs.insert(JobId::from_event(index), (needs, is_long));
            }
            Event::AgentJoined(e) => {
                self.declared
                    .insert(e.agent, Amount { cpus: e.cpus.into(), memory_bytes: e.capabilities.memory_bytes });
            }
            Event::ShardAssigned(e) => {
                let (needs, is_long) = self.jobs[&e.job];
                let declared = self.declared[&e.agent];
                if is_long || !needs.fits(declared.cpus, declared) {
                    let leases = e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt });
                    self.reserving.entry(e.agent).or_default().extend(leases);
                }
            }
            _ => {}
        }
    }

    fn check_reservations(&mut self, world: &World) -> Result<(), String> {
        for (agent, leases) in &mut self.reserving {
            leases.retain(|lease| {
                world.scheduler.leases().holds(*agent, *lease) && !world.scheduler.is_parked(*agent, *lease)
            });
        }
        self.reserving.iter().try_for_each(|(agent, leases)| self.check(*agent, leases, "has reservations for"))
    }

    fn check(&self, agent: AgentId, leases: &BTreeSet<LeaseId>, verb: &str) -> Result<(), String> {
        let total = leases.iter().map(|lease| self.jobs[&lease.job].0).fold(Amount::default(), |sum, needs| Amount {
            cpus: sum.cpus + needs.cpus,
            memory_bytes: sum.memory_bytes + needs.memory_bytes,
        });
        let declared = self.declared[&agent];
        ensure(total.fits(1, declared), || {
            format!("{agent} {verb} {} shards that need {total:?}, but declared {declared:?}", leases.len())
        })
    }
}
