//! Moving tasks that have not started to idle agents, so that a slow link or a long queue does not hold up a job.
//!
//! Only a task's agent knows whether it has started, because its last report may be out of date. The hub therefore asks
//! for the task and leaves its lease alone. The agent either hands it back, or goes on to report it as running.
//!
//! A task's *holder* is the agent that has its lease, and the *target* is the agent that it would move to. A shard's
//! *demand* is what it requires of an agent.

use super::assign::place;
use crate::demand::Demand;
use crate::rules::base::decider::Decider;
use crate::rules::lifecycle::outages;
use crate::scheduler::Grant;
use crate::world::World;
use alloc::collections::BTreeSet;
use forge_event::{AgentId, AttemptLimit, DurationMs, FailureCode, JobId, LeaseId, MoveRequested, ShardReportedFailed};

/// When looking for tasks to move to idle agents, one event batch considers this many unstarted attempts of the oldest
/// jobs, plus a random sample of the same size.
const UNSTARTED_SEEN_MAX: usize = 128;
/// An attempt whose agent has reported that it is still fetching inputs is assumed to need at least this much longer
/// before it starts.
const REMAINING_US_MIN: u64 = 1_000_000;
/// How long an idle agent's CPUs are kept for a task that is to move there, while the hub waits for the task's current
/// agent to hand it back.
const ANSWER_TIME_MAX: DurationMs = DurationMs(10_000);

/// Asks agents to hand back tasks that they have not started yet, if an idle agent could start those tasks much sooner.
/// Call it after everything else has been assigned.
pub fn move_unstarted_tasks(d: &mut Decider<'_>) {
    if !d.world.scheduler.fleet().any_ready() {
        return;
    }
    // `fetching` has the attempts whose agents have reported that they are fetching inputs or building software.
    let unstarted = d.sample(UNSTARTED_SEEN_MAX, |count, random| d.world.scheduler.attempts().fetching(count, random));
    let mut unplaceable = BTreeSet::new();
    for (lease @ LeaseId { job, shard, attempt }, holder) in unstarted {
        // If the code below panics, this job gets the blame.
        d.working_on(job);
        if let Some(target) = better_agent(d, lease, holder, &mut unplaceable)
            && d.may_assign()
        {
            d.emit(MoveRequested { job, agent: holder, shard, attempt, target });
        }
    }
}

/// Records that an agent is being asked to hand a task back.
pub fn requested(world: &mut World, e: &MoveRequested) {
    world.batch.record_cause(world.jobs[e.job].updated);
    let now = world.elapsed();
    world.scheduler.attempts_mut().request_move(e.lease(), e.target, now);
}

/// If the report `e` hands back a task that the hub has asked for in order to move it, returns the agent that the task
/// moves to.
pub(super) fn confirmed_target(world: &World, e: &ShardReportedFailed) -> Option<AgentId> {
    if e.code != FailureCode::NotStartedInTime || e.shards.count() != 1 {
        return None;
    }
    let lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
    world.scheduler.attempts().move_target(lease)
}

/// Returns whether an agent could start a task at once, besides those that are about to move to it.
fn has_idle_room(d: &Decider<'_>, agent: AgentId, demand: &Demand) -> bool {
    let scheduler = &d.world.scheduler;
    let mut idle_count = scheduler.fleet()[agent].idle_count_for(demand);
    for requested_at in scheduler.attempts().incoming_moves(agent) {
        let answer_due = requested_at.after(ANSWER_TIME_MAX);
        if answer_due > d.world.elapsed() {
            idle_count = idle_count.saturating_sub(1);
            // No event marks the lapse of a request, so the leader has to be woken to use the CPU that it frees.
            d.wake_at(d.world.clocks().date_of(answer_due));
        }
    }
    idle_count > 0
}

/// Returns an idle agent that is expected to start a task in less than half the time that `holder`, the agent with the
/// task's lease, still needs.
///
/// `unplaceable` caches the jobs and requirements for which no agent is idle, because finding that out can take a
/// search of all agents.
fn better_agent(
    d: &Decider<'_>,
    lease: LeaseId,
    holder: AgentId,
    unplaceable: &mut BTreeSet<(JobId, Demand)>,
) -> Option<AgentId> {
    let scheduler = &d.world.scheduler;
    let LeaseId { job: id, shard, .. } = lease;
    let job = &d.world.jobs[id];
    // Moving a task counts as starting one more. If the hub is at its limit on tasks that are starting, agents are idle
    // only because of that limit, and a move would not help.
    if scheduler.starts_left(job) == 0 {
        return None;
    }
    let work = scheduler.work(id)?;
    let grant = scheduler.leases().find(holder, lease)?;
    if !may_move(d, lease, holder, grant) {
        return None;
    }
    let history = work.history(shard);
    let fleet = scheduler.fleet();
    let demand = work.demand(job, shard);
    let key = (id, Demand::clone(&demand));
    if unplaceable.contains(&key) {
        return None;
    }
    let is_idle = |agent| {
        agent != holder
            && has_idle_room(d, agent, &demand)
            && fleet[agent].stays_for(history.stay_min, d.world.elapsed())
            && !history.failed_attempts.failed_by.contains(&agent)
    };
    let Some((target, _)) = place(d, (id, shard), &demand, is_idle) else {
        // The search above also excluded agents for reasons that apply only to this task, so search again without those
        // before giving up on the whole demand.
        let any_idle = place(d, (id, shard), &demand, |agent| has_idle_room(d, agent, &demand));
        if any_idle.is_none() {
            unplaceable.insert(key);
        }
        return None;
    };
    if would_start_sooner(&d.world, lease, grant, holder, target) { Some(target) } else { None }
}

/// Returns whether a task that has not started may be moved away from `holder`, the agent that has its lease.
///
/// Among other conditions, the task must not already have attempts on several agents. No task moves during or just
/// after an outage of the hub, because the delay may not be the agent's fault.
fn may_move(d: &Decider<'_>, lease: LeaseId, holder: AgentId, grant: &Grant) -> bool {
    let scheduler = &d.world.scheduler;
    let work = scheduler.work(lease.job).expect("the caller has found the job's work");
    let history = work.history(lease.shard);
    let is_requested_already = scheduler.attempts().move_target(lease).is_some();
    let is_racing = work.race(lease.shard).is_some();
    let can_holder_answer = d.world.agents[holder].session.is_some();
    !work.is_paused
        && grant.role.is_work()
        && !is_requested_already
        && !history.has_reached(AttemptLimit::Moves)
        && !is_racing
        && !history.runs_alone()
        && can_holder_answer
        && !outages::may_have_held_up(d, grant)
}

/// Returns whether `target` is expected to start a task in less than half the time that `holder`, the agent with the
/// task's lease, still needs.
fn would_start_sooner(world: &World, lease: LeaseId, grant: &Grant, holder: AgentId, target: AgentId) -> bool {
    let scheduler = &world.scheduler;
    let fleet = scheduler.fleet();
    let LeaseId { job: id, shard, .. } = lease;
    let job = &world.jobs[id];
    let elapsed_us = grant.age(world.elapsed()).0.saturating_mul(1000);
    // Estimate how much longer the current holder needs for its download. One that is overdue by some time is assumed
    // to need that time again, so an agent gains little by overstating its bandwidth.
    let download_us = scheduler.download_us(job, shard, holder);
    let remaining_us = download_us.abs_diff(elapsed_us);
    let overdue_us = elapsed_us.saturating_sub(download_us);
    // The holder's delay may be due to installing the job's software. Assume the same delay for the target, unless it
    // has just worked on this job and so has the software ready. Even a prompt setup takes a moment.
    let setup_us = if fleet[target].last_job == Some(id) { 0 } else { overdue_us.max(REMAINING_US_MIN) };
    let target_start_us =
        scheduler.download_us(job, shard, target).saturating_add(setup_us + 1000 * fleet[target].link.delay_ms());
    // The estimate can be close to 0, although the holder has reported that it is still fetching. Give it a floor, so
    // that a clearly faster target can still win. The exception is a short task on an agent that is already working on
    // its job: that task has probably started since the report.
    let has_probably_started = job.task_times().are_short() && fleet[holder].last_job == Some(id);
    let remaining_us = if has_probably_started { remaining_us } else { remaining_us.max(REMAINING_US_MIN) };
    target_start_us < remaining_us / 2
}
