//! An agent process keeps the logs of a stopped task until the hub has recorded them, or no longer expects them.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, LeaseId};
use forge_projections::World;

#[derive(Default)]
pub struct SalvagesAreKept {
    /// The salvaged results that the hub expects, each with its agent and the start number of that agent's process.
    expected: Vec<(AgentId, u64, LeaseId)>,
}

/// Returns whether the hub would record a salvaged result.
pub fn is_expected(world: &World, agent: AgentId, lease: LeaseId) -> bool {
    world.agents.get(agent).is_some()
        && !world.scheduler.leases().holds(agent, lease)
        && world.upload_grant(agent, lease).is_some()
}

impl Invariant for SalvagesAreKept {
    fn name(&self) -> &'static str {
        "salvages_are_kept"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Salvaged { agent, start_number, lease } => self.expected.push((*agent, *start_number, *lease)),
            Observation::Committed { world, .. } => {
                self.expected.retain(|(agent, _, lease)| is_expected(world, *agent, *lease));
            }
            Observation::SessionEnded { agent, start_number, salvages } => {
                for (owner, process, lease) in &self.expected {
                    if owner == agent && process == start_number {
                        ensure(salvages.contains(lease), || format!("{agent} dropped the unrecorded logs of {lease}"))?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
