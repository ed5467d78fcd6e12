//! An agent's reservations are those of its leases that are not building, apart from tasks that have lost their CPU too
//! often, plus the memory of one build for each job.
//!
//! The agent gets no more tasks of a job whose software it is building.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, LeaseId, Phase, Resources, is_parked_by_build};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct BuildsHoldNoCpu {
    /// The leases that were building after the previous batch.
    building: BTreeSet<(AgentId, LeaseId)>,
}

impl Invariant for BuildsHoldNoCpu {
    fn name(&self) -> &'static str {
        "builds_hold_no_cpu"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let scheduler = &world.scheduler;
        let earlier = std::mem::take(&mut self.building);
        for (agent, _) in world.agents.iter() {
            let mut expected = Resources::NONE;
            let mut build_counts = BTreeMap::new();
            for grant in scheduler.leases().of(agent) {
                for lease in grant.leases() {
                    if scheduler.attempts().phase(lease) == Phase::Building && is_parked_by_build(lease, grant.number) {
                        self.building.insert((agent, lease));
                        let memory_bytes =
                            scheduler.attempts().observed(lease).and_then(|seen| seen.build_memory_bytes);
                        expected.memory_bytes += memory_bytes.unwrap_or(0);
                        *build_counts.entry(lease.job).or_insert(0) += u32::from(memory_bytes.is_some());
                    } else {
                        expected = expected.plus(grant.reserved);
                    }
                }
            }
            ensure(build_counts.values().all(|count| *count == 1), || format!("{agent} has builds {build_counts:?}"))?;
            let reserved = scheduler.fleet()[agent].reserved;
            ensure(reserved == expected, || format!("{agent} has reserved {reserved:?} instead of {expected:?}"))?;
        }
        // Skip the check of assignments if an agent has joined in this batch. A reconnecting agent is assigned the
        // attempts that it still has, which would look like new tasks.
        if batch.batch.events().any(|(_, event)| matches!(event, Event::AgentJoined(_))) {
            return Ok(());
        }
        for (_, event) in batch.batch.events() {
            if let Event::ShardAssigned(e) = event {
                let mut building = earlier.intersection(&self.building);
                ensure(!building.any(|(agent, lease)| *agent == e.agent && lease.job == e.job), || {
                    format!("{} got more of {} while it was building its software", e.agent, e.job)
                })?;
            }
        }
        Ok(())
    }
}
