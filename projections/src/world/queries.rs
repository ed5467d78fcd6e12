//! Queries that need several subsystems.
//!
//! An *accumulator* is the running aggregate of a stage's results. A shard consists of *cells*, and a checkpoint covers
//! some of them. A *demand* is what a shard requires of its agent.

use super::World;
use crate::adapter::{Adapter, Adapters, Consent, PlanHints, Reducer};
use crate::agents::AgentState;
use crate::cluster::Invite;
use crate::demand::{ConsentNeeded, Demand, Providers};
use crate::jobs::{BoundStage, Job};
use crate::rejection::Rejection;
use crate::scheduler::TimingProfileKey;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Timestamp;
use forge_event::signing::Question;
use forge_event::{
    AgentId, Checks, CommandConsent, Credits, Digest, Event, EventIndex, Features, JobId, JobSubmitted, LeaseId,
    ProjectId, ProjectRef, ProviderId, ProviderRef, ShardIndex,
};

/// The last cluster format in which a built-in job could take its files to any provider.
const LAST_FORMAT_WITHOUT_CONSENT: u8 = 4;

/// The memory that all projects use for accumulators, the running aggregates of their jobs' results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AccumulatorUsage {
    pub accumulator_count: u64,
    /// Actual use on this node, which may differ from that on others.
    pub used_bytes: u64,
    /// The sum of the accumulators' upper bounds on their size, which is what counts against the projects' quotas.
    pub charged_bytes: u64,
    /// The largest `charged_bytes` of any one project.
    pub charged_bytes_max: u64,
}

/// A part of a shard, as a range of its cells (its smallest units of work): either the cells that a checkpoint covers,
/// or those that remain after a checkpoint.
pub struct ShardPart<'w> {
    reducer: &'w dyn Reducer,
    spec: &'w [u8],
    /// A plan whose shard 0 consists of these cells.
    pub plan: Vec<u8>,
}

impl<'w> ShardPart<'w> {
    fn new(stage: BoundStage<'w>, shard: ShardIndex, cells: Range<u64>) -> Self {
        let reducer = stage.reducer.expect("only reduced kinds have cells");
        let plan = reducer.plan_of_cells(stage.spec, &stage.stage.plan_body, stage.stage.local(shard), cells);
        ShardPart { reducer, spec: stage.spec, plan }
    }

    /// Checks a result for these cells.
    pub fn check(&self, result: &[u8]) -> Checks {
        Checks { bits: self.reducer.check_result(self.spec, &self.plan, 0, result) }
    }
}

/// Returns the job that the event at `index` belongs to.
pub fn job_of(index: EventIndex, event: &Event) -> Option<JobId> {
    match event {
        Event::JobSubmitted(_) => Some(JobId::from_event(index)),
        Event::EffectStarted(e) => Some(e.effect.job()),
        Event::EffectFailed(e) => Some(e.effect.job()),
        other => other.job(),
    }
}

impl World {
    /// Checks that a node can join with an invite at the date `at`.
    ///
    /// A node receives all data and the CA's key, so its token works only for as long as the API key that created it.
    /// Removing a person revokes their keys, and so ends their tokens too.
    ///
    /// # Errors
    /// [`Rejection::EnrolmentSpent`] if a node has used it, and [`Rejection::TokenUnknown`] if it has ended otherwise.
    pub fn check_node_invite(&self, invite: &Invite, at: Timestamp) -> Result<(), Rejection> {
        let creator = invite.created_with.and_then(|key| self.tenants.key(key));
        if at >= invite.expires_at || !creator.is_some_and(|key| key.is_live(at)) {
            return Err(Rejection::TokenUnknown);
        }
        if invite.spent.is_some() { Err(Rejection::EnrolmentSpent) } else { Ok(()) }
    }

    /// Returns whether any lease or job deadline is counting down. Only then does it matter to the rules for how long
    /// the cluster has had a working leader.
    pub fn has_running_timers(&self) -> bool {
        self.scheduler.leases().next_deadline().is_some() || self.jobs.next_deadline(self.cluster.timeline()).is_some()
    }

    /// Returns the project that the event at `index` belongs to, given any later state that has the event's job.
    pub fn project_of(&self, index: EventIndex, event: &Event) -> Option<ProjectId> {
        match event.project(index) {
            Some(ProjectRef::Id(project)) => Some(project),
            Some(ProjectRef::OfKey(key)) => self.tenants.key(key)?.project,
            Some(ProjectRef::OfUser(user)) => self.tenants.users().get(user)?.project,
            None => Some(self.jobs.get(job_of(index, event)?)?.project()),
        }
    }

    /// Returns the provider whose keys may see the event at `index`, given any state from that event onwards.
    pub fn provider_of(&self, index: EventIndex, event: &Event) -> Option<ProviderId> {
        match event.provider(index)? {
            ProviderRef::Id(provider) => Some(provider),
            ProviderRef::OfKey(key) => self.tenants.key(key)?.provider,
            ProviderRef::OfAgent(agent) => Some(self.agents.get(agent)?.provider),
            ProviderRef::OfEnrolment(token) => Some(self.agents.enrolments().get(token)?.provider),
            ProviderRef::OfPool(pool) => Some(self.agents.pools().get(pool)?.provider),
        }
    }

    /// Returns whether an event would reveal a spot check of an unfinished job, or its outcome, to the job's owner.
    pub fn reveals_spot_check(&self, event: &Event) -> bool {
        let job = event.job().and_then(|id| self.jobs.unfinished(id));
        event.is_hidden() && job.is_some_and(|job| !job.has_tasks())
    }

    /// Returns the most that a project's balance lets it reserve.
    pub fn spendable(&self, project: ProjectId) -> Credits {
        let is_unlimited = self.is_unlimited(project);
        if is_unlimited { forge_event::unit::CREDITS_MAX } else { self.ledger.available(project) }
    }

    /// Returns whether an agent can never connect again, because it has been removed or has retired.
    pub fn is_shut_out(&self, id: AgentId) -> bool {
        self.verification.trust().is_removed(id) || self.agents.get(id).is_some_and(|agent| agent.is_retired)
    }

    /// Returns whether a project exists and may overdraw its balance.
    pub fn is_unlimited(&self, project: ProjectId) -> bool {
        self.tenants.project(project).is_some_and(|project| project.is_unlimited)
    }

    /// Returns whether an agent's owner and a project have both agreed that the agent runs the project's tasks.
    pub fn is_agent_of(&self, id: AgentId, project: ProjectId) -> bool {
        let agent = &self.agents[id];
        self.have_agreed(agent.provider, &agent.capabilities.commands, project)
    }

    /// Returns whether an agent may compute at least those of a project's built-in jobs that have no input files.
    pub fn may_compute_for(&self, id: AgentId, project: ProjectId) -> bool {
        self.scheduler.fleet().disallowed_providers(project).all(|provider| provider != self.agents[id].provider)
    }

    /// Returns whether a provider and a project have both agreed that the provider's agents run the project's tasks:
    /// the agents' permissions (`given`) list the project, and the project allows the provider.
    pub(super) fn have_agreed(&self, provider: ProviderId, given: &CommandConsent, project: ProjectId) -> bool {
        self.tenants.project(project).is_some_and(|record| given.allows(project, &record.name))
            && self.scheduler.fleet().allowed_providers(project).any(|allowed| allowed == provider)
    }

    /// Returns the CPU time of a job's running tasks so far, which the ledger records only once they end.
    pub fn running_cpu_ms(&self, job: JobId) -> u128 {
        // This is the current time on the lease clock, which pauses during outages of the hub.
        let now = self.cluster.deadline(self.at);
        let mut cpu_ms = 0;
        for (lease, attempt) in self.scheduler.attempts().of_job(job) {
            let cpus = self.jobs[job].demand(lease.shard).resources().cpus;
            cpu_ms += u128::from(cpus) * u128::from(attempt.ran_by(now).0);
        }
        cpu_ms
    }

    /// Estimates the work that a job has left. Returns the number of leases that still have to end, including the
    /// running ones, and the time in ms from each lease's assignment to the acceptance of its result.
    ///
    /// A batch of Python calls is one lease, so that time must not be multiplied by a number of tasks.
    pub fn remaining_leases(&self, id: JobId, job: &Job) -> (u64, u64) {
        let batch_size = u64::from(job.batch_size().max(1));
        let count = job.shard_count.saturating_sub(job.accepted_count).div_ceil(batch_size);
        let mut turnaround_ms = job.turnaround_ms();
        // The median starts with single calls, and takes hundreds of results to rise to the turnaround of a batch. That
        // is at least the time that an agent needs to work through its queue.
        if batch_size > 1
            && let Some((agent, _)) = self.scheduler.leases().of_job(id).next()
        {
            let record = &self.scheduler.fleet()[agent];
            let wave_count = record.leases.div_ceil(record.capacity.cpus.max(1));
            turnaround_ms = turnaround_ms.max(job.task_times().typical().0 * u64::from(wave_count));
        }
        (count, turnaround_ms)
    }

    /// Returns the state of an enrolled agent.
    pub fn agent_state(&self, id: AgentId) -> AgentState {
        match self.agents[id].session {
            None if self.agents[id].is_retired => AgentState::Retired,
            None if self.agents[id].incompatibility.is_some() => AgentState::Incompatible,
            None => AgentState::Offline,
            Some(session) if session.draining => AgentState::Draining,
            Some(_) if self.scheduler.fleet()[id].leases > 0 => AgentState::Busy,
            Some(_) => AgentState::Ready,
        }
    }

    /// Returns what a job's shards require of their agents, as far as that is known before any are planned.
    pub fn demand_of(&self, job: &JobSubmitted, adapter: &dyn Adapter) -> Demand {
        let needed = |Consent { network, secrets, volumes, in_place }| ConsentNeeded {
            project: job.project,
            project_name: self.tenants.project(job.project).map(|project| project.name.clone()).unwrap_or_default(),
            network,
            secrets,
            volumes,
            in_place,
        };
        let mut demand = Demand::of_job(job);
        let volumes = adapter.reducer().map(|reducer| reducer.volumes(&job.spec)).unwrap_or_default();
        if let Some(tasks) = adapter.policy(&job.spec).tasks {
            demand.consent = Some(needed(tasks.consent));
        } else if volumes.is_empty() {
            demand.providers = self.scheduler.fleet().providers_for(job.project, !job.inputs.is_empty());
        } else {
            demand.volume_access =
                Some(needed(Consent { network: false, secrets: Vec::new(), volumes, in_place: None }));
        }
        if let Some(tasks) = adapter.tasks() {
            demand.features.extend(tasks.options_used(&job.spec));
            if job.asks_for_verification() {
                demand.features.extend([Features::VERIFY]);
            }
        }
        demand
    }

    /// Returns the providers that may compute a job of a built-in kind, or `None` if all may.
    pub(crate) fn providers_of(&self, id: JobId) -> Option<Providers> {
        let submitted = &self.jobs[id].submitted;
        // A job from before projects had to allow the providers of built-in jobs may finish where it has started.
        let is_exempt = self
            .cluster
            .versions()
            .previous()
            .is_some_and(|previous| previous.format <= LAST_FORMAT_WITHOUT_CONSENT && id.0 <= previous.last.0);
        self.scheduler.fleet().providers_for(submitted.project, !submitted.inputs.is_empty() && !is_exempt)
    }

    /// Returns the connected agents that meet a demand.
    pub fn agents_for(&self, demand: &Demand) -> impl Iterator<Item = AgentId> {
        self.agents.connected().filter(|id| self.scheduler.fleet().meets(*id, demand))
    }

    /// Returns what the plan of a job's next stage may depend on.
    pub fn plan_hints(&self, job: &JobSubmitted, adapter: &dyn Adapter) -> PlanHints {
        let mut hints = PlanHints { shard_cells: job.shard_cells, ..PlanHints::default() };
        let volume_access = self.demand_of(job, adapter).volume_access;
        if let Some(access) = &volume_access {
            hints.reads_volumes = true;
            hints.project_name = Digest::of(access.project_name.as_bytes());
        }
        let providers = self.scheduler.fleet().providers_for(job.project, !job.inputs.is_empty());
        let mut first_agent = None;
        for id in self.agents_for(&Demand { providers, volume_access, ..Demand::of_job(job) }) {
            let agent = &self.agents[id];
            hints.cpus = hints.cpus.saturating_add(agent.session.map_or(0, |session| session.cpus));
            hints.has_gpus |= self.scheduler.fleet().class_of(id).is_some_and(|class| class.uses_gpus());
            match first_agent {
                None => first_agent = Some(id),
                Some(first) => {
                    let first = &self.agents[first];
                    hints.has_independent_agents |= agent.anchor || first.anchor || agent.provider != first.provider;
                }
            }
        }
        hints
    }

    /// Estimates the run time of a shard that the cost model puts at `cost_ns`, averaged over the matching agents'
    /// CPUs.
    ///
    /// A CPU class without a timing profile counts at the cost model's time. Returns `None` if no class has a profile.
    pub fn estimated_shard_ns(&self, kind: &str, adapter_version: u16, demand: &Demand, cost_ns: u64) -> Option<u64> {
        let mut cpus_by_class: BTreeMap<&str, u128> = BTreeMap::new();
        for agent in self.agents_for(demand).map(|id| &self.agents[id]) {
            *cpus_by_class.entry(&agent.capabilities.cpu_class).or_default() += u128::from(agent.session?.cpus);
        }
        let mut weighted_ns = 0;
        let mut total_cpus = 0;
        let mut has_profile = false;
        for (cpu_class, cpus) in cpus_by_class {
            let key = TimingProfileKey { kind: kind.into(), adapter_version, cpu_class: cpu_class.into() };
            let profile = self.scheduler.timing_profile(&key);
            has_profile |= profile.is_some();
            weighted_ns += u128::from(profile.map_or(cost_ns, |profile| profile.estimate_ns(cost_ns))) * cpus;
            total_cpus += cpus;
        }
        if has_profile { Some(u64::try_from(weighted_ns / total_cpus).unwrap_or(u64::MAX)) } else { None }
    }

    /// Sums up accumulator memory, in a pass over all accumulators and projects.
    pub fn accumulator_usage(&self) -> AccumulatorUsage {
        let accumulators = self.aggregation.accumulators();
        let charged = || self.tenants.projects().map(|(id, _)| self.jobs.load(id).accumulator_bytes);
        AccumulatorUsage {
            accumulator_count: accumulators.stage_count(),
            used_bytes: accumulators.sizes().map(|(_, bytes)| bytes).sum(),
            charged_bytes: charged().fold(0, u64::saturating_add),
            charged_bytes_max: charged().max().unwrap_or(0),
        }
    }

    /// Returns the bytes that each project's accumulators use on this node, in a pass over all accumulators.
    pub fn accumulator_bytes_by_project(&self) -> BTreeMap<ProjectId, u64> {
        let mut used = BTreeMap::new();
        for (job, bytes) in self.aggregation.accumulators().sizes() {
            *used.entry(self.jobs[job].project()).or_default() += bytes;
        }
        used
    }

    /// Returns a shard's stage and its remaining cells, if its job is unfinished and it can be resumed from a
    /// checkpoint.
    pub(crate) fn remaining_cells<'w>(
        &'w self,
        id: JobId,
        shard: ShardIndex,
        adapters: &'w dyn Adapters,
    ) -> Option<(BoundStage<'w>, Range<u64>)> {
        let job = self
            .jobs
            .unfinished(id)
            .filter(|job| u64::from(shard) < job.shard_count && job.adapter(adapters).reducer().is_some())?;
        let stage = job.bind(job.stage_number_of(shard), adapters);
        let cells = stage.reducer?.resumable_cells(stage.spec, &stage.stage.plan_body, stage.stage.local(shard))?;
        Some((stage, self.aggregation.partial_shards().cells_done(id, shard)..cells))
    }

    /// Returns the rest of a shard that is partly done, or `None` if none of it is done or its job has finished.
    pub fn remaining_part<'w>(
        &'w self,
        job: JobId,
        shard: ShardIndex,
        adapters: &'w dyn Adapters,
    ) -> Option<ShardPart<'w>> {
        if self.aggregation.partial_shards().cells_done(job, shard) == 0 {
            return None;
        }
        self.remaining_cells(job, shard, adapters).map(|(stage, cells)| ShardPart::new(stage, shard, cells))
    }

    /// Returns the digest of the assignment (the [`Question`]) under a live lease, which the agent signs together with
    /// its result. Returns `None` if the shard or its job has finished, in which case the result is rejected anyway.
    pub fn question(&self, lease: LeaseId, adapters: &dyn Adapters) -> Option<Digest> {
        let job = self.jobs.unfinished(lease.job)?;
        let JobSubmitted { ref kind, adapter_version, .. } = *job.submitted;
        let adapter = adapters.adapter(kind, adapter_version)?;
        let stage = job.stage_of(lease.shard)?;
        let spec = stage.spec(&job.submitted);
        // A retry of a shard that has a checkpoint is asked only for the remaining cells.
        let payload = match self.remaining_part(lease.job, lease.shard, adapters) {
            // The remaining cells are shard 0 of their own plan.
            Some(rest) if lease.attempt > 1 => adapter.payload(spec, &rest.plan, 0),
            _ => adapter.payload(spec, &stage.plan_body, stage.local(lease.shard)),
        };
        let spec = Digest::of(spec);
        Some(Question { cluster: self.genesis, spec, kind, adapter_version, payload: &payload }.digest())
    }

    /// Returns the part of a shard that a checkpoint of `cells` cells covers, or `None` if there can be no such
    /// checkpoint.
    pub fn checkpoint_part<'w>(
        &'w self,
        lease: LeaseId,
        cells: u64,
        adapters: &'w dyn Adapters,
    ) -> Option<ShardPart<'w>> {
        let (stage, remaining) = self.remaining_cells(lease.job, lease.shard, adapters)?;
        // A checkpoint has to cover at least one cell, and to leave at least one for the shard's result.
        let end = remaining.start.checked_add(cells).filter(|end| cells > 0 && *end < remaining.end)?;
        Some(ShardPart::new(stage, lease.shard, remaining.start..end))
    }
}
