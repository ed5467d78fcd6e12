//! Keeping agents free for a large shard, and using them meanwhile.
//!
//! A shard that needs 50 CPUs would never start if every CPU that came free went to the next small task. So when the
//! shard that is first in line fits nowhere, the scheduler *withholds* an agent for it. Leaving that agent's free CPUs
//! idle would waste them, possibly for days. Other work may therefore *backfill* the agent, as long as it does not
//! delay the large shard. This is EASY backfilling (Lifka, 1995), applied to each agent.
//!
//! Every lease has a *planned end*, which follows from its task's time limit. From those, the scheduler works out the
//! large shard's *planned start* on the agent, and the resources that will be *spare* even then. Other work may start
//! now if its time limit ends by the planned start, or if it fits into the spare resources.
//!
//! # Example
//!
//! An agent has 72 CPUs. A task that uses 50 of them may run until 18:00, and a task that needs 60 is first in line.
//! The planned start is 18:00, and 12 CPUs will be spare. At noon, 22 CPUs are free.
//!
//! * A task of 20 CPUs with a limit of 4 hours starts, because it ends before 18:00.
//! * A task of 10 CPUs with a limit of 3 days could start instead, because it fits into the 12 spare CPUs.
//! * A task of 20 CPUs with a limit of 3 days waits.
//!
//! # Invariants
//!
//! Plans are not stored. Each event batch makes them again, and the large shard's planned start never moves back:
//!
//! * Backfilling an agent does not change the planned start on that agent.
//! * The agents with the earliest planned starts are withheld, so the choice changes only for an earlier start.
//! * A lease's planned end is fixed when it is granted. If its task takes long to download or has its limit raised,
//!   the large shard waits for that task, but no further work gets to use the delay.
//!
//! The second point needs the search to see every suitable agent that has room. If there are too many for that,
//! backfilling could push an agent out of the search's view. The emptiest agents are then withheld entirely.

use super::{Grant, Scheduler};
use crate::demand::Demand;
use crate::jobs::{Job, Jobs};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, DurationMs, Elapsed, GpuLoad, GpuSet, JobId, Resources, ShardIndex};

/// A whole GPU, in the thousandths in which GPUs are counted.
const GPU_PERMILLE: u32 = 1000;

/// The agents that one event batch keeps free for large shards that do not fit anywhere yet.
pub type WithheldAgents = BTreeMap<AgentId, Withheld>;

/// How an agent is being kept free for a large shard, and so what other work may use on that agent meanwhile.
#[derive(Clone, Copy, Debug)]
pub enum Withheld {
    /// Other work may reserve nothing.
    Entirely,
    /// Other work may use the agent, as long as that does not delay the large shard's planned start.
    Until(Plan),
}

/// When large waiting shards can start on an agent that is kept free for them, assuming that each of its leases lasts
/// until its planned end.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// What each of the waiting shards needs on this agent.
    needed: Resources,
    /// The number of those shards.
    count: u64,
    /// When the first of the waiting shards can start.
    pub start: Elapsed,
    /// The resources that are still free at `start`, once as many of the waiting shards as fit have started.
    spare: Resources,
}

impl Withheld {
    /// Returns how many leases of other work may start on this agent now, without delaying the large shard that it is
    /// kept free for. Each lease would reserve `each`, and would end by `end`, which is `None` without a time limit.
    pub(crate) fn backfill_count(&self, each: Resources, end: Option<Elapsed>) -> u32 {
        match self {
            Withheld::Entirely => 0,
            Withheld::Until(plan) if end.is_some_and(|end| end <= plan.start) => u32::MAX,
            Withheld::Until(plan) => plan.spare.count_of(each),
        }
    }

    /// Returns the most resources that other work may reserve on this agent without delaying the large shard that it is
    /// kept free for. The work would end by `end`, which is `None` without a time limit.
    pub(super) fn backfill_size(&self, end: Option<Elapsed>) -> Resources {
        match self {
            Withheld::Entirely => Resources::NONE,
            Withheld::Until(plan) if end.is_some_and(|end| end <= plan.start) => Resources::MAX,
            Withheld::Until(plan) => plan.spare,
        }
    }
}

impl Scheduler {
    /// Returns the longest time for which a task's next attempt may run, including its grace period. Shards of built-in
    /// kinds have no such limit.
    pub(crate) fn run_time_max(&self, id: JobId, job: &Job, shard: ShardIndex) -> Option<DurationMs> {
        let grace_period = job.tasks()?.policy.metering.grace_period;
        let time_left = self.work(id)?.time_left(job, shard)?;
        Some(DurationMs(time_left.0.saturating_add(grace_period.0)))
    }

    /// Chooses the eligible agents to keep free for `count` shards that do not fit now.
    ///
    /// The search skips agents that are large enough for a size in `blocked`, which has the sizes of earlier work that
    /// agents are kept free for. It considers at most `seen_max` agents of each class.
    pub(crate) fn withhold(
        &self,
        (demand, count): (&Demand, u64),
        blocked: &[Resources],
        seen_max: usize,
        is_eligible: impl Fn(AgentId) -> bool,
    ) -> Vec<(AgentId, Withheld)> {
        let (agents, has_seen_all) = self.fleet.large_enough(demand, blocked, seen_max, is_eligible);
        let needed_on = |agent: AgentId| self.fleet[agent].needed_for(demand);
        let mut withheld = Vec::new();
        for agent in agents {
            let plan = || self.plan(agent, needed_on(agent), count);
            withheld.push((agent, if has_seen_all { Withheld::Until(plan()) } else { Withheld::Entirely }));
        }
        // Without plans, the agents that have reserved the least come first. They only get emptier, so later batches
        // choose them again.
        withheld.sort_by_cached_key(|(agent, withheld)| match withheld {
            Withheld::Until(plan) => (plan.start, Resources::NONE, *agent),
            Withheld::Entirely => (Elapsed::default(), self.fleet[*agent].reserved, *agent),
        });

        // Keep only as many agents as it takes to hold `count` shards.
        let mut unplaced_count = count;
        withheld.retain(|(agent, _)| {
            let is_needed = unplaced_count > 0;
            let held_count = self.fleet[*agent].capacity.count_of(needed_on(*agent));
            unplaced_count = unplaced_count.saturating_sub(held_count.into());
            is_needed
        });
        withheld
    }

    /// Recomputes when a large shard can start on an agent that is kept free for it, after other work has been assigned
    /// to that agent.
    pub(crate) fn replan(&self, agent: AgentId, withheld: &mut Withheld) {
        if let Withheld::Until(plan) = withheld {
            *plan = self.plan(agent, plan.needed, plan.count);
        }
    }

    /// Works out when the first of `count` shards can start on an agent that is large enough for one.
    fn plan(&self, agent: AgentId, needed: Resources, count: u64) -> Plan {
        let timetable = self.timetable_with(agent, |grant| grant.planned_end);
        let start = timetable.earliest_start(needed);
        let free = timetable.free_at(start);
        let starting_count = count.min(free.count_of(needed).into());
        let mut spare = free.minus(needed.times(starting_count));
        // A share of a GPU could be placed on the GPU that the waiting shard needs, so only whole GPUs are spare.
        if needed.gpu_permille > 0 {
            spare.gpu_permille -= spare.gpu_permille % GPU_PERMILLE;
        }
        Plan { needed, count, start, spare }
    }

    /// Returns when an agent's reservations will end at the latest, including any time limits that have been raised.
    pub(crate) fn timetable(&self, agent: AgentId, jobs: &Jobs) -> Timetable {
        self.timetable_with(agent, |grant| {
            let run_time = self.run_time_max(grant.job, &jobs[grant.job], grant.shards.0[0].first);
            run_time.map_or(grant.planned_end, |time| grant.assigned_at.elapsed.after(time))
        })
    }

    fn timetable_with(&self, agent: AgentId, end_of: impl Fn(&Grant) -> Elapsed) -> Timetable {
        let grants = self.leases.of(agent).iter();
        let reserving = grants.filter(|grant| grant.reserved != Resources::NONE && grant.active_count() > 0);
        let entries = reserving.map(|grant| Entry {
            end: end_of(grant),
            reserved: grant.reserved.times(grant.active_count()),
            gpus: grant.gpus,
        });
        let mut entries = Vec::from_iter(entries);
        entries.sort_unstable_by_key(|entry| entry.end);
        Timetable { capacity: self.fleet[agent].capacity, from: Elapsed::default(), entries }
    }
}

/// When the reservations on one agent end.
pub(crate) struct Timetable {
    capacity: Resources,
    /// Nothing starts before this time.
    from: Elapsed,
    /// The reservations, sorted by the time at which they end.
    entries: Vec<Entry>,
}

struct Entry {
    end: Elapsed,
    reserved: Resources,
    gpus: GpuSet,
}

impl Timetable {
    /// Returns the earliest time at which the `needed` resources are free on the agent, which must have that much
    /// capacity. The time may be in the past.
    pub fn earliest_start(&self, needed: Resources) -> Elapsed {
        if self.free_at(self.from).covers(needed) {
            return self.from;
        }
        // Resources come free only when a reservation ends.
        let too_early_count = self.entries.partition_point(|entry| !self.free_at(entry.end).covers(needed));
        self.entries.get(too_early_count).map_or(self.from, |entry| entry.end)
    }

    /// Adds a shard's reservation from `start` to `end`. The shard must fit at `start`, and shards that are added later
    /// start no earlier.
    pub fn add(&mut self, reserved: Resources, start: Elapsed, end: Elapsed) {
        self.from = start;
        self.entries.retain(|entry| entry.end > start);
        let gpus = self.gpu_load_at(start).choose(self.capacity, reserved);
        let position = self.entries.partition_point(|entry| entry.end < end);
        self.entries.insert(position, Entry { end, reserved, gpus });
    }

    /// Returns what is free at `time`. Of the GPUs, it counts only as much as one shard could get.
    fn free_at(&self, time: Elapsed) -> Resources {
        let free = self.lasting_beyond(time).fold(self.capacity, |free, entry| free.minus(entry.reserved));
        Resources { gpu_permille: self.gpu_load_at(time).largest_fit_permille(self.capacity), ..free }
    }

    fn gpu_load_at(&self, time: Elapsed) -> GpuLoad {
        let mut load = GpuLoad::default();
        self.lasting_beyond(time).for_each(|entry| load.add(entry.gpus, entry.reserved));
        load
    }

    fn lasting_beyond(&self, time: Elapsed) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev().take_while(move |entry| entry.end > time)
    }
}
