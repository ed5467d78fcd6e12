//! Asks the [judge](crate::judge) for the verdicts on tasks, and carries them out.
//!
//! A task that the judge leaves undecided fails as disputed or unconfirmed. A job stops after three disputed tasks if
//! none has been confirmed, because its program is then probably erratic.
//!
//! A *report* is how an agent says that its attempt has ended, whether or not that is a vote. A task is *pending* while
//! it waits for a verdict without running again, and the verdict gives it its *row*, the record of its final outcome.

use super::{consequences, interruptions, rows, verifiers};
use crate::adapter::Adapters;
use crate::jobs::{Check, Progress};
use crate::judge::{FIRST_DISPUTES_MAX, Prospect, Verdict};
use crate::rules::base::candidates::candidates;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::{advance, fail};
use crate::rules::base::retries::LAST_ATTEMPT;
use crate::scheduler::ShardState;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Abandonment, AgentId, Failure, JobId, RequeueReason, Runs, ShardIndex, ShardRequeued, TaskSettled};

/// Limits how many agents one event batch examines for due verdicts and for exclusions that have ended: this many from
/// the oldest jobs, plus a random sample of the same size.
const WATCHED_SEEN_MAX: usize = 32;

/// Returns the verdict on a task, or `None` if it has to run again.
///
/// A verdict with no `agreeing` agents leaves the task undecided. A task without votes gets `None`.
pub(super) fn decide_verdict(world: &World, id: JobId, task: ShardIndex) -> Option<TaskSettled> {
    let can_spare = |outvoted: &[AgentId]| !would_lose_most_agents(world, (id, task), outvoted);
    let undecided = TaskSettled { job: id, task, agreeing: Vec::new(), is_confirmed: false, outvoted: Vec::new() };
    match verifiers::poll(world, id, task).verdict(can_spare, || prospect(world, id, task)) {
        Verdict::RunAgain => None,
        Verdict::Confirmed { agreeing, outvoted } => {
            Some(TaskSettled { agreeing, is_confirmed: true, outvoted, ..undecided })
        }
        Verdict::Unconfirmed { agreeing } => Some(TaskSettled { agreeing, ..undecided }),
        Verdict::Undecided => Some(undecided),
    }
}

/// Returns whether rejecting the results of the `outvoted` agents would leave a job with more outvoted agents than
/// remaining ones. The job's program is then assumed to be at fault, unless the outvoted agents could all be colluding.
fn would_lose_most_agents(world: &World, (id, task): (JobId, ShardIndex), outvoted: &[AgentId]) -> bool {
    let job = &world.jobs[id];
    // The outvoted agents could all be colluding if they include too few independent voters to form a quorum.
    let earlier = job.task_verification().into_iter().flat_map(|verification| &verification.outvoted);
    let lost = Vec::from_iter(earlier.chain(outvoted).copied());
    let remaining = candidates(world, id, task).filter(|agent| !outvoted.contains(agent));
    remaining.take(lost.len()).count() < lost.len() && verifiers::has_quorum(world, job, lost.into_iter())
}

/// Returns the outlook for running a task on a further agent that could check its result: whether such an agent is
/// available now, is expected, is merely possible, or is ruled out.
fn prospect(world: &World, id: JobId, task: ShardIndex) -> Prospect {
    let job = &world.jobs[id];
    let history = world.scheduler.history(id, task);
    if history.failed_attempts.have_too_many_vanished() || history.last_attempt >= LAST_ATTEMPT {
        return Prospect::None;
    }
    if verifiers::available(world, id, task).next().is_some() {
        return Prospect::Available;
    }
    // Only a verified job waits for an agent, and only if the task has neither crashed one nor gone unanswered too
    // often.
    let Some(counts) = job.task_verification().map(|verification| verification.counts) else { return Prospect::None };
    if !history.failed_attempts.crashed.is_empty()
        || history.reports.iter().any(|report| report.has_given_up(job.is_critical()))
    {
        return Prospect::None;
    }
    let demand = job.demand(task);
    let has_pool =
        world.pools_for(&demand).any(|pool| pool.is_live() && verifiers::welcomes(world, id, task, pool.provider));
    // A job that has checked nothing yet would otherwise end without any verification at all.
    let has_checked_nothing = counts.confirmed + counts.empty + counts.disputed == 0;
    if has_pool || has_checked_nothing { Prospect::Expected } else { Prospect::Possible }
}

/// Makes the outcomes of tasks final if they were waiting for a check on another agent and can now be decided.
pub fn settle(d: &mut Decider<'_>) {
    let decided = d.world.scheduler.decided_tasks().to_vec();
    for (job, task) in decided {
        d.working_on(job);
        settle_or_repeat(d, job, task);
    }
    let index_before_search = d.world.batch.index;
    for (job, agent) in watched(d) {
        d.working_on(job);
        settle_reports_of(d, job, agent);
    }
    // One agent's verdicts can make those of another due.
    d.defer_if(d.world.batch.index != index_before_search);
}

/// Returns the agents that this event batch examines, each with the job concerned. They are a bounded sample of the
/// agents that have task outcomes waiting for a verdict, or that are excluded from a job.
pub(super) fn watched(d: &Decider<'_>) -> Vec<(JobId, AgentId)> {
    d.sample(WATCHED_SEEN_MAX, |count, random| d.world.scheduler.track_records().sample(count, random))
}

fn is_pending(world: &World, job: JobId, task: ShardIndex) -> bool {
    world.scheduler.work(job).is_some_and(|work| matches!(work.state(task), ShardState::Pending(_)))
}

/// Settles or reruns the tasks on which an agent's report awaits a verdict, oldest first.
///
/// An agent is *believed* if the job is unverified and the agent is not contradicted much more often than its peers.
/// Its pending failures then stand without a rerun, but only up to the first task that still awaits another agent.
fn settle_reports_of(d: &mut Decider<'_>, job: JobId, agent: AgentId) {
    let is_believed =
        d.world.jobs[job].task_verification().is_none() && d.world.scheduler.track_records().is_believed(job, agent);
    let unsettled = d.world.scheduler.track_records().unsettled(job, agent).to_vec();
    for task in unsettled {
        // Settling a task takes it off the live list. So if this task is not first there, an earlier one still waits.
        let is_oldest = d.world.scheduler.track_records().unsettled(job, agent).first() == Some(&task);
        if (is_believed && !is_oldest) || d.is_full() {
            return;
        }
        let is_pending = is_pending(&d.world, job, task);
        if is_pending && is_believed {
            d.emit(TaskSettled { job, task, agreeing: alloc::vec![agent], is_confirmed: false, outvoted: Vec::new() });
        } else if is_pending || is_oldest {
            // The oldest task may be queued for a verifier that has since left, and then needs a verdict without it.
            settle_or_repeat(d, job, task);
        }
    }
}

/// Makes a waiting task's outcome final if the results so far are enough for a verdict. Otherwise makes sure that the
/// task is queued to run on another agent.
fn settle_or_repeat(d: &mut Decider<'_>, job: JobId, task: ShardIndex) {
    let is_pending = is_pending(&d.world, job, task);
    let is_queued = d.world.scheduler.work(job).is_some_and(|work| work.wait(task).is_some());
    if !(is_pending || is_queued) || d.is_full() {
        return;
    }
    if let Some(verdict) = decide_verdict(&d.world, job, task) {
        let is_undecided = verdict.agreeing.is_empty();
        d.emit(verdict);
        if is_undecided {
            stop_if_hopeless(d, job, task);
        }
    } else if is_pending {
        let last = d.world.scheduler.history(job, task).reports.iter().next_back().expect("a pending task has a vote");
        let reason = if last.is_success() { RequeueReason::Compared } else { RequeueReason::Probed };
        let attempt = last.ended.lease.attempt;
        d.emit(ShardRequeued { job, shards: Runs::one(task), reason, attempt });
    } else {
        // The task is queued already. If it waits only for absent agents, look again when those waits end.
        for until in verifiers::available(&d.world, job, task).map_while(|(_, until)| until) {
            d.wake_at(until);
        }
    }
}

/// Fails a verified job early if agents have not agreed on any of its tasks so far. Call it when `task` has just ended
/// as disputed, or without an agent to confirm it.
fn stop_if_hopeless(d: &mut Decider<'_>, id: JobId, task: ShardIndex) {
    let job = &d.world.jobs[id];
    let counts = job.task_verification().map(|verification| verification.counts).unwrap_or_default();
    // `empty` counts tasks whose agents agreed but had no output to compare. Any agreement makes it worth going on.
    if counts.confirmed + counts.empty > 0 || job.is_complete() {
        return;
    }
    // Without a dispute, this task failed for lack of a verifier, which ends the job at once. A few disputes are
    // tolerated before the program is taken to be erratic.
    match counts.disputed {
        0 => fail(d, id, Failure::Unconfirmed),
        FIRST_DISPUTES_MAX.. => fail(d, id, Failure::NotReproducible(task)),
        _ => {}
    }
}

/// Applies the verdict on a task that was checked: records the winning result as the task's final outcome, or fails the
/// task if no result has won.
pub fn settled(world: &mut World, e: &TaskSettled, adapters: &dyn Adapters) {
    let reports = world.scheduler.history(e.job, e.task).reports.clone();
    // Record each report as a cause of this event, for explanations.
    for report in reports.iter() {
        world.batch.record_cause(report.ended.recorded);
    }
    // A queued task has no accepted result, so the job has yet to count it as finished. A pending one is counted.
    if !is_pending(world, e.job, e.task) {
        advance(world, e.job, Progress::Settled { were_started: true }, 1);
    }
    let is_disputed = verifiers::poll(world, e.job, e.task).is_split();
    // Rows are recalled first, because this task's row may complete the job.
    if world.jobs[e.job].task_verification().is_some() {
        consequences::of_comparison(world, e);
    }
    // If no result stands, the task fails, and its row names the last agent that reported.
    let Some(winner) = e.agreeing.last().and_then(|agent| reports.of(*agent)) else {
        let last = reports.iter().next_back().expect("a settled task has a vote");
        let cause = if is_disputed { Abandonment::Disputed } else { Abandonment::Unconfirmed };
        return rows::abandon(world, last.agent(), last.ended.lease, cause);
    };
    let result = winner.ended.result.as_ref().expect("a vote has a result");
    let outcome = interruptions::outcome_of(world, e.job, result, adapters).expect("the job has tasks");
    let check = if e.is_confirmed { Check::Passed } else { Check::Skipped };
    rows::finish_with_result(world, &winner.ended, &outcome, &e.agreeing, check, adapters);
}
