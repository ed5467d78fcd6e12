//! Paying for results, returning unused escrow, and releasing or forfeiting holdback.
//!
//! A job pays for what its price includes. Other spot checks and reruns are paid from the project's verification
//! budget. If that falls short, the agent that recomputed a result and the one that was first paid for it each bear
//! half of the shortfall.

use super::decider::Decider;
use crate::adapter::Adapters;
use crate::aggregation::Outcome;
use crate::ledger::{Account, Ledger, UnpaidResults};
use crate::rules::lifecycle::jobs::funding;
use crate::verification::ordered_checks_percent;
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{
    AgentId, Class, CreditAccrued, CreditForfeited, CreditPosted, CreditRefunded, CreditReleased, CreditReturned,
    CreditShared, CreditVoided, Credits, Elapsed, Event, JobId, LeaseId, PaidResults, PostReason, Purpose, Rate,
    ResultAccepted, Runs, TransferId,
};

/// Maximum number of agents whose expired holdback one batch releases.
const EXPIRED_AGENTS_MAX: usize = 1024;

/// Applies an event of the ledger, and its consequences for the other subsystems.
pub fn apply(world: &mut World, event: &Event, adapters: &dyn Adapters) {
    let now = world.now();
    if let Event::CreditReserved(e) = event {
        assert!(e.amount <= world.spendable(e.project), "only an unlimited project may overdraw its balance");
    }
    let entries = world.ledger.apply(event, &world.jobs, now);
    match event {
        Event::CreditReserved(e) => funding::funded(world, e, adapters),
        Event::CreditAccrued(e) => mark_paid(world, e),
        Event::CreditVoided(e) => void_results(world, e),
        Event::CreditReleased(e) if world.jobs.unfinished(e.job).is_some_and(|job| job.has_tasks()) => {
            world.jobs.adjust_hold(e.job, -e.amount.0.cast_signed());
            unspend(world, e.job, e.amount);
        }
        Event::CreditReleased(CreditReleased { job, amount, .. })
        | Event::CreditRefunded(CreditRefunded { job, amount, .. }) => unspend(world, *job, *amount),
        Event::CreditPosted(e) => {
            let confirmations = world.verification.trust()[e.agent].independent_count;
            // An agent that is being forgotten gets everything that is held, as if all of it had expired.
            let expired_by = if e.reason == PostReason::Forgotten { Elapsed(u64::MAX) } else { now.elapsed };
            world.batch.because(world.ledger.release_holdback(e.agent, confirmations, expired_by));
            if e.reason == PostReason::Verified {
                world.batch.because(world.verification.trust().last_evidence());
            }
        }
        Event::CreditForfeited(e) => {
            let verdict = world.verification.trust().last_verdict(e.agent);
            world.batch.because(verdict.expect("a forfeit follows a verdict"));
        }
        Event::CreditReturned(e) => {
            for refund in world.ledger.refunds() {
                if refund.agent == e.agent && refund.only.is_none_or(|(project, _)| project == e.project) {
                    world.batch.because(refund.cause);
                }
            }
        }
        Event::CreditShared(e) => {
            let shared = world.ledger.unpaid().find(|unpaid| unpaid.job == e.job && unpaid.partners.contains(&e.agent));
            world.batch.because(shared.expect("a payment is shared before the recomputation is paid").cause);
        }
        _ => {}
    }
    if let Event::CreditAccrued(CreditAccrued { job, .. })
    | Event::CreditVoided(CreditVoided { job, .. })
    | Event::CreditRefunded(CreditRefunded { job, .. }) = event
    {
        world.jobs.charge(*job, Ledger::charged_by(&entries));
    }
    if let Event::CreditForfeited(CreditForfeited { agent, .. })
    | Event::CreditReturned(CreditReturned { agent, .. })
    | Event::CreditShared(CreditShared { agent, .. }) = event
    {
        // This may have ended a review, for which the agent was kept.
        super::agents::restart_absence(world, *agent);
    }
    if let Some(project) = world.project_of(now.index, event) {
        funding::refresh(world, project);
    }
    world.batch.metadata.entries = entries;
}

/// Takes credits that a job has given back off its project's daily total. The job has finished, its last tasks are
/// running, or its later stages have just been discarded.
fn unspend(world: &mut World, id: JobId, amount: Credits) {
    let job = &world.jobs[id];
    world.batch.because(job.ended.unwrap_or(job.updated));
    world.tenants.unspend(job.project(), amount, job.hold.expect("the job has reserved credits").admitted);
}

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

/// Returns whether a job's price includes these answers to spot checks. Extra answers that a wrong result made
/// necessary are never included.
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

/// Splits shards into those that a job has yet to pay for, and those that it has paid for once already: recalled
/// shards, and the prepaid part of a stage that replaces a discarded one.
fn split_off_reruns(world: &World, job: JobId, rate: Rate, shards: Runs) -> (Runs, Runs) {
    let recall = world.verification.recalls().of_job(job);
    // A prepaid stage is charged only for as many shards as its escrow still covers.
    let mut chargeable_count = None;
    if world.ledger.prepaid(job).is_some() {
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

/// Takes the results that an accrual pays for off the ledger's unpaid list, and links them to the payment.
fn mark_paid(world: &mut World, e: &CreditAccrued) {
    for paid in &e.results {
        world.batch.because(world.ledger.mark_paid(e, paid));
        let accrual = TransferId::from_event(world.batch.index);
        match e.purpose {
            // A stopped attempt has no result to sign, so its pay goes into the holdback at once.
            Purpose::Stopped => hold_back(world, paid.agent, accrual, paid.shards.count()),
            _ => world.aggregation.chains_mut().mark_paid(e.job, paid, accrual),
        }
    }
}

/// Matches a reversed payment with its results, voiding those that no `shard.requeued` event has voided yet.
fn void_results(world: &mut World, e: &CreditVoided) {
    for PaidResults { agent, attempt, shards } in &e.results {
        for lease in shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: *attempt }) {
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
            world.batch.because(cause);
        }
        world.aggregation.chains_mut().refresh_deadline(*agent);
    }
}

/// Moves the pay for `count` results that an agent has just signed into its holdback.
pub fn hold_back(world: &mut World, agent: AgentId, accrual: TransferId, count: u64) {
    let reputation = &world.verification.trust()[agent];
    // The pay is released once later results of the agent are confirmed. Spot checks that are already under way concern
    // earlier results, so add them to the baseline from which confirmations are counted.
    let confirmations = reputation.independent_count + u64::from(world.verification.spot_checks().count_of(agent));
    let is_frozen = reputation.is_holdback_frozen();
    let now = world.now();
    world.ledger.hold_back(agent, accrual, count, confirmations, is_frozen, now);
    // A signature can arrive after its agent has disconnected. Restart the countdown to forgetting the agent, so that
    // it stays in the state while these earnings are held.
    if world.agents[agent].session.is_none() {
        super::agents::restart_absence(world, agent);
    }
}

/// Pays for the results accepted in this batch, for one job or for all, with one event per job, provider, purpose and
/// rate.
///
/// Hardly any two tasks cost the same, so they share an event at their mean rate.
pub fn pay(d: &mut Decider<'_>, only_job: Option<JobId>) {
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
        let due = Credits(shortfall.0 * results.len() as u128 / u128::from(2 * count));
        let amount = d.world.ledger.holdback().held(agent).remove(&project).unwrap_or_default().min(due);
        if amount.0 > 0 {
            d.emit(CreditShared { job, agent, provider: d.world.agents[agent].provider, amount });
        }
    }
}

/// Refunds as much as the verification budget allows of what a job paid for stages that have just been discarded.
pub fn refund_discarded_stages(d: &mut Decider<'_>, job: JobId) {
    let budget = d.world.ledger.verification_budget(d.world.jobs[job].project());
    let amount = d.world.ledger.prepaid(job).unwrap_or_default().min(budget);
    if amount.0 > 0 {
        d.emit(CreditRefunded { job, project: d.world.jobs[job].project(), amount });
    }
    if d.world.ledger.balance(Account::JobEscrow(job)) > 0 {
        release_escrow(d, job);
    }
}

/// Returns what is left of a job's escrow to its project.
pub fn release_escrow(d: &mut Decider<'_>, job: JobId) {
    let Some(hold) = d.world.jobs[job].hold else { return };
    // Results accepted in this batch are paid from the escrow first.
    pay(d, Some(job));
    // Running tasks are also paid from the escrow, so keep it. This function is called again once they are revoked.
    if d.world.jobs[job].has_tasks() && d.world.jobs[job].in_flight_count > 0 {
        return;
    }
    let amount = Credits(d.world.ledger.balance(Account::JobEscrow(job)).unsigned_abs());
    d.emit(CreditReleased { job, project: d.world.jobs[job].project(), of: hold.transfer, amount });
}

/// Takes the holdback of agents that lost a verdict in this batch.
pub fn forfeit_holdback(d: &mut Decider<'_>) {
    while let Some(&agent) = d.world.verification.trust().forfeits().get(d.forfeit_count) {
        d.forfeit_count += 1;
        for (project, amount) in d.world.ledger.holdback().held(agent) {
            d.emit(CreditForfeited { agent, provider: d.world.agents[agent].provider, project, amount });
        }
    }
}

/// Makes held earnings payable once later results have been confirmed, or once they have gone unchallenged for long
/// enough.
pub fn release_holdback(d: &mut Decider<'_>) {
    let release = |d: &mut Decider<'_>, agent, reason| {
        let reputation = &d.world.verification.trust()[agent];
        let amount = d.world.ledger.holdback().releasable(agent, reputation.independent_count, d.world.elapsed());
        if !reputation.is_holdback_frozen()
            && let Some(amount) = amount
        {
            d.emit(CreditPosted { agent, provider: d.world.agents[agent].provider, amount, reason });
        }
    };
    for agent in d.world.verification.trust().confirmed().clone() {
        release(d, agent, PostReason::Verified);
    }
    for agent in d.world.ledger.holdback().expired(d.world.elapsed()).take(EXPIRED_AGENTS_MAX).collect::<BTreeSet<_>>()
    {
        if d.is_full() {
            return;
        }
        release(d, agent, PostReason::Expired);
    }
}
