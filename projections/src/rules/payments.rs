//! Paying for results, returning unused escrow, and releasing or forfeiting holdback.

use super::decide::Decider;
use super::jobs::funding;
use crate::adapter::Adapters;
use crate::aggregation::Outcome;
use crate::jobs::JobState;
use crate::ledger::{Account, Ledger};
use crate::world::{UnpaidResults, World};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of agents whose expired holdback one batch releases.
const EXPIRED_AGENTS_MAX: usize = 1024;

/// Applies an event of the ledger, and its consequences for the other subsystems.
pub(super) fn apply(world: &mut World, event: &Event, adapters: &dyn Adapters) {
    let now = world.now();
    let entries = world.ledger.apply(event, &world.jobs, &world.agents, now);
    match event {
        Event::PricesChanged(_) => {
            for project in world.jobs.projects_with_unfunded_jobs().collect::<BTreeSet<_>>() {
                funding::refresh(world, project);
            }
        }
        Event::CreditHeld(e) => funding::funded(world, e, adapters),
        Event::CreditAccrued(e) => mark_paid(world, e),
        Event::CreditVoided(e) => void_results(world, e),
        Event::CreditReleased(CreditReleased { job, amount, .. })
        | Event::CreditRefunded(CreditRefunded { job, amount }) => {
            // The job has finished, or its later stages have just been discarded.
            let job = &world.jobs[*job];
            world.batch.because(job.ended.unwrap_or(job.updated));
            world.tenants.unspend(job.project(), *amount, job.hold.expect("the job has reserved credits").admitted);
        }
        Event::CreditPosted(e) => {
            let confirmations = world.verification.trust()[e.agent].independent_count;
            world.batch.because(world.ledger.release_holdback(e.agent, confirmations, now.at));
            world.batch.because(world.batch.trust_cause.filter(|_| e.reason == PostReason::Verified));
        }
        Event::CreditForfeited(e) => {
            let at = world.batch.forfeits.iter().position(|(agent, _)| *agent == e.agent);
            let (_, verdict) = at.and_then(|at| world.batch.forfeits.remove(at)).expect("a forfeit follows a verdict");
            world.batch.because(verdict);
        }
        _ => {}
    }
    if let Event::CreditAccrued(CreditAccrued { job, .. })
    | Event::CreditVoided(CreditVoided { job, .. })
    | Event::CreditRefunded(CreditRefunded { job, .. }) = event
    {
        world.jobs.charge(*job, Ledger::charged_by(&entries));
    }
    if let Some(project) = world.project_of(now.index, event) {
        funding::refresh(world, project);
    }
    world.batch.metadata.entries = entries;
}

/// Notes that accepted results have to be paid for in this batch, and by whom.
pub(super) fn bill(world: &mut World, e: &ResultAccepted) {
    let (job, cause) = (e.job, world.batch.index);
    for (rate, shards) in world.ledger.group_by_charge(job, &world.jobs[job], &e.shards) {
        let mut bill = |purpose, shards: Runs| {
            if !shards.is_empty() {
                let results = PaidResults { agent: e.agent, attempt: e.attempt, shards };
                world.batch.unpaid.push_back(UnpaidResults { job, results, purpose, rate, cause });
            }
        };
        if e.class == Class::Recomputed {
            // The job pays for spot checks while the funds that it reserved for them last. The hub pays for the rest.
            let job_pays = world.ledger.draw_spot_check_funds(job, rate.of(shards.count().into()));
            bill(if job_pays { Purpose::Result } else { Purpose::SpotCheck }, shards);
        } else if let Some(recall) = world.verification.recalls().of_job(job) {
            // The job has already paid once for a recalled shard, so the hub pays for the rerun.
            bill(Purpose::Result, Runs::ascending(shards.iter().filter(|shard| !recall.contains(*shard))));
            bill(Purpose::Rerun, Runs::ascending(shards.iter().filter(|shard| recall.contains(*shard))));
        } else {
            bill(Purpose::Result, shards);
        }
    }
}

fn mark_paid(world: &mut World, e: &CreditAccrued) {
    for paid in &e.results {
        let at = world
            .batch
            .unpaid
            .iter()
            .position(|unpaid| (unpaid.job, unpaid.purpose, &unpaid.results) == (e.job, e.purpose, paid));
        let unpaid = at.and_then(|at| world.batch.unpaid.remove(at)).expect("only accepted results are paid for");
        world.batch.because(unpaid.cause);
        world.aggregation.chains_mut().mark_paid(e.job, paid, TransferId::from_event(world.batch.index));
    }
}

/// Matches a reversed payment with its results, voiding those that no `shard.requeued` event has voided yet.
fn void_results(world: &mut World, e: &CreditVoided) {
    for PaidResults { agent, attempt, shards } in &e.results {
        for lease in shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: *attempt }) {
            let cause = world.batch.voided.remove(&(*agent, lease)).unwrap_or_else(|| {
                let found = world.aggregation.chains()[*agent].accepted().find(|(_, result)| result.lease == lease);
                let (position, outcome) =
                    found.map(|(at, result)| (at, result.outcome)).expect("only unsigned results are voided");
                let ended = world.jobs[e.job].ended;
                assert!(
                    ended.is_some() || outcome == Outcome::AcceptedSpotCheck,
                    "an open job's shard must be requeued first"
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
pub(super) fn hold_back(world: &mut World, agent: AgentId, accrual: TransferId, count: u64) {
    let reputation = &world.verification.trust()[agent];
    // Spot checks that are already under way say nothing about these results.
    let confirmations = reputation.independent_count + u64::from(world.verification.spot_checks().count_of(agent));
    let (is_frozen, now) = (reputation.is_suspect(), world.now());
    world.ledger.hold_back(agent, accrual, count, confirmations, is_frozen, now);
}

/// Pays for the results accepted in this batch, for one job or for all, with one event per job, provider, purpose and rate.
pub(super) fn pay(d: &mut Decider<'_>, only: Option<JobId>) {
    let mut groups: BTreeMap<(JobId, ProviderId, Purpose, Rate), Vec<PaidResults>> = BTreeMap::new();
    for unpaid in d.world.batch.unpaid.iter().filter(|unpaid| only.is_none_or(|job| unpaid.job == job)) {
        let provider = d.world.agents[unpaid.results.agent].provider;
        groups.entry((unpaid.job, provider, unpaid.purpose, unpaid.rate)).or_default().push(unpaid.results.clone());
    }
    for ((job, provider, purpose, rate), results) in groups {
        let prices = d.world.jobs[job].hold.expect("only an admitted job has results").prices;
        let count = results.iter().map(|paid| paid.shards.count()).sum();
        d.emit(CreditAccrued { job, provider, purpose, results, count, rate, prices });
    }
}

/// Returns what is left of a job's escrow to its project.
pub(super) fn release_escrow(d: &mut Decider<'_>, job: JobId) {
    let Some(hold) = d.world.jobs[job].hold else { return };
    // Results accepted in this batch are paid from the escrow first.
    pay(d, Some(job));
    let amount = Credits(d.world.ledger.balance(Account::JobEscrow(job)).unsigned_abs());
    d.emit(CreditReleased { job, of: hold.transfer, amount });
}

/// Takes the holdback of agents that lost a verdict in this batch, and flags the succeeded jobs in which they earned it.
pub(super) fn forfeit_holdback(d: &mut Decider<'_>) {
    while let Some((agent, _)) = d.world.batch.forfeits.front().copied() {
        for id in d.world.ledger.holdback().jobs_of(agent) {
            let job = &d.world.jobs[id];
            if let Some(version) =
                job.result.as_ref().filter(|_| job.state == JobState::Succeeded).map(|result| result.version)
            {
                d.emit(JobRecalled { job: id, agent, version });
            }
        }
        match d.world.ledger.holdback().held(agent) {
            Credits(0) => drop(d.world.batch.forfeits.pop_front()),
            amount => d.emit(CreditForfeited { agent, amount }),
        }
    }
}

/// Makes held earnings payable once later results have been confirmed, or once they have gone unchallenged for long enough.
pub(super) fn release_holdback(d: &mut Decider<'_>) {
    let release = |d: &mut Decider<'_>, agent, reason| {
        let reputation = &d.world.verification.trust()[agent];
        let amount = d.world.ledger.holdback().releasable(agent, reputation.independent_count, d.world.at);
        if let Some(amount) = amount.filter(|_| !reputation.is_suspect()) {
            d.emit(CreditPosted { agent, amount, reason });
        }
    };
    for agent in core::mem::take(&mut d.world.batch.confirmed) {
        release(d, agent, PostReason::Verified);
    }
    for agent in d.world.ledger.holdback().expired(d.world.at).take(EXPIRED_AGENTS_MAX).collect::<BTreeSet<_>>() {
        if d.is_full() {
            return;
        }
        release(d, agent, PostReason::Expired);
    }
}
