//! Questions that need several parts of the state.

use super::World;
use super::accounting::Account;
use super::agents::{Agent, TimingProfileKey};
use super::aggregator::{AccumulatorUsage, StageAccumulators};
use super::jobs::{Job, JobState};
use super::scheduler::{Grant, PartialShard};
use alloc::collections::BTreeMap;
use forge_event::*;

impl World {
    /// Whether the client paused the job and it is not over.
    pub fn is_paused(&self, job: JobId) -> bool {
        self.added.paused.contains(&job)
    }

    /// A job's state for clients: that of a paused job is [`JobState::Paused`] while it has shards to start.
    pub fn state_of(&self, id: JobId, job: &Job) -> JobState {
        let can_pause = matches!(job.state, JobState::Planning | JobState::Queued | JobState::Running);
        if can_pause && self.added.paused.contains(&id) { JobState::Paused } else { job.state }
    }

    /// When a job ended. [`Job::updated_at`] may be later. `None` while it is open.
    pub fn ended_at(&self, id: JobId, job: &Job) -> Option<Timestamp> {
        job.ended.map(|_| self.added.ended_at.get(&id).copied().unwrap_or(job.updated_at))
    }

    pub(crate) fn agent_meets(&self, agent: &Agent, required: &Requirements) -> bool {
        agent.capabilities.mem_bytes >= required.mem_bytes_min
            && self.scheduler.classes.get(agent.class() as usize).is_some_and(|class| class.meets(required))
    }

    /// Agents with a session whose class meets the requirements.
    pub fn agents_for<'w>(&'w self, required: &'w Requirements) -> impl Iterator<Item = &'w Agent> + 'w {
        let meets = |class: u32| self.scheduler.classes.get(class as usize).is_some_and(|c| c.meets(required));
        let live = self.agents.sessions.iter().filter_map(|((_, agent), ())| self.agents.agents.get(agent));
        live.map(|agent| &**agent).filter(move |agent| meets(agent.class()))
    }

    /// Slots of all agents that [`World::agents_for`] gives.
    pub fn slots_for(&self, required: &Requirements) -> u32 {
        self.agents_for(required).filter_map(|a| a.session).fold(0, |sum, s| sum.saturating_add(s.slots))
    }

    /// How long a shard of `units` work units takes on the agents that meet the requirements, averaged over their slots. A class
    /// without a timing profile counts with the cost model's time. `None` if no class has a profile. Units: nanoseconds.
    pub fn estimated_shard_ns(
        &self,
        kind: &str,
        adapter_version: u16,
        required: &Requirements,
        units: u64,
    ) -> Option<u64> {
        let mut slots_of: BTreeMap<&str, u64> = BTreeMap::new();
        for agent in self.agents_for(required) {
            let slots = agent.session.map_or(0, |s| u64::from(s.slots.max(1)));
            *slots_of.entry(&agent.capabilities.cpu_class).or_default() += slots;
        }
        let (mut sum, mut all, mut has_profile) = (0u128, 0u128, false);
        for (cpu_class, slots) in slots_of {
            let key = TimingProfileKey { kind: kind.into(), adapter_version, cpu_class: cpu_class.into() };
            let profile = self.agents.timing_profiles.get(&key);
            has_profile |= profile.is_some();
            sum += u128::from(profile.map_or(units, |profile| profile.estimate_ns(units))) * u128::from(slots);
            all += u128::from(slots);
        }
        (has_profile && all > 0).then(|| u64::try_from(sum / all).unwrap_or(u64::MAX))
    }

    /// How long one of the agent's slots takes for a shard of the job's last stage, as far as is known. Units: nanoseconds.
    pub(crate) fn expected_shard_ns(&self, job: &Job, agent: AgentId) -> u64 {
        self.expected_ns(job, agent, job.stages.last().map_or(0, |stage| stage.shard_cost_ns))
    }

    /// How long one of the agent's slots takes for so many work units of the job. Units: nanoseconds.
    pub(crate) fn expected_ns(&self, job: &Job, agent: AgentId, units: u64) -> u64 {
        let profile = self.agents.timing_profiles.get(&TimingProfileKey::new(&job.submitted, self.agent(agent)));
        profile.map_or(units, |profile| profile.estimate_ns(units))
    }

    /// What a provider can ask for: its earnings that are safe, without what it asked for already.
    pub fn payable(&self, provider: ProviderId) -> Credits {
        let balance = u128::try_from(self.accounting.balance(Account::ProviderPayable(provider))).unwrap_or(0);
        Credits(balance.saturating_sub(self.added.warranties.requested_by(provider).0))
    }

    /// When a grant's leases expire.
    pub fn lease_deadline(&self, grant: &Grant) -> Timestamp {
        self.cluster.deadline_of(grant.deadline_base)
    }

    /// Whether a project has started as many shards as its quota allows.
    pub(crate) fn is_at_shard_limit(&self, project: ProjectId) -> bool {
        self.projects.projects.get(&project).is_some_and(|project| project.shards_left() == 0)
    }

    /// What is known of a shard that is done in part.
    pub fn partial_shard(&self, job: JobId, shard: ShardIndex) -> Option<&PartialShard> {
        self.scheduler.work.get(&job).filter(|work| !work.partial_shards.is_empty())?.partial_shards.get(shard)
    }

    /// Cells of a shard, from its first one on, that no attempt must do again.
    pub fn cells_done(&self, job: JobId, shard: ShardIndex) -> u64 {
        self.partial_shard(job, shard).map_or(0, |partial| partial.cells_done)
    }

    /// The effect that a job needs now, and the number of this try. `None`: it needs none, or the effect is running.
    pub fn effect_due(&self, id: JobId) -> Option<(EffectId, u8)> {
        let job = self.jobs.jobs.get(&id).filter(|j| j.ended.is_none())?;
        let effect = effect_of(id, job)?;
        let leader = self.cluster.leader.map_or(EventIndex(0), |(_, _, started)| started);
        match job.running {
            None => Some((effect, 1)),
            // An effect stops with the leader that started it.
            Some(running) if running.started < leader && running.try_number < 2 => Some((effect, 2)),
            Some(_) => None,
        }
    }

    /// All accumulators of a planned stage of an open job. Merge them outside of any lock.
    pub fn stage_accumulators(&self, job: JobId, stage: u16) -> Option<StageAccumulators> {
        let first = self.aggregator.accumulators.get(&(job, stage))?.clone();
        Some(StageAccumulators::new(first, &self.added.partitions, (job, stage)))
    }

    /// Costs a pass over all accumulators and projects.
    pub fn accumulator_usage(&self) -> AccumulatorUsage {
        let mut all = AccumulatorUsage::default();
        for (_, accumulator) in self.aggregator.accumulators.iter() {
            all.accumulator_count += 1;
            all.used_bytes = all.used_bytes.saturating_add(accumulator.bytes() as u64);
        }
        for (_, bytes) in self.added.partitions.used_bytes() {
            all.used_bytes = all.used_bytes.saturating_add(bytes);
        }
        for (_, project) in self.projects.projects.iter() {
            all.charged_bytes = all.charged_bytes.saturating_add(project.accumulator_bytes);
            all.charged_bytes_max = all.charged_bytes_max.max(project.accumulator_bytes);
        }
        all
    }

    /// Memory of each project's accumulators on this node. Costs a pass over all accumulators. Units: bytes.
    pub fn accumulator_bytes_by_project(&self) -> BTreeMap<ProjectId, u64> {
        let mut used: BTreeMap<ProjectId, u64> = BTreeMap::new();
        let whole = self.aggregator.accumulators.iter().map(|((job, _), stored)| (*job, stored.bytes() as u64));
        for (job, more) in whole.chain(self.added.partitions.used_bytes()) {
            let bytes = used.entry(self.job(job).project()).or_default();
            *bytes = bytes.saturating_add(more);
        }
        used
    }
}

fn effect_of(id: JobId, job: &Job) -> Option<EffectId> {
    if job.state == JobState::Verifying {
        None
    } else if job.stages.is_empty() || (job.is_complete() && job.has_next_stage()) {
        Some(EffectId::Plan { job: id, stage: job.stages.len() as u16 })
    } else if job.is_complete() && job.result.is_none() {
        Some(EffectId::Reduce { job: id, version: 1 })
    } else {
        None
    }
}
