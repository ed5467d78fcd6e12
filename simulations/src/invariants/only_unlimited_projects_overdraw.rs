//! A project's balance and escrow are what it was issued, less what it has paid. Only an unlimited project has a
//! negative balance, and none of its jobs fails for that.

use super::{Invariant, Observation, ensure};
use crate::payments::Payments;
use forge_event::{CreditLimit, Event, Failure};
use forge_projections::genesis::PROJECT;
use forge_projections::ledger::Account;

#[derive(Default)]
pub struct OnlyUnlimitedProjectsOverdraw {
    payments: Payments,
    issued: i128,
    is_unlimited: bool,
}

impl Invariant for OnlyUnlimitedProjectsOverdraw {
    fn name(&self) -> &'static str {
        "only_unlimited_projects_overdraw"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            self.payments.apply(index, event);
            match event {
                Event::ProjectChanged(e) => self.is_unlimited = e.is_unlimited.unwrap_or(self.is_unlimited),
                Event::CreditIssued(e) => self.issued += e.amount.0.cast_signed(),
                Event::JobFailed(e) if self.is_unlimited => {
                    let is_out = matches!(*e.failure, Failure::Credits { limit: CreditLimit::Balance { .. }, .. });
                    ensure(!is_out, || format!("{} failed for the balance of an unlimited project", e.job))?;
                }
                _ => {}
            }
        }
        let balance = world.ledger.balance(Account::ProjectAvailable(PROJECT));
        ensure(balance >= 0 || self.is_unlimited, || format!("a limited project has a balance of {balance}"))?;
        let left = balance + world.ledger.escrow(PROJECT).0.cast_signed();
        let expected = self.issued - self.payments.paid_by_project.get(&PROJECT).copied().unwrap_or(0);
        ensure(left == expected, || format!("the project has {left} left; expected {expected}"))
    }
}
