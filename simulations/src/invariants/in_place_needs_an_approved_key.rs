//! An agent runs a task in place only for the API key that started the agent, or for one that this key has approved.
//!
//! The simulation's agents name their key, and no key that they serve creates another.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, KeyId};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct InPlaceNeedsAnApprovedKey {
    /// Each approving key, with the key that it has approved.
    approvals: BTreeSet<(KeyId, KeyId)>,
}

impl Invariant for InPlaceNeedsAnApprovedKey {
    fn name(&self) -> &'static str {
        "in_place_needs_an_approved_key"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for fact in &batch.batch.facts {
            if let Event::KeyApproved(e) = &fact.event
                && let Some(approver) = fact.origin.and_then(|by| by.key)
            {
                self.approvals.insert((approver, e.key));
            }
        }
        for (index, event) in batch.batch.events() {
            if let Event::ShardAssigned(e) = event
                && let Some(job) = world.jobs.get(e.job)
                && job.in_place().is_some()
                && let Some(key) = job.by.key
                && let Some(starter) =
                    world.agents.get(e.agent).and_then(|agent| agent.capabilities.commands.named_key())
            {
                ensure(key == starter || self.approvals.contains(&(starter, key)), || {
                    format!("event {index} gives a task of {key} to {}, which {starter} has started", e.agent)
                })?;
            }
        }
        Ok(())
    }
}
