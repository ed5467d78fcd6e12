//! Splits a shard's requirements into single conditions, so that users can be told which condition the agents fail.
//!
//! A `Demand` is all that a shard requires of its agent. Each condition has one of two tests:
//!
//! * `Test::Meets` checks a capability or a size. It holds a demand that asks for only that one thing.
//! * `Test::Lacks` checks *consent*, the permissions that an agent needs to run a project's own programs. It holds one
//!   possible `Refusal`, and passes unless that is the first reason for which the agent is refused.
//!
//! A *class* is a group of agents with the same capabilities, and *features* are the adapter versions and task options
//! that an agent's release knows. Tasks run *in place* if they work directly in the submitter's folder. An agent is
//! *outvoted* if independent machines have agreed on another result than its own.

use super::{AgentClass, Fleet, Refusal};
use crate::demand::{Demand, size};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::states::Mismatch;
use forge_event::{AgentId, Capabilities, Features, ProviderId, Requirements};

/// One of the conditions that an agent has to meet in order to run a shard, such as having a certain GPU.
pub(crate) struct Condition {
    /// Describes the agents that pass, such as `gpu=a100`.
    pub name: String,
    /// What a dry run reports for an agent that fails.
    pub code: Mismatch,
    pub test: Test,
}

impl Condition {
    /// Returns the adapter version or the task option that the condition asks for, if it is about one.
    pub(crate) fn feature(&self) -> Option<&str> {
        match &self.test {
            Test::Meets(part) => part.features.iter().next(),
            Test::Lacks(_) => None,
        }
    }
}

pub(crate) enum Test {
    /// An agent passes if it meets this `Demand`, which requires nothing but the one condition.
    Meets(Demand),
    /// An agent passes unless this is the first reason for which it may not run the project's tasks.
    Lacks(Refusal),
}

impl Fleet {
    /// Splits a shard's requirements into single conditions, starting with the permissions that the agent needs.
    ///
    /// Users are told the first condition that fails, so the order matters. Conditions that no agent can fail are
    /// mostly left out, such as a single CPU, or a kind or a feature that every known class accepts.
    pub(crate) fn conditions_of(&self, demand: &Demand) -> Vec<Condition> {
        let Demand { kind, required: all, consent, providers, excluded, features, .. } = demand;
        let mut conditions = Vec::new();
        if providers.is_some() {
            let test = Test::Lacks(Refusal::Project);
            conditions.push(Condition { name: "allowed by the project".into(), code: Mismatch::ProjectConsent, test });
        }
        if let Some(needed) = demand.permissions() {
            let mut add = |name: &str, code, refusal| {
                conditions.push(Condition { name: name.into(), code, test: Test::Lacks(refusal) });
            };
            add("accepting the project's commands", Mismatch::AgentConsent, Refusal::Owner);
            add("allowed by the project", Mismatch::ProjectConsent, Refusal::Project);
            if needed.network {
                add("allowing the network", Mismatch::Network, Refusal::Network);
            }
            if !needed.secrets.is_empty() {
                add("providing the secrets", Mismatch::Secret, Refusal::Secret);
            }
            if !needed.volumes.is_empty() {
                add("providing the volumes", Mismatch::Volume, Refusal::Volume);
            }
            if needed.in_place.is_some() {
                add("offering the folder in place", Mismatch::Volume, Refusal::Folder);
                add("allowed by the submitter", Mismatch::ProjectConsent, Refusal::Submitter);
            }
            if consent.is_some() {
                add("not quarantined", Mismatch::Quarantined, Refusal::Quarantine);
            }
        }
        if let Some(name) = kind.as_ref()
            && self.classes().any(|class| !class.kinds.is_empty())
        {
            let test = Test::Meets(Demand { kind: kind.clone(), ..Demand::default() });
            conditions.push(Condition { name: format!("kind={name}"), code: Mismatch::Kind, test });
        }
        let mut add = |name, code, required: Requirements| {
            conditions.push(Condition { name, code, test: Test::Meets(required.into()) });
        };
        let none = Requirements::default;
        if let cpus @ 2.. = all.cpus {
            add(format!("cpus>={cpus}"), Mismatch::Cpus, Requirements { cpus, ..none() });
        }
        if let Some(class) = &all.cpu_class {
            add(
                format!("class={class}"),
                Mismatch::CpuClass,
                Requirements { cpu_class: Some(class.clone()), ..none() },
            );
        }
        if let Some(gpu) = &all.gpu {
            add(format!("gpu={gpu}"), Mismatch::Gpu, Requirements { gpu: Some(gpu.clone()), ..none() });
        }
        if let memory_bytes @ 1.. = all.memory_bytes {
            add(format!("memory>={}", size(memory_bytes)), Mismatch::Memory, Requirements { memory_bytes, ..none() });
        }
        if let disk_bytes @ 1.. = all.disk_bytes {
            add(format!("disk>={}", size(disk_bytes)), Mismatch::Disk, Requirements { disk_bytes, ..none() });
        }
        if !all.regions.is_empty() {
            let name = format!("region in [{}]", all.regions.join(","));
            add(name, Mismatch::Region, Requirements { regions: all.regions.clone(), ..none() });
        }
        for name in &all.software {
            add(
                format!("software={name}"),
                Mismatch::Software,
                Requirements { software: alloc::vec![name.clone()], ..none() },
            );
        }
        for name in features.iter().filter(|name| self.classes().any(|class| !class.knows(name))) {
            let test = Test::Meets(Demand { features: Features::from_iter([name]), ..Demand::default() });
            conditions.push(Condition { name: format!("feature={name}"), code: Mismatch::Feature, test });
        }
        // This comes late, so that it is named if an outvoted agent is the only one that meets the requirements.
        if consent.as_ref().is_some_and(|needed| self.outvoted_of(needed.project).next().is_some()) {
            let test = Test::Lacks(Refusal::Outvoted);
            conditions.push(Condition { name: "not outvoted".into(), code: Mismatch::Quarantined, test });
        }
        if !excluded.is_empty() {
            let test = Test::Meets(Demand { excluded: excluded.clone(), ..Demand::default() });
            let name = "health (not excluded for failing this job's tasks)".into();
            conditions.push(Condition { name, code: Mismatch::Quarantined, test });
        }
        conditions
    }

    /// Returns the name of the first condition of a demand that a new agent of a provider would fail, or `None` if it
    /// would pass them all. `offer` and `cpus` describe that agent, which has not connected yet.
    pub(crate) fn would_fail(
        &self,
        provider: ProviderId,
        offer: &Capabilities,
        cpus: u32,
        demand: &Demand,
    ) -> Option<String> {
        // The first consent that such an agent would lack, if any. This assumes that the user whom the agent names as
        // its owner confirms that.
        let refusal = self.class_refusal(&AgentClass::of(offer, provider, offer.commands.named_owner()), demand);
        let fails = |condition: &Condition| match &condition.test {
            Test::Meets(part) => !self.would_meet(provider, offer, cpus, part),
            Test::Lacks(reason) => refusal == Some(*reason),
        };
        if let Some(failed) = self.conditions_of(demand).into_iter().find(fails) {
            return Some(failed.name);
        }
        // Test the job's kind and features separately. `conditions_of` lists them only if a known agent may fail them,
        // and this agent is not known yet.
        if let Some(kind) = &demand.kind
            && !offer.kinds.is_empty()
            && !offer.kinds.contains(kind)
        {
            return Some(format!("kind={kind}"));
        }
        // An agent that does not list its features is assumed to know all of them.
        let missing = demand.features.first_missing_from(offer.features.as_ref()?)?;
        Some(format!("feature={missing}"))
    }

    /// Returns how many of the `conditions` of a demand an agent passes before the first that it fails.
    pub(crate) fn passed_count(&self, id: AgentId, demand: &Demand, conditions: &[Condition]) -> usize {
        let passes = |condition: &&Condition| match &condition.test {
            Test::Meets(part) => self.meets(id, part),
            Test::Lacks(refusal) => self.refusal(id, demand) != Some(*refusal),
        };
        conditions.iter().take_while(passes).count()
    }
}
