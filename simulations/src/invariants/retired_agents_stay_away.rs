//! An agent that its provider has retired never again joins, gets work or delivers a result.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct RetiredAgentsStayAway {
    retired: BTreeSet<AgentId>,
}

impl Invariant for RetiredAgentsStayAway {
    fn name(&self) -> &'static str {
        "retired_agents_stay_away"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            let agent = match event {
                Event::AgentRetired(e) => {
                    self.retired.insert(e.agent);
                    continue;
                }
                Event::AgentJoined(e) => e.agent,
                Event::ShardAssigned(e) => e.agent,
                Event::ResultReceived(e) => e.agent,
                _ => continue,
            };
            ensure(!self.retired.contains(&agent), || format!("{agent} is retired, but acts in event {index}"))?;
        }
        Ok(())
    }
}
