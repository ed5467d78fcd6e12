//! Earnings that an operator decides about: reviews of the time that a task has taken.
//!
//! A program can work harder on one machine, so a difference in time proves nothing, and no rule refunds it.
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
/// An honest agent may also need this long to start a worker that the other agent has kept warm.
const COLD_START_MAX: DurationMs = DurationMs(5_000);

/// Opens a review for each agent that has charged far more time for a task, however its attempt ended, than the fastest
/// of the `agreeing` ones. The last of those has taken `ran`, and `has_succeeded` is their outcome.
///
/// The task stands for those that were not repeated, so the review covers all of the agent's pay from that project.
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
    // One agent's word must not freeze the pay of another.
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

/// Checks that a review is open, and can cover the refund.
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

/// Closes a review, and notes its refund.
pub fn settled(world: &mut World, e: &ReviewSettled) {
    let now = world.now();
    let terms = holding_terms(world, e.agent);
    world.ledger.holdback_mut().close_review(e.agent, e.project, terms, now);
    world.ledger.request_refund(Refund { agent: e.agent, only: Some((e.project, e.refund)), cause: now.index });
    restart_absence(world, e.agent);
}
