//! The daily totals of providers and projects add up to what the events say, and every held credit is explained.
//!
//! No earnings are released before the date that the provider was shown, unless their agent is being forgotten.

use super::{Invariant, Observation, ensure};
use crate::payments::Payments;
use forge_event::{AgentId, Elapsed, Event, PostReason, ProviderId, VerificationSetting};
use forge_projections::World;
use forge_projections::ledger::{Account, EarningsSums};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct StatementsAddUp {
    payments: Payments,
    /// When the first of each agent's held earnings were due, after the previous batch.
    first_due: BTreeMap<AgentId, Elapsed>,
}

impl Invariant for StatementsAddUp {
    fn name(&self) -> &'static str {
        "statements_add_up"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            self.payments.apply(index, event);
        }
        self.check_dates(world, batch.batch.events().map(|(_, event)| event))?;
        for (project, paid) in &self.payments.paid_by_project {
            let rows = world.ledger.books().spending(*project);
            let spent: i128 = rows.map(|(_, _, sums)| sums.charged - sums.refunded).sum();
            let is_deleted = world.tenants.project(*project).is_none();
            ensure(spent == *paid || is_deleted, || format!("{project} has paid {paid}, but its rows say {spent}"))?;
        }
        world.agents.providers().try_for_each(|(provider, _)| check_provider(world, provider))
    }
}

impl StatementsAddUp {
    /// Checks that a batch releases nothing of an agent whose first earnings are not due yet.
    fn check_dates<'e>(&mut self, world: &World, events: impl Iterator<Item = &'e Event>) -> Result<(), String> {
        // With a holding period of 0, earnings are due in the batch that has made them.
        let mut is_at_once = world.verification.setting(VerificationSetting::HoldingDays) == 0;
        for event in events {
            is_at_once |= matches!(event, Event::VerificationChanged(_));
            let Event::CreditPosted(e) = event else { continue };
            let is_early = self.first_due.get(&e.agent).is_none_or(|due| *due > world.elapsed()) && e.amount.0 > 0;
            ensure(!is_early || is_at_once || e.reason == PostReason::Forgotten, || {
                format!("the earnings of {} were released before their date", e.agent)
            })?;
        }
        let first_due = |(agent, _)| Some((agent, world.ledger.release_schedule(agent).next()?.0));
        self.first_due = world.agents.iter().filter_map(first_due).collect();
        Ok(())
    }
}

fn check_provider(world: &World, provider: ProviderId) -> Result<(), String> {
    let ledger = &world.ledger;
    let mut sums = EarningsSums::default();
    for (_, _, row) in ledger.books().earnings(provider) {
        sums += row;
    }
    let unsigned = ledger.unsigned_pay(provider).0.cast_signed();
    let held = ledger.balance(Account::ProviderHeld(provider));
    let payable = ledger.balance(Account::ProviderPayable(provider));
    ensure(
        sums.earned - sums.forfeited() - sums.released + unsigned == held && sums.released - sums.paid == payable,
        || format!("{provider} has {held} held and {payable} payable, but {unsigned} unsigned and rows of {sums:?}"),
    )?;

    let mut explained = unsigned;
    for (agent, _) in world.agents.iter().filter(|(_, agent)| agent.provider == provider) {
        let dated = ledger.release_schedule(agent).map(|(_, amount)| amount.0);
        let under_review = ledger.reviews(agent).map(|(_, review)| review.amount.0);
        explained += dated.chain(under_review).sum::<u128>().cast_signed();
    }
    ensure(explained == held, || format!("{provider} has {held} held, of which {explained} are explained"))
}
