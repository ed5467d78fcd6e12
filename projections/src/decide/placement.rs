//! Which agent gets a shard: of those that can do it, the one that will probably have its result first.
//!
//! Agents with equal capabilities are ranked by load, pace, failures and latency (`transitions/agent.rs`). Here, the first ones of
//! each class, and agents that have the job's input blobs, are compared by the time that they are expected to take.

use crate::jobs::Job;
use crate::scheduler::Rank;
use crate::state::{Inputs, World};
use alloc::vec::Vec;
use forge_event::*;

/// Agents with a job's input blobs that are compared.
const HOLDERS_SEEN_MAX: usize = 64;

// The weights of the criteria. Another value is another policy.

/// How fast an agent is expected to download input blobs. Units: bytes per µs.
const DOWNLOAD_RATE: u64 = 50;
/// An agent whose processors are busy with other programs counts as slower by this share at most. Units: permille.
const LOAD_PERMILLE: u64 = 500;
/// An agent in a region that got all of the job's shards so far counts as slower by this share. So the shards spread over regions,
/// and the job goes on when one of them is cut off. Units: permille.
const REGION_PERMILLE: u64 = 100;

/// What the expected times of all agents for a job have in common.
struct Comparison<'w> {
    world: &'w World,
    job: &'w Job,
    inputs: Option<Inputs>,
    /// Shards that agents of each region got, and all of them.
    regions: Vec<(u32, u64)>,
    region_sum: u64,
    /// Time of a shard on the CPU classes that were asked for. Units: µs.
    shard_us: Vec<(&'w str, u64)>,
}

impl<'w> Comparison<'w> {
    fn new(world: &'w World, id: JobId) -> Self {
        let placement = &world.added.placement;
        let regions: Vec<(u32, u64)> = placement.regions_of(id).collect();
        let region_sum = regions.iter().map(|(_, count)| count).sum();
        let inputs = placement.inputs_of(id);
        Comparison { world, job: world.job(id), inputs, regions, region_sum, shard_us: Vec::new() }
    }

    /// Time of a shard on an average agent of the same CPU class.
    fn shard_us(&mut self, id: AgentId, cpu_class: &'w str) -> u64 {
        let known = self.shard_us.iter().find(|(class, _)| *class == cpu_class).map(|(_, us)| *us);
        known.unwrap_or_else(|| {
            let us = self.world.expected_shard_ns(self.job, id) / 1000;
            self.shard_us.push((cpu_class, us));
            us
        })
    }

    /// Expected time until the agent has the result of one more shard. Units: µs.
    fn expected_us(&mut self, id: AgentId) -> u64 {
        let world = self.world;
        let agent = world.agent(id);
        let pace = match world.reputation_of(id).slowdown_percent {
            0 => 100,
            percent => u64::from(percent),
        };
        let shard_us = self.shard_us(id, &agent.capabilities.cpu_class).saturating_mul(pace) / 100;
        let slots = agent.session.map_or(1, |session| session.slots.max(1));
        // The agent's other shards come first, as many at once as it has slots.
        let batches = u64::from(agent.leases / slots) + 1;
        let has_inputs = self.inputs.is_none_or(|inputs| world.added.placement.has_inputs(id, &inputs));
        let download_us = self.inputs.filter(|_| !has_inputs).map_or(0, |inputs| inputs.blob_bytes / DOWNLOAD_RATE);
        let us =
            shard_us.saturating_mul(batches).saturating_add(u64::from(agent.latency_us)).saturating_add(download_us);
        let load = u64::from(agent.load_permille.min(1000)) * LOAD_PERMILLE / 1000;
        let region =
            world.region_of(agent.class()).and_then(|own| self.regions.iter().find(|(region, _)| *region == own));
        let region = region.map_or(0, |(_, count)| count * REGION_PERMILLE / self.region_sum.max(1));
        // A shard that fails must be done again.
        let failures = u64::from(agent.reliability_permille.max(1));
        let permille = (1000 + load + region) * 1000 / failures;
        u64::try_from(u128::from(us.max(1)) * u128::from(permille)).unwrap_or(u64::MAX)
    }
}

impl World {
    /// The best agent for a shard of a job that has room and that `may_have` it.
    pub(super) fn best_agent(&self, job: JobId, may_have: impl Fn(AgentId) -> bool) -> Option<AgentId> {
        let work = self.scheduler.work.get(&job).expect("only open, admitted jobs have shards to assign");
        let required = &self.scheduler.shapes[work.shape as usize];
        let fits = |id: AgentId| {
            let has_memory = self.agent(id).capabilities.mem_bytes >= required.mem_bytes_min;
            has_memory && self.room_for(id, required) > 0 && may_have(id)
        };
        // The best of each class.
        let mut candidates: Vec<Rank> = Vec::new();
        for class in self.classes_for(work.shape).filter(|class| self.scheduler.ready_counts[*class as usize] > 0) {
            let ready = self.scheduler.ready.range_from(&(class, (0, 0, AgentId(0))));
            let mut ready = ready.take_while(|((c, _), ())| *c == class).map(|((_, rank), ())| *rank);
            candidates.extend(ready.find(|(_, _, id)| fits(*id)));
        }
        if self.batch.rules_version < RulesVersion(4) {
            return candidates.into_iter().min().map(|(_, _, id)| id);
        }
        let mut comparison = Comparison::new(self, job);
        if let Some(inputs) = &comparison.inputs {
            let holders = self.added.placement.holders(inputs).take(HOLDERS_SEEN_MAX);
            let free =
                holders.filter(|id| self.agent_meets(self.agent(*id), required) && self.room_for(*id, required) > 0);
            candidates.extend(free.filter(|id| may_have(*id)).filter_map(|id| self.agent(id).ready));
        }
        match candidates.as_slice() {
            [] => None,
            [(_, _, only)] => Some(*only),
            _ => candidates.into_iter().min_by_key(|rank| (comparison.expected_us(rank.2), *rank)).map(|(_, _, id)| id),
        }
    }
}
