//! Classes of agents. A search for an agent looks at each class once, however many agents it has.
//!
//! A *class* is a group of agents with the same capabilities, and a `Demand` is what a shard requires of its agent.
//! *Features* are the adapter versions and task options that an agent's release knows. GPUs are counted in thousandths
//! of a device (`permille`).

use crate::demand::Demand;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{Capabilities, CommandConsent, Features, GpuUse, Gpus, ProviderId, UserId};
use serde::{Deserialize, Serialize};

/// Agents with the same capabilities, with memory rounded down to a power of two.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct AgentClass {
    pub cpu_class: String,
    pub gpu: Option<String>,
    pub region: String,
    pub software: Vec<String>,
    pub kinds: Vec<String>,
    /// ⌊log₂ memory in bytes⌋, or 0 if unknown.
    pub memory_log2: u8,
    /// The agents' provider, and what their owner allows tasks to do. `None` if the agents run no project's programs.
    pub commands: Option<(ProviderId, CommandConsent)>,
    pub features: Option<Features>,
    /// Whether the agents run only verified tasks. This caches whether `features` has [`Features::VERIFY_ONLY`], which
    /// is too slow to look up in every search.
    #[serde(default)]
    pub only_verifies: bool,
    /// The user whom the agents name as their owner, if that user has confirmed it.
    #[serde(default)]
    pub owner: Option<UserId>,
    /// The agents' provider, if some project has allowed or disallowed it. The agents of all other providers can share
    /// classes, because no project tells them apart.
    #[serde(default)]
    pub named_provider: Option<ProviderId>,
}

impl AgentClass {
    /// Returns the class of a provider's agent. `registered_owner` is the user who has vouched for the agent, and
    /// counts as its owner only if the agent names the same user.
    pub(super) fn of(
        capabilities: &Capabilities,
        provider: ProviderId,
        registered_owner: Option<UserId>,
    ) -> AgentClass {
        let Capabilities { cpu_class, gpu, memory_bytes, region, software, kinds, commands, features, .. } =
            capabilities.clone();
        let memory_log2 = memory_bytes.checked_ilog2().unwrap_or(0) as u8;
        let owner = if registered_owner == commands.named_owner() { registered_owner } else { None };
        // The provider matters only for consent. Leaving it out lets agents that run no tasks share a class across
        // providers.
        let commands = if commands.projects.is_empty() { None } else { Some((provider, commands)) };
        let only_verifies = features.as_ref().is_some_and(|features| features.contains(Features::VERIFY_ONLY));
        AgentClass {
            cpu_class,
            gpu,
            region,
            software,
            kinds,
            memory_log2,
            commands,
            features,
            only_verifies,
            owner,
            named_provider: Some(provider),
        }
    }

    /// Returns a copy of this class whose GPUs are reduced to `permille` thousandths of a GPU. Even with 0, the copy
    /// differs from the class of agents without GPUs.
    pub(super) fn with_free_gpus(&self, permille: u32) -> AgentClass {
        let gpu = self.gpu.as_deref().map(|own| Gpus { permille, ..Gpus::of(own) }.to_string());
        AgentClass { gpu, ..self.clone() }
    }

    /// Returns whether the capabilities of this class meet a shard's requirements. The caller still has to check each
    /// agent's capacity, and its permission to run the project's programs.
    pub(super) fn meets(&self, demand: &Demand) -> bool {
        self.meets_with_gpus(demand, u32::MAX)
    }

    /// Returns whether agents of this class can meet a demand, counting at most `gpu_permille_max` of the GPUs that it
    /// needs.
    ///
    /// A class includes how many GPUs its agents have free. The scheduler passes a small cap when it looks for agents
    /// to keep free for a large task, because those will have enough GPUs only once their present tasks have ended.
    ///
    /// An empty list of kinds or regions sets no condition. Memory is compared only by its power of two, so the caller
    /// still has to check each agent's exact capacity, and consent.
    pub(super) fn meets_with_gpus(
        &self,
        Demand { kind, required, features, .. }: &Demand,
        gpu_permille_max: u32,
    ) -> bool {
        let has_gpus = |needed: Gpus<'_>| {
            let needed = Gpus { permille: needed.permille.min(gpu_permille_max), ..needed };
            self.gpu.as_ref().is_some_and(|own| Gpus::of(own).meet(&needed))
        };
        required.cpu_class.as_ref().is_none_or(|needed| runs_on(needed, &self.cpu_class))
            && required.gpu.as_deref().map(Gpus::of).is_none_or(has_gpus)
            && (self.kinds.is_empty() || kind.as_ref().is_none_or(|kind| self.kinds.contains(kind)))
            && (required.regions.is_empty() || required.regions.contains(&self.region))
            && required.software.iter().all(|name| self.software.contains(name))
            && u32::from(self.memory_log2) >= required.memory_bytes.checked_ilog2().unwrap_or(0)
            && features.iter().all(|name| self.knows(name))
    }

    /// Returns whether agents of this class compute built-in shards on their GPUs.
    pub fn uses_gpus(&self) -> bool {
        self.gpu.is_some() && self.features.as_ref().and_then(GpuUse::reported_in) == Some(GpuUse::Used)
    }

    /// Returns whether agents of this class know an adapter version or a task option.
    pub(super) fn knows(&self, feature: &str) -> bool {
        self.features.as_ref().is_none_or(|known| known.contains(feature))
    }
}

/// Returns whether code for one CPU class runs on another. The x86 classes are ordered; any other matches only itself.
fn runs_on(required: &str, offered: &str) -> bool {
    let level = |name: &str| ["sse2", "avx2", "avx512"].iter().position(|class| *class == name);
    match (level(required), level(offered)) {
        (Some(required), Some(offered)) => required <= offered,
        _ => required == offered,
    }
}
