//! Moving tasks that have not started to idle agents, so that a slow link or a long queue does not hold up a job.

use super::assign::{assign, place, startable_count};
use super::revoke;
use crate::rules::decide::Decider;
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of jobs and attempts that one batch considers.
const SEEN_MAX: usize = 256;
/// Estimates can be wrong, as when the hub's own link is the bottleneck, so a task moves only this often.
const MOVES_MAX: AttemptNumber = 2;
/// An attempt that has been reported as fetching is assumed to need at least this much longer.
const REMAINING_US_MIN: u64 = 1_000_000;

/// Call it after everything else has been assigned, when an agent with room has nothing better to do.
pub fn move_unstarted_tasks(d: &mut Decider<'_>) {
    let mut from = JobId(0);
    let mut budget = SEEN_MAX;
    while let Some(job) = d.world.scheduler.attempts().next_fetching_job(from).filter(|_| budget > 0) {
        from = JobId(job.0 + 1);
        budget -= 1;
        // The agent would only get the next task in line.
        if d.world.jobs.open(job).is_none_or(|job| job.queued_count() > 0) {
            continue;
        }
        for (lease, holder) in Vec::from_iter(d.world.scheduler.attempts().fetching(job).take(budget)) {
            budget -= 1;
            if let Some(target) = better_agent(d, lease, holder).filter(|_| d.may_assign()) {
                revoke::stop(d, holder, lease, RevokeReason::Moved);
                // Without credits, or with the rest of its batch, it waits in the queue.
                d.defer_if(true);
                let retry =
                    d.world.scheduler.work(job).filter(|work| !work.is_paused).and_then(|work| work.retry(lease.shard));
                if let Some(retry) = retry.filter(|retry| retry.pending && startable_count(d.world, job) > 0) {
                    assign(d, job, target, Runs::one(lease.shard), retry.attempt + 1, Role::Work);
                }
            }
        }
    }
}

/// Returns an idle agent that is expected to start a task in less than half the time that its holder still needs.
fn better_agent(d: &Decider<'_>, lease: LeaseId, holder: AgentId) -> Option<AgentId> {
    let scheduler = &d.world.scheduler;
    let LeaseId { job: id, shard, .. } = lease;
    let job = &d.world.jobs[id];
    let work = scheduler.work(id)?;
    let grant = scheduler.leases().find(holder, lease)?;
    let retry = work.retry(shard);
    if work.is_paused
        || work.task_history(shard).move_count >= MOVES_MAX
        || scheduler.speculation().race(id, shard).is_some()
        || retry.is_some_and(|retry| retry.is_suspect())
        // It may have started since, and cannot say so.
        || d.world.agents[holder].session.is_none()
    {
        return None;
    }
    let workers = scheduler.workers();
    let demand = work.demand(job, shard);
    let is_idle = |agent| {
        agent != holder
            && workers[agent].is_idle_for(&demand)
            && retry.is_none_or(|retry| !retry.avoid.contains(&agent))
    };
    let (target, _) = place(d, (id, shard), &demand, is_idle)?;
    let elapsed_us = d.world.at.since(grant.assigned_at).0.saturating_mul(1000);
    // An overdue download is assumed to take as long again, so an agent gains little by overstating its bandwidth.
    let download_us = scheduler.download_us(job, shard, holder);
    let remaining_us = download_us.abs_diff(elapsed_us);
    let overdue_us = elapsed_us.saturating_sub(download_us);
    // The holder may be installing software, which an agent that is new to the job would have to do as well.
    let setup_us = if workers[target].last_job == Some(id) { 0 } else { overdue_us.max(REMAINING_US_MIN) };
    let needed_us =
        scheduler.download_us(job, shard, target).saturating_add(setup_us + 1000 * workers[target].link.delay_ms());
    // Until the next report, a short task in a queue that moves has long been started.
    let is_about_to_start = job.task_times.are_short() && workers[holder].last_job == Some(id);
    (needed_us < remaining_us.max(if is_about_to_start { 0 } else { REMAINING_US_MIN }) / 2).then_some(target)
}
