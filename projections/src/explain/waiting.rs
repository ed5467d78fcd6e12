//! Waiting reasons for many jobs at once, at the cost of a few lookups per job.

use super::funnel::Funnel;
use super::{Explainer, Reason};
use crate::demand::Demand;
use crate::jobs::{Job, JobState};
use crate::rules::reservation;
use crate::scheduler::JobWork;
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use forge_event::{AgentId, JobId};

/// Computes the same reasons as [`Explainer::job`], without the headlines.
///
/// The agents are scanned once per distinct set of requirements rather than once per job.
#[derive(Debug)]
pub struct WaitingReasons<'w> {
    world: Explainer<'w>,
    supplies: BTreeMap<Demand, Supply>,
}

/// The agents available for one set of requirements.
#[derive(Clone, Copy, Debug)]
struct Supply {
    stop: Option<Reason>,
    matching: u64,
    free: u64,
}

/// Every reason that [`WaitingReasons::of`] can return.
pub const JOB_WAITING_REASONS: [Reason; 22] = [
    Reason::WaitingForStorage,
    Reason::WaitingForAgents,
    Reason::Planning,
    Reason::WaitingForDependencies,
    Reason::WaitingForCredits,
    Reason::BackingOff,
    Reason::AvoidingAgents,
    Reason::WaitingForMachines,
    Reason::NoAgents,
    Reason::NoMatchingAgent,
    Reason::AllAgentsLost,
    Reason::AllAgentsDraining,
    Reason::OutlastsAgents,
    Reason::BuildingSoftware,
    Reason::NoFreeCpu,
    Reason::ProjectLimit,
    Reason::ConcurrencyLimit,
    Reason::AwaitingTasks,
    Reason::BehindOtherProjects,
    Reason::BehindOtherJobs,
    Reason::Paused,
    Reason::NextInLine,
];

impl<'w> Explainer<'w> {
    /// Starts a bulk query for metrics and summaries.
    pub fn waiting_reasons(self) -> WaitingReasons<'w> {
        WaitingReasons { world: self, supplies: BTreeMap::new() }
    }
}

impl WaitingReasons<'_> {
    /// Returns why a job is waiting, or `None` if it has finished or has no pending shards.
    pub fn of(&mut self, id: JobId, job: &Job) -> Option<Reason> {
        let world = self.world;
        if let Some(outage) = world.outage_of(id, job) {
            return Some(outage.reason);
        }
        if job.ended.is_some() || job.state == JobState::Verifying {
            return None;
        }
        if job.reported_state() == JobState::Paused {
            return Some(Reason::Paused);
        }
        if job.is_awaiting_dependencies() {
            return Some(Reason::WaitingForDependencies);
        }
        if job.stages.is_empty() || (job.is_complete() && job.has_next_stage()) {
            return Some(Reason::Planning);
        }
        if world.jobs.is_unfunded(id) {
            let is_next = reservation(&world, id).is_ok() && world.jobs.first_unfunded(job.project()) == Some(id);
            return Some(if is_next { Reason::NextInLine } else { Reason::WaitingForCredits });
        }
        let work = world.scheduler.work(id)?;
        if job.is_complete() {
            return None;
        }
        if job.accepts_tasks() && job.folded_count == job.shard_count {
            return Some(Reason::AwaitingTasks);
        }
        if work.next_shard().is_none() && job.running_count() == 0 && world.held_count(id) > 0 {
            return Some(Reason::AvoidingAgents);
        }
        self.of_next_shard(id, job, work)
    }

    /// Returns why a job's next pending shard is waiting, or `None` if it has none.
    fn of_next_shard(&mut self, id: JobId, job: &Job, work: &JobWork) -> Option<Reason> {
        let world = self.world;
        let shard = work.next_shard()?;
        let retry = work.wait(shard);
        let demand = &*work.demand(job, shard);
        if world.scheduler.is_only_building(id, job) {
            return Some(Reason::BuildingSoftware);
        }
        if job.concurrency_room() == Some(0) {
            return Some(Reason::ConcurrencyLimit);
        }

        // Jobs with the same demand share one count of the suitable agents. Its `stop` is the reason why none can take
        // the shard, or `None` if one can.
        let sees_agents = false;
        let supply = *self
            .supplies
            .entry(demand.clone())
            .or_insert_with(|| Supply::of(&world.funnel(demand, &BTreeSet::new(), sees_agents)));
        if let Some(why) = world.why_building(id, job, supply.stop.is_none()) {
            return Some(why.code);
        }
        if let Some(why) = world.why_no_machine(job, work, shard, supply.stop) {
            return Some(why.code);
        }
        if supply.stop.is_none() && retry.is_some_and(|wait| wait.ready_at > world.elapsed()) {
            return Some(Reason::BackingOff);
        }
        let avoid = world.avoided(id, work, shard);
        Some(match supply.without(avoid, demand, &world) {
            Some(stop) if stop != Reason::NoFreeCpu => stop,
            _ if retry.is_none() && world.scheduler.queue().is_throttled(job.project()) => Reason::ProjectLimit,
            _ if retry.is_none() && work.is_backlogged() => Reason::NoFreeCpu,
            Some(_) => world.served_before(id, job),
            None if super::shard::may_be_held_back(demand) => Reason::NoFreeCpu,
            None => Reason::NextInLine,
        })
    }
}

impl Supply {
    fn of(funnel: &Funnel) -> Supply {
        let free = funnel.steps.last().map_or(0, |step| step.remaining);
        Supply { stop: funnel.stop, matching: funnel.matching, free }
    }

    /// Why no agent remains once those in `avoid` are excluded; `None` if an agent could run the shard now.
    fn without(self, avoid: BTreeSet<AgentId>, required: &Demand, world: &World) -> Option<Reason> {
        if avoid.is_empty() || self.stop.is_some() {
            return self.stop;
        }
        let workers = world.scheduler.workers();
        let Supply { mut matching, mut free, .. } = self;
        for id in avoid {
            if world.agents[id].accepts_work() && workers.meets(id, required) {
                matching -= 1;
                if workers[id].room_for(required) > 0 {
                    free -= 1;
                }
            }
        }
        match (matching, free) {
            (0, _) => Some(Reason::AvoidingAgents),
            (_, 0) => Some(Reason::NoFreeCpu),
            _ => None,
        }
    }
}
