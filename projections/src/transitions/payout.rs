//! How earnings become money that a provider can ask for, and what becomes of its requests.

use super::credit::Split;
use crate::accounting::Accrual;
use crate::state::{Payout, World};
use forge_event::*;

impl World {
    /// Counts results of an accrual as signed: nothing can void them any more. Their pay becomes the agent's earnings.
    pub(super) fn settle(&mut self, agent: AgentId, transfer: TransferId, count: u64) {
        let Some(accrual) = self.accounting.accruals.get_mut(&transfer) else { return };
        let signed = accrual.pending - accrual.unsealed;
        accrual.unsealed -= count;
        let Accrual { job, rate, prices, unsealed, .. } = *accrual;
        if unsealed == 0 {
            self.accounting.accruals.remove(&transfer);
            self.added.paid_by_hub.remove(&transfer);
        }
        if self.batch.rules_version < RulesVersion(3) {
            return;
        }
        let prices = self.cluster.price_tables.get(&prices).expect("price tables are never removed");
        // The difference of two payments, so that the parts add up to the whole.
        let payout = |count| Split::new(prices, rate, count).payout;
        let amount = Credits(payout(signed + count) - payout(signed));
        let reputation = self.reputation_of(agent);
        // What is being checked now says nothing about these results.
        let vouched_count = reputation.vouched_count + u64::from(reputation.open_spot_checks);
        let is_frozen = reputation.is_suspect();
        self.added.warranties.add((agent, job), vouched_count, (self.at, self.batch.index), amount, is_frozen);
    }

    pub(super) fn credit_posted(&mut self, event: &Event, e: &CreditPosted) {
        let vouched_count = self.reputation_of(e.agent).vouched_count;
        let earned = self.added.warranties.remove_safe(e.agent, vouched_count, self.at);
        earned.into_iter().for_each(|earned| self.batch.because(earned));
        self.post_of(event);
        let cause = self.batch.trust_cause.filter(|_| e.reason == PostReason::Verified);
        cause.into_iter().for_each(|cause| self.batch.because(cause));
    }

    pub(super) fn credit_forfeited(&mut self, event: &Event, e: &CreditForfeited) {
        self.added.warranties.remove_all(e.agent);
        self.post_of(event);
        let provider = self.agent(e.agent).provider;
        let mut earnings = self.accounting.earnings.get(&provider).copied().unwrap_or_default();
        earnings.clawed_back += e.amount.0;
        self.accounting.earnings.insert(provider, earnings);
        let place = self.batch.forfeits.iter().position(|(_, agent)| *agent == e.agent);
        let (verdict, _) = place.and_then(|at| self.batch.forfeits.remove(at)).expect("only a verdict costs earnings");
        self.batch.because(verdict);
    }

    pub(super) fn payout_requested(&mut self, e: &PayoutRequested) {
        let payout = Payout { provider: e.provider, amount: e.amount, requested_at: self.at };
        self.added.warranties.payouts.insert(TransferId::from_event(self.batch.index), payout);
    }

    pub(super) fn payout_confirmed(&mut self, event: &Event, e: &PayoutConfirmed) {
        self.added.warranties.payouts.remove(&e.payout).expect("only open payouts are confirmed");
        self.post_of(event);
        let mut earnings = self.accounting.earnings.get(&e.provider).copied().unwrap_or_default();
        earnings.paid += e.amount.0;
        self.accounting.earnings.insert(e.provider, earnings);
    }

    pub(super) fn payout_returned(&mut self, e: &PayoutReturned) {
        self.added.warranties.payouts.remove(&e.payout).expect("only open payouts are returned");
    }
}
