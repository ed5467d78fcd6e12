//! Who pays for an accepted result of a built-in kind.
//!
//! A job pays for what its price includes. Other spot checks and reruns are paid from the project's verification
//! budget.
//!
//! A *rerun* computes a shard that the job has paid for once already, because its result was *recalled* (taken out of
//! the job) or its stage was discarded. What the job paid for discarded stages is *prepaid* towards the stages that
//! replace them. Results of the class `Recomputed` are answers to spot checks. A `Rate` is a price per shard.

use crate::ledger::{Account, UnpaidResults};
use crate::rules::base::decider::Decider;
use crate::rules::base::payments::release_escrow;
use crate::verification::ordered_checks_percent;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Class, CreditRefunded, JobId, PaidResults, Purpose, Rate, ResultAccepted, Runs};

/// Notes that accepted results have to be paid for in this batch, and by whom.
pub fn bill(world: &mut World, e: &ResultAccepted) {
    let job = e.job;
    let cause = world.batch.index;
    // Spot checks are left out of the project's CPU usage, which would otherwise reveal them.
    if e.class != Class::Recomputed {
        let record = &world.jobs[job];
        let cpu_ns = world.ledger.estimated_cpu_ns(job, record, &e.shards);
        world.ledger.add_cpu_time(record.project(), world.tenants.user_of(record.by.key), cpu_ns, world.at);
    }
    // A bill has a single rate, so shards with different prices are billed separately.
    for (rate, shards) in world.ledger.group_by_charge(job, &world.jobs[job], &e.shards) {
        // `partners` are the agents that were first paid for the same work. They share the cost if the hub's
        // verification budget falls short.
        let add_unpaid = |world: &mut World, purpose, shards: Runs, partners| {
            if !shards.is_empty() {
                let results = PaidResults { agent: e.agent, attempt: e.attempt, shards };
                world.ledger.bill(UnpaidResults { job, results, purpose, rate, partners, cause });
            }
        };
        if e.class != Class::Recomputed {
            let (charged, reruns) = split_off_reruns(world, job, rate, shards);
            // For each rerun, take the agent of one dropped result.
            let partners = world.verification.recalls_mut().take_replaced(job, reruns.count());
            add_unpaid(world, Purpose::Result, charged, Vec::new());
            add_unpaid(world, Purpose::Rerun, reruns, partners);
        } else if is_in_price(world, job, &shards)
            && world.ledger.draw_spot_check_funds(job, rate.of(shards.count().into()))
        {
            // The client has paid for these spot checks, so they are charged like ordinary results.
            add_unpaid(world, Purpose::Result, shards, Vec::new());
        } else {
            let checks = world.verification.spot_checks_mut();
            let partners = shards.iter().filter_map(|shard| checks.take_partner(job, shard)).collect();
            add_unpaid(world, Purpose::SpotCheck, shards, partners);
        }
    }
}

/// Returns whether the job's price covers the spot checks of `shards`, as opposed to the hub paying for them.
///
/// If the client has ordered spot checks, the price covers all of them. Otherwise it covers only the first
/// recomputation of a result that always needs confirmation. It does not cover further recomputations, or checks of
/// shards that had to be rerun, because those are needed only when an agent has returned a wrong result.
fn is_in_price(world: &World, id: JobId, shards: &Runs) -> bool {
    let job = &world.jobs[id];
    let recall = world.verification.recalls().of_job(id);
    let is_confirmation = |shard| {
        let check = world.verification.spot_checks().get(id, shard);
        job.is_decisive(shard)
            && check.is_some_and(|check| check.is_required && check.answers.is_empty())
            && recall.is_none_or(|recall| !recall.contains(shard))
    };
    ordered_checks_percent(job.submitted.verify) > 0 || shards.iter().all(is_confirmation)
}

/// Splits shards into those that a job has yet to pay for, and those that it has paid for once already. The latter are
/// shards whose earlier results were discarded, and the already paid part of a stage that replaces a discarded stage.
///
/// Returns `(charged, reruns)`, in that order.
fn split_off_reruns(world: &World, job: JobId, rate: Rate, shards: Runs) -> (Runs, Runs) {
    let recall = world.verification.recalls().of_job(job);
    // A prepaid stage is charged only for as many shards as its escrow still covers.
    let mut chargeable_count = None;
    if world.ledger.prepaid(job).is_some() {
        // Results that were billed earlier in this batch have yet to be paid from the escrow.
        let billed = world.ledger.unpaid().filter(|unpaid| (unpaid.job, unpaid.purpose) == (job, Purpose::Result));
        let billed: u128 = billed.map(|unpaid| unpaid.rate.of(unpaid.results.shards.count().into())).sum();
        chargeable_count = (world.ledger.escrow_for_results(job).0 - billed).checked_div(rate.of(1));
    }
    if recall.is_none() && chargeable_count.is_none() {
        return (shards, Runs::default());
    }
    let not_recalled = shards.iter().filter(|shard| recall.is_none_or(|recall| !recall.contains(*shard)));
    let charged_max = chargeable_count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
    let charged = Runs::ascending(not_recalled.take(charged_max));
    let reruns = Runs::ascending(shards.iter().filter(|shard| !charged.contains(*shard)));
    (charged, reruns)
}

/// Refunds as much as the verification budget allows of what a job paid for stages that have just been discarded.
pub fn refund_discarded_stages(d: &mut Decider<'_>, job: JobId) {
    let budget = d.world.ledger.verification_budget(d.world.jobs[job].project());
    let amount = d.world.ledger.prepaid(job).unwrap_or_default().min(budget);
    if amount.0 > 0 {
        d.emit(CreditRefunded { job, project: d.world.jobs[job].project(), amount });
    }
    // Return what is left of the escrow too. The stages that replace the discarded ones reserve their own credits.
    if d.world.ledger.balance(Account::JobEscrow(job)) > 0 {
        release_escrow(d, job);
    }
}
