//! A demand as a list of single conditions, for telling users which one the agents fail.

use super::{Refusal, Workers};
use crate::demand::{Demand, size};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;

/// One thing that a demand asks of an agent.
pub(crate) struct Condition {
    /// Describes the agents that pass, such as `gpu=a100`.
    pub name: String,
    pub test: Test,
    /// The arguments of `forge agent run` that make an agent pass, if there are any.
    pub flag: Option<String>,
}

pub(crate) enum Test {
    /// The agent meets this demand, which consists only of the condition.
    Meets(Demand),
    /// The agent is not refused for this reason.
    Lacks(Refusal),
}

impl Workers {
    /// Splits a demand into its conditions, starting with consent.
    pub(crate) fn conditions_of(
        &self,
        Demand { kind, required: all, consent, excluded, .. }: &Demand,
    ) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if let Some(needed) = consent {
            let mut add = |name: &str, refusal, flag| {
                conditions.push(Condition { name: name.into(), test: Test::Lacks(refusal), flag });
            };
            let allow = format!("--allow-commands {}", needed.project);
            add("accepting the project's commands", Refusal::Owner, Some(allow.clone()));
            add("allowed by the project", Refusal::Project, None);
            if needed.network {
                add("allowing the network", Refusal::Network, Some(allow + " --allow-network"));
            }
            add("not quarantined", Refusal::Quarantine, None);
        }
        if let Some(name) = kind.as_ref().filter(|_| self.classes().any(|class| !class.kinds.is_empty())) {
            let test = Test::Meets(Demand { kind: kind.clone(), ..Demand::default() });
            conditions.push(Condition { name: format!("kind={name}"), test, flag: Some(format!("--kind {name}")) });
        }
        let mut add = |name, flag, required: Requirements| {
            conditions.push(Condition { name, test: Test::Meets(required.into()), flag });
        };
        let none = Requirements::default;
        if let cpus @ 2.. = all.cpus {
            add(format!("cpus>={cpus}"), Some(format!("--cpus {cpus}")), Requirements { cpus, ..none() });
        }
        if let Some(class) = &all.cpu_class {
            add(format!("class={class}"), None, Requirements { cpu_class: Some(class.clone()), ..none() });
        }
        if let Some(gpu) = &all.gpu {
            add(format!("gpu={gpu}"), None, Requirements { gpu: Some(gpu.clone()), ..none() });
        }
        if let mem_bytes_min @ 1.. = all.mem_bytes_min {
            let flag = Some(format!("--memory {}", size_argument(mem_bytes_min)));
            add(format!("memory>={}", size(mem_bytes_min)), flag, Requirements { mem_bytes_min, ..none() });
        }
        if let scratch_bytes_min @ 1.. = all.scratch_bytes_min {
            // A quarter of an agent's disk space caches inputs.
            let flag = Some(format!("--disk {}", size_argument(scratch_bytes_min.div_ceil(3).saturating_mul(4))));
            add(format!("scratch>={}", size(scratch_bytes_min)), flag, Requirements { scratch_bytes_min, ..none() });
        }
        if let Some(first) = all.regions.first() {
            let name = format!("region in [{}]", all.regions.join(","));
            add(name, Some(format!("--region {first}")), Requirements { regions: all.regions.clone(), ..none() });
        }
        for name in &all.software {
            add(format!("software={name}"), None, Requirements { software: alloc::vec![name.clone()], ..none() });
        }
        if !excluded.is_empty() {
            let test = Test::Meets(Demand { excluded: excluded.clone(), ..Demand::default() });
            conditions.push(Condition {
                name: "health (not excluded for failing this job's tasks)".into(),
                test,
                flag: None,
            });
        }
        conditions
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

/// Formats a size for the command line, rounded up to a whole MiB.
fn size_argument(bytes: u64) -> String {
    match bytes.div_ceil(1 << 20) {
        mib if mib.is_multiple_of(1024) => format!("{}GiB", mib / 1024),
        mib => format!("{mib}MiB"),
    }
}
