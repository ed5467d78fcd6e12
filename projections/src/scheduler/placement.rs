//! Placement chooses, among the agents that can run a shard, the agent that is expected to finish it first.
//!
//! The least busy agent is often the wrong choice, because it may be slow or may have to download gigabytes that
//! another agent has cached. Estimating the time on every agent would cost too much in a large fleet.
//! [`Scheduler::best_agent`] therefore compares only a few candidates, each of which has free capacity and passes the
//! caller's eligibility test:
//!
//! * The best-ranked agent of each *class*, a group of agents with the same capabilities. An agent's [`Rank`] orders it
//!   by how full it is, then by a penalty for failures, a slow link and load, and then by its ID.
//! * The agents that probably have the shard's largest *shared input*, a file that all shards of the stage read. Only
//!   the 64 such agents with the lowest IDs are looked at, even if all of them turn out to be busy.
//!
//! Two filters then apply in order. In both, an agent is *idle* if it could start the shard at once and is not known to
//! take twice as long as its class, or longer.
//!
//! 1. If a candidate without GPUs is idle, the candidates with GPUs are dropped, to keep their CPUs free for GPU work.
//! 2. If any candidate is idle, the candidates from pools are dropped, so that unused machines can shut down. The
//!    exceptions are the best-ranked idle candidate, and those that would save over 1 s of its download time. Idle
//!    agents of pools rank fullest first.
//!
//! The remaining candidate with the lowest cost wins, and the better rank breaks a tie:
//!
//! ```text
//! time = run time * slowdown * (leases / CPUs + 1) + latency + download time
//! cost = time * (1 + 0.5 * load + 0.1 * region share) / reliability
//! ```
//!
//! The run time is the cost model's estimate, corrected by measurements of the agent's CPU class, and the slowdown is
//! the agent's own run time relative to that. `leases / CPUs` is rounded down. Load is the fraction of CPUs in use,
//! and reliability the recent fraction of successful attempts. The region share, which spreads a job over regions, is
//! the fraction of the job's leases that went to the agent's region, or 0 if there is only one region.
//!
//! # Example
//!
//! A shard takes 10 s and reads a shared input of 1 GB. Three agents of one class have four CPUs and no latency.
//!
//! * A has no leases and the best rank, but has to download the input at 50 MB/s. Its cost is 10 + 20 = 30 s.
//! * B has the input, a slowdown of 1.5 and two running shards (load 0.5). It costs 15 * 1.25 = 18.75 s, and wins.
//! * C has the input and no leases, but a reliability of 0.5. Its cost is 10 / 0.5 = 20 s.
//!
//! # Cached inputs
//!
//! [`Locality`] infers what agents have cached, and assumes that each keeps about the 16 files that it used last. An
//! agent counts as having the shared inputs once it is assigned a built-in shard, or once it has started a task. A
//! task's upload of at least 8 MiB counts as cached too. Files that only one shard reads always count as downloads.
//!
//! An iterative job reads the same blocks of its input in stage after stage, and agents keep those blocks in memory. The
//! agent that last had a shard with the same index is the shard's *keeper*. It is always a candidate, and for any other
//! agent the blocks count as a download.
//!
//! # Invariants
//!
//! * The limit on candidates and the filters never leave a shard unplaced while an eligible agent has capacity for it.
//! * A wrong guess about a cache costs only time, because an agent downloads whatever it lacks.

use super::Scheduler;
use super::fleet_agent::{FleetAgent, Rank};
use crate::collections::{CowMap, CowSet};
use crate::demand::Demand;
use crate::digest::impl_root;
use crate::jobs::Job;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, Digest, JobId, LeaseId, ShardAssigned, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of agents that are considered for a shard because they have its inputs cached. The best-ranked agent
/// of each class is considered regardless, so this limit cannot leave a shard unplaced.
const CACHING_AGENTS_SEEN_MAX: usize = 64;
/// The number of shared inputs that an agent is assumed to keep in its cache.
const CACHED_INPUTS_MAX: usize = 16;
/// An upload of at least this size is remembered as cached on its agent. Smaller ones are often bundles of tasks' small
/// outputs, which would only displace the agent's inputs from that record.
const TRACKED_UPLOAD_BYTES_MIN: u64 = 8 << 20;
/// An agent that a pool has started is preferred to the best-ranked idle agent only if its cached inputs save more than
/// this much download time. Otherwise work would be spread over the pool's machines, and none could shut down.
const POOLED_SAVING_US_MIN: u64 = 1_000_000;
/// How much the estimated cost of giving a shard to an agent rises, in thousandths, if all of the agent's CPUs are in
/// use.
const LOAD_PENALTY_PERMILLE: u64 = 500;
/// How much the estimated cost of giving a shard to an agent rises, in thousandths, if the agent's region has had all
/// of the job's shards so far. This spreads a job over regions, so that the job carries on if one is cut off.
const REGION_PENALTY_PERMILLE: u64 = 100;

/// The common prefix of the explanations that [`Scheduler::why_outranked`] returns.
pub(crate) const OUTRANKED: &str = "ranked behind a similar agent";

/// The estimate by which agents are compared for a shard: the time until the agent would have the result, and penalties
/// for load, region and unreliability. The module's introduction has the formula.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The time until the agent has computed the shard, including its wait behind the agent's other leases.
    pub run_us: u128,
    pub latency_us: u32,
    pub download_us: u64,
    /// The share of the agent's CPUs that are in use.
    pub load_permille: u16,
    /// The share of the job's leases that have gone to the agent's region, scaled to the greatest penalty for that.
    pub region_penalty_permille: u64,
    pub reliability_permille: u16,
}

impl Cost {
    /// Returns the expected time until the agent has the result, with its penalties.
    pub fn total_ns(&self) -> u128 {
        let total_us = self.run_us + u128::from(self.latency_us) + u128::from(self.download_us);
        let load_penalty = u64::from(self.load_permille.min(1000)) * LOAD_PENALTY_PERMILLE / 1000;
        // Dividing by the reliability accounts for attempts that have to be repeated.
        let factor_permille =
            (1000 + load_penalty + self.region_penalty_permille) * 1000 / u64::from(self.reliability_permille.max(1));
        // Microseconds times thousandths are nanoseconds.
        total_us.max(1) * u128::from(factor_permille)
    }
}

/// Why a candidate agent for a shard was ruled out before costs were compared: it is kept free for work that needs its
/// GPUs, or it belongs to a pool whose unused machines should shut down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dropped {
    HasGpus,
    IsPooled,
}

/// How one of the candidate agents for a shard fared in the comparison: it was the only one, it had its cost estimated,
/// or it was ruled out beforehand.
#[derive(Clone, Copy, Debug)]
pub enum Comparison {
    /// The agent was the only candidate left, so no cost was computed.
    Unopposed,
    Costed(Cost),
    Dropped(Dropped),
}

/// Where inputs are cached and where each job's shards have gone.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(super) struct Locality {
    /// The agents that have run a shard with each shared input, or have uploaded it.
    #[serde(rename = "holders")]
    caching_agents: CowSet<(Digest, AgentId)>,
    /// The shared inputs that each agent is assumed to have cached, in roughly the order of use, most recent last.
    cached: CowMap<AgentId, Vec<Digest>>,
    /// The number of each unfinished job's shards that went to each region.
    by_region: CowMap<(JobId, u32), u64>,
    /// For each unfinished job, the agent that has the blocks of each shard, by the shard's index in its stage.
    #[serde(default)]
    keepers: CowMap<(JobId, ShardIndex), AgentId>,
}

impl_root!(Locality { caching_agents, cached, by_region, keepers });

impl Locality {
    /// Adds `count` to the job's assignments in `region`. Does nothing without a region.
    pub fn record_assignment(&mut self, job: JobId, region: Option<u32>, count: u64) {
        if let Some(region) = region {
            *self.by_region.get_or_default((job, region)) += count;
        }
    }

    /// Records that an agent has a shard's shared inputs.
    pub fn record_download(&mut self, job: &Job, shard: ShardIndex, agent: AgentId) {
        let Some(stage) = job.stage_of(shard) else { return };
        for (input, _) in stage.needs.inputs.shared() {
            self.record_cached(*input, agent);
        }
    }

    /// Records which agent will have the blocks that newly assigned shards read, if agents keep them.
    pub fn record_keeper(&mut self, job: &Job, e: &ShardAssigned) {
        let Some(stage) = job.stage_of(e.shards.0[0].first).filter(|stage| stage.kept_bytes > 0) else { return };
        for shard in e.shards.iter() {
            self.keepers.insert((e.job, stage.local(shard)), e.agent);
        }
    }

    /// Records that an agent has just used a file, and evicts the agent's oldest entry if its list is full.
    fn record_cached(&mut self, input: Digest, agent: AgentId) {
        // The list is an LRU cache. An input among its newer entries is far from eviction, and need not move.
        if let Some(cached) = self.cached.get(&agent)
            && cached.iter().rev().take(CACHED_INPUTS_MAX / 2).any(|entry| *entry == input)
        {
            return;
        }
        let cached = self.cached.get_or_default(agent);
        cached.retain(|entry| *entry != input);
        if cached.len() == CACHED_INPUTS_MAX {
            self.caching_agents.remove(&(cached.remove(0), agent));
        }
        cached.push(input);
        self.caching_agents.insert((input, agent));
    }

    pub fn forget_job(&mut self, job: JobId) {
        self.by_region.take_of(job);
        self.keepers.take_of(job);
    }

    pub fn forget_agent(&mut self, agent: AgentId) {
        self.keepers.retain(|_, keeper| *keeper != agent);
        for input in self.cached.remove(&agent).unwrap_or_default() {
            self.caching_agents.remove(&(input, agent));
        }
    }

    /// Returns the agents that have a shard's largest shared input.
    fn agents_with_cached_input(&self, job: &Job, shard: ShardIndex) -> impl Iterator<Item = AgentId> {
        let largest = job.stage_of(shard).and_then(|stage| stage.needs.inputs.shared().first());
        largest.into_iter().flat_map(|(input, _)| self.caching_agents.of(*input)).copied()
    }

    /// Returns the share of a job's shards that went to a region, scaled to `whole`.
    fn region_share(&self, job: JobId, region: u32, whole: u64) -> u64 {
        let all: u64 = self.by_region.of(job).map(|(_, count)| count).sum();
        self.by_region.get(&(job, region)).map_or(0, |count| count * whole / all)
    }
}

impl Scheduler {
    /// Returns the best agent for a shard of a job among those that have room and that `is_eligible`.
    ///
    /// `observe` is called with each candidate agent and how it fared in the comparison, possibly twice for one agent.
    pub(crate) fn best_agent(
        &self,
        (id, job, shard): (JobId, &Job, ShardIndex),
        demand: &Demand,
        is_eligible: impl Fn(AgentId) -> bool,
        mut observe: impl FnMut(AgentId, Comparison),
    ) -> Option<AgentId> {
        let fleet = &self.fleet;
        // A candidate is a `Rank`, a tuple that ends with the agent's ID. Lower ranks are better.
        let mut candidates = fleet.best_of_each_class(demand, &is_eligible);
        let caching_agents =
            self.locality.agents_with_cached_input(job, shard).take(self.search_limit(CACHING_AGENTS_SEEN_MAX));
        let caching_agents = caching_agents.chain(self.keeper((id, job, shard)));
        let caching_agents =
            caching_agents.filter(|id| fleet.meets(*id, demand) && fleet[*id].room_for(demand) > 0 && is_eligible(*id));
        candidates.extend(caching_agents.filter_map(|id| fleet[id].rank()));
        // Avoid agents with GPUs if an idle agent without any can run the shard. The shard would take the CPUs and
        // memory that GPU work needs, and leave the GPUs unusable.
        let has_gpus = |id: AgentId| fleet[id].capacity.gpu_permille > 0;
        let is_idle_without_gpus = |id: AgentId| !has_gpus(id) && fleet[id].is_idle_for(demand) && !fleet[id].is_slow();
        if candidates.iter().any(|(.., id)| has_gpus(*id))
            && candidates.iter().any(|(.., id)| is_idle_without_gpus(*id))
        {
            for (.., id) in candidates.extract_if(.., |(.., id)| has_gpus(*id)) {
                observe(id, Comparison::Dropped(Dropped::HasGpus));
            }
        }
        // Choosing by expected time would spread work over a pool's machines, and none would become idle and shut down.
        // So drop the pooled agents other than the best-ranked idle one, unless their cache saves enough time.
        let is_idle = |(.., id): &&Rank| fleet[*id].is_idle_for(demand) && !fleet[*id].is_slow();
        if candidates.iter().any(|(.., id)| fleet[*id].is_pooled)
            && let Some(&(.., best_idle)) = candidates.iter().filter(is_idle).min()
        {
            let download_us_limit = self.download_us(job, shard, best_idle).saturating_sub(POOLED_SAVING_US_MIN);
            let is_dropped = |id: AgentId| {
                id != best_idle && fleet[id].is_pooled && self.download_us(job, shard, id) >= download_us_limit
            };
            for (.., id) in candidates.extract_if(.., |(.., id)| is_dropped(*id)) {
                observe(id, Comparison::Dropped(Dropped::IsPooled));
            }
        }
        // An agent is listed twice if it is the best of its class and also has the input.
        if let [(.., only), ref others @ ..] = candidates[..]
            && others.iter().all(|(.., other)| *other == only)
        {
            observe(only, Comparison::Unopposed);
            return Some(only);
        }
        let cost_and_rank = |rank @ (.., agent): Rank| {
            let cost = self.expected_cost((id, job, shard), agent);
            observe(agent, Comparison::Costed(cost));
            (cost.total_ns(), rank)
        };
        let (_, (.., best)) = candidates.into_iter().map(cost_and_rank).min()?;
        Some(best)
    }

    /// Explains to a user why an eligible agent with free capacity was not among the `candidates` for a shard: an agent
    /// with the same capabilities had a better rank.
    pub(crate) fn why_outranked(&self, id: AgentId, candidates: impl Iterator<Item = AgentId>) -> String {
        let agent = &self.fleet[id];
        let class = agent.ready.map(|(class, _)| class);
        let rivals = candidates.map(|rival| &self.fleet[rival]);
        let rival =
            rivals.filter(|rival| rival.ready.map(|(class, _)| class) == class).min_by_key(|rival| rival.rank());
        let (Some((delay, penalty, _)), Some(rival)) = (agent.rank(), rival) else { return OUTRANKED.into() };
        let (rival_delay, rival_penalty, _) = rival.rank().expect("a candidate has room");
        let [own, other] = [agent, rival].map(FleetAgent::penalties);
        let worst_part = (0..own.len()).max_by_key(|part| own[*part].saturating_sub(other[*part])).unwrap_or(0);
        let cause = if agent.is_pooled {
            "a pool's machines are filled one at a time, so that unused ones can shut down"
        } else if delay > rival_delay {
            "it had more work than that agent, or was slower"
        } else if penalty > rival_penalty {
            ["more of its attempts had failed", "it had a slower network link", "it had a higher CPU load"][worst_part]
        } else {
            "both were equally suitable, and the other agent had enrolled first"
        };
        format!("{OUTRANKED}: {cause}")
    }

    /// Returns the agent that has a shard's blocks of input from an earlier stage, if there is one.
    pub(crate) fn keeper(&self, (id, job, shard): (JobId, &Job, ShardIndex)) -> Option<AgentId> {
        let stage = job.stage_of(shard).filter(|stage| stage.kept_bytes > 0)?;
        self.locality.keepers.get(&(id, stage.local(shard))).copied()
    }

    /// Returns how long an agent is expected to take to download what it lacks of a shard's inputs.
    pub(crate) fn download_us(&self, job: &Job, shard: ShardIndex, agent: AgentId) -> u64 {
        self.fleet[agent].link.download_us(self.lacking_bytes(job, shard, agent))
    }

    /// Returns the size of those of a shard's inputs that an agent is not known to have.
    pub(super) fn lacking_bytes(&self, job: &Job, shard: ShardIndex, agent: AgentId) -> u64 {
        let Some(stage) = job.stage_of(shard) else { return 0 };
        let mut total = stage.needs.inputs.own_bytes(stage.local(shard));
        for (input, bytes) in stage.needs.inputs.shared() {
            if !self.locality.caching_agents.contains(&(*input, agent)) {
                total = total.saturating_add(*bytes);
            }
        }
        total
    }

    /// Records that an agent has a task's shared inputs and its job's software ready, which makes it a better choice
    /// for that job's other tasks.
    pub(crate) fn record_start(&mut self, job: &Job, lease: LeaseId, agent: AgentId) {
        self.locality.record_download(job, lease.shard, agent);
        self.fleet.update(agent, |record| record.last_job = Some(lease.job));
    }

    /// Records that an agent has a blob that one of its tasks has written, and that a later job may read.
    pub(crate) fn record_upload(&mut self, agent: AgentId, digest: Digest, bytes: u64) {
        if bytes >= TRACKED_UPLOAD_BYTES_MIN {
            self.locality.record_cached(digest, agent);
        }
    }

    /// Returns what it would cost to give an agent one more shard.
    fn expected_cost(&self, (id, job, shard): (JobId, &Job, ShardIndex), agent: AgentId) -> Cost {
        let record = &self.fleet[agent];
        let shard_us = u128::from(self.expected_ns(job, agent, job.shard_cost_ns()) / 1000);
        let shard_us = shard_us * u128::from(record.assumed_slowdown_percent()) / 100;
        // The shards that the agent already holds go first, one per CPU at a time.
        let waves = u128::from(record.leases / record.cpus().unwrap_or(1)) + 1;
        let region = self.fleet.region_of(agent);
        let mut lacking_bytes = self.lacking_bytes(job, shard, agent);
        if self.keeper((id, job, shard)).is_some_and(|keeper| keeper != agent) {
            lacking_bytes = lacking_bytes.saturating_add(job.stage_of(shard).map_or(0, |stage| stage.kept_bytes));
        }
        Cost {
            run_us: shard_us * waves,
            latency_us: record.link.latency_us,
            download_us: record.link.download_us(lacking_bytes),
            load_permille: record.load_permille,
            region_penalty_permille: region
                .map_or(0, |region| self.locality.region_share(id, region, REGION_PENALTY_PERMILLE)),
            reliability_permille: record.reliability_permille,
        }
    }

    /// Returns how long one of an agent's CPUs is expected to take for work that the cost model puts at `cost_ns`.
    pub(crate) fn expected_ns(&self, job: &Job, agent: AgentId, cost_ns: u64) -> u64 {
        self.timing.get(&self.profile_key(job, agent)).map_or(cost_ns, |profile| profile.estimate_ns(cost_ns))
    }

    pub(super) fn profile_key(&self, job: &Job, agent: AgentId) -> super::TimingProfileKey {
        super::TimingProfileKey {
            kind: job.submitted.kind.clone(),
            adapter_version: job.submitted.adapter_version,
            cpu_class: self.fleet.class_of(agent).map(|class| class.cpu_class.clone()).unwrap_or_default(),
        }
    }

    pub(crate) fn timing_profile(&self, key: &super::TimingProfileKey) -> Option<&super::TimingProfile> {
        self.timing.get(key)
    }
}
