//! Reviews, in which an operator decides whether an agent has charged too much time for a task.
//!
//! A program can do more work on one machine than on another, so a difference in run time proves nothing, and the hub
//! never refunds it automatically.
//!
//! A *review* freezes an agent's held earnings from one project until an operator has settled it.

use crate::judge::ReportedOutcome;
use crate::ledger::{Refund, Review};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::agents::restart_absence;
use crate::rules::base::payments::holding_terms;
use crate::world::World;
use alloc::format;
use forge_event::{AgentId, DurationMs, LeaseId, ReviewSettled, ShardId};

/// An honest agent may be this many times slower than another.
const SLOWDOWN_MAX: u64 = 4;
/// Extra run time that is allowed when two agents' times for a task are compared. One agent may have had to start a
/// Python worker that the other already had running.
const COLD_START_MAX: DurationMs = DurationMs(5_000);

/// Opens a review, which freezes earnings until an operator decides, for each agent that has charged far more time for
/// a task than the fastest of the `agreeing` agents, which produced its final result. `ran` is the time of the last of
/// those agents, and `has_succeeded` says whether the result is a success.
///
/// The task is a sample of the agent's tasks that were not repeated, so the review covers all of the agent's held
/// earnings from that project.
pub fn compare_times(world: &mut World, lease: LeaseId, agreeing: &[AgentId], ran: DurationMs, has_succeeded: bool) {
    let task = ShardId { job: lease.job, shard: lease.shard };
    let project = world.jobs[task.job].project();
    let reports = world.scheduler.history(task.job, task.shard).reports.including_excused();
    if reports.is_empty() || world.is_unlimited(project) {
        return;
    }
    // `verifier_ran` is the shortest time, other than 0, that one of the agreeing agents has taken.
    let agreeing_reports = reports.iter().filter(|report| report.is_vote() && agreeing.contains(&report.agent()));
    let Some(verifier_ran) = agreeing_reports.map(|report| report.ran).chain([ran]).filter(|ran| ran.0 > 0).min()
    else {
        return;
    };
    let plausible_ms_max = verifier_ran.0.saturating_mul(SLOWDOWN_MAX).saturating_add(COLD_START_MAX.0);
    // A single other agent's result is not enough to freeze an agent's earnings, so further evidence is required.
    let is_corroborated = |agent| {
        let record = world.scheduler.track_records().get(task.job, agent);
        agreeing.len() > 1
            || record.is_some_and(|record| record.contradicted_by.len() > 1 || record.exclusion_count > 0)
    };
    // A program that succeeds may take far longer than one that fails at once, for example on a missing library.
    let is_comparable = |report: &&ReportedOutcome| has_succeeded || !report.is_success();
    let is_excessive = |report: &&ReportedOutcome| report.ran.0 > plausible_ms_max && is_corroborated(report.agent());
    for report in reports.iter().filter(is_comparable).filter(is_excessive) {
        // `held` returns a new map, so removing an entry from it changes no state.
        let amount = world.ledger.holdback().held(report.agent()).remove(&project).unwrap_or_default();
        let review = Review { amount, task, ran: report.ran, verifier_ran };
        world.ledger.holdback_mut().open_review(report.agent(), project, review);
    }
}

/// Checks an operator's decision on earnings that are under review: the review must be open, and the refund must not
/// exceed the amount under review.
pub fn admit(world: &World, e: &ReviewSettled) -> Admitted {
    let Some((_, review)) = world.ledger.reviews(e.agent).find(|(project, _)| *project == e.project) else {
        let reason = format!("no earnings of agent {} from project {} are under review", e.agent, e.project);
        return Err(Rejection::invalid_transition("settle the review", reason));
    };
    if e.refund.0 > 0 {
        world.tenants.require(e.project)?;
    }
    ensure(e.refund <= review.amount, || {
        Rejection::out_of_range("/refund", format!("only {} credits are under review", review.amount))
    })
}

/// Closes the review of an agent's earnings from a project, and requests the refund that the operator has decided on.
pub fn settled(world: &mut World, e: &ReviewSettled) {
    let now = world.now();
    let terms = holding_terms(world, e.agent);
    world.ledger.holdback_mut().close_review(e.agent, e.project, terms, now);
    world.ledger.request_refund(Refund { agent: e.agent, only: Some((e.project, e.refund)), cause: now.index });
    restart_absence(world, e.agent);
}
