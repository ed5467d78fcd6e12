//! How the events of the ledger affect the other subsystems.
//!
//! The events that are handled here move credits as follows:
//!
//! * `CreditReserved` moves them from a project into a job's escrow, and `CreditReleased` moves the rest back.
//! * `CreditAccrued` pays for results, and `CreditVoided` reverses that *accrual* for results that were not signed in
//!   time.
//! * `CreditRefunded` returns what a job has paid for stages that were discarded.
//! * The other events take earnings out of an agent's *holdback*, where they wait while they can still be forfeited.
//!   `CreditPosted` makes them payable, `CreditForfeited` takes them after a verdict against the agent,
//!   `CreditReturned` refunds them at an operator's request, and `CreditShared` helps to pay for a recomputation.
//!
//! An agent's *chain* lists the results that it has delivered, and keeps each until the agent has signed it.

use super::jobs::funding;
use crate::adapter::Adapters;
use crate::aggregation::Outcome;
use crate::ledger::{Ledger, SpendingSums};
use crate::rules::base::agents;
use crate::rules::base::payments::hold_back;
use crate::rules::execution;
use crate::world::World;
use forge_event::{
    CreditAccrued, CreditForfeited, CreditPosted, CreditRefunded, CreditReturned, CreditShared, CreditVoided, Credits,
    Elapsed, Event, JobId, LeaseId, PaidResults, PostReason, Purpose, TransferId,
};

/// Applies an event of the ledger, and its consequences for the other subsystems.
pub fn apply(world: &mut World, event: &Event, adapters: &dyn Adapters) {
    let now = world.now();
    if let Event::CreditReserved(e) = event {
        assert!(e.amount <= world.spendable(e.project), "only an unlimited project may overdraw its balance");
    }
    // This moves the credits, and returns the ledger entries that it has posted.
    let entries = world.ledger.apply(event, &world.jobs, now);
    match event {
        Event::CreditReserved(e) => {
            // Count the reservation towards the project's daily limit.
            world.tenants.spend(e.project, e.amount, now);
            execution::credits_reserved(world, e, adapters);
        }
        Event::CreditAccrued(e) => mark_paid(world, e),
        Event::CreditVoided(e) => void_results(world, e),
        Event::CreditReleased(e) => {
            execution::credits_released(world, e);
            unspend(world, e.job, e.amount);
        }
        Event::CreditRefunded(e) => unspend(world, e.job, e.amount),
        Event::CreditPosted(e) => release_earnings(world, e),
        _ => link_to_cause(world, event),
    }
    if let Event::CreditAccrued(CreditAccrued { job, .. })
    | Event::CreditVoided(CreditVoided { job, .. })
    | Event::CreditRefunded(CreditRefunded { job, .. }) = event
    {
        charge(world, *job, Ledger::charged_by(&entries));
    }
    if let Event::CreditForfeited(CreditForfeited { agent, .. })
    | Event::CreditReturned(CreditReturned { agent, .. })
    | Event::CreditShared(CreditShared { agent, .. }) = event
    {
        // This may have ended a review of the agent's earnings, during which an offline agent is not forgotten. Restart
        // the countdown to forgetting it.
        agents::restart_absence(world, *agent);
    }
    // The project's first waiting job may have become affordable, or ceased to be.
    if let Some(project) = world.project_of(now.index, event) {
        funding::refresh(world, project);
    }
    world.batch.metadata.entries = entries;
}

/// Adds to what a job has been charged, and to the daily totals of its owner. A refund is negative.
fn charge(world: &mut World, id: JobId, charged: i128) {
    world.jobs.charge(id, charged);
    let job = &world.jobs[id];
    let owner = world.tenants.user_of(job.by.key);
    world.ledger.books_mut().add_spending(job.project(), owner, world.at, SpendingSums { charged, refunded: 0 });
}

/// Removes the earnings that `e` has made payable from the agent's held earnings.
fn release_earnings(world: &mut World, e: &CreditPosted) {
    // The event states only an amount. The ledger finds the earnings behind it again from the time.
    // An agent that is being forgotten gets everything that is held, as if all of it had expired.
    let expired_by = if e.reason == PostReason::Forgotten { Elapsed(u64::MAX) } else { world.elapsed() };
    let last_earned = world.ledger.release_holdback(e.agent, expired_by);
    world.batch.record_cause(last_earned);
}

/// Records the cause of an event that confiscates, refunds or shares an agent's held earnings. Does nothing for other
/// events.
fn link_to_cause(world: &mut World, event: &Event) {
    match event {
        Event::CreditForfeited(e) => {
            let verdict = world.verification.trust().last_verdict(e.agent);
            world.batch.record_cause(verdict.expect("a forfeit follows a verdict"));
        }
        Event::CreditReturned(e) => {
            for refund in world.ledger.refunds() {
                if refund.agent == e.agent && refund.only.is_none_or(|(project, _)| project == e.project) {
                    world.batch.record_cause(refund.cause);
                }
            }
        }
        Event::CreditShared(e) => {
            let shared = world.ledger.unpaid().find(|unpaid| unpaid.job == e.job && unpaid.partners.contains(&e.agent));
            world.batch.record_cause(shared.expect("a payment is shared before the recomputation is paid").cause);
        }
        _ => {}
    }
}

/// Takes credits that a job has given back off its project's daily total. The job has finished, its last tasks are
/// running, or its later stages have just been discarded.
fn unspend(world: &mut World, id: JobId, amount: Credits) {
    let job = &world.jobs[id];
    world.batch.record_cause(job.ended.unwrap_or(job.updated));
    world.tenants.unspend(job.project(), amount, job.funding.expect("the job has reserved credits").admitted);
}

/// Marks the results that the payment `e` covers as paid, and links each of them to the payment, so that the payment
/// can be reversed if the result is never signed.
fn mark_paid(world: &mut World, e: &CreditAccrued) {
    for paid in &e.results {
        // `mark_paid` returns the event that billed for the results.
        world.batch.record_cause(world.ledger.mark_paid(e, paid));
        let accrual = TransferId::from_event(world.batch.index);
        match e.purpose {
            // A stopped attempt has no result to sign, so its pay goes into the holdback at once.
            Purpose::Stopped => hold_back(world, paid.agent, accrual, paid.shards.count()),
            _ => world.aggregation.chains_mut().mark_paid(e.job, paid, accrual),
        }
    }
}

/// Updates the results whose payment `e` has reversed because they were not signed in time. Each result is marked as
/// void, unless the `shard.requeued` event for its shard has already done that.
fn void_results(world: &mut World, e: &CreditVoided) {
    for PaidResults { agent, attempt, shards } in &e.results {
        for lease in shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: *attempt }) {
            // The cause is the `shard.requeued` event that has voided the result, if there is one. Otherwise the result
            // is voided here, and the cause is the end of its job or else the event that delivered it.
            let cause = world.aggregation.chains_mut().take_voided(*agent, lease).unwrap_or_else(|| {
                let found = world.aggregation.chains()[*agent].accepted().find(|(_, result)| result.lease == lease);
                let (position, outcome) =
                    found.map(|(index, result)| (index, result.outcome)).expect("only unsigned results are voided");
                let ended = world.jobs[e.job].ended;
                assert!(
                    ended.is_some() || outcome != Outcome::Accepted,
                    "an unfinished job's shard must be requeued first"
                );
                let received = world.aggregation.chains_mut().void(*agent, position);
                ended.unwrap_or(received)
            });
            world.batch.record_cause(cause);
        }
        // Voided results no longer count towards the time by which the agent has to sign.
        world.aggregation.chains_mut().refresh_deadline(*agent);
    }
}
