//! Leases are never paused for the agents of one provider while those of another are connected.

use super::{Invariant, Observation, ensure};
use forge_event::Event;
use std::collections::BTreeSet;

pub struct PausesAreCorroborated;

impl Invariant for PausesAreCorroborated {
    fn name(&self) -> &'static str {
        "pauses_are_corroborated"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        if !batch.batch.events().any(|(_, event)| matches!(event, Event::LeasesPaused(_))) {
            return Ok(());
        }
        let lost_agents = world.agents.iter().filter(|(_, agent)| agent.lost.is_some());
        let lost = BTreeSet::from_iter(lost_agents.map(|(_, agent)| agent.provider));
        let connected = BTreeSet::from_iter(world.agents.connected().map(|id| world.agents[id].provider));
        ensure(lost.len() > 1 || connected.is_subset(&lost), || {
            format!("leases were paused for {lost:?} alone, while {connected:?} were connected")
        })
    }
}
