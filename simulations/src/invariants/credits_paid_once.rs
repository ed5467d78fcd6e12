//! Each accepted result is paid exactly once, in the same batch and at its job's rate, and is refunded if voided.
//!
//! Expected amounts are computed from events and compared with the ledger.

use super::{Invariant, Observation, ensure};
use forge_event::*;
use forge_projections::World;
use forge_projections::ledger::Account;
use std::collections::{BTreeMap, BTreeSet};

type Paid = (AgentId, LeaseId);

#[derive(Default)]
pub struct CreditsPaidOnce {
    unpaid: BTreeSet<Paid>,
    /// What each result cost its job, in micro-credits.
    paid: BTreeMap<Paid, u128>,
    /// Per job, the charges that were not voided or refunded, and the credits that it has reserved.
    jobs: BTreeMap<JobId, (u128, u128)>,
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
        match event {
            Event::JobSubmitted(e) if e.kind == "blas" => drop(self.uneven_jobs.insert(JobId::from_event(index))),
            Event::CreditReleased(e) => self.jobs.entry(e.job).or_default().1 -= e.amount.0,
            Event::CreditRefunded(e) => {
                let (charged, reserved) = self.jobs.entry(e.job).or_default();
                (*charged, *reserved) = (*charged - e.amount.0, *reserved - e.amount.0);
            }
            Event::CreditHeld(e) => {
                self.jobs.entry(e.job).or_default().1 += e.amount.0;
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
                // The hub, not the job, pays for spot checks and recomputation. Prices are whole micro-credits per
                // result, so rounding cannot hide a difference.
                let charge = if e.purpose == Purpose::Result { e.rate.of(1) } else { 0 };
                for results in &e.results {
                    for paid in leases(e.job, results.agent, results.attempt, &results.shards) {
                        let due = self.unpaid.remove(&paid) && self.paid.insert(paid, charge).is_none();
                        ensure(due, || format!("{} was paid although nothing was due", paid.1))?;
                        self.jobs.entry(e.job).or_default().0 += charge;
                    }
                }
            }
            Event::CreditVoided(e) => {
                touched.insert(e.job);
                for results in &e.results {
                    for paid in leases(e.job, results.agent, results.attempt, &results.shards) {
                        let charge = self.paid.remove(&paid);
                        let charge = charge.ok_or_else(|| format!("{} was voided but never paid", paid.1))?;
                        self.jobs.entry(e.job).or_default().0 -= charge;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_ledger(&self, id: JobId, world: &World) -> Result<(), String> {
        let (due, held) = self.jobs.get(&id).copied().unwrap_or_default();
        // The job may have retired in this very batch. `projection_matches_log` then checks its charge.
        let Some(job) = world.jobs.get(id) else { return Ok(()) };
        ensure(job.hold.is_some(), || format!("payment for {id}, which has no hold"))?;
        ensure(job.charged == due, || format!("{id} was charged {}; expected {due}", job.charged))?;
        if job.ended.is_some() {
            return Ok(());
        }
        let escrow = world.ledger.balance(Account::JobEscrow(id));
        let left = held as i128 - due as i128;
        ensure(escrow == left, || format!("{id} has {escrow} in escrow; expected {left}"))
    }
}
