//! Runnable work that fits an idle, eligible agent starts within a bounded time, unless that agent is held for other
//! work.
//!
//! The check scans all jobs and agents. It uses neither the queue nor any index of the scheduler.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, DurationMs, Elapsed, GpuLoad, JobId, ShardIndex};
use forge_projections::World;
use forge_projections::demand::{Demand, Sharing};
use forge_projections::rules::objections;
use forge_projections::scheduler::Grant;
use std::collections::BTreeMap;

/// How long runnable work may wait. It normally starts in the batch that makes it possible, but a full batch leaves
/// some for the next.
const DELAY_MAX: DurationMs = DurationMs(250);
/// The number of untouched shards that are checked in each job. This covers the jobs whose tasks differ in size.
const UNTOUCHED_CHECKED_MAX: usize = 10;
/// A job with fewer running tasks has twice the window of starts.
const SMALL_JOB_TASKS: usize = 64;

#[derive(Default)]
pub struct RunnableWorkStarts {
    /// The shards that could start on an agent, and since when that has been so after every batch.
    startable_since: BTreeMap<(JobId, ShardIndex, AgentId), Elapsed>,
}

impl Invariant for RunnableWorkStarts {
    fn name(&self) -> &'static str {
        "runnable_work_starts"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { world, .. } = observation else { return Ok(()) };
        let earlier = std::mem::take(&mut self.startable_since);
        if world.cluster.storage_fault() == Some(forge_event::StorageFault::LogFull) {
            return Ok(());
        }
        let runnable = runnable(world);
        for (agent, _) in world.agents.iter().filter(|(id, _)| takes_work(world, *id)) {
            let suitable = runnable.iter().filter(|(job, _, demand)| {
                world.scheduler.fleet().meets(agent, demand) && !world.scheduler.is_building(agent, *job)
            });
            // The scheduler may leave an agent's CPUs idle to make room for a larger shard or a waiting spot check. The
            // agent is exempt from the check while there is such work.
            let may_be_held = suitable.clone().any(|(.., demand)| !fits(world, agent, demand))
                || world.scheduler.fleet()[agent].leases > 0 && world.verification.spot_checks().any_waiting()
                || is_held_for_shares(world, agent);
            for &(job, shard, _) in suitable.filter(|(job, shard, demand)| {
                !may_be_held && objections(world, (*job, *shard), demand)(agent).is_none()
            }) {
                let since = earlier.get(&(job, shard, agent)).copied().unwrap_or(world.elapsed());
                let waited = world.elapsed().since(since);
                ensure(waited <= DELAY_MAX, || {
                    format!("{job}.{shard} could have started on {agent} {} ms ago", waited.0)
                })?;
                self.startable_since.insert((job, shard, agent), since);
            }
        }
        Ok(())
    }
}

/// Returns each job's untouched shards and its retries, unless they are paused, capped, paced, backing off or unfunded.
fn runnable(world: &World) -> Vec<(JobId, ShardIndex, Demand)> {
    let mut runnable = Vec::new();
    let starting_count = super::starts_are_paced::starting_count(world, |_| true);
    for (id, work) in world.scheduler.all_work() {
        let job = &world.jobs[id];
        if job.is_paused_or_over_quota() || job.is_starved() || job.concurrency_left() == Some(0) {
            continue;
        }
        let is_small = job.running_count() < world.scheduler.search_limit(SMALL_JOB_TASKS) as u64;
        let window = if is_small { 2 * world.scheduler.start_window() } else { world.scheduler.start_window() };
        let is_of_project = |grant: &Grant| world.jobs[grant.job].project() == job.project();
        if job.has_tasks()
            && starting_count >= window
            && super::starts_are_paced::starting_count(world, is_of_project) >= world.scheduler.project_starts_min()
        {
            continue;
        }
        let retries =
            work.requeued().filter(|shard| work.wait(*shard).is_some_and(|wait| wait.ready_at <= world.elapsed()));
        let shards =
            retries.chain(work.untouched().runs().flat_map(|run| run.first..=run.last).take(UNTOUCHED_CHECKED_MAX));
        runnable.extend(shards.map(|shard| (id, shard, work.demand(job, shard).into_owned())));
    }
    runnable
}

/// Returns whether an agent may be kept free because tasks are being preempted there, or for someone's short shards.
fn is_held_for_shares(world: &World, agent: AgentId) -> bool {
    let preemptions = world.scheduler.preemptions();
    let has_short_shards = world.scheduler.leases().of(agent).iter().any(|grant| grant.reserved.cpus == 0);
    preemptions.orders().any(|(_, order)| order.agent == agent) || preemptions.after.is_some() && has_short_shards
}

/// Returns whether an agent is connected, and has fewer leases than its CPUs, its trust level and any shortage allow.
fn takes_work(world: &World, agent: AgentId) -> bool {
    let worker = &world.scheduler.fleet()[agent];
    let lease_limit = world.verification.trust()[agent].lease_limit().min(worker.leases_max());
    let active: u64 = world.scheduler.leases().of(agent).iter().map(|grant| grant.active_count()).sum();
    world.agents[agent].accepts_work() && active < u64::from(worker.capacity.cpus) && worker.leases < lease_limit
}

/// Returns whether a shard could run next to everything that an agent holds.
fn fits(world: &World, agent: AgentId, demand: &Demand) -> bool {
    let grants = world.scheduler.leases().of(agent);
    let mut needed = grants.iter().fold(demand.resources(), |sum, grant| {
        // A prefetched shard reserves nothing, so it is assumed to be as large as the new one.
        let each = if grant.reserved.cpus == 0 { demand.resources() } else { grant.reserved };
        sum.plus(each.times(grant.active_count()))
    });
    let reports =
        grants.iter().flat_map(|grant| grant.leases()).filter_map(|lease| world.scheduler.attempts().observed(lease));
    needed.memory_bytes += reports.filter_map(|seen| seen.build_memory_bytes).sum::<u64>();
    let mut gpu_load = GpuLoad::default();
    grants.iter().filter(|grant| grant.active_count() > 0).for_each(|grant| gpu_load.add(grant.gpus, grant.reserved));
    let capacity = world.scheduler.fleet()[agent].capacity;
    capacity.covers(needed)
        && gpu_load.largest_fit_permille(capacity) >= demand.resources().gpu_permille
        && (grants.is_empty() || demand.sharing != Sharing::Exclusive)
}
