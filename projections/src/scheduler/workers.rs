//! Agents as the scheduler sees them: their class, their reservations, their window of prefetched shards, and their rank
//! among those with room.

use super::AgentClass;
use super::core_time::CoreTime;
use super::leases::Released;
use crate::cluster::Now;
use crate::collections::{CowMap, Interner};
use crate::demand::{Demand, Sharing};
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, ensure};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Index;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Maximum number of classes among one provider's agents, because the cost of scheduling grows with their number.
const PROVIDER_CLASSES_MAX: usize = 256;
/// Maximum number of agents per class that are considered for being kept free for a shard.
const WITHHELD_SEEN_MAX: usize = 256;
/// The smallest window per slot, so that the next shard is always at hand.
const LEASES_PER_SLOT: u32 = 2;
/// A full window doubles while the mean turnaround is below the first value, because the agent is then limited by the
/// network. It shrinks above the second, because a long queue at one agent only delays its shards.
const TURNAROUND_TARGET_MS: (u32, u32) = (20, 200);
/// The same for an agent that is limited by the hub, where its results queue up regardless.
const HUB_BOUND_TURNAROUND_TARGET_MS: (u32, u32) = (250, 1000);
/// The smallest window of such an agent. It amortises the hub's cost per packet, batch and signature.
const HUB_BOUND_WINDOW_MIN: u32 = 16;
/// A window holds at least this much work per slot if that is measured tasks. Their results wait for an upload, during
/// which the agent needs more to do, and tasks can share an upload only if the agent has them at the same time.
const TASK_WINDOW_MS: u64 = 200;
/// Links are ranked by the time that a download of this size takes.
const RANKED_BYTES: u64 = 32 << 10;
/// Caps a sample of the slowdown, so that an outage does not dominate the mean.
const SLOWDOWN_PERCENT_MAX: u32 = 3_200;
/// The slowdown from which an agent counts as slow.
const SLOW_PERCENT: u32 = 200;

/// The order in which agents with room are chosen, lowest first: expected delay in eighths of a window, penalty, id.
pub(super) type Rank = (u8, u32, AgentId);

/// The scheduler's record of an enrolled agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Worker {
    /// The number of leases that the agent holds.
    pub leases: u32,
    /// The number of prefetched shards that it may hold while none of its cores are reserved.
    pub window: u32,
    /// What it declared in its current or last session.
    pub capacity: Resources,
    /// The sum of the reservations of its leases.
    pub reserved: Resources,
    pub link: AgentLink,
    pub load_permille: u16,
    /// Moving share of its attempts that succeeded.
    pub reliability_permille: u16,
    /// Moving mean of its run times as a percentage of those of its class, or 0 while unknown.
    pub slowdown_percent: u32,
    pub accepted_count: u64,
    pub failed_count: u64,
    /// When it has said that it will shut down.
    pub leaves_at: Option<Timestamp>,
    core_time: CoreTime,
    /// The last event that ended a lease or started a session, which is the cause of the next assignment.
    pub freed_by: EventIndex,
    /// The oldest and the newest job of which it has had a lease.
    pub(super) jobs: Option<(JobId, JobId)>,
    /// The job of its last result or running task, whose software and shared inputs it has ready.
    pub(crate) last_job: Option<JobId>,
    provider: ProviderId,
    /// The class of its last session, or `None` before the first.
    class: Option<u32>,
    is_connected: bool,
    is_draining: bool,
    /// The number of its leases that reserve nothing.
    prefetched: u32,
    /// The number of its leases that are for tasks.
    task_leases: u32,
    /// The cap that its trust level imposes on the other leases. Tasks are never checked, so they could not lift it.
    lease_limit: u32,
    /// Whether it is quarantined or removed, and therefore gets no tasks.
    pub(super) is_suspect: bool,
    /// Whether its owner allows any project's commands.
    offers_commands: bool,
    /// Moving mean of the time from assignment to acceptance, in sixteenths of a millisecond.
    turnaround_16ms: u32,
    /// Its key in `Workers::ready`, while it has room.
    ready: Option<(u32, Rank)>,
}

impl Worker {
    /// Returns the number of short, small shards that the agent can be given now.
    pub fn free_leases(&self) -> u32 {
        self.prefetch_room(self.free().cores).min(self.lease_room(self.takes_tasks()))
    }

    fn takes_tasks(&self) -> bool {
        self.offers_commands && !self.is_suspect
    }

    /// Returns how many more leases its trust level allows, for tasks or for other shards.
    pub(crate) fn lease_room(&self, is_for_tasks: bool) -> u32 {
        match is_for_tasks {
            true if self.takes_tasks() => u32::MAX,
            true => 0,
            false => self.lease_limit.saturating_sub(self.leases - self.task_leases),
        }
    }

    /// Returns how many more shards may be prefetched if `running` of them can run at a time.
    fn prefetch_room(&self, running: u32) -> u32 {
        let Some(slots) = self.slots().filter(|_| !self.is_draining) else { return 0 };
        let window = (self.window * running).div_ceil(slots);
        window.saturating_sub(self.prefetched)
    }

    /// Returns the resources that are not reserved.
    fn free(&self) -> Resources {
        self.capacity.minus(self.reserved)
    }

    /// Returns what a shard would reserve on this agent. A short shard reserves nothing if every slot could run one.
    pub(crate) fn reservation_for(&self, demand: &Demand) -> Resources {
        let needed = demand.resources();
        match demand.sharing {
            Sharing::Prefetched if self.capacity.covers(needed.times(self.capacity.cores.into())) => Resources::NONE,
            Sharing::Prefetched | Sharing::Reserved => needed,
            Sharing::Exclusive => Resources { cores: needed.cores.max(self.capacity.cores), ..needed },
        }
    }

    /// Returns the number of shards with this demand that the agent can be given now.
    pub(crate) fn room_for(&self, demand: &Demand) -> u32 {
        let room = match self.reservation_for(demand) {
            Resources::NONE => self.prefetch_room(self.free().count_of(demand.resources())),
            _ if self.free_leases() == 0 => 0,
            each => self.free().count_of(each),
        };
        room.min(self.lease_room(demand.consent.is_some()))
    }

    /// Returns whether a shard could start without waiting for one that has a reservation.
    pub(crate) fn has_free_resources_for(&self, demand: &Demand) -> bool {
        self.free().covers(demand.resources())
    }

    /// Returns whether a shard could start without waiting for any other.
    pub(crate) fn is_idle_for(&self, demand: &Demand) -> bool {
        self.prefetched < self.free().count_of(demand.resources())
    }

    /// Returns the share of the agent that a shard takes up, in slots.
    pub(crate) fn slots_blocked_by(&self, demand: &Demand) -> u32 {
        self.capacity.cores.div_ceil(self.capacity.count_of(demand.resources()).max(1))
    }

    /// Returns the size to which its window can grow.
    pub fn window_max(&self) -> u32 {
        limits::leases_max(self.capacity.cores)
    }

    /// Returns whether it is connected and takes much longer than the rest of its class.
    pub fn is_slow(&self) -> bool {
        self.is_connected && self.has_been_slow()
    }

    pub(crate) fn has_been_slow(&self) -> bool {
        self.slowdown_percent >= SLOW_PERCENT
    }

    /// Returns its slots, or `None` while it is disconnected.
    pub(super) fn slots(&self) -> Option<u32> {
        self.is_connected.then_some(self.capacity.cores)
    }

    pub(super) fn assumed_slowdown_percent(&self) -> u64 {
        if self.slowdown_percent == 0 { 100 } else { self.slowdown_percent.into() }
    }

    pub(super) fn rank(&self) -> Option<Rank> {
        self.ready.map(|(_, rank)| rank)
    }

    fn window_min(&self) -> u32 {
        (self.capacity.cores * LEASES_PER_SLOT).max(1)
    }

    fn compute_rank(&self, id: AgentId) -> Rank {
        let delay = (u64::from(self.leases) + 1) * 8 * self.assumed_slowdown_percent() / (u64::from(self.window) * 100);
        let unreliability = u32::from(1000 - self.reliability_permille) / 16;
        let transfer_ms = (u64::from(self.link.latency_us) + self.link.download_us(RANKED_BYTES)) / 1000;
        let penalty = unreliability * 64 + transfer_ms.min(10_000) as u32 + u32::from(self.load_permille / 100);
        (u8::try_from(delay).unwrap_or(u8::MAX), penalty, id)
    }

    pub(super) fn drop_idle_time(&mut self, at: Timestamp) {
        if self.task_leases == 0 {
            self.core_time = CoreTime::empty(at);
        }
    }

    /// Adds leases that reserve `each`.
    pub(super) fn take_leases(&mut self, job: JobId, count: u64, each: Resources, are_tasks: bool) {
        self.jobs = Some(self.jobs.map_or((job, job), |(oldest, newest)| (oldest.min(job), newest.max(job))));
        self.leases += count as u32;
        self.task_leases += if are_tasks { count as u32 } else { 0 };
        self.prefetched += if each == Resources::NONE { count as u32 } else { 0 };
        self.reserved = self.reserved.plus(each.times(count));
    }

    /// Lets `count` prefetched leases reserve `each` from now on.
    pub(super) fn reserve(&mut self, count: u64, each: Resources) {
        self.prefetched -= count as u32;
        self.reserved = self.reserved.plus(each.times(count));
    }

    pub(super) fn release(&mut self, released: &Released, freed_by: EventIndex) {
        let Released { count, prefetched_count, reserved, are_tasks, .. } = *released;
        self.leases -= count as u32;
        self.task_leases -= if are_tasks { count as u32 } else { 0 };
        self.prefetched -= prefetched_count as u32;
        self.reserved = self.reserved.minus(reserved);
        self.freed_by = freed_by;
    }

    /// Records accepted results, and adapts the window. Call it before their leases are freed.
    ///
    /// `accepted_in_batch` counts the agent's results in the current batch. If that is more than half its window, the
    /// agent computes shards faster than the hub commits batches. `task_time` is given for tasks that are known to be short.
    pub(super) fn record_success(
        &mut self,
        count: u64,
        turnaround_ms: u64,
        accepted_in_batch: u64,
        task_time: Option<DurationMs>,
    ) {
        let sample = turnaround_ms.saturating_mul(16).min(u64::from(u32::MAX / 2)) as u32;
        self.turnaround_16ms = match self.turnaround_16ms {
            0 => sample.max(1),
            mean => (mean - mean / 8 + sample / 8).max(1),
        };
        let ((short_ms, long_ms), window_min) = match accepted_in_batch * 2 > u64::from(self.window) {
            true => (HUB_BOUND_TURNAROUND_TARGET_MS, self.window_min().max(HUB_BOUND_WINDOW_MIN)),
            false => (TURNAROUND_TARGET_MS, self.window_min()),
        };
        // What is in transit keeps no core busy.
        let delay_ms = self.link.delay_ms();
        let transit_ms = if task_time.is_some() { 0 } else { 3 * delay_ms as u32 };
        let (short_ms, long_ms) = (short_ms + transit_ms, long_ms + 2 * transit_ms);
        let tasks_in = |ms: u64| task_time.map_or(0, |time| u64::from(self.capacity.cores) * ms / time.0.max(1));
        let wanted = tasks_in(TASK_WINDOW_MS).max(window_min.into()) + tasks_in(crate::jobs::ROUND_TRIPS * delay_ms);
        let window_min = wanted.min(self.window_max().into()) as u32;
        if delay_ms > 0 && self.window < window_min {
            // Doubling would take several round trips.
            self.window = window_min;
        } else if self.free_leases() == 0 && (self.turnaround_16ms < short_ms * 16 || self.window < window_min) {
            self.window *= 2;
        } else if self.turnaround_16ms > long_ms * 16 && self.window > window_min {
            self.window = (self.window * 3 / 4).max(window_min);
        }
        self.accepted_count += count;
        self.reliability_permille += (1000 - self.reliability_permille).div_ceil(64);
    }

    pub(super) fn record_failure(&mut self, count: u64) {
        self.failed_count += count;
        self.reliability_permille -= self.reliability_permille / 8;
    }

    pub(super) fn record_slowdown(&mut self, percent: u32) {
        let sample = percent.clamp(1, SLOWDOWN_PERCENT_MAX);
        self.slowdown_percent =
            if self.slowdown_percent == 0 { sample } else { (self.slowdown_percent * 3 + sample) / 4 };
    }
}

/// The capacity of all agents.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Workers {
    workers: CowMap<AgentId, Worker>,
    classes: Interner<AgentClass>,
    /// The number of each provider's agents in each class.
    provider_classes: CowMap<(ProviderId, u32), u32>,
    /// Agents with room, by class and rank. One with GPUs in use is listed under the class that has only its free GPUs,
    /// so that no search has to skip agents whose GPUs are taken.
    ready: CowMap<(u32, Rank), ()>,
    /// The number of entries of `ready` in each class.
    ready_counts: Vec<u32>,
    /// Disconnected agents that still hold leases.
    in_grace: CowMap<AgentId, ()>,
    /// The providers that each project allows to run its tasks.
    pub(super) allowed_providers: CowMap<(ProjectId, ProviderId), ()>,
}

impl_root!(Workers { workers, provider_classes, ready, in_grace, allowed_providers; classes, ready_counts });

impl Index<AgentId> for Workers {
    type Output = Worker;

    fn index(&self, id: AgentId) -> &Worker {
        self.workers.get(&id).expect("every enrolled agent has a worker")
    }
}

impl Workers {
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

    /// Returns whether [`Workers::meets`] holds for any agent.
    pub fn any_meets(&self, demand: &Demand) -> bool {
        let is_up_to_the_class = demand.resources() == Resources::one_core(0) && demand.consent.is_none();
        self.classes().any(|class| class.meets(demand) && self.class_refusal(class, demand).is_none())
            && (is_up_to_the_class || self.workers.keys().any(|id| self.meets(*id, demand)))
    }

    pub(crate) fn any_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the number of agents with room whose class meets a demand.
    pub(crate) fn ready_count(&self, demand: &Demand) -> u64 {
        self.ready_classes(demand, u32::MAX).map(|class| u64::from(self.ready_counts[class as usize])).sum()
    }

    /// Returns the classes that have agents with room, and that meet a demand if it is for at most `gpus_max` GPUs.
    fn ready_classes(&self, demand: &Demand, gpus_max: u32) -> impl Iterator<Item = u32> {
        let matches = move |class: &AgentClass| {
            class.meets_with_gpus(demand, gpus_max) && self.class_refusal(class, demand).is_none()
        };
        let ready = self.classes.iter().filter(|(number, _)| self.ready_counts[*number as usize] > 0);
        ready.filter(move |(_, class)| matches(class)).map(|(number, _)| number)
    }

    /// Returns the best-ranked agent of each matching class that has room for the shard and that `is_eligible`.
    pub(super) fn best_of_each_class(&self, demand: &Demand, is_eligible: impl Fn(AgentId) -> bool) -> Vec<Rank> {
        let fits = |(.., id): &Rank| self[*id].room_for(demand) > 0 && !demand.excludes(*id) && is_eligible(*id);
        self.ready_classes(demand, u32::MAX)
            .filter_map(|class| self.ready.of(class).map(|(rank, ())| *rank).find(fits))
            .collect()
    }

    /// Adds to `withheld` the eligible agents that are closest to having room for `count` shards that do not fit now.
    ///
    /// Without new reservations they only get emptier, so later batches choose the same ones until the shards fit.
    pub(crate) fn withhold(
        &self,
        withheld: &mut BTreeSet<AgentId>,
        demand: &Demand,
        mut count: u64,
        is_eligible: impl Fn(AgentId) -> bool,
    ) {
        let classes = self.ready_classes(demand, 1);
        let seen = classes.flat_map(|class| self.ready.of(class).take(WITHHELD_SEEN_MAX)).map(|((.., id), ())| *id);
        let seen = seen.filter(|id| self[*id].lease_room(demand.consent.is_some()) > 0);
        let mut agents: Vec<AgentId> =
            seen.filter(|id| !withheld.contains(id) && self.meets(*id, demand) && is_eligible(*id)).collect();
        agents.sort_unstable_by_key(|id| (self[*id].reserved, *id));
        for id in agents {
            if count == 0 {
                break;
            }
            let each = self[id].reservation_for(demand).at_least(demand.resources());
            count = count.saturating_sub(self[id].capacity.count_of(each).into());
            withheld.insert(id);
        }
    }

    /// Identifies an agent's region by its first class. Returns `None` while all agents are in one region.
    ///
    /// If that number is reused, running jobs may mix up two regions, which only nudges their placement.
    pub(super) fn region_of(&self, id: AgentId) -> Option<u32> {
        let region = &self.class_of(id)?.region;
        let first = self.classes.iter().find(|(_, class)| class.region == *region).map(|(number, _)| number);
        first.filter(|_| self.classes().any(|class| class.region != *region))
    }

    /// Returns the disconnected agents that still hold leases.
    pub(crate) fn in_grace(&self) -> impl Iterator<Item = AgentId> {
        self.in_grace.keys().copied()
    }

    pub(crate) fn enrol(&mut self, id: AgentId, provider: ProviderId, lease_limit: u32, index: EventIndex) {
        let worker = Worker { reliability_permille: 1000, freed_by: index, provider, lease_limit, ..Worker::default() };
        self.workers.insert(id, worker);
    }

    /// Checks that a session keeps its provider within [`PROVIDER_CLASSES_MAX`].
    pub(crate) fn admit_class(&self, e: &AgentJoined) -> Admitted {
        let Worker { provider, class: old, .. } = &self[e.agent];
        let new = AgentClass::of(&e.capabilities, *provider);
        let remaining = self.provider_classes.of(*provider).filter(|(class, n)| (Some(**class), **n) != (*old, 1));
        let other_count = remaining.filter(|(class, _)| self.classes[**class] != new).count();
        ensure(other_count < PROVIDER_CLASSES_MAX, || Rejection::QuotaExceeded {
            detail: alloc::format!("provider {provider} already has {PROVIDER_CLASSES_MAX} agent classes"),
        })
    }

    /// Takes an agent out of the class of its last session.
    fn leave_class(&mut self, id: AgentId) {
        let Worker { provider, class: Some(class), .. } = self[id] else { return };
        self.classes.release(class);
        let count = self.provider_classes.get_or_default((provider, class));
        *count -= 1;
        if *count == 0 {
            self.provider_classes.remove(&(provider, class));
        }
    }

    pub(super) fn connect(&mut self, e: &AgentJoined, Now { index, at }: Now) {
        self.disconnect(e.agent);
        let provider = self[e.agent].provider;
        let class = self.classes.acquire(AgentClass::of(&e.capabilities, provider));
        self.ready_counts.resize(self.classes.len() as usize, 0);
        self.leave_class(e.agent);
        *self.provider_classes.get_or_default((provider, class)) += 1;
        self.update(e.agent, |worker| {
            (worker.class, worker.is_connected, worker.is_draining, worker.freed_by) =
                (Some(class), true, false, index);
            worker.core_time.take(0, worker.capacity.cores, at);
            worker.leaves_at = e.capabilities.time_left.map(|left| at.after(left));
            worker.capacity = e.capabilities.resources(e.slots);
            worker.offers_commands = !e.capabilities.commands.projects.is_empty();
            worker.window = worker.window.max(worker.window_min());
        });
    }

    pub(super) fn disconnect(&mut self, id: AgentId) {
        self.update(id, |worker| worker.is_connected = false);
    }

    pub(super) fn forget(&mut self, id: AgentId) {
        self.leave_class(id);
        let worker = self.workers.remove(&id).expect("every enrolled agent has a worker");
        assert!(!worker.is_connected && worker.leases == 0, "only idle, offline agents may be forgotten");
    }

    /// Returns as much of the core time that an agent claims as it can have had.
    pub(crate) fn take_core_time(&mut self, id: AgentId, core_ms: u64, at: Timestamp) -> u64 {
        let worker = self.workers.get_mut(&id).expect("every enrolled agent has a worker");
        worker.core_time.take(core_ms, worker.capacity.cores, at)
    }

    pub(crate) fn set_draining(&mut self, id: AgentId, is_draining: bool) {
        self.update(id, |worker| worker.is_draining = is_draining);
    }

    pub(crate) fn observe(&mut self, seen: &Observation) {
        self.update(seen.agent, |worker| (worker.link, worker.load_permille) = (seen.link, seen.load_permille));
    }

    /// Adopts what follows from an agent's trust level.
    pub(crate) fn set_trust(&mut self, id: AgentId, lease_limit: u32, is_suspect: bool) {
        self.update(id, |worker| {
            (worker.lease_limit, worker.is_suspect) = (lease_limit, is_suspect);
            worker.window = worker.window.max(worker.window_min());
        });
    }

    /// Changes a worker, and keeps the indexes in step.
    pub(super) fn update(&mut self, id: AgentId, change: impl FnOnce(&mut Worker)) {
        let worker = self.workers.get_mut(&id).expect("every enrolled agent has a worker");
        let is_in_grace = |worker: &Worker| !worker.is_connected && worker.leases > 0;
        let (was_in_grace, old_ready, old_class, old_gpus) =
            (is_in_grace(worker), worker.ready, worker.class, worker.reserved.gpus);
        change(worker);
        let lease_limit = if worker.takes_tasks() { u32::MAX } else { worker.lease_limit };
        worker.window = worker.window.min(lease_limit).min(worker.window_max());
        if is_in_grace(worker) != was_in_grace {
            self.in_grace.set_member(id, !was_in_grace);
        }
        let rank = (worker.free_leases() > 0).then(|| worker.compute_rank(id));
        if (rank, worker.class, worker.reserved.gpus) == (old_ready.map(|(_, rank)| rank), old_class, old_gpus) {
            return;
        }
        // An agent's own class is referenced by the agent, and a class with fewer GPUs by its entry in `ready`.
        if let Some((class, rank)) = worker.ready.take() {
            self.ready.remove(&(class, rank));
            self.ready_counts[class as usize] -= 1;
            if old_gpus > 0 {
                self.classes.release(class);
            }
        }
        if let (Some(rank), Some(mut class)) = (rank, worker.class) {
            if worker.reserved.gpus > 0 {
                class = self.classes.acquire(self.classes[class].without_gpus(worker.reserved.gpus));
                self.ready_counts.resize(self.classes.len() as usize, 0);
            }
            worker.ready = Some((class, rank));
            self.ready.insert((class, rank), ());
            self.ready_counts[class as usize] += 1;
        }
    }
}
