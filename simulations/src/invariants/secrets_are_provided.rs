//! A task goes only to an agent whose owner provides all of its job's secrets.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, JobId};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct SecretsAreProvided {
    provided: BTreeMap<AgentId, BTreeSet<String>>,
    needed: BTreeMap<JobId, BTreeSet<String>>,
}

impl Invariant for SecretsAreProvided {
    fn name(&self) -> &'static str {
        "secrets_are_provided"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(e) => {
                    self.provided.insert(
                        e.agent,
                        e.capabilities.commands.secrets.iter().map(|(_, name)| name.clone()).collect(),
                    );
                }
                Event::JobSubmitted(e) => {
                    let spec: Value = serde_json::from_slice(&e.spec).unwrap_or_default();
                    self.needed.insert(
                        JobId::from_event(index),
                        serde_json::from_value(spec["secrets"].clone()).unwrap_or_default(),
                    );
                }
                Event::ShardAssigned(e) => ensure(self.needed[&e.job].is_subset(&self.provided[&e.agent]), || {
                    format!("{} got a task of {} without its secrets", e.agent, e.job)
                })?,
                _ => {}
            }
        }
        Ok(())
    }
}
