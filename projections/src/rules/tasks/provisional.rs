//! Provisional failures: telling a machine on which a program fails from a program that fails.
//!
//! Until an agent has succeeded in a job, and again after a short run of failures, its failures get no rows. They are
//! held, and at a limit the agent gets no more of the job. One of them, the *probe*, runs again on another agent:
//!
//! * If it succeeds there, the first agent is excluded from the job, and its held tasks are queued again.
//! * If it fails there too, they become final, and the limit doubles. A program that always fails therefore costs a
//!   number of probes that is logarithmic in each agent's tasks.
//!
//! They also become final when the agent succeeds after all, or when no other agent could run them.
//!
//! A verified job spot-checks its failures instead. With probes, a false success would exclude the very agents that
//! could refute it.

use super::{attempts, rows};
use crate::adapter::Adapters;
use crate::jobs::{EndedAttempt, Progress};
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::advance;
use crate::rules::scheduling::apply::amend_history;
use crate::rules::scheduling::crashes;
use crate::rules::scheduling::retry::{LAST_ATTEMPT, candidates};
use crate::scheduler::{AVOID_COUNT_MAX, Rerun, ShardState, Suspicion, Verdict};
use crate::world::World;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptLimit, EventIndex, FailuresConfirmed, JobId, LeaseId, RequeueReason, Runs, ShardIndex,
    ShardRequeued,
};

/// One batch considers this many suspected agents of the oldest jobs, plus a random sample of the same size.
const SUSPICIONS_SEEN_MAX: usize = 128;
/// Maximum number of a job's probes that wait for an agent. Each of them costs a search in every batch.
const QUEUED_PROBES_MAX: usize = 16;

/// How much an agent's failure says about a task, best first. Broken machines are always free, so they would otherwise
/// get each other's probes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Witness {
    /// The agent has recently succeeded in the job.
    Sound,
    /// The agent is running its first tasks of the job, and will soon turn out to be sound or doubtful.
    Pending,
    /// The agent has not failed in the job, and has nothing else to do.
    Idle,
    Doubtful,
}

impl Witness {
    fn of(world: &World, job: JobId, agent: AgentId) -> Witness {
        let record = world.scheduler.provisional().record(job, agent);
        if record.is_sound() {
            Witness::Sound
        } else if record.failures_in_row == 0 && world.scheduler.leases().of(agent).iter().any(|grant| grant.job == job)
        {
            Witness::Pending
        } else if record.failures_in_row == 0 && world.scheduler.workers()[agent].leases == 0 {
            Witness::Idle
        } else {
            Witness::Doubtful
        }
    }
}

/// Returns the agent whose failure a task is testing, if the task is a probe.
fn suspect_of(world: &World, job: JobId, task: ShardIndex) -> Option<AgentId> {
    let suspect = world.scheduler.history(job, task).suspect?;
    let probe = world.scheduler.provisional().suspicion(job, suspect)?.probe.as_ref()?;
    if probe.lease.shard == task { Some(suspect) } else { None }
}

/// Returns the connected agents that could have a task's next attempt, and that have not just failed it.
fn alternatives(world: &World, job: JobId, task: ShardIndex) -> impl Iterator<Item = AgentId> {
    let history = world.scheduler.history(job, task);
    let suspect = suspect_of(world, job, task);
    let may_crash_test = crashes::witnesses(world, job, task);
    candidates(world, job, task).filter(move |agent| {
        Some(*agent) != suspect
            && !history.setbacks.failed_by.contains(agent)
            && !history.setbacks.stallers().any(|staller| staller == *agent)
            && world.scheduler.workers()[*agent].stays_for(history.stay_min, world.elapsed())
            && may_crash_test(*agent)
    })
}

fn best_witness(world: &World, job: JobId, task: ShardIndex) -> Option<Witness> {
    let witnesses = || alternatives(world, job, task).map(|agent| Witness::of(world, job, agent));
    witnesses().find(|witness| *witness == Witness::Sound).or_else(|| witnesses().min())
}

/// Returns whether an agent that has not failed a task is doing well in its job, or has yet to show how it does.
fn has_promising_agent(world: &World, job: JobId, task: ShardIndex) -> bool {
    alternatives(world, job, task).any(|agent| Witness::of(world, job, agent) <= Witness::Pending)
}

/// Returns a test of whether the failures in a job allow an agent to have a shard's next attempt.
///
/// A task that has failed goes to another agent if there is one, and a probe to the best witness. Any other task also
/// keeps away from the agents that are at their limit.
pub fn allowed_by_failures(world: &World, job: JobId, task: ShardIndex) -> impl Fn(AgentId) -> bool {
    let failed_by = &world.scheduler.history(job, task).setbacks.failed_by;
    let suspect = suspect_of(world, job, task);
    let witness = if suspect.is_some() { best_witness(world, job, task) } else { None };
    let goes_elsewhere =
        !failed_by.is_empty() && world.jobs[job].has_tasks() && alternatives(world, job, task).next().is_some();
    move |agent| match suspect {
        _ if goes_elsewhere && failed_by.contains(&agent) => false,
        // The suspect may have its own probe only when nobody else is left, even after a wait for a lost connection.
        Some(suspect) if agent == suspect => witness.is_none() && !may_return(world, job, task, suspect),
        Some(_) => witness.is_none_or(|best| Witness::of(world, job, agent) == best),
        None => !world.scheduler.provisional().is_at_limit(job, agent),
    }
}

/// Returns whether another agent that could run a task has only just lost its connection, as when the hub restarts.
fn may_return(world: &World, job: JobId, task: ShardIndex, agent: AgentId) -> bool {
    let workers = world.scheduler.workers();
    workers.in_grace().any(|other| other != agent && workers.meets(other, &world.jobs[job].demand(task)))
}

pub(super) fn could_run_elsewhere(world: &World, job: JobId, task: ShardIndex, agent: AgentId) -> bool {
    candidates(world, job, task).any(|other| other != agent) || may_return(world, job, task, agent)
}

/// Records that a task has succeeded in an attempt that the event `assigned` has started.
pub(super) fn succeeded(world: &mut World, agent: AgentId, lease: LeaseId, assigned: EventIndex) {
    let LeaseId { job, shard: task, .. } = lease;
    if let Some(suspect) = suspect_of(world, job, task) {
        world.scheduler.provisional_mut().update(job, suspect, |suspicion| {
            let failure = suspicion.take(task);
            if suspect != agent {
                suspicion.verdict.get_or_insert(Verdict::Agent(failure));
            }
        });
    }
    if world.scheduler.provisional_mut().count_success(job, agent, assigned) {
        attempts::recovered(world, job, agent);
    }
}

/// What a failure of a program says about its task.
pub(super) enum Finding {
    /// The failure counts: the task gets a retry or its row.
    Counts,
    /// The failure is held until there is a verdict on its agent.
    Provisional,
    /// The task is a probe, and has to run again because this agent may be broken as well.
    Inconclusive,
}

/// Records that a task's program has failed in an attempt that the event `assigned` has started.
pub(super) fn failed(world: &mut World, agent: AgentId, lease: LeaseId, assigned: EventIndex) -> Finding {
    let LeaseId { job: id, shard: task, attempt } = lease;
    let is_credible = world.scheduler.provisional().record(id, agent).is_sound() || attempt >= LAST_ATTEMPT;
    world.scheduler.provisional_mut().count_failure(id, agent, assigned);
    let job = &world.jobs[id];
    let Some(suspect) = suspect_of(world, id, task) else {
        let is_only_task = job.shard_count == 1 && !job.accepts_tasks();
        let counts = is_credible || is_only_task || !could_run_elsewhere(world, id, task, agent);
        return if counts { Finding::Counts } else { Finding::Provisional };
    };

    let failure_count = usize::from(world.scheduler.history(id, task).count(AttemptLimit::Retries));
    if !is_credible && failure_count < AVOID_COUNT_MAX && has_promising_agent(world, id, task) {
        return Finding::Inconclusive;
    }
    // An agent with many CPUs can be far above its limit. If the program works for some inputs, one bad input must not
    // decide all of those tasks.
    let limit = world.scheduler.provisional().record(id, suspect).limit();
    let held_count_max = if job.has_own_success() { limit - 1 } else { usize::MAX };
    world.scheduler.provisional_mut().double_limit(id, suspect);
    world.scheduler.provisional_mut().update(id, suspect, |suspicion| {
        suspicion.probe = None;
        suspicion.verdict.get_or_insert(Verdict::Program { held_count: suspicion.held.len().min(held_count_max) });
    });
    Finding::Counts
}

/// Holds a failure until there is a verdict on its agent.
pub(super) fn hold(world: &mut World, failure: Arc<EndedAttempt>) {
    let LeaseId { job: id, shard: task, .. } = failure.lease;
    let job = &world.jobs[id];
    world.scheduler.update(id, job, |work| work.hold(job, task, failure.agent));
    world.scheduler.provisional_mut().update(id, failure.agent, |suspicion| suspicion.held.push(failure));
}

/// Releases a held failure whose task is being requeued, and returns the event that had recorded it.
pub(super) fn release(world: &mut World, e: &ShardRequeued, agent: AgentId) -> EventIndex {
    let task = e.shards.0[0].first;
    let failure = world.scheduler.provisional_mut().update(e.job, agent, |suspicion| suspicion.take(task));
    let recorded = failure.recorded;
    if e.reason == RequeueReason::Probed {
        world.scheduler.provisional_mut().update(e.job, agent, |suspicion| suspicion.probe = Some(failure));
        amend_history(world, e.job, task, |history| history.suspect = Some(agent));
    }
    recorded
}

/// Makes way for another probe, if a task that is ending without a verdict is one.
pub(super) fn forget_probe(world: &mut World, job: JobId, task: ShardIndex) {
    if let Some(suspect) = suspect_of(world, job, task) {
        world.scheduler.provisional_mut().update(job, suspect, |suspicion| suspicion.probe = None);
    }
}

/// Acts on the verdicts about provisional failures, and starts the probes that are due.
pub fn settle(d: &mut Decider<'_>) {
    for (job, agent) in
        d.sample(SUSPICIONS_SEEN_MAX, |count, random| d.world.scheduler.provisional().sample(count, random))
    {
        d.working_on(job);
        while let Some(suspicion) = d.world.scheduler.provisional().suspicion(job, agent).cloned()
            && !d.is_full()
            && take_next_step(d, job, agent, &suspicion)
        {}
    }
}

/// Makes the next decision about an agent's provisional failures. Returns `false` if they have to wait.
fn take_next_step(d: &mut Decider<'_>, job: JobId, agent: AgentId, suspicion: &Suspicion) -> bool {
    if let Some(Verdict::Agent(failure)) = &suspicion.verdict {
        attempts::exclude(d, agent, failure.lease, attempts::EXCLUSION_TIME_MAX);
        return true;
    }
    let tasks = final_tasks(&d.world, job, agent, suspicion);
    if !tasks.is_empty() {
        d.emit(FailuresConfirmed { job, agent, tasks: Runs::unsorted(tasks) });
        return true;
    }

    // The newest failure makes the best probe, because bad inputs often come in runs, which the job may have passed.
    let Some(newest) = suspicion.held.last() else { return false };
    let LeaseId { shard: task, attempt, .. } = newest.lease;
    let reason = if d.world.jobs[job].demand(task).excludes(agent) {
        RequeueReason::AgentExcluded
    } else if is_probe_due(d, job, agent, suspicion) {
        RequeueReason::Probed
    } else {
        return false;
    };
    d.emit(ShardRequeued { job, shards: Runs::one(task), reason, attempt });
    true
}

/// Returns the tasks whose provisional failures on an agent become final now.
fn final_tasks(world: &World, job: JobId, agent: AgentId, suspicion: &Suspicion) -> Vec<ShardIndex> {
    if let Some(Verdict::Program { held_count }) = suspicion.verdict {
        return suspicion.held[..held_count]
            .iter()
            .chain(&suspicion.probe)
            .map(|failure| failure.lease.shard)
            .collect();
    }
    let is_final = |task: &ShardIndex| {
        world.scheduler.cancellations().contains(&(job, *task)) || !could_run_elsewhere(world, job, *task, agent)
    };
    suspicion.failures().map(|failure| failure.lease.shard).filter(is_final).collect()
}

/// Returns whether one of an agent's held failures should run elsewhere now. That is so one failure short of the limit,
/// which leaves the agent a task to work on meanwhile, or when it cannot add more.
fn is_probe_due(d: &mut Decider<'_>, job: JobId, agent: AgentId, suspicion: &Suspicion) -> bool {
    let scheduler = &d.world.scheduler;
    let work = scheduler.work(job).expect("only unfinished jobs have provisional failures");
    let is_near_limit = suspicion.held.len() + 1 >= scheduler.provisional().record(job, agent).limit();
    let is_at_work = scheduler.leases().of(agent).iter().any(|grant| grant.job == job);
    let may_add_more = is_at_work || work.untouched().shard_count() > 0 && d.world.agents[agent].accepts_work();
    if suspicion.probe.is_some() || may_add_more && !is_near_limit {
        return false;
    }
    let probes = scheduler.provisional().of_job(job).filter_map(|(_, other)| other.probe.as_ref());
    let waits = Vec::from_iter(probes.filter_map(|probe| work.wait(probe.lease.shard)).take(QUEUED_PROBES_MAX));
    if waits.len() < QUEUED_PROBES_MAX {
        return true;
    }
    // Probes that this batch has queued may start at once, and make room for the next ones.
    d.defer_if(waits.iter().any(|wait| wait.origin.0 > d.world.head.events));
    false
}

/// Gives the tasks of failures that have become final a retry or their rows.
pub fn confirmed(world: &mut World, e: &FailuresConfirmed, adapters: &dyn Adapters) {
    for task in e.tasks.iter() {
        let failure = world.scheduler.provisional_mut().update(e.job, e.agent, |suspicion| {
            suspicion.verdict = None;
            suspicion.take(task)
        });
        world.batch.because(failure.recorded);
        let job = &world.jobs[e.job];
        let work = world.scheduler.work(e.job).expect("only unfinished jobs have provisional failures");
        let history = work.history(task);
        let retries = job.tasks().expect("only tasks fail provisionally").policy.retries;
        let used_retries = history.count(AttemptLimit::Retries);
        let attempt = failure.lease.attempt;
        match work.state(task) {
            ShardState::Held(_) if used_retries < retries => {
                let rerun =
                    Rerun { agent: e.agent, attempt, reason: RequeueReason::TaskFailed, accepted: world.batch.index };
                world.scheduler.update(e.job, job, |work| work.rerun(job, task, rerun));
            }
            ShardState::Held(_) => rows::finish_failed(world, &failure, adapters),
            // A probe that has not started is no longer needed, unless it is also a retry.
            ShardState::Queued(_) if used_retries > retries && history.last_attempt == attempt => {
                advance(world, e.job, Progress::Settled { were_started: true }, 1);
                rows::finish_failed(world, &failure, adapters);
            }
            _ => {}
        }
    }
}
