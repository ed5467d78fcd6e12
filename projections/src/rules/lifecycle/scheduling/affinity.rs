//! Worker affinity: a job with warm workers gets back the CPUs that it has just freed, even if it is not first in line.
//!
//! In strict fair-share order, CPUs would change hands after almost every task, and each time a worker would have to
//! load its model again. The job is charged as usual and its lead is bounded, so shares still even out over time.
//!
//! A *warm worker* is a process that an agent keeps running between a job's tasks. A job's *lead* is how much more work
//! than a competitor it has been charged for in the fair-share queue. *Untouched* shards are waiting for their first
//! attempt, and a *requirement class* is what a shard requires of an agent, apart from the amounts of resources.

use crate::demand::Sharing;
use crate::jobs::Job;
use crate::scheduler::{FreeCapacity, LEASES_PER_CPU};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use forge_event::{AgentId, Event, JobId};

/// How far a job may get ahead of its fair share by keeping the CPUs on which its worker processes are already running.
/// It is measured in milliseconds of its tasks' run time.
const LEAD_MS_MAX: u128 = 20_000;

/// For each agent, how many leases each job with *warm workers* (processes that stay alive between tasks) has completed
/// in the current event batch. Such a job may get the freed CPUs back out of turn.
pub struct FreedCpus(BTreeMap<AgentId, BTreeMap<JobId, u64>>);

impl FreedCpus {
    /// Counts the results that `decisions` accept, by agent and job, for jobs whose worker processes stay alive between
    /// tasks.
    pub fn new(world: &World, decisions: &[Event]) -> FreedCpus {
        let mut freed: BTreeMap<AgentId, BTreeMap<JobId, u64>> = BTreeMap::new();
        for decision in decisions {
            if let Event::ResultAccepted(e) = decision
                && world.jobs.get(e.job).and_then(Job::tasks).is_some_and(|tasks| tasks.policy.has_warm_workers)
            {
                *freed.entry(e.agent).or_default().entry(e.job).or_default() += e.shards.count();
            }
        }
        FreedCpus(freed)
    }

    /// Finds a job that has just freed CPUs on `agent` and may keep them, although the job `first` is ahead of it in
    /// the queue. Returns that job and the most leases that it may get. The job's count of freed CPUs is reset, so that
    /// it gets them only once.
    pub fn take_job(&mut self, world: &World, agent: AgentId, first: JobId) -> Option<(JobId, u64)> {
        let freed = self.0.get_mut(&agent)?;
        let is_alone = freed.len() == 1;
        let (&job, count) =
            freed.iter_mut().find(|(job, count)| **count > 0 && may_keep(world, agent, **job, first))?;
        // If no other job has freed CPUs on this agent, each finished lease may be replaced by several, because short
        // tasks are queued several to a CPU.
        let factor = if is_alone { leases_per_cpu(&world.jobs[job]) } else { 1 };
        // Resetting the count keeps the job from claiming the same freed CPUs twice in this pass over the queue.
        Some((job, core::mem::take(count) * factor))
    }
}

/// Returns whether `job` may keep the CPUs that it has freed on an agent, although another job is `first` in line.
fn may_keep(world: &World, agent: AgentId, job: JobId, first: JobId) -> bool {
    let queue = world.scheduler.queue();
    if job == first || !queue.has_untouched_next(job) || !may_overtake(world, agent, job, first) {
        return false;
    }
    let fleet = world.scheduler.fleet();
    let capacity = fleet[agent].capacity;
    // If as many other jobs hold leases on the agent as it has CPUs, this job's warm worker will be evicted anyway.
    let holders = world.scheduler.leases().of(agent).iter().map(|grant| grant.job);
    if BTreeSet::from_iter(holders.filter(|holder| *holder != job)).len() >= capacity.cpus as usize {
        return false;
    }
    // The job must also be allowed to overtake the next jobs of its own project and owner. Keeping its CPUs holds both
    // slightly above their fair share, so those jobs would never be first in line, and would starve.
    let mut room = FreeCapacity::default();
    // Only the jobs whose shards would fit on this agent if it were empty are competing for it.
    room.add(capacity);
    let requirement_classes = queue
        .requirement_classes()
        .referenced()
        .filter(|requirement_class| fleet.meets(agent, &queue.requirement_classes()[*requirement_class]));
    // For each requirement class that the agent can run, take the first job in line of that project, and of that owner.
    let mut siblings =
        requirement_classes.flat_map(|requirement_class| queue.first_siblings(job, requirement_class, &room)).flatten();
    siblings.all(|sibling| may_overtake(world, agent, job, sibling))
}

/// Returns whether job `id` may go ahead of a competing job in the queue. It may if it uses no more CPUs than the
/// competitor, and is ahead of its fair share by at most [`LEAD_MS_MAX`] of its run time. A competitor that has nothing
/// running and that a user is probably waiting for is never overtaken.
fn may_overtake(world: &World, agent: AgentId, id: JobId, competitor_id: JobId) -> bool {
    if id == competitor_id {
        return true;
    }
    let job = &world.jobs[id];
    let competitor = &world.jobs[competitor_id];
    // Never overtake a job that has nothing running and that a user is probably waiting for: it has had no result yet,
    // or it is an open job to which the user adds tasks.
    let is_awaited = competitor.running_count() == 0 && (competitor.accepted_count == 0 || competitor.accepts_tasks());
    // Prefetched tasks are queued several to a CPU, so the counts of leases have to be converted to CPUs.
    let own_cpus = job.running_count() / leases_per_cpu(job);
    let competitor_cpus = competitor.running_count().div_ceil(leases_per_cpu(competitor));

    // Convert `LEAD_MS_MAX` to the unit of the lead, which is credits: a task is charged once for each CPU that it
    // keeps from other work, and the limit is the charge for as many tasks as typically take that long.
    let blocked_cpus = world.scheduler.fleet()[agent].cpus_blocked_by(&job.stages[0].demand);
    let charge_per_task = u128::from(world.ledger.typical_charge(job).max(1)) * u128::from(blocked_cpus);
    let lead_max = charge_per_task * LEAD_MS_MAX / u128::from(job.task_times().typical().0.max(1));
    let lead = world.scheduler.queue().lead(id, competitor_id, world.tenants[job.project()].weight);
    !is_awaited && own_cpus <= competitor_cpus && lead <= lead_max
}

fn leases_per_cpu(job: &Job) -> u64 {
    if job.stages[0].demand.sharing == Sharing::Prefetched { LEASES_PER_CPU.into() } else { 1 }
}
