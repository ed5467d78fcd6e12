//! Paying for results, returning unused escrow, and releasing, forfeiting or refunding held earnings.
//!
//! An execution model first *bills* for results, which puts them on the ledger's list of unpaid results. Later in the
//! same batch, [`pay`] turns that list into as few events as possible.
//!
//! Work that a job is not charged for, such as a spot check that its price does not include, is paid from the project's
//! verification budget. If that falls short, the agent that recomputed a result and the one that was first paid for it
//! each bear half of the shortfall.
//!
//! A job's *escrow* is the credits that are reserved for it. An agent's *holdback* is the part of its earnings that is
//! still held, and that it can forfeit. The holdback is *frozen*, so that none of it is released, while the agent is
//! quarantined. A `Rate` is a price per result, as a fraction.

use super::decider::Decider;
use crate::ledger::{Account, HoldingTerms, Refund};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{
    AgentId, CreditAccrued, CreditForfeited, CreditPosted, CreditReleased, CreditReturned, CreditShared, Credits,
    JobId, PaidResults, PostReason, Rate, TransferId, VerificationSetting,
};

/// Maximum number of agents whose held earnings one event batch makes payable.
const EXPIRED_AGENTS_MAX: usize = 1024;

/// Returns the terms for an agent's new earnings: for how many days they are held back, and whether they are frozen
/// because the agent is quarantined.
pub fn holding_terms(world: &World, agent: AgentId) -> HoldingTerms {
    HoldingTerms {
        days: world.verification.setting(VerificationSetting::HoldingDays),
        is_frozen: world.verification.trust()[agent].is_holdback_frozen(),
    }
}

/// Adds the pay for `count` results that an agent has just signed to its held earnings, which become payable after the
/// holding period.
///
/// `accrual` is the `credit.accrued` transfer that paid for those results.
pub fn hold_back(world: &mut World, agent: AgentId, accrual: TransferId, count: u64) {
    let terms = holding_terms(world, agent);
    let now = world.now();
    world.ledger.hold_back(agent, accrual, count, terms, now);
    // A signature can arrive after its agent has disconnected. Restart the countdown to forgetting the agent, so that
    // it stays in the state while these earnings are held.
    if world.agents[agent].session.is_none() {
        super::agents::restart_absence(world, agent);
    }
}

/// Pays for the results accepted in this batch: those of `only_job`, or those of all jobs if it is `None`. One event
/// covers all results with the same job, provider, purpose and rate.
///
/// Hardly any two tasks cost the same, so tasks are grouped regardless of their rate, and are paid at their mean rate.
pub fn pay(d: &mut Decider<'_>, only_job: Option<JobId>) {
    // Each group has its results, the agents that were first paid for the same work, and the total charge for tasks.
    let mut groups: BTreeMap<_, (Vec<PaidResults>, Vec<AgentId>, u64)> = BTreeMap::new();
    for unpaid in d.world.ledger.unpaid().filter(|unpaid| only_job.is_none_or(|job| unpaid.job == job)) {
        let provider = d.world.agents[unpaid.results.agent].provider;
        let fixed_rate = if d.world.jobs[unpaid.job].has_tasks() { None } else { Some(unpaid.rate) };
        let (results, partners, metered_total) =
            groups.entry((unpaid.job, provider, unpaid.purpose, fixed_rate)).or_default();
        results.push(unpaid.results.clone());
        partners.extend(&unpaid.partners);
        // For tasks, the rate's numerator is their total charge.
        *metered_total = metered_total.saturating_add(unpaid.rate.num);
    }
    for ((job, provider, purpose, fixed_rate), (results, partners, metered_total)) in groups {
        d.working_on(job);
        let count = results.iter().map(|paid| paid.shards.count()).sum();
        let escrow = || u64::try_from(d.world.ledger.balance(Account::JobEscrow(job))).unwrap_or(u64::MAX);
        // Tasks are paid at their mean charge, and together get no more than is left in the escrow.
        let mut rate = fixed_rate.unwrap_or_else(|| Rate { num: metered_total.min(escrow()), den: count });
        // The hub pays for this work itself, but only as much as its verification budget allows.
        if !purpose.is_charged() {
            share_shortfall(d, job, rate, count, partners);
            rate = d.world.ledger.affordable_rate(&d.world.jobs[job], rate, count);
        }
        d.emit(CreditAccrued { job, provider, purpose, results, count, rate, prices: d.world.jobs[job].prices });
    }
}

/// If the verification budget cannot pay for `count` recomputed results, takes half of the shortfall from the
/// `partners`, the agents that were first paid for that work. Each gives at most what is still held of its earnings
/// from the project.
fn share_shortfall(d: &mut Decider<'_>, job: JobId, rate: Rate, count: u64, mut partners: Vec<AgentId>) {
    let project = d.world.jobs[job].project();
    let shortfall = d.world.ledger.shortfall(&d.world.jobs[job], rate, count);
    if shortfall.0 == 0 {
        return;
    }
    partners.sort_unstable();
    // An agent is listed once for each of its results, and its share is in proportion to their number.
    for results in partners.chunk_by(|a, b| a == b) {
        let agent = results[0];
        // The factor of 2 leaves the other half of the shortfall to the agent that recomputed the results.
        let due = Credits(shortfall.0 * results.len() as u128 / u128::from(2 * count));
        // `held` returns a new map, so removing an entry from it changes no state.
        let amount = d.world.ledger.holdback().held(agent).remove(&project).unwrap_or_default().min(due);
        if amount.0 > 0 {
            d.emit(CreditShared { job, agent, provider: d.world.agents[agent].provider, amount });
        }
    }
}

/// Returns the unspent credits that are reserved for a job to its project.
pub fn release_escrow(d: &mut Decider<'_>, job: JobId) {
    // A job that was never funded has no escrow.
    let Some(funding) = d.world.jobs[job].funding else { return };
    // Results accepted in this batch are paid from the escrow first.
    pay(d, Some(job));
    // Running tasks are also paid from the escrow, so keep it. This function is called again once they are revoked.
    if d.world.jobs[job].has_tasks() && d.world.jobs[job].in_flight_count > 0 {
        return;
    }
    let amount = Credits(d.world.ledger.balance(Account::JobEscrow(job)).unsigned_abs());
    d.emit(CreditReleased { job, project: d.world.jobs[job].project(), of: funding.transfer, amount });
}

/// Confiscates the held earnings of the agents that were found to be dishonest in this event batch.
pub fn forfeit_holdback(d: &mut Decider<'_>) {
    // This step runs twice in a batch, and cannot take agents off the list. `forfeit_count` marks how far it has got,
    // so that each entry is handled once.
    while let Some(&agent) = d.world.verification.trust().forfeits().get(d.forfeit_count) {
        d.forfeit_count += 1;
        for (project, amount) in d.world.ledger.holdback().held(agent) {
            d.emit(CreditForfeited { agent, provider: d.world.agents[agent].provider, project, amount });
        }
    }
}

/// Makes held earnings payable once they are due, unless they are frozen.
pub fn release_holdback(d: &mut Decider<'_>) {
    let now = d.world.elapsed();
    let agents: BTreeSet<AgentId> = d.world.ledger.holdback().expired(now).take(EXPIRED_AGENTS_MAX).collect();
    for agent in agents {
        if d.is_full() {
            return;
        }
        let amount = d.world.ledger.holdback().releasable(agent, now).expect("the agent's first tranche is due");
        d.emit(CreditPosted { agent, provider: d.world.agents[agent].provider, amount, reason: PostReason::Expired });
    }
}

/// Makes the refunds that operators have requested in this batch, except to deleted projects.
///
/// A refund returns an agent's held earnings to the projects that paid them.
pub fn refund(d: &mut Decider<'_>) {
    let requests = d.world.ledger.refunds().to_vec();
    for Refund { agent, only, .. } in requests {
        for (project, held) in d.world.ledger.holdback().held(agent) {
            // A full refund also returns the hub's share of the charges. A request can instead name `only` one project
            // and an amount, and then the hub adds nothing.
            let (amount, hub_share) = match only {
                None => (held, d.world.ledger.refundable_share(project, held)),
                Some((refunded, amount)) if refunded == project => (amount.min(held), Credits(0)),
                Some(_) => continue,
            };
            if amount.0 > 0 && d.world.tenants.project(project).is_some() {
                d.emit(CreditReturned { agent, provider: d.world.agents[agent].provider, project, amount, hub_share });
            }
        }
    }
}
