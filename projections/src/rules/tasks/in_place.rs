//! Tasks that run in place. Two runs would write to one folder, so each task starts at most once.
//!
//! The hub cannot see whether a program has started, so it relies on two things that the agent says:
//!
//! * A failure report can promise that the task has *never started*, and never will. Only then is the task attempted
//!   again. If its lease ends in any other way without a result, the task fails as lost.
//! * When an agent connects, it identifies its *process*. The hub sends it all of its leases again. A process that has
//!   had the previous session knows which of them it has started, and starts only the others. Any other process cannot
//!   know that, so its leases end, except for those that it lists as its own.
//!
//! No failure is rerun on another agent either. The [judge](crate::judge) recognises a broken machine by comparing
//! different tasks of the same script.
//!
//! *In place* means in the user's own folder, with the user's environment. A *pool* starts machines on demand, often
//! with a limited lifetime. A *row* is a task's final outcome.

use crate::jobs::Job;
use crate::judge::{Delay, Work};
use crate::rules::base::candidates::{Objection, candidates};
use crate::rules::base::served_keys;
use crate::world::{RowOutcome, TaskRow, World};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{
    AgentId, AgentJoined, AttemptNumber, DurationMs, JobCancelRequested, JobId, Resources, Runs, ShardIndex, Timestamp,
};

/// Maximum number of machines whose running tasks are examined to decide whether in-place tasks keep failing because of
/// one broken machine.
const COMPARED_MAX: usize = 64;
/// An in-place task goes to a pool's machine only if that machine will stay up for the task's time limit, or for this
/// percentage of the machine's lifetime, whichever is less.
const LIFETIME_PERCENT: u64 = 75;

/// Returns the leases of in-place tasks (which run in the user's own folder) that an agent has been granted, but does
/// not list when it joins.
///
/// Each entry has the job, the attempt number and the tasks of one grant.
pub fn forgotten_leases(world: &World, e: &AgentJoined) -> Vec<(JobId, AttemptNumber, Runs)> {
    let mut forgotten = Vec::new();
    for grant in world.scheduler.leases().of(e.agent) {
        if world.jobs.unfinished(grant.job).is_some_and(|job| job.in_place().is_some()) {
            let unlisted = grant.leases().filter(|lease| !e.held.contains(lease));
            let tasks = Runs::ascending(unlisted.map(|lease| lease.shard));
            if !tasks.is_empty() {
                forgotten.push((grant.job, grant.attempt, tasks));
            }
        }
    }
    forgotten
}

/// After the cluster has been recovered, cancels the unfinished jobs that run in place (in the user's own folder).
/// Their tasks may have run in the part of the log that was lost, and must not run twice.
pub fn cluster_recovered(world: &mut World) {
    let jobs = world.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.in_place().is_some());
    for job in Vec::from_iter(jobs.map(|(id, _)| id)) {
        let reason = Some("the cluster was restored, and its tasks may have run in place since".into());
        world.jobs.request_cancellation(&JobCancelRequested { job, reason }, world.batch.index);
    }
}

/// Returns a name for an agent's machine: the host name if a pool started the agent, and otherwise the agent's ID. A
/// pool can start one agent after another on the same broken host.
fn machine_of(world: &World, agent: AgentId) -> String {
    let is_pooled = world.scheduler.fleet()[agent].is_pooled;
    if is_pooled { world.agents[agent].capabilities.host.clone() } else { agent.to_string() }
}

/// Returns the user and the program of a job that runs in place, or `None` for any other job. Machines are compared on
/// tasks with the same user and program.
fn work_of(job: &Job) -> Option<Work> {
    Some(Work { user: job.in_place()?.user, program: job.program()? })
}

/// Returns how long the oldest running task of the same user and program (`work`) has been running on another machine
/// than `machine`. Machines on which such tasks keep failing are ignored.
fn running_elsewhere(world: &World, work: Work, machine: &str) -> DurationMs {
    let runs = &world.scheduler.track_records().in_place;
    let now = world.elapsed();
    let times = world.agents.connected().filter_map(|agent| {
        let grants = world.scheduler.leases().of(agent).iter();
        // A task without a reservation was sent ahead, and may not have started.
        let running = grants.filter(|grant| grant.reserved != Resources::NONE);
        let of_work = running.filter(|grant| work_of(&world.jobs[grant.job]) == Some(work));
        let started_at = of_work.map(|grant| grant.assigned_at.elapsed).min()?;
        Some((machine_of(world, agent), now.since(started_at)))
    });
    let of_sound = times.take(COMPARED_MAX).filter(|(other, _)| other != machine && !runs.is_failing(work, other));
    of_sound.map(|(_, time)| time).max().unwrap_or_default()
}

/// If a task ran in place (in the user's own folder), counts its success or failure for its machine, so that a broken
/// machine can be recognised.
pub(super) fn count_row(world: &mut World, row: &TaskRow) {
    let Some(work) = work_of(&world.jobs[row.job]).filter(|_| row.outcome != RowOutcome::Cancelled) else { return };
    let machine = machine_of(world, row.agent);
    if row.has_succeeded {
        return world.scheduler.track_records_mut().in_place.count_success(work, &machine);
    }
    // A task that was lost has no recorded start, and counts as having failed at once.
    let lasted = row.start.map_or(DurationMs(0), |start| row.at.since(start.at));
    let elsewhere = running_elsewhere(world, work, &machine);
    let now = world.elapsed();
    world.scheduler.track_records_mut().in_place.count_failure((work, &machine), lasted, now, elsewhere);
}

/// Returns how long an agent has to wait for an in-place task because similar tasks keep failing on its machine, or
/// `None` if it need not wait.
fn delay(world: &World, (id, task): (JobId, ShardIndex), agent: AgentId) -> Option<Delay> {
    let work = work_of(&world.jobs[id])?;
    let runs = &world.scheduler.track_records().in_place;
    let machine = machine_of(world, agent);
    if !runs.is_failing(work, &machine) {
        return None;
    }
    // If every machine is failing, the program is to blame.
    candidates(world, id, task).find(|other| !runs.is_failing(work, &machine_of(world, *other)))?;
    let grants = world.scheduler.leases().of(agent).iter();
    let of_user = grants.filter(|grant| work_of(&world.jobs[grant.job]).is_some_and(|other| other.user == work.user));
    let started_at = of_user.map(|grant| grant.assigned_at.elapsed).max();
    runs.delay((work, &machine), started_at, world.elapsed(), || running_elsewhere(world, work, &machine))
}

/// Returns why an in-place task, which can run only once, should not go to an agent, or `None` if it may. If the reason
/// is temporary, `wake_at` is called with the time at which it may end.
pub fn objection(
    world: &World,
    (id, task): (JobId, ShardIndex),
    agent: AgentId,
    wake_at: impl Fn(Timestamp),
) -> Option<Objection> {
    let job = &world.jobs[id];
    job.in_place()?;
    if let Some(objection) = served_keys::objection(world, job, agent) {
        return Some(objection);
    }
    let record = &world.scheduler.fleet()[agent];
    // The task runs at most once, so a pool's machine has to stay long enough for it. The cap keeps a task with a long
    // time limit from being refused by every machine. Other agents need not stay for any time.
    let lifetime_ms = if record.is_pooled { record.lifetime.unwrap_or_default().0 } else { 0 };
    // Every planned task has a time limit.
    let stay_min = job.time_limit(task)?.min(DurationMs(lifetime_ms / 100 * LIFETIME_PERCENT));
    if !record.stays_for(stay_min, world.elapsed()) {
        return Some(Objection::LeavesTooSoon);
    }

    let Delay { until, is_compared } = delay(world, (id, task), agent)?;
    let until = world.clocks().date_of(until);
    wake_at(until);
    Some(Objection::Failing { agent, until, is_compared })
}
