//! The ledger entries of events that cannot be applied, because they have an earlier cluster format.
//!
//! Most events state their amounts. A `credit.voided` event does not: it reverses a part of an earlier payment, in
//! favour of the job's escrow or, once the job has ended, of its project.

use super::{Account, Accrual, Entry, Ledger};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{CreditAccrued, Event, EventIndex, JobId, ProjectId, TransferId};

/// Follows a stretch of the log, and remembers the payments that can still be voided.
#[derive(Debug, Default)]
pub struct Payments {
    accruals: BTreeMap<JobId, BTreeMap<TransferId, Accrual>>,
    ended: BTreeSet<JobId>,
}

impl Payments {
    /// Starts to follow the log at a point with this `ledger`, at which the jobs in `ended` have ended.
    pub fn after(ledger: &Ledger, ended: BTreeSet<JobId>) -> Payments {
        let mut payments = Payments { ended, ..Payments::default() };
        for (id, accrual) in ledger.accruals.iter() {
            payments.accruals.entry(accrual.job).or_default().insert(*id, accrual.clone());
        }
        payments
    }

    /// Takes the next event, and returns its entries. `ledger` must have the prices that the event refers to.
    pub fn entries(&mut self, index: EventIndex, event: &Event, ledger: &Ledger) -> Vec<Entry> {
        match event {
            Event::CreditAccrued(e) => {
                let CreditAccrued { job, provider, purpose, count, rate, prices, .. } = *e;
                // A void names the project itself.
                let project = ProjectId::default();
                let paid_by_hub = !purpose.is_charged();
                let accrual =
                    Accrual { job, project, provider, paid_by_hub, rate, prices, count, unsigned_count: count };
                self.accruals.entry(job).or_default().insert(TransferId::from_event(index), accrual);
            }
            Event::CreditVoided(e) => {
                let accrual = self.accruals.get_mut(&e.job).and_then(|accruals| accruals.get_mut(&e.of));
                let Some(accrual) = accrual else { return Vec::new() };
                let payer = match self.ended.contains(&e.job) {
                    _ if accrual.paid_by_hub => Account::HubVerification,
                    true => Account::ProjectAvailable(e.project),
                    false => Account::JobEscrow(e.job),
                };
                let before = ledger.split(accrual, accrual.count);
                accrual.count -= e.results.iter().map(|results| results.shards.count()).sum::<u64>();
                return before.entries_to(ledger.split(accrual, accrual.count), payer, accrual.provider);
            }
            Event::JobSucceeded(_) | Event::JobFailed(_) | Event::JobCancelled(_) => self.ended.extend(event.job()),
            // A job retires only once all of its results are signed or voided.
            Event::JobRetired(e) => {
                self.accruals.remove(&e.job);
                self.ended.remove(&e.job);
            }
            _ => {}
        }
        ledger.entries_of(event).unwrap_or_default()
    }
}
