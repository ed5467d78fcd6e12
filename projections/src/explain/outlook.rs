//! For a shard that waits because its agents are busy: who is using them, and when it should start at the latest.
//!
//! The estimate plays the queue forward on a copy. It assumes that nothing else is submitted, that the agents stay, and
//! that every task runs until its time limit. It leaves out backfill, which only makes a start earlier. It also
//! leaves out preemption, which makes a start earlier for people below their share, and can make it later for others.

use super::Explainer;
use crate::demand::{Demand, Sharing};
use crate::rules::candidates;
use crate::scheduler::{FreeCapacity, Passed, Timetable};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{AgentId, DurationMs, Elapsed, JobId, ProjectId, Resources, ShardId, Timestamp, UserId};

/// The estimate of a waiting shard's start time considers only this many agents: those on which the shard could start
/// first.
const AGENTS_MAX: usize = 32;
/// A waiting shard's start time is not estimated if more shards than this are ahead of it in the queue.
const SHARDS_AHEAD_MAX: usize = 256;
/// A waiting shard's start time is not estimated if the jobs that compete for its agents have more distinct sets of
/// requirements (requirement classes) than this, because each step of the estimate visits every class.
const CLASSES_MAX: usize = 64;

/// The resources that one user's running shards occupy on the agents that a waiting shard needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The project and the user. `None` stands for all spot checks together, because naming their owner would reveal
    /// which agent is checking whose job.
    pub person: Option<(ProjectId, UserId)>,
    pub resources: Resources,
}

impl Explainer<'_> {
    /// Returns who is using the agents that could run a waiting shard, starting with the most CPUs.
    pub fn holders(&self, ShardId { job, shard }: ShardId) -> Vec<Holder> {
        let mut totals: BTreeMap<Option<(ProjectId, UserId)>, Resources> = BTreeMap::new();
        for (grant, each, count) in candidates(self, job, shard).flat_map(|agent| self.scheduler.in_use(agent)) {
            if let Some(person) = self.scheduler.queue().person_of(grant.job) {
                let person = if grant.role.is_work() { Some(person) } else { None };
                let total = totals.entry(person).or_insert(Resources::NONE);
                *total = total.plus(each.times(count));
            }
        }
        let holders = totals.into_iter().map(|(person, resources)| Holder { person, resources });
        let mut holders = Vec::from_iter(holders);
        holders.sort_by_key(|holder| Reverse(holder.resources.cpus));
        holders
    }

    /// Returns when a job's next shard should start at the latest, or `None` if that cannot be told.
    pub fn latest_start(&self, id: JobId) -> Option<Timestamp> {
        let scheduler = &self.scheduler;
        let work = scheduler.work(id)?;
        let shard = work.next_shard()?;
        let demand = work.demand(&self.jobs[id], shard);
        let timetables = candidates(self, id, shard).map(|agent| (agent, scheduler.timetable(agent, &self.jobs)));
        let mut timetables = Vec::from_iter(timetables);
        timetables.sort_by_cached_key(|(agent, timetable)| timetable.earliest_start(self.needed_on(*agent, &demand)));
        timetables.truncate(AGENTS_MAX);

        let mut queue = scheduler.queue().clone();
        let own = queue.position_of(id)?;
        // Short shards reserve nothing, so they delay nobody. Neither does work that needs other agents.
        let classes = scheduler.queue().requirement_classes();
        let competes = |class: &Demand| {
            class.sharing != Sharing::Prefetched
                && timetables.iter().any(|(agent, _)| scheduler.fleet().meets(*agent, class))
        };
        let competing = classes.referenced().filter(|class| competes(&classes[*class]));
        let mut searches = Vec::from_iter(competing.take(CLASSES_MAX + 1).map(|class| (class, Passed::default())));
        if searches.len() > CLASSES_MAX {
            return None;
        }
        let mut started_counts: BTreeMap<JobId, u64> = BTreeMap::new();
        for _ in 0..SHARDS_AHEAD_MAX {
            let firsts = searches
                .iter_mut()
                .filter_map(|(class, passed)| Some((queue.first(*class, &FreeCapacity::UNLIMITED, passed)?, passed)));
            let own_position = queue.position_of(id).unwrap_or(own);
            let ahead = firsts.min_by_key(|(first, _)| *first).filter(|(first, _)| *first < own_position);
            let Some((first, passed)) = ahead else {
                let (_, start) = self.earliest(&timetables, &demand)?;
                // If the shard seems able to start now, the estimate is useless: the shard must be waiting for other
                // shards that have no reservation or no known end.
                return if start > self.elapsed() { Some(self.clocks().date_of(start)) } else { None };
            };

            let job = &self.jobs[first.job];
            let work = scheduler.work(first.job)?;
            let shard = work.next_shard()?;
            let other = work.demand(job, shard);
            let started_count = started_counts.entry(first.job).or_default();
            let has_more = *started_count < work.requeued_count() + work.untouched().shard_count();
            let Some((position, start)) = self.earliest(&timetables, &other).filter(|_| has_more) else {
                passed.add(first);
                continue;
            };
            *started_count += 1;
            let (agent, timetable) = &mut timetables[position];
            let run_time = scheduler.run_time_max(first.job, job, shard);
            let run_time = run_time.unwrap_or(DurationMs(job.shard_cost_ns() / 1_000_000));
            timetable.add(self.needed_on(*agent, &other), start, start.after(run_time));
            queue.charge(first.job, self.fair_share_charge(job, shard, *agent), self.tenants[job.project()].weight);
        }
        None
    }

    /// Returns the index in `timetables` of the agent on which a shard with this demand could start first, and that
    /// start time. Returns `None` if none of the agents meets the demand.
    fn earliest(&self, timetables: &[(AgentId, Timetable)], demand: &Demand) -> Option<(usize, Elapsed)> {
        let suitable =
            timetables.iter().enumerate().filter(|(_, (agent, _))| self.scheduler.fleet().meets(*agent, demand));
        let starts = suitable
            .map(|(position, (agent, timetable))| (position, timetable.earliest_start(self.needed_on(*agent, demand))));
        starts.min_by_key(|(_, start)| *start).map(|(position, start)| (position, start.max(self.elapsed())))
    }

    fn needed_on(&self, agent: AgentId, demand: &Demand) -> Resources {
        self.scheduler.fleet()[agent].needed_for(demand)
    }
}
