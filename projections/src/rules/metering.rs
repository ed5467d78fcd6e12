//! Metering: tasks are paid by the time that they take, which also decides whether they are prefetched.
//!
//! A job whose [escrow](super::jobs::escrow) cannot cover its next task is *starved*: it leaves the scheduler's queues,
//! so that it holds up nobody, and waits for credits like an unfunded stage.

use super::decide::Decider;
use super::jobs::decide::fail;
use super::jobs::escrow::Escrow;
use super::jobs::funding;
use crate::adapter::Adapters;
use crate::world::{UnpaidResults, World};
use alloc::vec::Vec;
use forge_event::*;

/// Returns the time to charge for each result of the current event, or `None` if its job has no tasks. Call it while the
/// results are undecided and their leases are live.
pub(super) fn measure(world: &World, e: &ResultAccepted, adapters: &dyn Adapters) -> Option<Vec<DurationMs>> {
    let job = &world.jobs[e.job];
    let (limit, adapter) = (job.tasks?.time_limit, job.adapter(adapters));
    let (_, position) = world.batch.undecided.front().expect("only results of this batch are decided");
    let results = world.aggregation.chains()[e.agent].unsigned_from(*position).take(e.shards.count() as usize);
    let times = results.map(|result| {
        let grant = world.scheduler.leases().find(e.agent, result.lease).expect("an accepted result has a lease");
        let reported = adapter.task_outcome(result.inline.as_deref().unwrap_or_default()).duration;
        reported.min(world.at.since(grant.assigned_at)).max(DurationMs(1)).min(limit)
    });
    Some(times.collect())
}

/// Notes that accepted tasks have to be paid for in this batch, and learns from their `times`.
pub(super) fn bill(world: &mut World, e: &ResultAccepted, times: &[DurationMs]) {
    let (job, cause, count) = (&world.jobs[e.job], world.batch.index, e.shards.count());
    let charge = |time: &DurationMs| world.ledger.task_charge(job, *time).expect("an admitted job has a price").0;
    let total: u128 = times.iter().map(charge).sum();
    let rate = Rate { num: u64::try_from(total).unwrap_or(u64::MAX), den: count };
    let results = PaidResults { agent: e.agent, attempt: e.attempt, shards: e.shards.clone() };
    let (purpose, partners) = (Purpose::Result, Vec::new());
    world.batch.unpaid.push_back(UnpaidResults { job: e.job, results, purpose, rate, partners, cause });

    // The fair share was charged for typical tasks when these were assigned.
    let demand = job.demand(0);
    let per_core = total / u128::from(demand.resources().cores);
    if let excess @ 1.. = per_core.saturating_sub(u128::from(count) * u128::from(world.ledger.typical_charge(job))) {
        let weight = u128::from(world.scheduler.workers()[e.agent].slots_blocked_by(demand));
        world.scheduler.charge(e.job, excess * weight, world.tenants[job.project()].weight);
    }

    let was_known = job.task_times.are_known();
    world.jobs.time_tasks(e.job, |known| times.iter().for_each(|time| known.add(*time)));
    let job = &world.jobs[e.job];
    world.scheduler.reshape(e.job, job);
    if !was_known && job.task_times.are_known() {
        world.scheduler.watch_stragglers(e.job, job, None, &world.cluster);
    }
}

/// Stops prefetching a job's tasks, and counts those that are in the way, because an agent has handed some back.
pub(super) fn handed_back(world: &mut World, id: JobId, agent: AgentId) {
    if world.jobs.open(id).is_some() {
        world.jobs.time_tasks(id, |known| known.assume_long());
        world.scheduler.reshape(id, &world.jobs[id]);
    }
    world.scheduler.reserve_prefetched_tasks(agent, &world.jobs);
}

/// Re-evaluates whether a job is starved. Call it whenever its escrow, its leases or its queue may have changed.
pub(super) fn refresh(world: &mut World, id: JobId) {
    let Some(escrow) = Escrow::of(world, id) else { return };
    let (job, Some(work)) = (&world.jobs[id], world.scheduler.work(id)) else { return };
    let is_starved = escrow.shortfall(1) > 0
        && job.paused.is_none()
        && (!work.unassigned.is_empty() || work.pending_retries().next().is_some());
    if is_starved || job.is_starved {
        world.jobs.set_starved(id, is_starved);
        world.scheduler.update_job(id, &world.jobs[id], &world.cluster);
        match is_starved {
            true => funding::refresh_job(world, id),
            false => funding::refresh(world, world.jobs[id].project()),
        }
    }
    world.batch.metered.insert(id);
}

/// Returns how many more of a job's shards its credits allow to start.
pub(super) fn affordable_count(world: &World, id: JobId) -> u64 {
    Escrow::of(world, id).map_or(u64::MAX, |escrow| escrow.affordable_count())
}

/// Reserves credits for `count` shards that are about to start, if they are tasks. They must be affordable.
pub(super) fn reserve_for(d: &mut Decider<'_>, job: JobId, count: u64) {
    let Some(escrow) = Escrow::of(d.world, job) else { return };
    // Without one more, the job would be starved until the next batch.
    let amount = escrow.top_up(count + u64::from(d.world.jobs[job].queued_count() > count));
    if amount.0 > 0 {
        d.emit(CreditHeld { job, project: d.world.jobs[job].project(), amount });
    }
}

/// Adjusts the escrow of the jobs with tasks that this batch has changed, and fails those that have run out of credits.
/// Their results must have been paid for.
pub(super) fn settle(d: &mut Decider<'_>) {
    for id in core::mem::take(&mut d.world.batch.metered) {
        let Some(escrow) = Escrow::of(d.world, id) else { continue };
        let job = &d.world.jobs[id];
        let (project, hold) = (job.project(), job.hold.expect("only admitted jobs are noted"));
        if !job.is_starved {
            if let Some(amount) = escrow.surplus() {
                d.emit(CreditReleased { job: id, project, of: hold.transfer, amount });
            }
            continue;
        }
        // A task that ends frees credits, and its row should be there when the job fails.
        let may_wait = job.submitted.allow_wait || job.in_flight_count > 0 || d.world.ledger.has_unsigned_results(id);
        match escrow.top_up_for_one() {
            Ok(amount) => d.emit(CreditHeld { job: id, project, amount }),
            Err(_) if may_wait => {}
            Err(failure) => fail(d, id, failure),
        }
    }
}
