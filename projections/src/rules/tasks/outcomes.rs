//! Recording how agents say that tasks have ended, and choosing the outcomes that another agent has to check.
//!
//! Checking every outcome would double the cost of a job, and checking none would let one bad machine spoil it. What is
//! checked depends on whether the client has asked for verification.
//!
//! In a **verified job**, every failure is checked. So is an agent's first success in the job, and every success of an
//! agent that is quarantined, has been outvoted in the project, or whose last check was disputed. Of the remaining
//! successes, a random sample is checked, at the rate of the job's mode.
//!
//! In an **unverified job**, a success always stands, and the [judge](crate::judge) decides which failures are checked.
//! A failure that waits for the verdicts on its agent's earlier ones is *pending*.
//!
//! A failure in an unverified job is never checked if the task runs in place, is its job's only task, has already
//! failed on another agent, or has no other agent to go to.
//!
//! A *report* is how one agent says that its attempt has ended, and a *vote* is a report whose result can become the
//! task's *row*, its final outcome. A task runs *in place* if it runs in the user's own folder.

use super::{interruptions, rows, verdicts, verifiers};
use crate::adapter::{Adapters, TaskOutcome, TaskVerdict};
use crate::jobs::{Check, EndedAttempt};
use crate::judge::{Need, OutcomeKind, ReportedOutcomes, TrackRecord};
use crate::random::{Random, split_mix};
use crate::rules::base::history::amend_history;
use crate::scheduler::Rerun;
use crate::world::World;
use alloc::sync::Arc;
use forge_event::{AgentId, Digest, DurationMs, JobId, LeaseId, RequeueReason, ShardIndex};

/// Applies `edit` to the outcomes that agents have reported for a task, and updates each agent's list of tasks whose
/// outcome is not final yet.
///
/// A task is listed as unsettled for one agent only, the *tested* one: the first to vote, or else the only one to have
/// tried the task.
pub fn change(world: &mut World, job: JobId, task: ShardIndex, edit: impl FnOnce(&mut ReportedOutcomes)) {
    let before = world.scheduler.history(job, task).reports.tested_agent();
    amend_history(world, job, task, |history| edit(&mut history.reports));
    let after = world.scheduler.history(job, task).reports.tested_agent();
    if before == after {
        return;
    }
    let records = world.scheduler.track_records_mut();
    if let Some(agent) = before {
        records.update(job, agent, |record| record.unsettled.retain(|other| *other != task));
    }
    if let Some(agent) = after {
        records.update(job, agent, |record| record.unsettled.push(task));
    }
}

/// Records a failed attempt whose task runs again without waiting for a verdict. `ran` is the run time that the agent
/// has charged for the attempt.
pub fn add_failed_attempt(world: &mut World, ended: Arc<EndedAttempt>, kind: OutcomeKind, ran: DurationMs) {
    let LeaseId { job, shard: task, .. } = ended.lease;
    if kind != OutcomeKind::Excused {
        world.scheduler.track_records_mut().update(job, ended.agent, |record| record.count_ending(&ended, false));
    }
    change(world, job, task, |reports| reports.add(ended, kind, ran));
}

/// Records an attempt whose result could be the task's final outcome. The result then becomes final, or the task runs
/// again as a check, or the task waits for the checks of its agent's earlier failures.
pub fn add_result(world: &mut World, ended: EndedAttempt, outcome: &TaskOutcome, adapters: &dyn Adapters) {
    let agent = ended.agent;
    let LeaseId { job: id, shard: task, attempt } = ended.lease;
    let has_succeeded = outcome.verdict == TaskVerdict::Succeeded;
    let is_first_result = !world.scheduler.history(id, task).reports.has_votes();
    world.scheduler.track_records_mut().update(id, agent, |record| {
        if is_first_result {
            record.task_count += u64::from(outcome.count);
        }
        if has_succeeded {
            record.success_count += u64::from(outcome.count);
        }
        record.count_ending(&ended, has_succeeded);
    });

    // In a verified job, a failure is always checked, and a later result is a vote on a check that is under way. In an
    // unverified job, only a failure can be checked, and not if the task runs in place.
    let need = match world.jobs[id].task_verification() {
        Some(_) if has_succeeded && is_first_result => need_of_verified_success(world, agent, ended.lease),
        Some(_) => Need::Verifier,
        None if has_succeeded || world.jobs[id].in_place().is_some() => Need::Nothing,
        None => need_of_unverified_failure(world, agent, ended.lease),
    };
    if matches!(need, Need::Nothing) {
        return rows::finish_with_result(world, &ended, outcome, &[agent], Check::NotDue, adapters);
    }

    // Votes are compared by the digest of their outputs. An unverified job has none, so all of its failures agree.
    let product = world.jobs[id].product(task, &outcome.result, adapters).map_or(Digest::default(), |it| it.digest);
    // The task gets no row yet, so the attempt's record goes to disk by itself, and its vote into the task's history.
    let ended = interruptions::keep(world, ended);
    change(world, id, task, |reports| {
        reports.add(ended, OutcomeKind::Vote { has_succeeded, product }, outcome.duration)
    });
    let job = &world.jobs[id];
    // Run the task again unless the votes so far already yield a verdict. In that case, or if the result only waits for
    // its agent's earlier verdicts, the task becomes pending.
    if matches!(need, Need::Verifier) {
        if verdicts::decide_verdict(world, id, task).is_none() {
            let reason = if has_succeeded { RequeueReason::Compared } else { RequeueReason::Probed };
            let rerun = Rerun { agent, attempt, reason, accepted: world.batch.index };
            return world.scheduler.update(id, job, |work| work.rerun(job, task, rerun));
        }
        // Only a decision can settle the task, so it is noted for `verdicts::settle`.
        world.scheduler.note_decided(id, task);
    }
    world.scheduler.update(id, job, |work| work.await_verdict(job, task, agent));
}

/// Decides whether a task's first result, a success in a verified job, has to be checked by another agent. The random
/// draw is made after the result has arrived, so no agent can know which ones are checked.
fn need_of_verified_success(world: &mut World, agent: AgentId, lease: LeaseId) -> Need {
    let LeaseId { job: id, shard: task, .. } = lease;
    let is_unproven = world.scheduler.track_records_mut().update(id, agent, TrackRecord::check_success);
    let job = &world.jobs[id];
    // The task's number is mixed into the seed, so that the results of one event get separate draws.
    let mut random = Random(split_mix(world.batch.random().0, task.into()));
    // A success is also checked if the program has run before on this task, as when it failed and was retried.
    let is_due = is_unproven
        || verifiers::must_be_confirmed(world, job, agent)
        || world.scheduler.history(id, task).reports.iter().any(|report| report.kind != OutcomeKind::NoResult)
        || random.below(100) < world.verification.checks_percent(job.submitted.verify);
    if is_due { Need::Verifier } else { Need::Nothing }
}

/// Decides whether a failure in an unverified job is rerun on another agent.
fn need_of_unverified_failure(world: &mut World, agent: AgentId, lease: LeaseId) -> Need {
    let LeaseId { job: id, shard: task, .. } = lease;
    let job = &world.jobs[id];
    let reports = &world.scheduler.history(id, task).reports;
    let is_only_task = job.shard_count == 1 && !job.accepts_tasks();
    let has_failed_elsewhere = reports.iter().any(|report| report.is_failure() && report.agent() != agent);
    if is_only_task || has_failed_elsewhere || verifiers::available(world, id, task).all(|(other, _)| other == agent) {
        return Need::Nothing;
    }
    world.scheduler.track_records_mut().check_failure(id, agent)
}
