//! Placement: of the agents that can run a shard, choose the one that is expected to finish it first.
//!
//! The candidates are the best-ranked agent of each class and the agents that probably have the job's inputs cached.

use super::Scheduler;
use crate::collections::CowMap;
use crate::demand::Demand;
use crate::digest::{digest_of, impl_root};
use crate::jobs::Job;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Maximum number of agents with cached inputs that are considered for a shard.
const CACHE_HOLDERS_SEEN_MAX: usize = 64;
/// The number of input sets that an agent is assumed to keep in its cache.
const CACHED_INPUTS_MAX: usize = 8;
/// The assumed download rate of an agent.
const DOWNLOAD_BYTES_PER_US: u64 = 50;
/// The penalty for a machine that is fully loaded by other processes.
const LOAD_PENALTY_PERMILLE: u64 = 500;
/// The penalty for a region that has had all of the job's shards so far. It spreads a job over regions, so that the job
/// carries on if one is cut off.
const REGION_PENALTY_PERMILLE: u64 = 100;

/// The input blobs of a job.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
struct Inputs {
    /// Identifies the set of blobs.
    set: Digest,
    /// A shard typically reads only one blob or a few.
    mean_blob_bytes: u64,
}

/// Where inputs are cached and where each job's shards have gone.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(super) struct Locality {
    /// For open jobs that have inputs.
    inputs: CowMap<JobId, Inputs>,
    /// The agents that have run a job with each set of inputs.
    holders: CowMap<(Digest, AgentId), ()>,
    /// The same by agent, oldest first.
    cached: CowMap<AgentId, Vec<Digest>>,
    /// The number of each open job's shards that went to each region.
    by_region: CowMap<(JobId, u32), u64>,
}

impl_root!(Locality { inputs, holders, cached, by_region });

impl Locality {
    pub fn add_job(&mut self, job: JobId, inputs: &[Digest], bytes: u64) {
        if let Some(mean_blob_bytes) = bytes.checked_div(inputs.len() as u64) {
            self.inputs.insert(job, Inputs { set: digest_of(inputs), mean_blob_bytes });
        }
    }

    pub fn record_assignment(&mut self, job: JobId, agent: AgentId, region: Option<u32>, count: u64) {
        if let Some(region) = region {
            *self.by_region.get_or_default((job, region)) += count;
        }
        let Some(inputs) = self.uncached_inputs(job, agent) else { return };
        let cached = self.cached.get_or_default(agent);
        if cached.len() == CACHED_INPUTS_MAX {
            self.holders.remove(&(cached.remove(0), agent));
        }
        cached.push(inputs.set);
        self.holders.insert((inputs.set, agent), ());
    }

    pub fn forget_job(&mut self, job: JobId) {
        self.inputs.remove(&job);
        self.by_region.take_of(job);
    }

    pub fn forget_agent(&mut self, agent: AgentId) {
        for set in self.cached.remove(&agent).unwrap_or_default() {
            self.holders.remove(&(set, agent));
        }
    }

    fn uncached_inputs(&self, job: JobId, agent: AgentId) -> Option<Inputs> {
        self.inputs.get(&job).copied().filter(|inputs| !self.holders.contains(&(inputs.set, agent)))
    }

    fn cache_holders(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        self.inputs.get(&job).into_iter().flat_map(|inputs| self.holders.of(inputs.set)).map(|(agent, ())| *agent)
    }

    /// Returns the share of a job's shards that went to a region, scaled to `whole`.
    fn region_share(&self, job: JobId, region: u32, whole: u64) -> u64 {
        let all: u64 = self.by_region.of(job).map(|(_, count)| count).sum();
        self.by_region.get(&(job, region)).map_or(0, |count| count * whole / all)
    }
}

impl Scheduler {
    /// Returns the best agent for a shard of a job among those that have room and that `is_eligible`.
    pub(crate) fn best_agent(
        &self,
        (id, job): (JobId, &Job),
        demand: &Demand,
        is_eligible: impl Fn(AgentId) -> bool,
    ) -> Option<AgentId> {
        let workers = &self.workers;
        let mut candidates = workers.best_of_each_class(demand, &is_eligible);
        let holders = self.locality.cache_holders(id).take(CACHE_HOLDERS_SEEN_MAX);
        let holders =
            holders.filter(|id| workers.meets(*id, demand) && workers[*id].room_for(demand) > 0 && is_eligible(*id));
        candidates.extend(holders.filter_map(|id| workers[id].rank()));
        match candidates[..] {
            [(.., only)] => Some(only),
            _ => candidates
                .into_iter()
                .min_by_key(|rank| (self.expected_cost(id, job, rank.2), *rank))
                .map(|rank| rank.2),
        }
    }

    /// Returns the expected time until an agent has the result of one more shard, with penalties, in nanoseconds.
    fn expected_cost(&self, id: JobId, job: &Job, agent: AgentId) -> u128 {
        let worker = &self.workers[agent];
        let shard_us = u128::from(self.expected_ns(job, agent, job.shard_cost_ns()) / 1000);
        let shard_us = shard_us * u128::from(worker.assumed_slowdown_percent()) / 100;
        // The shards that it already holds go first, one per slot at a time.
        let waves = u128::from(worker.leases / worker.slots().unwrap_or(1)) + 1;
        let download_us =
            self.locality.uncached_inputs(id, agent).map_or(0, |inputs| inputs.mean_blob_bytes / DOWNLOAD_BYTES_PER_US);
        let us = shard_us * waves + u128::from(u64::from(worker.latency_us) + download_us);

        let load = u64::from(worker.load_permille.min(1000)) * LOAD_PENALTY_PERMILLE / 1000;
        let region = self
            .workers
            .region_of(agent)
            .map_or(0, |region| self.locality.region_share(id, region, REGION_PENALTY_PERMILLE));
        // Dividing by the reliability accounts for attempts that have to be repeated.
        us.max(1) * u128::from((1000 + load + region) * 1000 / u64::from(worker.reliability_permille.max(1)))
    }

    /// Returns how long one of an agent's slots is expected to take for work that the cost model puts at `cost_ns`.
    pub(super) fn expected_ns(&self, job: &Job, agent: AgentId, cost_ns: u64) -> u64 {
        self.timing.get(&self.profile_key(job, agent)).map_or(cost_ns, |profile| profile.estimate_ns(cost_ns))
    }

    pub(super) fn profile_key(&self, job: &Job, agent: AgentId) -> super::TimingProfileKey {
        super::TimingProfileKey {
            kind: job.submitted.kind.clone(),
            adapter_version: job.submitted.adapter_version,
            cpu_class: self.workers.class_of(agent).map(|class| class.cpu_class.clone()).unwrap_or_default(),
        }
    }

    pub(crate) fn timing_profile(&self, key: &super::TimingProfileKey) -> Option<&super::TimingProfile> {
        self.timing.get(key)
    }
}
