//! A shard goes only to an agent whose owner provides all of its job's secrets and volumes, and it stays there
//! if a volume goes missing.

use super::{Invariant, Observation, ensure};
use forge_adapters::volumes::reference::Reference;
use forge_event::{AgentId, Event, JobId, RevokeReason};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct SecretsAreProvided {
    provided: BTreeMap<AgentId, BTreeSet<String>>,
    needed: BTreeMap<JobId, BTreeSet<String>>,
    outvoted: BTreeSet<(JobId, AgentId)>,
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
                        e.capabilities
                            .commands
                            .secrets
                            .iter()
                            .chain(&e.capabilities.commands.volumes)
                            .map(|(_, name)| name.clone())
                            .collect(),
                    );
                }
                Event::JobSubmitted(e) => {
                    let spec: Value = serde_json::from_slice(&e.spec).unwrap_or_default();
                    self.needed.insert(
                        JobId::from_event(index),
                        ["secrets", "volumes"]
                            .iter()
                            .flat_map(|field| spec[field].as_array())
                            .flatten()
                            .flat_map(Value::as_str)
                            .map(String::from)
                            .chain(
                                spec["A"]
                                    .as_str()
                                    .and_then(Reference::parse)
                                    .and_then(Result::ok)
                                    .map(|file| file.volume),
                            )
                            .collect(),
                    );
                }
                Event::ShardAssigned(e) => ensure(self.needed[&e.job].is_subset(&self.provided[&e.agent]), || {
                    format!("{} got a task of {} without its secrets or volumes", e.agent, e.job)
                })?,
                Event::TaskSettled(e) => self.outvoted.extend(e.outvoted.iter().map(|agent| (e.job, *agent))),
                Event::LeaseRevoked(e) if self.outvoted.contains(&(e.job, e.agent)) => {}
                // Nobody in the simulation withdraws their consent.
                Event::LeaseRevoked(e) => ensure(e.reason != RevokeReason::Disallowed, || {
                    format!("{} lost a task of {} because its offer changed", e.agent, e.job)
                })?,
                _ => {}
            }
        }
        Ok(())
    }
}
