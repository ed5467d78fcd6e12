//! An agent gets only work whose adapter version and task options it has advertised.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, Features, JobId};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct AgentsKnowTheirWork {
    advertised: BTreeMap<AgentId, Option<Features>>,
    needed: BTreeMap<JobId, Vec<String>>,
}

impl Invariant for AgentsKnowTheirWork {
    fn name(&self) -> &'static str {
        "agents_know_their_work"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(e) => {
                    self.advertised.insert(e.agent, e.capabilities.features.clone());
                }
                Event::JobSubmitted(e) => {
                    let spec: Value = serde_json::from_slice(&e.spec).unwrap_or_default();
                    let mut needed = vec![format!("{}/{}", e.kind, e.adapter_version)];
                    let options = ["secrets", "volumes"].into_iter().filter(|option| spec[*option][0].is_string());
                    needed.extend(options.map(|option| format!("{}.{option}", e.kind)));
                    if forge_tasks::has_tasks(&e.kind) && e.asks_for_verification() {
                        needed.push("verify".into());
                    }
                    self.needed.insert(JobId::from_event(index), needed);
                }
                Event::ShardAssigned(e) => {
                    let Some(known) = &self.advertised[&e.agent] else { continue };
                    for name in &self.needed[&e.job] {
                        ensure(known.contains(name), || format!("{} got work of {} without {name}", e.agent, e.job))?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
