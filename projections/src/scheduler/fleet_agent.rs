//! One agent as the scheduler sees it: its reservations, its window of prefetched shards, and its rank.
//!
//! A long shard *reserves* its resources on the agent. A short one is *prefetched* instead: it reserves nothing, and
//! waits in the agent's queue. The *window* is the number of prefetched shards that the agent may hold. It adapts to
//! the *turnaround*, the time from an assignment to the acceptance of its result. A lease is *parked* if it has
//! given up its reservation while the agent builds the job's software.
//!
//! An agent's *trust level* caps its leases of built-in kinds, but not those of *tasks*, which run the client's own
//! programs. After a *shortage*, such as a full disk, all of its leases are capped for a while. The *rank* orders the
//! agents that have room, lowest first. An agent's *slowdown* is its run time as a percentage of that of similar
//! agents. A *pooled* agent runs on a machine that was started on demand, and that is given back when it is idle.

use super::cpu_time::CpuTime;
use super::leases::Released;
use super::shortages::Shortage;
use crate::demand::{Demand, Sharing};
use forge_event::{
    AgentId, AgentLink, Clocks, DurationMs, Elapsed, EventIndex, GpuLoad, GpuSet, JobId, ProviderId, Resources, limits,
};
use serde::{Deserialize, Serialize};

/// The minimum number of short shards per CPU that an agent may hold at once, so that its next shard is always at hand.
pub(crate) const LEASES_PER_CPU: u32 = 2;
/// The range of the mean time from assignment to accepted result (the turnaround) that an agent's prefetch window aims
/// for. Below the first value, the agent is limited by the network, so a full window doubles. Above the second, shards
/// only wait in the agent's queue, so the window shrinks.
const TURNAROUND_TARGET_MS: (u32, u32) = (20, 200);
/// Replaces `TURNAROUND_TARGET_MS` for an agent that computes faster than the hub can commit its results. Those results
/// wait at the hub whatever the size of the prefetch window, so a longer time from assignment to acceptance is allowed.
const HUB_BOUND_TURNAROUND_TARGET_MS: (u32, u32) = (250, 1000);
/// The minimum number of short shards that an agent may hold at once if it computes faster than the hub can commit its
/// results. This amortises the hub's cost per packet, event batch and signature.
const HUB_BOUND_WINDOW_MIN: u32 = 16;
/// For tasks whose run time is known, the prefetch window holds at least this much work per CPU. The agent needs more
/// work while results are uploaded, and tasks can share an upload only if the agent has them at the same time.
const TASK_WINDOW_MS: u64 = 200;
/// Agents' network links are ranked by the time that a download of this many bytes takes.
const RANKED_BYTES: u64 = 32 << 10;
/// The highest slowdown, as a percentage of the usual run time, that one measurement can record. The cap keeps a single
/// outage from dominating an agent's mean.
const SLOWDOWN_PERCENT_MAX: u32 = 3_200;
/// An agent counts as slow if its mean run time is at least this percentage of that of similar agents.
const SLOW_PERCENT: u32 = 200;
/// The first two parts of the `Rank` (expected delay and base penalty) of a pool's agent that has an idle CPU. With
/// these values, the scheduler chooses such an agent just after the idle agents outside pools.
const POOLED_DELAY: u8 = 4;
const POOLED_PENALTY: u32 = 1 << 16;

/// The key by which the scheduler chooses among agents that can take a lease, lowest first. It consists of the expected
/// delay (how full the agent's prefetch window would be, in eighths), a penalty for failures, a slow link and load, and
/// the agent's ID.
pub(super) type Rank = (u8, u32, AgentId);

/// When an agent's window of prefetched shards grows and shrinks.
struct WindowTargets {
    /// A full prefetch window grows while the mean time from assignment to accepted result is below this.
    grow_below_ms: u32,
    /// The prefetch window shrinks, down to `window_min`, while the mean time from assignment to accepted result is
    /// above this.
    shrink_above_ms: u32,
    window_min: u32,
}

/// The scheduler's record of an enrolled agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct FleetAgent {
    /// The number of leases that the agent holds.
    pub leases: u32,
    /// The number of prefetched shards that the agent may hold while none of its CPUs are reserved.
    pub window: u32,
    /// The resources that the agent declared in its current or last session.
    pub capacity: Resources,
    /// The sum of the reservations of the agent's leases.
    pub reserved: Resources,
    /// How the agent's reservations are spread over its GPUs.
    pub(super) gpu_load: GpuLoad,
    pub link: AgentLink,
    /// The share of the agent's CPUs that are running shards, from 0 to 1000, coarsely rounded.
    pub load_permille: u16,
    /// Moving average of the share of the agent's attempts that succeeded.
    pub reliability_permille: u16,
    /// Moving mean of the agent's run times as a percentage of those of its class, or 0 while unknown.
    pub slowdown_percent: u32,
    pub accepted_count: u64,
    pub failed_count: u64,
    /// The time at which the agent will shut down, if it has announced one.
    pub leaves_at: Option<Elapsed>,
    /// The time from the first connection of the agent's process until `leaves_at`.
    pub(crate) lifetime: Option<DurationMs>,
    /// When the agent's last session ended.
    pub(super) disconnected_at: Elapsed,
    pub(super) cpu_time: CpuTime,
    /// The last event that ended a lease or started a session, which is the cause of the next assignment.
    pub freed_by: EventIndex,
    /// The oldest and the newest job of which the agent has had a lease.
    pub(super) jobs: Option<(JobId, JobId)>,
    /// The job of the agent's last result or running task, whose software and shared inputs it has ready.
    pub(crate) last_job: Option<JobId>,
    pub(super) provider: ProviderId,
    /// Whether a pool has started the agent, whose machine is then given back once it has no work.
    pub(crate) is_pooled: bool,
    /// The user who has registered as the agent's owner, or whose pool has started the agent.
    #[serde(default)]
    #[serde(rename = "claimant")]
    pub(super) registered_owner: Option<forge_event::UserId>,
    /// The class of the agent's last session, or `None` before the first.
    pub(super) class: Option<u32>,
    pub(super) is_connected: bool,
    pub(super) is_draining: bool,
    /// The number of the agent's leases that were sent ahead, and reserve nothing.
    pub(super) prefetched: u32,
    /// The number of the agent's leases that wait for a build. They are neither prefetched nor reserved.
    #[serde(rename = "set_aside_count")]
    pub(super) parked_count: u32,
    /// The number of the agent's leases that are for tasks.
    pub(super) task_leases: u32,
    /// The cap that the agent's trust level puts on its leases of built-in kinds. Tasks are exempt, because their
    /// results never change a trust level, so they could not earn a higher cap.
    pub(super) lease_limit: u32,
    /// Whether the agent is quarantined or removed, and therefore gets no tasks.
    pub(super) is_suspect: bool,
    /// Whether the agent's owner allows any project's commands.
    pub(super) offers_commands: bool,
    /// Moving mean of the time from assignment to acceptance, in sixteenths of a millisecond.
    pub(super) turnaround_16ms: u32,
    /// The agent's key in `Fleet::ready`, while it has room.
    pub(super) ready: Option<(u32, Rank)>,
    #[serde(default)]
    pub shortage: Option<Shortage>,
}

impl FleetAgent {
    /// Returns the number of short, small shards that the agent can be given now.
    pub fn free_leases(&self) -> u32 {
        self.prefetches_left(self.free().cpus)
            .min(self.leases_left(self.takes_tasks()))
            .min(self.leases_left_in_shortage())
    }

    /// Returns the temporary cap on the agent's leases after it has run short of a resource, such as disk space, or
    /// `u32::MAX` if there is no such cap.
    pub fn leases_max(&self) -> u32 {
        self.shortage.map_or(u32::MAX, |shortage| shortage.leases_max)
    }

    fn leases_left_in_shortage(&self) -> u32 {
        self.leases_max().saturating_sub(self.leases)
    }

    /// Returns whether the agent has ever had a lease.
    pub fn has_had_work(&self) -> bool {
        self.jobs.is_some()
    }

    pub(super) fn takes_tasks(&self) -> bool {
        self.offers_commands && !self.is_suspect
    }

    /// Returns how many more leases the agent's trust level allows, for tasks or for other shards.
    pub(crate) fn leases_left(&self, is_for_tasks: bool) -> u32 {
        if is_for_tasks {
            return if self.takes_tasks() { u32::MAX } else { 0 };
        }
        self.lease_limit.saturating_sub(self.leases - self.task_leases)
    }

    /// Returns how many more shards may be prefetched if `parallel_count` of them can run at a time.
    fn prefetches_left(&self, parallel_count: u32) -> u32 {
        let Some(cpus) = self.cpus() else { return 0 };
        if self.is_draining {
            return 0;
        }
        // The window is meant for all CPUs, so scale it to the share that can run these shards.
        let scaled_window = (self.window * parallel_count).div_ceil(cpus);
        // Leases that wait for a software build count against the maximum. Otherwise an agent could collect any number
        // of leases by claiming to be building.
        let window_max = self.window_max().saturating_sub(self.parked_count);
        scaled_window.min(window_max).saturating_sub(self.prefetched)
    }

    /// Returns the resources that are not reserved. Of the GPUs, it counts only as much as one shard could get.
    pub(super) fn free(&self) -> Resources {
        let gpu_permille = self.gpu_load.largest_fit_permille(self.capacity);
        Resources { gpu_permille, ..self.capacity.minus(self.reserved) }
    }

    /// Returns whether the agent has enough free GPU capacity for a shard in total, but spread over its GPUs in a way
    /// that one shard cannot use.
    pub(crate) fn has_fragmented_gpus(&self, demand: &Demand) -> bool {
        let needed = demand.resources().gpu_permille;
        self.free().gpu_permille < needed && needed <= self.capacity.minus(self.reserved).gpu_permille
    }

    /// Returns whether the agent has the free resources to get back the lease of a shard that is still running there,
    /// on the GPUs `gpus`.
    pub(crate) fn can_take_back(&self, demand: &Demand, gpus: GpuSet) -> bool {
        let needed = self.reservation_for(demand);
        self.capacity.covers(self.reserved.plus(needed))
            && gpus.is_within(self.capacity)
            && self.gpu_load.has_room(gpus, needed)
    }

    /// Returns what a shard would reserve on this agent. A short shard reserves nothing if every CPU could run one.
    pub(crate) fn reservation_for(&self, demand: &Demand) -> Resources {
        let needed = demand.resources();
        match demand.sharing {
            Sharing::Prefetched if self.capacity.covers(needed.times(self.capacity.cpus.into())) => Resources::NONE,
            Sharing::Prefetched | Sharing::Reserved => needed,
            Sharing::Exclusive => Resources { cpus: needed.cpus.max(self.capacity.cpus), ..needed },
        }
    }

    /// Returns what has to be free for a shard to run. A short shard reserves nothing, but still needs its size.
    pub(crate) fn needed_for(&self, demand: &Demand) -> Resources {
        self.reservation_for(demand).at_least(demand.resources())
    }

    /// Returns the number of shards with this demand that the agent can be given now, in one grant.
    pub(crate) fn room_for(&self, demand: &Demand) -> u32 {
        // Shards that reserve nothing are limited by the window, and all others by the free resources. `count_of`
        // returns how many times a shard's needs fit into those.
        let room = match self.reservation_for(demand) {
            Resources::NONE => self.prefetches_left(self.free().count_of(demand.resources())),
            _ if self.free_leases() == 0 => 0,
            each => self.free().count_of(each),
        };
        // GPUs are chosen for each grant, so shards that need them cannot share one.
        let room = if demand.required.gpu.is_some() { room.min(1) } else { room };
        // Only tasks need consent.
        let is_for_tasks = demand.consent.is_some();
        room.min(self.leases_left(is_for_tasks)).min(self.leases_left_in_shortage())
    }

    /// Returns whether the agent's unreserved resources are enough for a shard. The shard might still have to wait for
    /// prefetched shards, which reserve nothing.
    pub(crate) fn has_free_resources_for(&self, demand: &Demand) -> bool {
        self.free().covers(demand.resources())
    }

    /// Returns whether a shard could start on this agent at once, without waiting for any running or prefetched shard.
    pub(crate) fn is_idle_for(&self, demand: &Demand) -> bool {
        self.idle_count_for(demand) > 0
    }

    /// Returns how many more shards with this demand the agent could start at once.
    pub(crate) fn idle_count_for(&self, demand: &Demand) -> u32 {
        self.free().count_of(demand.resources()).saturating_sub(self.prefetched)
    }

    /// Returns the share of the agent that a shard takes up, in CPUs.
    pub(crate) fn cpus_blocked_by(&self, demand: &Demand) -> u32 {
        self.capacity.cpus.div_ceil(self.capacity.count_of(demand.resources()).max(1))
    }

    /// Returns the size to which the agent's prefetch window can grow.
    pub fn window_max(&self) -> u32 {
        limits::leases_max(self.capacity.cpus)
    }

    /// Returns whether the agent is connected and takes much longer than the rest of its class.
    pub fn is_slow(&self) -> bool {
        self.is_connected && self.has_been_slow()
    }

    pub(crate) fn has_been_slow(&self) -> bool {
        self.slowdown_percent >= SLOW_PERCENT
    }

    /// Returns the agent's number of CPUs, or `None` while it is disconnected.
    pub(super) fn cpus(&self) -> Option<u32> {
        self.is_connected.then_some(self.capacity.cpus)
    }

    pub(super) fn assumed_slowdown_percent(&self) -> u64 {
        if self.slowdown_percent == 0 { 100 } else { self.slowdown_percent.into() }
    }

    pub(super) fn rank(&self) -> Option<Rank> {
        self.ready.map(|(_, rank)| rank)
    }

    pub(super) fn window_min(&self) -> u32 {
        (self.capacity.cpus * LEASES_PER_CPU).max(1)
    }

    /// Returns the agent's [`Rank`]: its expected delay, a penalty and its ID, which are compared in that order. The
    /// penalty grows with the agent's failures, the slowness of its link and its load.
    pub(super) fn compute_rank(&self, id: AgentId) -> Rank {
        // The delay is how full one more lease would make the window, in eighths, scaled by the agent's slowdown.
        let delay = (u64::from(self.leases) + 1) * 8 * self.assumed_slowdown_percent() / (u64::from(self.window) * 100);
        let [unreliability, distance, load] = self.penalties();
        let penalty = unreliability + distance + load;
        let delay = u8::try_from(delay).unwrap_or(u8::MAX);
        if !self.is_pooled {
            return (delay, penalty, id);
        }
        // Among a pool's agents, the fullest goes first. Spreading work evenly would keep all of the machines from
        // shutting down. So those with an idle CPU share one delay, and each idle CPU adds to their penalty. A pooled
        // agent that is full or slow ranks behind them.
        match self.capacity.cpus.saturating_sub(self.reserved.cpus + self.prefetched) {
            idle_cpus @ 1.. if !self.is_slow() => (POOLED_DELAY, POOLED_PENALTY + unreliability + idle_cpus, id),
            _ => (delay.max(POOLED_DELAY + 1), penalty, id),
        }
    }

    /// Returns the parts of the penalty in the agent's rank: for its failures, its link and its load. 1.6% of failed
    /// attempts weigh as much as 64 ms of transfer time, and 10% of load as 1 ms.
    pub(super) fn penalties(&self) -> [u32; 3] {
        let unreliability = u32::from(1000 - self.reliability_permille) / 16 * 64;
        let transfer_ms = (u64::from(self.link.latency_us) + self.link.download_us(RANKED_BYTES)) / 1000;
        [unreliability, transfer_ms.min(10_000) as u32, u32::from(self.load_permille / 100)]
    }

    /// Discards the unpaid CPU time of an agent that has no tasks, so that it cannot bill for having been idle.
    pub(super) fn drop_idle_time(&mut self, at: Clocks) {
        if self.task_leases == 0 {
            self.cpu_time = CpuTime::empty(at);
        }
    }

    /// Adds `count` leases, each of which reserves `per_lease`.
    pub(super) fn take_leases(&mut self, job: JobId, count: u64, per_lease: Resources, are_tasks: bool) {
        // Widen the range of the jobs that the agent has worked on.
        let (oldest, newest) = self.jobs.unwrap_or((job, job));
        self.jobs = Some((oldest.min(job), newest.max(job)));
        self.leases += count as u32;
        if are_tasks {
            self.task_leases += count as u32;
        }
        if per_lease == Resources::NONE {
            self.prefetched += count as u32;
        }
        self.reserved = self.reserved.plus(per_lease.times(count));
    }

    /// Converts `count` prefetched leases, which have reserved nothing, into leases that each reserve the resources
    /// `each`.
    pub(super) fn reserve(&mut self, count: u64, each: Resources) {
        self.prefetched -= count as u32;
        self.reserved = self.reserved.plus(each.times(count));
    }

    /// Frees the resources of a lease that the agent keeps while it builds the job's software.
    pub(super) fn park(&mut self, reserved: Resources, gpus: GpuSet, freed_by: EventIndex) {
        self.parked_count += 1;
        if reserved == Resources::NONE {
            self.prefetched -= 1;
        }
        self.reserved = self.reserved.minus(reserved);
        self.gpu_load.remove(gpus, reserved);
        self.freed_by = freed_by;
    }

    /// Frees what some ended leases have held. `freed_by` is the event that counts as the cause of the agent's next
    /// assignment.
    pub(super) fn release(&mut self, released: &Released, freed_by: EventIndex) {
        let Released { count, prefetched_count, parked_count, reserved, are_tasks, .. } = *released;
        self.leases -= count as u32;
        self.task_leases -= if are_tasks { count as u32 } else { 0 };
        self.prefetched -= prefetched_count as u32;
        self.parked_count -= parked_count as u32;
        self.reserved = self.reserved.minus(reserved);
        for (gpus, reservation) in released.gpus.iter() {
            self.gpu_load.remove(*gpus, *reservation);
        }
        self.freed_by = freed_by;
    }

    /// Records accepted results, and adapts the window, the number of shards that the agent may prefetch. Call it
    /// before their leases are freed.
    ///
    /// `accepted_in_batch` counts the agent's results in the current event batch. `task_time` is the typical run time
    /// of tasks that are known to be short, and `None` for all other shards.
    pub(super) fn record_success(
        &mut self,
        count: u64,
        turnaround_ms: u64,
        accepted_in_batch: u64,
        task_time: Option<DurationMs>,
    ) {
        // The turnaround is a moving average in sixteenths of a millisecond, and 0 until the first sample.
        let sample = turnaround_ms.saturating_mul(16).min(u64::from(u32::MAX / 2)) as u32;
        self.turnaround_16ms = match self.turnaround_16ms {
            0 => sample.max(1),
            mean => (mean - mean / 8 + sample / 8).max(1),
        };
        self.adapt_window(self.window_targets(accepted_in_batch, task_time));
        self.accepted_count += count;
        // A success restores a 64th of the missing reliability.
        self.reliability_permille += (1000 - self.reliability_permille).div_ceil(64);
    }

    /// Returns the thresholds at which the agent's prefetch window grows and shrinks, and the window's minimum size.
    /// The arguments are those of [`Self::record_success`].
    fn window_targets(&self, accepted_in_batch: u64, task_time: Option<DurationMs>) -> WindowTargets {
        // An agent that has delivered more than half of its window in one event batch computes faster than the hub
        // commits. Its results queue up regardless, so it is allowed a longer turnaround and a larger window.
        let is_hub_bound = accepted_in_batch * 2 > u64::from(self.window);
        let (mut grow_below_ms, mut shrink_above_ms) =
            if is_hub_bound { HUB_BOUND_TURNAROUND_TARGET_MS } else { TURNAROUND_TARGET_MS };
        let mut window_min = u64::from(self.window_min());
        if is_hub_bound {
            window_min = window_min.max(HUB_BOUND_WINDOW_MIN.into());
        }
        // An agent on a slow link needs more prefetched shards, because those in transit keep no CPU busy.
        let delay_ms = self.link.delay_ms();
        if let Some(task_time) = task_time {
            // Hold `TASK_WINDOW_MS` of work for each CPU, plus the tasks that finish during one task's round trips.
            let tasks_finished_in = |ms: u64| u64::from(self.capacity.cpus) * ms / task_time.0.max(1);
            window_min = window_min.max(tasks_finished_in(TASK_WINDOW_MS));
            window_min += tasks_finished_in(crate::jobs::ROUND_TRIPS * delay_ms);
        } else {
            // The run time is unknown, so allow for the time in transit in the turnaround instead.
            let transit_ms = 3 * delay_ms as u32;
            grow_below_ms += transit_ms;
            shrink_above_ms += 2 * transit_ms;
        }
        WindowTargets { grow_below_ms, shrink_above_ms, window_min: window_min.min(self.window_max().into()) as u32 }
    }

    /// Grows or shrinks the agent's prefetch window by one step. The thresholds are multiplied by 16 to match the unit
    /// of `turnaround_16ms`, and `Fleet::update` caps the window afterwards.
    fn adapt_window(&mut self, WindowTargets { grow_below_ms, shrink_above_ms, window_min }: WindowTargets) {
        if self.link.delay_ms() > 0 && self.window < window_min {
            // Jump straight to the minimum window, because doubling up to it would take several round trips.
            self.window = window_min;
        } else if self.free_leases() == 0 && (self.turnaround_16ms < grow_below_ms * 16 || self.window < window_min) {
            // The window is used up, and either results come back quickly or it is below its minimum.
            self.window *= 2;
        } else if self.turnaround_16ms > shrink_above_ms * 16 && self.window > window_min {
            // Shards are waiting too long in the agent's queue.
            self.window = (self.window * 3 / 4).max(window_min);
        }
    }

    /// Counts attempts that failed together, and lowers the agent's reliability by an eighth.
    pub(super) fn record_failure(&mut self, count: u64) {
        self.failed_count += count;
        self.reliability_permille -= self.reliability_permille / 8;
    }

    /// Adds a measurement of the agent's run time, as a percentage of that of similar agents, to its moving mean. The
    /// new measurement has a weight of a quarter.
    pub(super) fn record_slowdown(&mut self, percent: u32) {
        let sample = percent.clamp(1, SLOWDOWN_PERCENT_MAX);
        self.slowdown_percent =
            if self.slowdown_percent == 0 { sample } else { (self.slowdown_percent * 3 + sample) / 4 };
    }
}
