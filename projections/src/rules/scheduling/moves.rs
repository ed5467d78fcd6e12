//! Moving tasks that have not started to idle agents, so that a slow link or a long queue does not hold up a job.

use super::assign::{assign, place, startable_count};
use super::revoke;
use crate::demand::Demand;
use crate::rules::decide::Decider;
use crate::rules::{metering, outages};
use alloc::collections::BTreeSet;
use forge_event::{AgentId, AttemptLimit, JobId, LeaseId, RevokeReason, Role, Runs};

/// One batch considers this many unstarted attempts of the oldest jobs, plus a random sample of the same size.
const UNSTARTED_SEEN_MAX: usize = 128;
/// An attempt that has been reported as fetching is assumed to need at least this much longer.
const REMAINING_US_MIN: u64 = 1_000_000;

/// Moves tasks to agents that have nothing better to do. Call it after everything else has been assigned.
pub fn move_unstarted_tasks(d: &mut Decider<'_>) {
    if !d.world.scheduler.workers().any_ready() {
        return;
    }
    let unstarted = d.sample(UNSTARTED_SEEN_MAX, |count, random| d.world.scheduler.attempts().fetching(count, random));
    let mut unplaceable = BTreeSet::new();
    for (lease @ LeaseId { job, shard, .. }, holder) in unstarted {
        d.working_on(job);
        let Some(target) = better_agent(d, lease, holder, &mut unplaceable).filter(|_| d.may_assign()) else {
            continue;
        };
        revoke::stop(d, holder, lease, RevokeReason::Moved);
        // Ask for another event batch to assign what the revocation has put back into the queue: the other tasks that
        // shared this lease, and this task too if the job cannot afford to restart it now.
        d.defer_if(true);
        let is_ready = d.world.scheduler.work(job).is_some_and(|work| !work.is_paused && work.wait(shard).is_some());
        if is_ready && startable_count(d.world, job) > 0 {
            let attempt = d.world.scheduler.history(job, shard).last_attempt + 1;
            assign(d, job, target, Runs::one(shard), attempt, Role::Work);
        } else {
            // Check the job's credits now. If the revoked lease was its last, no later batch would notice that it has
            // run out of them.
            metering::settle(d);
        }
    }
}

/// Returns an idle agent that is expected to start a task in less than half the time that its holder still needs.
///
/// `unplaceable` collects the demands for which no agent is idle, because finding that out can take a search of them
/// all.
fn better_agent(
    d: &Decider<'_>,
    lease: LeaseId,
    holder: AgentId,
    unplaceable: &mut BTreeSet<(JobId, Demand)>,
) -> Option<AgentId> {
    let scheduler = &d.world.scheduler;
    let LeaseId { job: id, shard, .. } = lease;
    let job = &d.world.jobs[id];
    let work = scheduler.work(id)?;
    let grant = scheduler.leases().find(holder, lease)?;
    let history = work.history(shard);
    if work.is_paused
        || history.has_reached(AttemptLimit::Moves)
        || work.race(shard).is_some()
        || history.setbacks.is_suspect()
        // A disconnected agent may have started the task without being able to report that.
        || d.world.agents[holder].session.is_none()
        || outages::may_have_held_up(d, grant)
    {
        return None;
    }
    let workers = scheduler.workers();
    let demand = work.demand(job, shard);
    let key = (id, Demand::clone(&demand));
    if unplaceable.contains(&key) {
        return None;
    }
    let is_idle = |agent| {
        agent != holder
            && workers[agent].is_idle_for(&demand)
            && workers[agent].stays_for(history.stay_min, d.world.elapsed())
            && !history.setbacks.failed_by.contains(&agent)
    };
    let Some((target, _)) = place(d, (id, shard), &demand, is_idle) else {
        let any_idle = place(d, (id, shard), &demand, |agent| workers[agent].is_idle_for(&demand));
        unplaceable.extend(any_idle.is_none().then_some(key));
        return None;
    };
    let elapsed_us = grant.age(d.world.elapsed()).0.saturating_mul(1000);
    // Estimate how much longer the current holder needs for its download. One that is overdue by some time is assumed
    // to need that time again, so an agent gains little by overstating its bandwidth.
    let download_us = scheduler.download_us(job, shard, holder);
    let remaining_us = download_us.abs_diff(elapsed_us);
    let overdue_us = elapsed_us.saturating_sub(download_us);
    // The holder's delay may be due to installing the job's software. Assume the same delay for the target, unless it
    // has just worked on this job and so has the software ready.
    let setup_us = if workers[target].last_job == Some(id) { 0 } else { overdue_us.max(REMAINING_US_MIN) };
    let needed_us =
        scheduler.download_us(job, shard, target).saturating_add(setup_us + 1000 * workers[target].link.delay_ms());
    // A short task on an agent that is already working on its job has probably started, although no report says so yet.
    let is_about_to_start = job.task_times().are_short() && workers[holder].last_job == Some(id);
    (needed_us < remaining_us.max(if is_about_to_start { 0 } else { REMAINING_US_MIN }) / 2).then_some(target)
}
