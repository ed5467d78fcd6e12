//! All agents as the scheduler sees them, indexed by class and by their rank among those with room.
//!
//! A `FleetAgent` is the scheduler's record of an agent. A *class* is a group of agents with the same capabilities, and
//! classes are numbered and reference-counted. An agent is *ready*, or has *room*, if it can take another lease. The
//! index `ready` lists those agents by class and *rank*, a tuple that ends with the agent's ID, lowest (best) first.
//! Searches of that index test `ResourceBounds`, which describe either one agent or a group that can be skipped.
//!
//! * A `Demand` is what a shard requires of its agent. Its *size* is its resources, and its *requirement class* is the
//!   demand without CPUs, memory and disk space.
//! * An agent is *withheld* if it is kept free for a large shard that fits nowhere yet, so that smaller shards cannot
//!   starve that one.
//! * An agent is *excluded* from a job whose tasks it keeps failing, and *restricted* to verified work in a project
//!   where it has been outvoted.
//! * An agent's *window* is the number of short shards that it may hold without reserving anything for them.
//! * An agent is *in grace* while it is disconnected and still holds leases.

use super::fleet_agent::{FleetAgent, Rank};
use super::{AgentClass, FreeCapacity, Outvoted, WithheldAgents};
use crate::cluster::Now;
use crate::collections::{Bound, CowMap, CowSet, Interner};
use crate::demand::{Demand, Sharing};
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, ensure};
use alloc::vec::Vec;
use core::cell::RefCell;
use core::ops::Index;
use forge_event::{
    AgentId, AgentJoined, Capabilities, Clocks, Elapsed, EventIndex, JobId, Observation, ProjectId, ProviderId,
    Resources, UserId,
};
use serde::{Deserialize, Serialize};

/// Maximum number of classes among one provider's agents, because the cost of scheduling grows with their number.
const PROVIDER_CLASSES_MAX: usize = 256;
/// The smallest amount of a GPU, in thousandths. A search that caps the required GPUs at this value matches any agent
/// with some part of a suitable GPU free.
const ANY_FREE_GPU: u32 = 1;

/// The free and the total resources of an agent that can take another lease. For a group of such agents, it holds the
/// bounds that let a search skip the whole group.
#[derive(Clone, Copy, Debug)]
struct ResourceBounds {
    free_max: Resources,
    capacity_min: Resources,
    capacity_max: Resources,
}

impl Bound<(Resources, Resources)> for ResourceBounds {
    fn of(&(free, capacity): &(Resources, Resources)) -> ResourceBounds {
        ResourceBounds { free_max: free, capacity_min: capacity, capacity_max: capacity }
    }

    fn merge(self, other: ResourceBounds) -> ResourceBounds {
        ResourceBounds {
            free_max: self.free_max.at_least(other.free_max),
            capacity_min: self.capacity_min.at_most(other.capacity_min),
            capacity_max: self.capacity_max.at_least(other.capacity_max),
        }
    }
}

impl ResourceBounds {
    /// Returns whether the agents are all large enough for one of these sizes.
    fn suits_any(&self, sizes: &[Resources]) -> bool {
        sizes.iter().any(|size| self.capacity_min.covers(*size))
    }
}

/// The scheduler's records of all enrolled agents, with indexes for finding an agent that can take a shard.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Fleet {
    #[serde(rename = "workers")]
    agents: CowMap<AgentId, FleetAgent>,
    classes: Interner<AgentClass>,
    /// The number of each provider's agents in each class.
    provider_classes: CowMap<(ProviderId, u32), u32>,
    /// The free and the total resources of each agent that can take another lease, keyed by class number and rank. An
    /// agent with GPUs in use is listed under a class that has only its free GPUs, so that no search has to skip agents
    /// whose GPUs are taken.
    ready: CowMap<(u32, Rank), (Resources, Resources), ResourceBounds>,
    /// The number of entries of `ready` in each class.
    ready_counts: Vec<u32>,
    /// Disconnected agents that still hold leases.
    in_grace: CowSet<AgentId>,
    /// The providers that each project allows to have its programs and files.
    pub(super) allowed_providers: CowSet<(ProjectId, ProviderId)>,
    /// The providers that get no work at all from each project.
    #[serde(default)]
    pub(super) disallowed_providers: CowSet<(ProjectId, ProviderId)>,
    /// The providers that any project has ever allowed or disallowed.
    #[serde(default)]
    pub(super) named_providers: CowSet<ProviderId>,
    /// The projects whose built-in jobs may take their files to any provider that is not disallowed.
    #[serde(default)]
    pub(super) open_projects: CowSet<ProjectId>,
    #[serde(default)]
    pub(super) outvoted: CowMap<(ProjectId, AgentId), Outvoted>,
    /// The providers that each user allows to run their jobs in place.
    #[serde(default)]
    pub(super) trusted_providers: CowSet<(UserId, ProviderId)>,
    /// The users who have ever registered as an agent's owner, or set whether a provider may run their jobs in place.
    #[serde(default)]
    pub(super) in_place_users: CowSet<UserId>,
    /// The agents that [`Scheduler::refresh_claims`](super::Scheduler::refresh_claims) has yet to look at.
    #[serde(skip)]
    pub(super) changed: Vec<AgentId>,
}

impl_root!(Fleet {
    agents, provider_classes, ready, in_grace, allowed_providers, disallowed_providers, named_providers, open_projects,
    outvoted, trusted_providers, in_place_users;
    classes, ready_counts
} except changed);

impl Index<AgentId> for Fleet {
    type Output = FleetAgent;

    fn index(&self, id: AgentId) -> &FleetAgent {
        self.agents.get(&id).expect("every enrolled agent is in the fleet")
    }
}

impl Fleet {
    pub(super) fn ids(&self) -> impl Iterator<Item = AgentId> {
        self.agents.keys().copied()
    }

    pub(super) fn get(&self, id: AgentId) -> Option<&FleetAgent> {
        self.agents.get(&id)
    }

    /// Returns the classes of agents that have connected, including recent ones that no agent is in any more.
    pub fn classes(&self) -> impl Iterator<Item = &AgentClass> {
        self.classes.iter().map(|(_, class)| class)
    }

    /// Returns whether any of the enrolled agents has had a session.
    pub(crate) fn any_has_connected(&self) -> bool {
        self.classes.any_referenced()
    }

    /// Returns the class of an agent's current or last session.
    pub fn class_of(&self, id: AgentId) -> Option<&AgentClass> {
        self[id].class.map(|class| &self.classes[class])
    }

    /// Returns whether an agent could run a shard if it were idle, going by its current or last session.
    pub fn meets(&self, id: AgentId, demand: &Demand) -> bool {
        self[id].capacity.covers(demand.resources())
            && !demand.excludes(id)
            && self.class_of(id).is_some_and(|class| class.meets(demand))
            && self.refusal(id, demand).is_none()
    }

    /// Returns whether [`Fleet::meets`] would hold for a new agent of a provider's pool.
    pub(crate) fn would_meet(&self, provider: ProviderId, offer: &Capabilities, cpus: u32, demand: &Demand) -> bool {
        let class = AgentClass::of(offer, provider, offer.commands.named_owner());
        offer.resources(cpus).covers(demand.resources())
            && class.meets(demand)
            && self.class_refusal(&class, demand).is_none()
    }

    /// Returns whether [`Fleet::meets`] holds for any agent.
    pub fn any_meets(&self, demand: &Demand) -> bool {
        let depends_only_on_class =
            demand.resources() == Resources::one_cpu(0) && demand.permissions().is_none() && demand.providers.is_none();
        self.classes().any(|class| class.meets(demand) && self.class_refusal(class, demand).is_none())
            && (depends_only_on_class || self.agents.keys().any(|id| self.meets(*id, demand)))
    }

    /// Returns whether a project allows an agent to run its tasks, and the agent has had `first_job` or a newer job.
    pub fn may_have_run_tasks(&self, id: AgentId, project: ProjectId, first_job: JobId) -> bool {
        let agent = &self[id];
        agent.offers_commands
            && self.allowed_providers.contains(&(project, agent.provider))
            && agent.jobs.is_some_and(|(_, newest)| newest >= first_job)
    }

    /// Returns whether an agent would compute a built-in shard on a GPU now: it uses its GPUs for that, and tasks have
    /// left one of them wholly free.
    pub fn has_free_gpu(&self, id: AgentId) -> bool {
        self[id].free().gpu_permille >= forge_event::gpu::WHOLE_PERMILLE
            && self.class_of(id).is_some_and(AgentClass::uses_gpus)
    }

    /// Returns whether any agent that uses its GPUs for built-in shards can take another lease.
    pub(crate) fn any_ready_uses_gpus(&self) -> bool {
        self.classes.iter().any(|(number, class)| self.ready_counts[number as usize] > 0 && class.uses_gpus())
    }

    pub(crate) fn any_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the number of agents that can take another lease and whose capabilities meet a shard's requirements.
    pub(crate) fn ready_count(&self, demand: &Demand) -> u64 {
        self.ready_classes(demand, u32::MAX).map(|class| u64::from(self.ready_counts[class as usize])).sum()
    }

    /// Returns the numbers of the agent classes that meet a shard's requirements and have an agent that can take
    /// another lease. At most `gpu_permille_max` thousandths of a GPU count as required.
    fn ready_classes(&self, demand: &Demand, gpu_permille_max: u32) -> impl Iterator<Item = u32> {
        let matches = move |class: &AgentClass| {
            class.meets_with_gpus(demand, gpu_permille_max) && self.class_refusal(class, demand).is_none()
        };
        let ready = self.classes.iter().filter(|(number, _)| self.ready_counts[*number as usize] > 0);
        ready.filter(move |(_, class)| matches(class)).map(|(number, _)| number)
    }

    /// Returns the best-ranked agent of each matching class that has room for the shard and that `is_eligible`.
    pub(super) fn best_of_each_class(&self, demand: &Demand, is_eligible: impl Fn(AgentId) -> bool) -> Vec<Rank> {
        let fits = |(.., id): &Rank| {
            self[*id].room_for(demand) > 0 && !self.is_excluded_or_restricted(*id, demand) && is_eligible(*id)
        };
        let size = demand.resources();
        let best_of = |class| self.search(class, |bounds| bounds.free_max.covers(size)).find(fits);
        self.ready_classes(demand, u32::MAX).filter_map(best_of).collect()
    }

    /// Returns the best-ranked agent that has room for a shard and that `is_eligible`.
    pub(crate) fn first_with_room(&self, demand: &Demand, is_eligible: impl Fn(AgentId) -> bool) -> Option<AgentId> {
        self.best_of_each_class(demand, is_eligible).into_iter().min().map(|(.., id)| id)
    }

    /// Returns the agents that can take another lease, meet a demand, and have the free resources for it.
    pub(crate) fn with_free_resources_for(&self, demand: &Demand) -> impl Iterator<Item = AgentId> {
        let size = demand.resources();
        let of_class = move |class| self.search(class, move |bounds| bounds.free_max.covers(size));
        let agents = self.ready_classes(demand, u32::MAX).flat_map(of_class).map(|(.., id)| id);
        agents.filter(move |id| self.meets(*id, demand))
    }

    /// Returns the ranks of one class's agents that can take another lease and whose resources pass `may_match`, best
    /// first.
    fn search(&self, class: u32, may_match: impl Fn(&ResourceBounds) -> bool + Copy) -> impl Iterator<Item = Rank> {
        let ranks = (class, Rank::default())..=(class, (u8::MAX, u32::MAX, AgentId(u64::MAX)));
        self.ready.search(ranks, may_match).map(|((_, rank), _)| *rank)
    }

    /// Returns whether any agent that can take another lease has the capabilities in `requirement_class`, which are a
    /// shard's requirements apart from CPUs, memory and disk space. The agent's GPUs need to be only partly free.
    pub(crate) fn any_ready_for(&self, requirement_class: &Demand) -> bool {
        self.ready_classes(requirement_class, ANY_FREE_GPU).next().is_some()
    }

    /// Returns the shard sizes for which an agent that meets `requirement_class` has free resources now, or could be
    /// kept free (withheld). A search of the queue can skip any larger work with those requirements.
    ///
    /// `blocked` has the sizes for which agents are withheld already. No agent that could run one of those is withheld
    /// for later work of the same requirement class, which has to wait until it is first in line.
    ///
    /// `earliest_end` is the earliest time at which the work could end. Without it, the work can backfill only the
    /// resources that are spare.
    pub(crate) fn free_capacity(
        &self,
        requirement_class: &Demand,
        withheld: &WithheldAgents,
        blocked: &[Resources],
        earliest_end: Option<Elapsed>,
    ) -> FreeCapacity {
        let free_capacity = RefCell::new(FreeCapacity::default());
        // An agent that could be withheld offers its whole capacity, and any other only what it has free.
        let offered_size =
            |bounds: &ResourceBounds| if bounds.suits_any(blocked) { bounds.free_max } else { bounds.capacity_max };
        // The search skips the agents that offer nothing beyond the sizes found so far. It reads `free_capacity` while
        // the loop adds to it, which is why that is a `RefCell`.
        let adds_room = |bounds: &ResourceBounds| !free_capacity.borrow().fits(offered_size(bounds));
        for (.., id) in
            self.ready_classes(requirement_class, ANY_FREE_GPU).flat_map(|class| self.search(class, adds_room))
        {
            let agent = &self[id];
            if agent.leases_left(requirement_class.consent.is_some()) == 0
                || self.is_excluded_or_restricted(id, requirement_class)
            {
                continue;
            }
            let bounds = ResourceBounds::of(&(agent.free(), agent.capacity));
            // Skip an agent that can neither be withheld for this requirement class nor take a shard of it now. Its
            // free resources do not settle the latter, because a shard that has to run alone needs an entirely idle
            // agent.
            if bounds.suits_any(blocked) && agent.room_for(requirement_class) == 0 {
                continue;
            }
            let Some(withheld) = withheld.get(&id) else {
                free_capacity.borrow_mut().add(offered_size(&bounds));
                continue;
            };
            let backfill_size = withheld.backfill_size(earliest_end).at_most(agent.free());
            if backfill_size.cpus > 0 && agent.room_for(requirement_class) > 0 {
                free_capacity.borrow_mut().add(backfill_size);
            }
            if requirement_class.sharing == Sharing::Prefetched {
                // A withheld agent still takes short shards that fit one CPU's share, because they reserve nothing.
                let per_cpu = agent.capacity.divided_by(agent.capacity.cpus.into());
                free_capacity.borrow_mut().add(per_cpu.at_most(agent.free()));
            }
        }
        free_capacity.into_inner()
    }

    /// Returns the eligible agents that can take another lease, and that would fit a shard once some of their work has
    /// ended. The list has only the best `seen_max` agents of each class, and the boolean says whether it is complete.
    ///
    /// `blocked` has the sizes of earlier work for which agents are already being kept free. An agent that is large
    /// enough for one of those sizes is left out.
    pub(crate) fn large_enough(
        &self,
        demand: &Demand,
        blocked: &[Resources],
        seen_max: usize,
        is_eligible: impl Fn(AgentId) -> bool,
    ) -> (Vec<AgentId>, bool) {
        let size = demand.resources();
        let is_large_enough = |bounds: &ResourceBounds| bounds.capacity_max.covers(size) && !bounds.suits_any(blocked);
        let is_suitable = |id: &AgentId| {
            self[*id].leases_left(demand.consent.is_some()) > 0
                && !self.is_excluded_or_restricted(*id, demand)
                && is_eligible(*id)
        };
        let mut agents = Vec::new();
        let mut is_complete = true;
        for class in self.ready_classes(demand, ANY_FREE_GPU) {
            let mut suitable = self.search(class, is_large_enough).map(|(.., id)| id).filter(is_suitable);
            agents.extend(suitable.by_ref().take(seen_max));
            is_complete &= suitable.next().is_none();
        }
        (agents, is_complete)
    }

    /// Returns a number for an agent's region: that of the first agent class in the region. Returns `None` while all
    /// agents are in one region.
    ///
    /// Class numbers can be reused. Running jobs may then confuse two regions, which only slightly affects their
    /// placement.
    pub(super) fn region_of(&self, id: AgentId) -> Option<u32> {
        let region = &self.class_of(id)?.region;
        if self.classes().all(|class| class.region == *region) {
            return None;
        }
        self.classes.iter().find(|(_, class)| class.region == *region).map(|(number, _)| number)
    }

    /// Returns the disconnected agents that still hold leases.
    pub(crate) fn in_grace(&self) -> impl Iterator<Item = AgentId> {
        self.in_grace.iter().copied()
    }

    pub(crate) fn enrol(&mut self, id: AgentId, provider: ProviderId, lease_limit: u32, index: EventIndex) {
        let agent =
            FleetAgent { reliability_permille: 1000, freed_by: index, provider, lease_limit, ..FleetAgent::default() };
        self.agents.insert(id, agent);
    }

    pub(crate) fn set_pooled(&mut self, id: AgentId) {
        self.update(id, |agent| agent.is_pooled = true);
    }

    /// Checks that the capabilities which a joining agent declares do not give its provider more than
    /// [`PROVIDER_CLASSES_MAX`] classes, or distinct sets of capabilities.
    pub(crate) fn admit_class(&self, e: &AgentJoined) -> Admitted {
        let FleetAgent { provider, class: old_class, registered_owner, .. } = &self[e.agent];
        let new_class = self.class_for(&e.capabilities, *provider, *registered_owner);
        // The agent's old class no longer counts if the agent was its only member.
        let remaining_classes = self
            .provider_classes
            .of(*provider)
            .filter(|(class, agent_count)| Some(**class) != *old_class || **agent_count != 1);
        // Count the classes other than the new one, which then needs one more place.
        let other_count = remaining_classes.filter(|(class, _)| self.classes[**class] != new_class).count();
        ensure(other_count < PROVIDER_CLASSES_MAX, || Rejection::QuotaExceeded {
            detail: alloc::format!(
                "provider {provider} already has {PROVIDER_CLASSES_MAX} agent classes (distinct sets of capabilities), \
                 which is the limit"
            ),
        })
    }

    /// Returns the class of an agent, which has its provider only if some project has allowed or disallowed that.
    fn class_for(&self, capabilities: &Capabilities, provider: ProviderId, owner: Option<UserId>) -> AgentClass {
        let named_provider = self.named_providers.contains(&provider).then_some(provider);
        AgentClass { named_provider, ..AgentClass::of(capabilities, provider, owner) }
    }

    /// Moves a provider's agents into classes of their own, unless they have those already. `capabilities` returns
    /// those of an agent's last session.
    pub(crate) fn name_provider<'a>(
        &mut self,
        provider: ProviderId,
        capabilities: impl Fn(AgentId) -> &'a Capabilities,
    ) {
        if self.named_providers.contains(&provider) {
            return;
        }
        self.named_providers.insert(provider);
        let agents = self.agents.iter().filter(|(_, agent)| agent.provider == provider && agent.class.is_some());
        for id in Vec::from_iter(agents.map(|(id, _)| *id)) {
            self.enter_class(id, capabilities(id));
        }
    }

    /// Takes an agent out of the class of its last session.
    fn leave_class(&mut self, id: AgentId) {
        let FleetAgent { provider, class: Some(class), .. } = self[id] else { return };
        self.classes.release(class);
        let count = self.provider_classes.get_or_default((provider, class));
        *count -= 1;
        if *count == 0 {
            self.provider_classes.remove(&(provider, class));
        }
    }

    fn enter_class(&mut self, id: AgentId, capabilities: &Capabilities) {
        let FleetAgent { provider, registered_owner, .. } = self[id];
        let class = self.classes.acquire(self.class_for(capabilities, provider, registered_owner));
        // `ready_counts` is indexed by class number, and this class may be new.
        self.ready_counts.resize(self.classes.len() as usize, 0);
        self.leave_class(id);
        *self.provider_classes.get_or_default((provider, class)) += 1;
        self.update(id, |agent| agent.class = Some(class));
    }

    /// Records that a user has registered as an agent's owner. `capabilities` are those of the agent's last session,
    /// and are ignored if it has never connected.
    pub(crate) fn set_owner(&mut self, id: AgentId, user: UserId, capabilities: &Capabilities) {
        self.update(id, |agent| agent.registered_owner = Some(user));
        self.in_place_users.set_member(user, true);
        if self[id].class.is_some() {
            self.enter_class(id, capabilities);
        }
    }

    /// Starts an agent's session, with the class and the capacity that it declares now.
    ///
    /// Any session that is still on record ends first.
    pub(super) fn connect(&mut self, e: &AgentJoined, now: Now) {
        let index = now.index;
        let at = now.clocks();
        self.disconnect(e.agent, now.elapsed);
        self.enter_class(e.agent, &e.capabilities);
        self.update(e.agent, |agent| {
            agent.is_connected = true;
            agent.is_draining = false;
            // Explanations name this event as the cause of the agent's next assignment.
            agent.freed_by = index;
            // `cpu_time` tracks how much CPU time the agent can bill. Taking nothing from it adds the time so far at
            // the old number of CPUs, before that number changes.
            agent.cpu_time.take(0, agent.capacity.cpus, at);
            agent.set_time_left(e.capabilities.time_left, now.elapsed);
            agent.capacity = e.capabilities.resources(e.cpus);
            agent.offers_commands = !e.capabilities.commands.projects.is_empty();
            // A new agent's window is 0, and the minimum depends on the number of CPUs that was just set.
            agent.window = agent.window.max(agent.window_min());
        });
    }

    pub(super) fn disconnect(&mut self, id: AgentId, now: Elapsed) {
        self.update(id, |agent| {
            if agent.is_connected {
                agent.disconnected_at = now;
            }
            agent.is_connected = false;
        });
    }

    pub(super) fn forget(&mut self, id: AgentId) {
        self.leave_class(id);
        self.outvoted.retain(|(_, agent), _| *agent != id);
        let record = self.agents.remove(&id).expect("every enrolled agent is in the fleet");
        assert!(!record.is_connected && record.leases == 0, "only idle, offline agents may be forgotten");
    }

    /// Returns the CPU time that an agent claims, capped at the unpaid time that its CPUs can have provided.
    pub(crate) fn take_cpu_time(&mut self, id: AgentId, cpu_ms: u64, at: Clocks) -> u64 {
        let agent = self.agents.get_mut(&id).expect("every enrolled agent is in the fleet");
        agent.cpu_time.take(cpu_ms, agent.capacity.cpus, at)
    }

    pub(crate) fn set_draining(&mut self, id: AgentId, is_draining: bool) {
        self.update(id, |agent| agent.is_draining = is_draining);
    }

    pub(crate) fn observe(&mut self, seen: &Observation) {
        self.update(seen.agent, |agent| {
            agent.link = seen.link;
            agent.load_permille = seen.load_permille;
        });
    }

    /// Updates an agent's record after its trust level has changed. `lease_limit` caps its leases of built-in kinds,
    /// and `is_suspect` says that it is quarantined or removed.
    pub(crate) fn set_trust(&mut self, id: AgentId, lease_limit: u32, is_suspect: bool) {
        self.update(id, |agent| {
            agent.lease_limit = lease_limit;
            agent.is_suspect = is_suspect;
            agent.window = agent.window.max(agent.window_min());
        });
    }

    /// Changes an agent's record, and keeps the indexes in step.
    pub(super) fn update(&mut self, id: AgentId, change: impl FnOnce(&mut FleetAgent)) {
        self.changed.push(id);
        let agent = self.agents.get_mut(&id).expect("every enrolled agent is in the fleet");
        let is_in_grace = |agent: &FleetAgent| !agent.is_connected && agent.leases > 0;
        let was_in_grace = is_in_grace(agent);
        let old_ready = agent.ready;
        let old_class = agent.class;
        let old_gpu_permille = agent.reserved.gpu_permille;
        let old_resources = (agent.reserved, agent.capacity);
        change(agent);
        // Keep the window within the cap of the agent's trust level, which does not apply to tasks.
        let lease_limit = if agent.takes_tasks() { u32::MAX } else { agent.lease_limit };
        agent.window = agent.window.min(lease_limit).min(agent.window_max());
        if is_in_grace(agent) != was_in_grace {
            self.in_grace.set_member(id, !was_in_grace);
        }
        // Only an agent with room has a rank, and with it an entry in `ready`.
        let rank = if agent.free_leases() > 0 { Some(agent.compute_rank(id)) } else { None };
        // Stop here if the agent's entry in `ready` would stay the same.
        if rank == old_ready.map(|(_, rank)| rank)
            && agent.class == old_class
            && (agent.reserved, agent.capacity) == old_resources
        {
            return;
        }
        // Remove the old entry from `ready`. If the agent had GPUs in use, it was listed under a class with fewer GPUs,
        // and the entry held a reference to that class, which has to be released.
        if let Some((class, rank)) = agent.ready.take() {
            self.ready.remove(&(class, rank));
            self.ready_counts[class as usize] -= 1;
            if old_gpu_permille > 0 {
                self.classes.release(class);
            }
        }
        // If the agent has room, list it again. With GPUs in use, it goes under a class that has only its free GPUs.
        if let (Some(rank), Some(mut class)) = (rank, agent.class) {
            if agent.reserved.gpu_permille > 0 {
                class = self.classes.acquire(self.classes[class].with_free_gpus(agent.free().gpu_permille));
                self.ready_counts.resize(self.classes.len() as usize, 0);
            }
            agent.ready = Some((class, rank));
            self.ready.insert((class, rank), (agent.free(), agent.capacity));
            self.ready_counts[class as usize] += 1;
        }
    }
}
