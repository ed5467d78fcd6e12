//! Deciding which of a task's results stands.
//!
//! Each agent that has run a task to its end has one *vote*, which is its result. Votes with the same output form a
//! *vote group*. In an unverified job, outputs are not compared, and all failures agree. A group has a *quorum* if it
//! has two independent voters, or as many as the client has asked for. For the quorum, agents of one provider count as
//! one voter, unless they are anchors, the job is unverified, or the job could run on only one provider when it was
//! admitted.
//!
//! [`decide_verdict`] takes the first of these cases that applies:
//!
//! 1. A group has a quorum. Its result is confirmed, and every agent that succeeded with another result is *outvoted*.
//! 2. Another agent can be asked. There is no verdict yet, and the task runs again.
//! 3. Nobody else can be asked. The result with the most votes stands, but is not confirmed.
//!
//! A task is left *undecided*, and fails as disputed or unconfirmed, wherever these rules would have to guess. In case
//! 1, that is if the quorum consists of timeouts, because those agents may only be slower than one that succeeded, or
//! if the job would then have outvoted most of the agents that can run it. In case 3, it is if any other group has
//! succeeded, or if the largest group is a success that is tied or that may not stand unconfirmed.
//!
//! For example, in a verified job, agent A of provider P returns output X, and agent B of provider Q returns Y. Neither
//! group has a quorum, so the task runs again. If agent C of provider R returns Y, then Y is confirmed and A is
//! outvoted. If C returns Z instead and there is no fourth agent, the task fails as disputed.
//!
//! A task gets at most three votes more than its quorum, because an erratic program would otherwise run on every agent.
//! For the same reason, a job stops after three disputed tasks if none has been confirmed.
//!
//! A *report* is how an agent says that its attempt has ended, whether or not that is a vote. A task is *pending* while
//! it waits for a verdict without running again, and the verdict gives it its *row*, the record of its final outcome.
//! An *anchor* is an agent that the operator trusts.

use super::{consequences, interruptions, rows, verifiers};
use crate::adapter::Adapters;
use crate::jobs::{Check, Progress};
use crate::rules::base::candidates::candidates;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::{advance, fail};
use crate::rules::base::retries::LAST_ATTEMPT;
use crate::scheduler::ShardState;
use crate::verification::ReportedOutcome;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Abandonment, AgentId, Failure, JobId, RequeueReason, Runs, ShardIndex, ShardRequeued, TaskSettled};

/// One batch looks at this many watched agents of the oldest jobs, plus a random sample of the same size.
const WATCHED_SEEN_MAX: usize = 32;
/// A task gets at most this many more votes than have to agree. An erratic program would otherwise run everywhere.
const EXTRA_VOTES_MAX: usize = 3;
/// A task's results are judged as they are once this many more agents have tried it without voting.
const ABSTENTIONS_MAX: usize = 8;
/// A job stops once this many tasks are disputed while none is confirmed.
const FIRST_DISPUTES_MAX: u64 = 3;

fn agents_of(votes: &[&ReportedOutcome]) -> Vec<AgentId> {
    votes.iter().map(|vote| vote.agent()).collect()
}

/// Returns the verdict on a task, or `None` if it has to run again.
///
/// A verdict with no `agreeing` agents leaves the task undecided. A task without votes gets `None`.
pub(super) fn decide_verdict(world: &World, id: JobId, task: ShardIndex) -> Option<TaskSettled> {
    let job = &world.jobs[id];
    let vote_groups = verifiers::vote_groups(world, id, task);
    // The groups are sorted by size, with the largest first.
    let leading = vote_groups.first()?;
    let undecided = TaskSettled { job: id, task, agreeing: Vec::new(), is_confirmed: false, outvoted: Vec::new() };
    let successes_outside = |group: &[&ReportedOutcome]| {
        let successes = vote_groups.iter().flatten().filter(|vote| vote.is_success() && vote.kind != group[0].kind);
        Vec::from_iter(successes.map(|vote| vote.agent()))
    };

    if let Some(winners) =
        vote_groups.iter().find(|group| verifiers::has_quorum(world, job, agents_of(group).into_iter()))
    {
        let outvoted = successes_outside(winners);
        // Agents that run out of time may only be slower.
        let have_timed_out = winners.iter().all(|vote| vote.is_failure() && Some(vote.ran) >= job.time_limit(task));
        if !outvoted.is_empty() && (have_timed_out || would_lose_most_agents(world, (id, task), &outvoted)) {
            return Some(undecided);
        }
        return Some(TaskSettled { agreeing: agents_of(winners), is_confirmed: true, outvoted, ..undecided });
    }
    let needs_confirmation = leading.iter().any(|vote| verifiers::must_be_confirmed(world, job, vote.agent()));
    if can_ask_again(world, (id, task), &vote_groups, needs_confirmation) {
        return None;
    }

    // Nobody else can be asked. The leading result stands unchecked, unless another one is as credible.
    let is_tied = vote_groups.get(1).is_some_and(|second| second.len() == leading.len());
    let is_doubtful_success = leading[0].is_success() && (is_tied || needs_confirmation);
    if is_doubtful_success || !successes_outside(leading).is_empty() {
        return Some(undecided);
    }
    Some(TaskSettled { agreeing: agents_of(leading), ..undecided })
}

/// Returns whether a job would have outvoted most of its agents. Unless they could all be in league, its program is
/// then at fault.
fn would_lose_most_agents(world: &World, (id, task): (JobId, ShardIndex), outvoted: &[AgentId]) -> bool {
    let job = &world.jobs[id];
    // The agents could all be in league if they are too few independent voters to have a quorum among themselves.
    let earlier = job.task_verification().into_iter().flat_map(|verification| &verification.outvoted);
    let lost = Vec::from_iter(earlier.chain(outvoted).copied());
    let remaining = candidates(world, id, task).filter(|agent| !outvoted.contains(agent));
    remaining.take(lost.len()).count() < lost.len() && verifiers::has_quorum(world, job, lost.into_iter())
}

/// Returns whether a task can get another vote, or has to wait for an agent that could give one.
///
/// `needs_confirmation` says that the leading result may not stand unless another agent confirms it.
fn can_ask_again(
    world: &World,
    (id, task): (JobId, ShardIndex),
    vote_groups: &[Vec<&ReportedOutcome>],
    needs_confirmation: bool,
) -> bool {
    let job = &world.jobs[id];
    let history = world.scheduler.history(id, task);
    let abstention_count = history.reports.iter().filter(|report| !report.is_vote()).count();
    let is_exhausted = vote_groups.iter().flatten().count() >= job.agreeing_min() + EXTRA_VOTES_MAX
        || abstention_count >= ABSTENTIONS_MAX
        || history.failed_attempts.have_too_many_vanished()
        || history.last_attempt >= LAST_ATTEMPT;
    if is_exhausted {
        return false;
    }
    if verifiers::available(world, id, task).next().is_some() {
        return true;
    }
    // No agent can vote now. Only a verified job waits for one, and only if the votes so far agree and the task has
    // neither crashed an agent nor gone unanswered too often. The wait also needs a reason: the result must be
    // confirmed, the job has checked nothing yet, or a pool could start a suitable machine.
    let demand = job.demand(task);
    let has_pool =
        world.pools_for(&demand).any(|pool| pool.is_live() && verifiers::welcomes(world, id, task, pool.provider));
    let Some(counts) = job.task_verification().map(|verification| verification.counts) else { return false };
    let has_checked_nothing = counts.confirmed + counts.empty + counts.disputed == 0;
    let was_refused = !history.failed_attempts.crashed.is_empty()
        || history.reports.iter().any(|report| verifiers::has_given_up(job, report));
    vote_groups.len() == 1 && !was_refused && (needs_confirmation || has_checked_nothing || has_pool)
}

/// Settles the tasks whose verdicts are due.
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

/// Returns the agents with unsettled reports, or that are excluded, which this batch looks at.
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
    // With a margin of 0, no allowance is made for chance. Excluding an agent takes more evidence than this.
    let is_believed =
        d.world.jobs[job].task_verification().is_none() && !d.world.scheduler.track_records().stands_out(job, agent, 0);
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

/// Settles a task that is pending or queued if it has a verdict, and otherwise makes sure that it is queued.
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

/// Fails a job of which no task has been confirmed, now that `task` has turned out to be disputed or unconfirmed.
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

/// Gives a task the row that its verdict calls for.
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
    let is_disputed = verifiers::vote_groups(world, e.job, e.task).len() > 1;
    // Rows are recalled first, because this task's row may complete the job.
    if world.jobs[e.job].task_verification().is_some() {
        consequences::of_comparison(world, e, is_disputed);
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
