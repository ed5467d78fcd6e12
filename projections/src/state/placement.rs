//! What the choice of an agent needs to know besides the agents' ranks: who has which input blobs, where a job's shards went, and
//! whose GPUs are taken.

use super::World;
use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Sets of input blobs remembered for each agent. Agents have caches of limited size.
const INPUTS_COUNT_MAX: usize = 8;

/// The input blobs of a job.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct Inputs {
    /// BLAKE3 of their digests.
    pub set: Digest,
    /// Mean size. A shard mostly reads one blob or a few. Units: bytes.
    pub blob_bytes: u64,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Placement {
    /// Of open jobs that have some.
    inputs: CowMap<JobId, Inputs>,
    /// Agents that had shards of a job with these inputs, so that they probably have the blobs.
    holders: CowMap<(Digest, AgentId), ()>,
    /// The same by agent, oldest first.
    held: CowMap<AgentId, Vec<Digest>>,
    /// Shards of open jobs that agents of a region got. A region has the number of its first class of agents.
    by_region: CowMap<(JobId, u32), u64>,
    /// Agents that have leases for GPUs, with the class of an agent that has only the free ones.
    classes: CowMap<AgentId, u32>,
}

impl Placement {
    pub(crate) fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.held.is_empty() && self.by_region.is_empty() && self.classes.is_empty()
    }

    pub(crate) fn inputs_of(&self, job: JobId) -> Option<Inputs> {
        self.inputs.get(&job).copied()
    }

    pub(crate) fn set_inputs(&mut self, job: JobId, inputs: Inputs) {
        self.inputs.insert(job, inputs);
    }

    pub(crate) fn has_inputs(&self, agent: AgentId, inputs: &Inputs) -> bool {
        self.holders.contains(&(inputs.set, agent))
    }

    /// Agents that probably have these inputs.
    pub(crate) fn holders(&self, inputs: &Inputs) -> impl Iterator<Item = AgentId> {
        self.holders.of(inputs.set).map(|(agent, ())| *agent)
    }

    /// Notes that an agent got `count` shards of a job.
    pub(crate) fn assigned(&mut self, job: JobId, agent: AgentId, region: Option<u32>, count: u64) {
        if let Some(region) = region {
            let known = self.by_region.get(&(job, region)).copied().unwrap_or(0);
            self.by_region.insert((job, region), known + count);
        }
        let Some(inputs) = self.inputs_of(job).filter(|inputs| !self.has_inputs(agent, inputs)) else { return };
        let mut held = self.held.get(&agent).cloned().unwrap_or_default();
        if held.len() == INPUTS_COUNT_MAX {
            self.holders.remove(&(held.remove(0), agent));
        }
        held.push(inputs.set);
        self.held.insert(agent, held);
        self.holders.insert((inputs.set, agent), ());
    }

    /// Shards of a job that agents of each region got.
    pub(crate) fn regions_of(&self, job: JobId) -> impl Iterator<Item = (u32, u64)> {
        self.by_region.of(job).map(|(region, count)| (*region, *count))
    }

    pub(crate) fn forget_job(&mut self, job: JobId) {
        self.inputs.remove(&job);
        if !self.by_region.is_empty() {
            self.by_region.take_of(job);
        }
    }

    /// The class under which an agent waits for leases, if it is not its own.
    pub(crate) fn class_of(&self, agent: AgentId) -> Option<u32> {
        self.classes.get(&agent).copied()
    }

    pub(crate) fn set_class(&mut self, agent: AgentId, class: Option<u32>) {
        match class {
            _ if self.class_of(agent) == class => {}
            Some(class) => drop(self.classes.insert(agent, class)),
            None => drop(self.classes.remove(&agent)),
        }
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[
            self.inputs.root(),
            self.holders.root(),
            self.held.root(),
            self.by_region.root(),
            self.classes.root(),
        ])
    }
}

impl World {
    /// GPUs that an agent's leases take.
    pub(crate) fn taken_gpus(&self, agent: AgentId) -> u32 {
        let grants = self.scheduler.leases.of(agent).iter();
        let taken = grants.filter_map(|grant| {
            let gpu = self.job(grant.job).submitted.requirements.gpu.as_deref()?;
            Some(u64::from(Gpus::of(gpu).count) * grant.shards.count())
        });
        u32::try_from(taken.sum::<u64>()).unwrap_or(u32::MAX)
    }

    /// Leases for shards with these requirements that an agent can be given now.
    pub(crate) fn room_for(&self, id: AgentId, required: &Requirements) -> u32 {
        let agent = self.agent(id);
        let needed = required.gpu.as_deref().map(Gpus::of).filter(|_| self.batch.rules_version >= RulesVersion(4));
        let Some(needed) = needed.filter(|needed| needed.count > 0) else { return agent.free_leases() };
        let own = agent.capabilities.gpu.as_deref().map_or(0, |gpu| Gpus::of(gpu).count);
        agent.free_leases().min(own.saturating_sub(self.taken_gpus(id)) / needed.count)
    }

    /// [`World::room_for`] shards of an open, admitted job.
    pub(crate) fn room_for_job(&self, job: JobId, agent: AgentId) -> u32 {
        let work = self.scheduler.work.get(&job).expect("only open, admitted jobs have shards to assign");
        self.room_for(agent, &self.scheduler.shapes[work.shape as usize])
    }

    /// Builds of an agent's programs that a job requires, such as `ffmpeg/5.1.9/…` for a job that requires `ffmpeg`. The bytes of
    /// results may depend on them.
    pub(crate) fn builds_for(&self, agent: AgentId, required: &Requirements) -> impl Iterator<Item = &String> {
        let is_required = |program: &str| required.software.iter().any(|name| name == program);
        let software = self.agent(agent).capabilities.software.iter();
        software.filter(move |name| name.split_once('/').is_some_and(|(program, _)| is_required(program)))
    }

    /// The first class of agents in the region of class `class`; `None` while all agents are in one region.
    pub(crate) fn region_of(&self, class: u32) -> Option<u32> {
        let classes = &self.scheduler.classes;
        let region = &classes[class as usize].region;
        // The first class belongs to agents that have not joined yet.
        let has_others = classes.iter().skip(1).any(|other| other.region != *region);
        let first = classes.iter().position(|other| other.region == *region).filter(|_| has_others)?;
        Some(first as u32)
    }
}
