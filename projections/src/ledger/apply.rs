//! State transitions of the ledger.

use super::account::Split;
use super::{Account, Accrual, CostSoFar, Entry, Ledger, Payout};
use crate::adapter::ShardCosts;
use crate::agents::Agents;
use crate::cluster::Now;
use crate::jobs::{Job, Jobs};
use alloc::vec::Vec;
use forge_event::*;

impl Ledger {
    /// Applies an event about prices, credits or payouts, and returns the entries that it posted.
    ///
    /// # Panics
    /// If the entries do not sum to zero, or overdraw an account that must not be negative.
    pub(crate) fn apply(&mut self, event: &Event, jobs: &Jobs, agents: &Agents, now: Now) -> Vec<Entry> {
        let transfer = TransferId::from_event(now.index);
        let mut entries = self.entries_of(event, jobs, agents).unwrap_or_default();
        match event {
            Event::PricesChanged(e) => drop(self.prices.insert(e.version, e.clone())),
            Event::CreditAccrued(e) => {
                let CreditAccrued { job, provider, purpose, count, rate, prices, .. } = *e;
                let paid_by_hub = purpose != Purpose::Result;
                let accrual = Accrual { job, provider, paid_by_hub, rate, prices, count, unsigned_count: count };
                self.earnings.get_or_default(provider).earned += self.split(&accrual, count).payout;
                self.accruals.insert(transfer, accrual);
            }
            Event::CreditVoided(e) => entries = self.void(e, &jobs[e.job]),
            Event::CreditForfeited(e) => {
                self.holdback.forfeit(e.agent);
                self.earnings.get_or_default(agents[e.agent].provider).clawed_back += e.amount.0;
            }
            Event::PayoutRequested(e) => {
                self.payouts.insert(transfer, Payout { provider: e.provider, amount: e.amount, requested_at: now.at });
            }
            Event::PayoutConfirmed(e) => {
                self.payouts.remove(&e.payout);
                self.earnings.get_or_default(e.provider).paid += e.amount.0;
            }
            Event::PayoutReturned(e) => drop(self.payouts.remove(&e.payout)),
            _ => {}
        }
        self.post(&entries, jobs);
        entries
    }

    fn post(&mut self, entries: &[Entry], jobs: &Jobs) {
        assert!(entries.iter().map(|entry| entry.amount).sum::<i128>() == 0, "a transfer must balance: {entries:?}");
        for &Entry { account, amount } in entries {
            match self.balance(account) + amount {
                0 => drop(self.balances.remove(&account)),
                balance => {
                    assert!(balance > 0 || account.may_be_negative(), "{account} would be overdrawn");
                    self.balances.insert(account, balance);
                }
            }
            if let Account::JobEscrow(job) = account {
                let escrow = self.escrow.get_or_default(jobs[job].project());
                *escrow = escrow.checked_add_signed(amount).expect("escrow is a sum of non-negative balances");
            }
        }
    }

    fn split(&self, accrual: &Accrual, count: u64) -> Split {
        Split::new(self.prices.get(&accrual.prices).expect("price tables are never removed"), accrual.rate, count)
    }

    /// Takes `count` results off an accrual's unsigned ones, and returns the accrual as it was before.
    fn resolve(&mut self, id: TransferId, count: u64, are_voided: bool) -> Accrual {
        let accrual = self.accruals.get_mut(&id).expect("an accrual is kept while it has unsigned results");
        let before = accrual.clone();
        accrual.unsigned_count -= count;
        accrual.count -= if are_voided { count } else { 0 };
        if accrual.unsigned_count == 0 {
            self.accruals.remove(&id);
        }
        before
    }

    fn void(&mut self, e: &CreditVoided, job: &Job) -> Vec<Entry> {
        let count = e.results.iter().map(|results| results.shards.count()).sum();
        let accrual = self.resolve(e.of, count, true);
        // The difference of two charges, unlike the charge for `count` results, leaves no rounding remainder.
        let (before, after) = (self.split(&accrual, accrual.count), self.split(&accrual, accrual.count - count));
        self.earnings.get_or_default(accrual.provider).clawed_back += before.payout - after.payout;
        let payer = match job.ended {
            _ if accrual.paid_by_hub => Account::HubVerification,
            Some(_) => Account::ProjectAvailable(job.project()),
            None => Account::JobEscrow(e.job),
        };
        before.entries_to(after, payer, accrual.provider)
    }

    /// Moves the pay for `count` newly signed results of an accrual into the agent's holdback.
    ///
    /// It is released two independent confirmations after `confirmations`, or by expiry unless it `is_frozen`.
    pub(crate) fn hold_back(
        &mut self,
        agent: AgentId,
        id: TransferId,
        count: u64,
        confirmations: u64,
        is_frozen: bool,
        now: Now,
    ) {
        let accrual = self.resolve(id, count, false);
        // The difference of two payouts, so that the parts add up to the whole.
        let signed_count = accrual.count - accrual.unsigned_count;
        let amount = self.split(&accrual, signed_count + count).payout - self.split(&accrual, signed_count).payout;
        self.holdback.add(agent, accrual.job, Credits(amount), confirmations, is_frozen, now);
    }

    /// Removes releasable earnings from an agent's holdback, and returns the last event that added to them.
    pub(crate) fn release_holdback(&mut self, agent: AgentId, confirmations: u64, at: Timestamp) -> Option<EventIndex> {
        self.holdback.release(agent, confirmations, at)
    }

    /// Stops or resumes the release of an agent's holdback by expiry.
    pub(crate) fn set_holdback_frozen(&mut self, agent: AgentId, is_frozen: bool) {
        self.holdback.set_frozen(agent, is_frozen);
    }

    pub(crate) fn add_stage(&mut self, stage: (JobId, u16), costs: ShardCosts) {
        self.shard_costs.insert(stage, costs);
    }

    /// Prepares for the reservation of a job's current stage, of which `for_spot_checks` pays for ordered spot checks.
    pub(crate) fn fund_stage(&mut self, id: JobId, job: &Job, for_spot_checks: Credits) {
        if for_spot_checks.0 > 0 {
            self.spot_check_funds.get_or_default(id).0 += for_spot_checks.0;
        }
        let previous = job.valid_stages().map(|(number, _)| number).take_while(|n| *n < job.current_stage().0).last();
        if let (Some(hold), Some(previous)) = (job.hold, previous) {
            self.costs_so_far.insert((id, previous), CostSoFar { charged: Credits(job.charged), held: hold.amount });
        }
    }

    /// Pays for spot checks from the funds that the client set aside, and returns whether they were sufficient.
    pub(crate) fn draw_spot_check_funds(&mut self, id: JobId, charge: u128) -> bool {
        self.spot_check_funds.get_mut(&id).filter(|funds| funds.0 >= charge).map(|funds| funds.0 -= charge).is_some()
    }

    /// Forgets a discarded stage. The job's whole escrow is about to be released, including its spot check funds.
    pub(crate) fn discard_stage(&mut self, stage: (JobId, u16)) {
        self.shard_costs.remove(&stage);
        self.spot_check_funds.remove(&stage.0);
    }

    pub(crate) fn remove_job(&mut self, id: JobId) {
        self.shard_costs.take_of(id);
        self.costs_so_far.take_of(id);
        self.spot_check_funds.remove(&id);
    }

    /// Returns by how much the entries of an accrual, a void or a refund raise what the job has been charged.
    pub(crate) fn charged_by(entries: &[Entry]) -> i128 {
        let is_client = |entry: &&Entry| matches!(entry.account, Account::JobEscrow(_) | Account::ProjectAvailable(_));
        -entries.iter().filter(is_client).map(|entry| entry.amount).sum::<i128>()
    }
}
