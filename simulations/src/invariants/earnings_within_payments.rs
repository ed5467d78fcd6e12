//! After every event, providers have earned no more from a project's jobs than that project has paid.
//!
//! Both amounts are computed from events. After every batch, their difference must be what the ledger says the hub has,
//! and must cover the project's verification budget, which providers can still earn. Earnings under review must still
//! be held.

use super::{Invariant, Observation, ensure};
use crate::payments::Payments;
use forge_projections::ledger::Account;

#[derive(Default)]
pub struct EarningsWithinPayments(Payments);

impl Invariant for EarningsWithinPayments {
    fn name(&self) -> &'static str {
        "earnings_within_payments"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let payments = &mut self.0;
        let mut outcome = Ok(());
        for (index, event) in batch.batch.events() {
            payments.apply(index, event);
            for (project, earned) in &payments.earned {
                let paid = payments.paid_by_project.get(project).copied().unwrap_or(0);
                outcome = outcome.and(ensure(*earned <= paid, || {
                    format!("after event {index}, {project} has paid {paid}, but providers have earned {earned}")
                }));
            }
        }
        outcome?;
        for (id, agent) in world.agents.iter() {
            let under_review: u128 = world.ledger.reviews(id).map(|(_, review)| review.amount.0).sum();
            let held = world.ledger.balance(Account::ProviderHeld(agent.provider)).unsigned_abs();
            ensure(under_review <= held, || format!("{id} has {under_review} under review, but only {held} is held"))?;
        }
        for (project, paid) in &payments.paid_by_project {
            let left = paid - payments.earned.get(project).copied().unwrap_or(0);
            let budget = world.ledger.verification_budget(*project).0.cast_signed();
            ensure(budget <= left, || {
                format!("{project} has a verification budget of {budget}, but only {left} is left")
            })?;
        }
        let expected = payments.paid_by_project.values().sum::<i128>() - payments.earned.values().sum::<i128>();
        let accounts = [Account::HubFee, Account::HubRounding, Account::HubVerification];
        let kept: i128 = accounts.into_iter().map(|account| world.ledger.balance(account)).sum();
        ensure(kept == expected, || format!("the hub's accounts have {kept}; expected {expected}"))
    }
}
