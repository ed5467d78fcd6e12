//! State transitions of the ledger.
//!
//! The parent module explains the accounts. This file uses these terms:
//!
//! * A job's *escrow* has the credits that are reserved for it. The *charge* for a result is paid from there, and is
//!   split into the provider's *payout* and the hub's share.
//! * An *accrual* is one payment for some accepted results. It is remembered until the agent has signed all of them,
//!   because the payment for a result that is not signed in time is *voided* (reversed).
//! * The *holdback* has an agent's earnings for signed results, while they can still be forfeited.
//! * A project's *verification budget* limits what the hub pays for that project's reruns, refunds and *spot checks*
//!   (second computations of a result). The spot checks that a client orders are paid from the job's *spot check
//!   funds*, a part of its escrow.
//! * A job's later stages are *discarded* if they were planned from results that have been taken back. What the job has
//!   paid for them counts as *prepaid*, and its next stages cost that much less.

use super::account::{Split, signed};
use super::{Account, Accrual, CostSoFar, EarningsSums, Entry, HoldingTerms, Ledger, Payout, Settlement, SpendingSums};
use crate::adapter::ShardCosts;
use crate::cluster::Now;
use crate::jobs::{Job, Jobs};
use alloc::vec::Vec;
use forge_event::{
    AgentId, CreditAccrued, CreditVoided, Credits, Elapsed, Event, EventIndex, JobId, ProjectId, Timestamp, TransferId,
};

/// What has become of results that were paid for before they were signed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Signed,
    Voided,
}

impl Ledger {
    /// Applies an event about prices, credits or payouts, and returns the entries that it posted.
    ///
    /// # Panics
    /// If the entries do not sum to zero, or overdraw a verification budget or an account that must not be negative.
    pub(crate) fn apply(&mut self, event: &Event, jobs: &Jobs, now: Now) -> Vec<Entry> {
        let transfer = TransferId::from_event(now.index);
        // The entries move the balances, at the end. The `match` updates the records that are kept beside the balances.
        let mut entries = self.entries_of(event).unwrap_or_default();
        match event {
            Event::PricesChanged(e) => drop(self.prices.insert(e.version, e.clone())),
            Event::CreditAccrued(e) => {
                let CreditAccrued { job, provider, purpose, count, rate, prices, .. } = *e;
                let project = jobs[job].project();
                // Work that is not charged to the job, such as a standard spot check, is paid from the verification
                // budget.
                let paid_by_hub = !purpose.is_charged();
                let accrual =
                    Accrual { job, project, provider, paid_by_hub, rate, prices, count, unsigned_count: count };
                let payout = self.split(&accrual, count).payout;
                if paid_by_hub {
                    self.spend_budget(project, payout);
                }
                self.earnings.get_or_default(provider).earned += payout;
                self.accruals.insert(transfer, accrual);
                self.accruals_by_job.insert((job, transfer));
            }
            // The entries of a void depend on the accrual as it is before this event, so `entries_of` has none.
            Event::CreditVoided(e) => entries = self.void(e, &jobs[e.job], now.at),
            // The verification budget gives a job back some of what it paid for discarded stages.
            Event::CreditRefunded(e) => {
                self.spend_budget(jobs[e.job].project(), e.amount.0);
                self.prepaid.get_or_default(e.job).0 -= e.amount.0;
            }
            // An agent that was proven wrong loses its held earnings to the verification budget.
            Event::CreditForfeited(e) => {
                self.take_holdback(e.agent, e.project, e.amount);
                self.earnings.get_or_default(e.provider).forfeited += e.amount.0;
            }
            // At an operator's request, held earnings and the hub's share of their charge go back to the project.
            Event::CreditReturned(e) => {
                self.holdback.take(e.agent, e.project, e.amount);
                self.spend_budget(e.project, e.hub_share.0);
                self.earnings.get_or_default(e.provider).forfeited += e.amount.0;
            }
            // An agent gives up some of its pay, so that the budget can pay the agent that recomputed its result.
            Event::CreditShared(e) => {
                self.take_holdback(e.agent, jobs[e.job].project(), e.amount);
                self.earnings.get_or_default(e.provider).earned -= e.amount.0;
            }
            Event::PayoutRequested(e) => {
                let payout = Payout { provider: e.provider, amount: e.amount, requested_at: now.at, settled: None };
                self.payouts.insert(transfer, payout);
                self.pending_payouts.insert(e.provider, transfer);
            }
            Event::PayoutConfirmed(e) => {
                self.settle(e.payout, now.at, Settlement::Paid { reference: e.reference.clone() });
                self.earnings.get_or_default(e.provider).paid += e.amount.0;
            }
            Event::PayoutReturned(e) => {
                self.settle(e.payout, now.at, Settlement::Returned { reason: e.reason.clone() })
            }
            _ => {}
        }
        self.post(&entries, jobs);
        self.add_to_books(event, now.at);
        entries
    }

    /// Updates the daily totals for statements with an event that moves a provider's earnings, such as a forfeit or a
    /// payout. New earnings are not added here, but when their results are signed.
    fn add_to_books(&mut self, event: &Event, at: Timestamp) {
        let books = &mut self.books;
        let nothing = EarningsSums::default();
        match event {
            Event::CreditShared(e) => {
                let shared = signed(e.amount.0);
                books.add_to_agent(e.provider, e.agent, at, EarningsSums { earned: -shared, shared, ..nothing });
            }
            Event::CreditForfeited(e) => {
                let lost_by_verdict = signed(e.amount.0);
                books.add_to_agent(e.provider, e.agent, at, EarningsSums { lost_by_verdict, ..nothing });
            }
            Event::CreditReturned(e) => {
                books.add_to_agent(e.provider, e.agent, at, EarningsSums { refunded: signed(e.amount.0), ..nothing });
                let refunded = signed(e.amount.0 + e.hub_share.0);
                books.add_spending(e.project, None, at, SpendingSums { charged: 0, refunded });
            }
            Event::CreditPosted(e) => {
                books.add_to_agent(e.provider, e.agent, at, EarningsSums { released: signed(e.amount.0), ..nothing });
            }
            Event::PayoutConfirmed(e) => {
                books.add_to_provider(e.provider, at, EarningsSums { paid: signed(e.amount.0), ..nothing });
            }
            Event::ProjectDeleted(e) => books.remove_project(e.project),
            _ => {}
        }
    }

    fn settle(&mut self, id: TransferId, at: Timestamp, settlement: Settlement) {
        let payout = self.payouts.get_mut(&id).expect("admitted with this payout");
        payout.settled = Some((at, settlement));
        self.pending_payouts.remove(&payout.provider);
    }

    /// Adds a transfer's entries to the account balances, and to each project's total of credits reserved for jobs.
    fn post(&mut self, entries: &[Entry], jobs: &Jobs) {
        assert!(entries.iter().map(|entry| entry.amount).sum::<i128>() == 0, "a transfer must balance: {entries:?}");
        for &Entry { account, amount } in entries {
            match self.balance(account) + amount {
                // Only non-zero balances are stored.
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

    fn add_to_budget(&mut self, project: ProjectId, amount: u128) {
        self.verification_budgets.get_or_default(project).0 += amount;
    }

    fn spend_budget(&mut self, project: ProjectId, amount: u128) {
        let budget = self.verification_budgets.get_or_default(project);
        budget.0 = budget.0.checked_sub(amount).expect("a verification budget must not be overdrawn");
    }

    /// Takes `amount` from the held earnings that an agent has from a project, and adds it to that project's
    /// verification budget, from which the hub pays for spot checks and reruns.
    fn take_holdback(&mut self, agent: AgentId, project: ProjectId, amount: Credits) {
        self.holdback.take(agent, project, amount);
        self.add_to_budget(project, amount.0);
    }

    pub(super) fn split(&self, accrual: &Accrual, count: u64) -> Split {
        Split::new(self.table(accrual.prices), accrual.rate, count)
    }

    /// Records that `count` results of the payment `id` have been signed, or voided for lack of a signature. Returns
    /// the payment's record as it was before.
    fn resolve(&mut self, id: TransferId, count: u64, resolution: Resolution) -> Accrual {
        let accrual = self.accruals.get_mut(&id).expect("an accrual is kept while it has unsigned results");
        let before = accrual.clone();
        accrual.unsigned_count -= count;
        // A signed result stays paid for, whereas a voided one leaves the payment altogether.
        if resolution == Resolution::Voided {
            accrual.count -= count;
        }
        // The accrual is kept only while one of its results can still be voided.
        if accrual.unsigned_count == 0 {
            self.accruals.remove(&id);
            self.accruals_by_job.remove(&(before.job, id));
        }
        before
    }

    /// Reverses the payment for results that were not signed in time, and returns the entries of the refund.
    fn void(&mut self, e: &CreditVoided, job: &Job, at: Timestamp) -> Vec<Entry> {
        let count = e.results.iter().map(|results| results.shards.count()).sum();
        // `e.of` is the accrual that paid for the results. `resolve` returns it as it was before this void.
        let accrual = self.resolve(e.of, count, Resolution::Voided);
        // Reverse the difference between the payment's totals before and after voiding. Pricing the `count` voided
        // results on their own could round differently, and leave a remainder.
        let before = self.split(&accrual, accrual.count);
        let after = self.split(&accrual, accrual.count - count);
        self.earnings.get_or_default(accrual.provider).earned -= before.payout - after.payout;
        self.add_missed_pay_to_books(e, &accrual, at);
        // The budget was spent when the results were accepted, so it gets that amount back. A job's own payment has
        // added nothing to the budget yet, because that happens only on signing.
        if accrual.paid_by_hub {
            self.add_to_budget(accrual.project, before.payout - after.payout);
        }
        // A finished job has no escrow any more, so its refund goes to its project.
        let payer = match job.ended {
            _ if accrual.paid_by_hub => Account::HubVerification,
            Some(_) => Account::ProjectAvailable(job.project()),
            None => Account::JobEscrow(e.job),
        };
        before.entries_to(after, payer, accrual.provider)
    }

    /// Adds to the daily totals the pay that each agent loses because it did not sign its results in time. `accrual` is
    /// the record of the payment before it was reversed.
    fn add_missed_pay_to_books(&mut self, e: &CreditVoided, accrual: &Accrual, at: Timestamp) {
        let mut count = accrual.count;
        for results in &e.results {
            let before = self.split(accrual, count).payout;
            count -= results.shards.count();
            let not_signed = signed(before - self.split(accrual, count).payout);
            let sums = EarningsSums { not_signed, ..EarningsSums::default() };
            self.books.add_to_agent(accrual.provider, results.agent, at, sums);
        }
    }

    /// Records that an agent has signed `count` of the results that the payment `id` covers.
    ///
    /// The agent's pay for them joins its held earnings, which become payable after the holding period. The hub's share
    /// joins the project's budget for spot checks. The hub must not spend that share earlier, because the whole charge
    /// is refunded if a result is never signed.
    pub(crate) fn hold_back(&mut self, agent: AgentId, id: TransferId, count: u64, terms: HoldingTerms, now: Now) {
        // `resolve` returns the accrual as it was before these results were signed.
        let accrual = self.resolve(id, count, Resolution::Signed);
        // Use the difference of two cumulative payouts, so that the rounded parts add up to the total.
        let signed_count = accrual.count - accrual.unsigned_count;
        let before = self.split(&accrual, signed_count);
        let after = self.split(&accrual, signed_count + count);
        // When the hub pays, only the provider's payout moves, so there is no share for the budget.
        if !accrual.paid_by_hub {
            self.add_to_budget(accrual.project, after.hub_share() - before.hub_share());
        }
        let pay = after.payout - before.payout;
        self.holdback.add(agent, accrual.project, Credits(pay), terms, now);
        let sums = EarningsSums { result_count: count, earned: signed(pay), ..EarningsSums::default() };
        self.books.add_to_agent(accrual.provider, agent, now.at, sums);
    }

    /// Removes the part of an agent's held earnings whose holding period has ended by `at`, and returns the last event
    /// that added to that part.
    pub(crate) fn release_holdback(&mut self, agent: AgentId, at: Elapsed) -> Option<EventIndex> {
        self.holdback.release(agent, at)
    }

    /// Freezes or unfreezes an agent's held earnings. Frozen earnings do not become payable when their holding period
    /// ends.
    pub(crate) fn set_holdback_frozen(&mut self, agent: AgentId, is_frozen: bool) {
        self.holdback.set_frozen(agent, is_frozen);
    }

    pub(crate) fn add_stage(&mut self, stage: (JobId, u16), costs: ShardCosts) {
        self.shard_costs.insert(stage, costs);
    }

    /// Records the funding of a job's current stage. `reserved` credits were newly reserved. The rest of the stage's
    /// `price` is covered by what the job has already paid for discarded stages.
    ///
    /// Call it before the job's own record counts this stage as funded, because `job.funding` must still have the price
    /// of the earlier stages.
    pub(crate) fn fund_stage(&mut self, id: JobId, job: &Job, price: Credits, reserved: Credits) {
        // Whatever was reserved beyond the charge for the stage's results pays for spot checks.
        let results_charge = self.stage_charge(id, job).expect("a funded job has a price");
        if let spot_check_amount @ 1.. = reserved.0.saturating_sub(results_charge.0) {
            self.spot_check_funds.get_or_default(id).0 += spot_check_amount;
        }

        // Remember the cost up to the previous stage, in case the stages after that one are discarded.
        let (current, _) = job.current_stage();
        let previous = job.valid_stages().map(|(number, _)| number).take_while(|number| *number < current).last();
        if let (Some(funding), Some(previous)) = (job.funding, previous) {
            // What the job has prepaid was charged for discarded stages, so it is no part of the valid stages' cost.
            let charged = Credits(job.charged.saturating_sub(self.prepaid(id).unwrap_or_default().0));
            self.costs_so_far.insert((id, previous), CostSoFar { charged, price: funding.amount });
        }
        // The part of the price that was not reserved uses up what the job has prepaid.
        if let Some(prepaid) = self.prepaid.get_mut(&id) {
            prepaid.0 -= price.0 - reserved.0;
        }
    }

    /// Pays for spot checks from the funds that the client set aside, and returns whether they were sufficient.
    pub(crate) fn draw_spot_check_funds(&mut self, id: JobId, charge: u128) -> bool {
        match self.spot_check_funds.get_mut(&id) {
            Some(funds) if funds.0 >= charge => {
                funds.0 -= charge;
                true
            }
            _ => false,
        }
    }

    /// Drops the cost records of a job's stages after `last_valid`, which are being discarded, and returns the price of
    /// the remaining stages. What the job has paid for the discarded stages is credited towards the stages that replace
    /// them. The job's funds for spot checks are cleared too, because all of its reserved credits are about to be
    /// released.
    ///
    /// Returns `None`, and credits nothing, if no stage after `last_valid` has been funded.
    pub(crate) fn discard_stages_after(&mut self, id: JobId, job: &Job, last_valid: u16) -> Option<Credits> {
        for stage in last_valid + 1..job.stages.len() as u16 {
            self.shard_costs.remove(&(id, stage));
        }
        self.spot_check_funds.remove(&id);
        let cost_of_valid_stages = self.costs_so_far.get(&(id, last_valid)).copied()?;
        self.prepaid.insert(id, Credits(job.charged.saturating_sub(cost_of_valid_stages.charged.0)));
        Some(cost_of_valid_stages.price)
    }

    /// Drops the cost records of all of a job's stages, and credits what it has paid towards the stages that replace
    /// them.
    pub(crate) fn discard_all_stages(&mut self, id: JobId, job: &Job) {
        self.remove_job(id);
        if job.funding.is_some() {
            self.prepaid.insert(id, Credits(job.charged));
        }
    }

    pub(crate) fn remove_job(&mut self, id: JobId) {
        self.shard_costs.take_of(id);
        self.costs_so_far.take_of(id);
        self.spot_check_funds.remove(&id);
        self.prepaid.remove(&id);
    }

    /// Returns by how many micro-credits the entries of a payment, a reversal or a refund raise a job's total charge.
    /// The amount is negative if they lower it.
    pub(crate) fn charged_by(entries: &[Entry]) -> i128 {
        let is_client = |entry: &&Entry| matches!(entry.account, Account::JobEscrow(_) | Account::ProjectAvailable(_));
        -entries.iter().filter(is_client).map(|entry| entry.amount).sum::<i128>()
    }
}
