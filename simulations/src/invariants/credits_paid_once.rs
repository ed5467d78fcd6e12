//! Each accepted result is paid exactly once, in the same batch and at its job's rate, and is refunded if voided.
//!
//! Expected amounts are computed from events and compared with the ledger.

use super::{Invariant, Observation, ensure};
use crate::payments::Payments;
use forge_event::{
    AgentId, AttemptNumber, CreditRefunded, CreditReleased, Event, EventIndex, JobId, LeaseId, Purpose, Rate,
    RevokeReason, Runs,
};
use forge_projections::World;
use forge_projections::ledger::Account;
use std::collections::{BTreeMap, BTreeSet};

type Paid = (AgentId, LeaseId);

#[derive(Default)]
pub struct CreditsPaidOnce {
    unpaid: BTreeSet<Paid>,
    paid: BTreeSet<Paid>,
    /// The attempts that can be paid for without a result.
    stopped: BTreeSet<Paid>,
    payments: Payments,
    /// What each job has reserved, in micro-credits.
    reserved: BTreeMap<JobId, u128>,
    /// The price per result of each job, unless its shards differ in cost.
    rates: BTreeMap<JobId, Rate>,
    uneven_jobs: BTreeSet<JobId>,
}

fn leases(job: JobId, agent: AgentId, attempt: AttemptNumber, shards: &Runs) -> impl Iterator<Item = Paid> + '_ {
    shards.iter().map(move |shard| (agent, LeaseId { job, shard, attempt }))
}

impl Invariant for CreditsPaidOnce {
    fn name(&self) -> &'static str {
        "credits_paid_once"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let mut touched = BTreeSet::new();
        for (index, event) in batch.batch.events() {
            self.event(index, event, &mut touched).map_err(|reason| format!("event {index}: {reason}"))?;
        }
        let left = std::mem::take(&mut self.unpaid);
        ensure(left.is_empty(), || format!("batch {} leaves {} results unpaid", batch.head.batches, left.len()))?;
        touched.into_iter().try_for_each(|job| self.check_ledger(job, world))
    }
}

impl CreditsPaidOnce {
    fn event(&mut self, index: EventIndex, event: &Event, touched: &mut BTreeSet<JobId>) -> Result<(), String> {
        self.payments.apply(index, event);
        match event {
            Event::JobSubmitted(e) if e.kind == "blas" || forge_tasks::has_tasks(&e.kind) => {
                self.uneven_jobs.insert(JobId::from_event(index));
            }
            Event::CreditReleased(CreditReleased { job, amount, .. })
            | Event::CreditRefunded(CreditRefunded { job, amount, .. }) => {
                *self.reserved.entry(*job).or_default() -= amount.0
            }
            Event::LeaseRevoked(e) if e.reason != RevokeReason::Lost => {
                self.stopped.extend(leases(e.job, e.agent, e.attempt, &e.shards))
            }
            // These attempts may have built their software.
            Event::ShardReportedFailed(e) => self.stopped.extend(leases(e.job, e.agent, e.attempt, &e.shards)),
            Event::LeaseExpired(e) => self.stopped.extend(leases(e.job, e.agent, e.attempt, &e.shards)),
            Event::CreditReserved(e) => {
                *self.reserved.entry(e.job).or_default() += e.amount.0;
                touched.insert(e.job);
            }
            Event::ResultAccepted(e) => self.unpaid.extend(leases(e.job, e.agent, e.attempt, &e.shards)),
            Event::CreditAccrued(e) => {
                touched.insert(e.job);
                let rate = *self.rates.entry(e.job).or_insert(e.rate);
                // The verification budget may pay less than the job's rate.
                let is_valid = e.rate == rate || e.purpose != Purpose::Result && e.rate.of(1) < rate.of(1);
                ensure(is_valid || self.uneven_jobs.contains(&e.job), || {
                    format!("equal shards of {} are charged {rate:?} and {:?}", e.job, e.rate)
                })?;
                let owed = if e.purpose == Purpose::Stopped { &mut self.stopped } else { &mut self.unpaid };
                for results in &e.results {
                    for paid in leases(e.job, results.agent, results.attempt, &results.shards) {
                        let due = owed.remove(&paid) && self.paid.insert(paid);
                        ensure(due, || format!("{} was paid although nothing was due", paid.1))?;
                    }
                }
            }
            Event::CreditVoided(e) => {
                touched.insert(e.job);
                for results in &e.results {
                    for paid in leases(e.job, results.agent, results.attempt, &results.shards) {
                        ensure(self.paid.remove(&paid), || format!("{} was voided but never paid", paid.1))?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_ledger(&self, id: JobId, world: &World) -> Result<(), String> {
        let due = self.payments.paid_by_job.get(&id).map_or(0, |paid| paid.unsigned_abs());
        let held = self.reserved.get(&id).copied().unwrap_or(0);
        // The job may have retired in this very batch. `projection_matches_log` then checks its charge.
        let Some(job) = world.jobs.get(id) else { return Ok(()) };
        ensure(job.funding.is_some(), || format!("payment for {id}, which has no hold"))?;
        ensure(job.charged == due, || format!("{id} was charged {}; expected {due}", job.charged))?;
        if job.ended.is_some() {
            return Ok(());
        }
        let escrow = world.ledger.balance(Account::JobEscrow(id));
        let left = held as i128 - due as i128;
        ensure(escrow == left, || format!("{id} has {escrow} in escrow; expected {left}"))
    }
}
