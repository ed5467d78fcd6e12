//! Credits: what each event moves between the accounts of the ledger.

use crate::accounting::{Account, Accrual, Entry};
use crate::adapter::Adapters;
use crate::aggregator::Outcome;
use crate::jobs::Hold;
use crate::price::Price;
use crate::scheduler::UnassignedRun;
use crate::state::{CostSoFar, UnpaidResults, World};
use alloc::vec::Vec;
use forge_event::*;

/// The charge for some results, and who gets which part of it.
#[derive(Clone, Copy)]
pub(super) struct Split {
    charge: u128,
    pub payout: u128,
    fee: u128,
    verification: u128,
}

impl Split {
    pub fn new(prices: &PricesChanged, rate: Rate, count: u64) -> Split {
        let charge = rate.of(u128::from(count));
        Split {
            charge,
            payout: prices.payout.of(charge),
            fee: prices.fee.of(charge),
            verification: prices.verification.of(charge),
        }
    }

    fn rounding(&self) -> u128 {
        self.charge - self.payout - self.fee - self.verification
    }

    /// Entries that take the difference between two charges from account `from` and give each part to its owner.
    fn entries(from: Account, provider: ProviderId, before: Option<Split>, after: Split) -> Vec<Entry> {
        let change =
            |part: fn(&Split) -> u128| signed(part(&after)) - before.as_ref().map_or(0, |split| signed(part(split)));
        entries([
            (from, -change(|s| s.charge)),
            (Account::ProviderHeld(provider), change(|s| s.payout)),
            (Account::HubFee, change(|s| s.fee)),
            (Account::HubVerification, change(|s| s.verification)),
            (Account::HubRounding, change(Split::rounding)),
        ])
    }
}

/// Entries without those of zero.
fn entries(amounts: impl IntoIterator<Item = (Account, i128)>) -> Vec<Entry> {
    amounts.into_iter().filter(|(_, a)| *a != 0).map(|(account, amount)| Entry { account, amount }).collect()
}

pub(super) fn transfer(from: Account, to: Account, amount: Credits) -> Vec<Entry> {
    let amount = signed(amount.0);
    entries([(from, -amount), (to, amount)])
}

fn signed(amount: u128) -> i128 {
    i128::try_from(amount).expect("amounts are limited at admission")
}

impl World {
    /// Books the entries of the running event.
    ///
    /// # Panics
    /// If they do not sum to zero, or an account would be negative that must not be.
    pub(super) fn post(&mut self, entries: Vec<Entry>) {
        assert!(entries.iter().map(|e| e.amount).sum::<i128>() == 0, "the entries of a transfer sum to zero");
        for entry in &entries {
            let balance = self.accounting.balance(entry.account) + entry.amount;
            assert!(balance >= 0 || entry.account.may_be_negative(), "{} would be negative", entry.account);
            if balance == 0 {
                self.accounting.balances.remove(&entry.account);
            } else {
                self.accounting.balances.insert(entry.account, balance);
            }
            if let Account::JobEscrow(job) = entry.account {
                let project = self.job(job).project();
                if let Some(project) = self.projects.projects.get_mut(&project) {
                    project.escrow =
                        project.escrow.checked_add_signed(entry.amount).expect("escrow is a sum of balances");
                }
            }
        }
        self.batch.metadata.entries = entries;
    }

    /// Separates results that the job pays for from those whose shards it has paid before. The hub pays for these.
    pub(super) fn by_purpose(&self, job: JobId, shards: Runs) -> Vec<(Purpose, Runs)> {
        let recall = self.added.recalls.get(&job).filter(|recall| !recall.shards.is_empty());
        let Some(recall) = recall else { return alloc::vec![(Purpose::Result, shards)] };
        let (again, new): (Vec<_>, Vec<_>) = shards.iter().partition(|shard| recall.shards.contains(*shard));
        let groups = [(Purpose::Result, Runs::ascending(new)), (Purpose::Rerun, Runs::ascending(again))];
        groups.into_iter().filter(|(_, shards)| !shards.is_empty()).collect()
    }

    /// Who pays for results of audits: the job, as long as the credits last that it held for them, else the hub.
    pub(super) fn payer_of_checks(&mut self, job: JobId, rate: Rate, count: u64) -> Purpose {
        let charge = rate.of(u128::from(count));
        let Some(spot_checks) =
            self.added.verification.jobs.get_mut(&job).filter(|spot_checks| spot_checks.credits.0 >= charge)
        else {
            return Purpose::SpotCheck;
        };
        spot_checks.credits.0 -= charge;
        Purpose::Result
    }

    /// The entries of a transfer, from its event and any later state. `None` if only folding the event shows them.
    pub(crate) fn entries_of(&self, event: &Event) -> Option<Vec<Entry>> {
        let available = |job: JobId| self.jobs.jobs.get(&job).map(|j| Account::ProjectAvailable(j.project()));
        Some(match event {
            Event::CreditsIssued(e) => transfer(Account::EquityIssued, Account::ProjectAvailable(e.project), e.amount),
            Event::CreditHeld(e) => transfer(available(e.job)?, Account::JobEscrow(e.job), e.amount),
            Event::CreditAccrued(e) => {
                let split = Split::new(self.cluster.price_tables.get(&e.prices)?, e.rate, e.count);
                match e.purpose {
                    Purpose::Result => Split::entries(Account::JobEscrow(e.job), e.provider, None, split),
                    // The hub's own checks cost the client nothing.
                    _ => transfer(Account::HubVerification, Account::ProviderHeld(e.provider), Credits(split.payout)),
                }
            }
            Event::CreditReleased(e) => transfer(Account::JobEscrow(e.job), available(e.job)?, e.amount),
            Event::CreditRefunded(e) => transfer(Account::HubVerification, available(e.job)?, e.amount),
            Event::CreditPosted(e) => {
                let provider = self.agents.agents.get(&e.agent)?.provider;
                transfer(Account::ProviderHeld(provider), Account::ProviderPayable(provider), e.amount)
            }
            // The hub paid for having the work done again.
            Event::CreditForfeited(e) => {
                let provider = self.agents.agents.get(&e.agent)?.provider;
                transfer(Account::ProviderHeld(provider), Account::HubVerification, e.amount)
            }
            Event::PayoutConfirmed(e) => {
                transfer(Account::ProviderPayable(e.provider), Account::EquityIssued, e.amount)
            }
            _ => return None,
        })
    }

    pub(super) fn post_of(&mut self, event: &Event) {
        let entries = self.entries_of(event).expect("facts and decisions name only jobs and prices that exist");
        self.post(entries);
    }

    /// Charge and payout of an accrual; `None` if its price table is unknown.
    pub fn charge_of(&self, e: &CreditAccrued) -> Option<(Credits, Credits)> {
        let split = Split::new(self.cluster.price_tables.get(&e.prices)?, e.rate, e.count);
        Some((Credits(split.charge), Credits(split.payout)))
    }

    /// Updates whether a project can pay for its first waiting job. Call it whenever credits, quota, prices or the first
    /// waiting job change.
    pub(super) fn update_payable(&mut self, project: ProjectId) {
        let first = self.first_waiting(project);
        let payable = first.is_some_and(|job| self.cost(job).is_ok());
        self.added.budgets.set_waiting(project, first.is_some() && !payable);
        if payable {
            self.jobs.payable.insert(project, ());
        } else {
            self.jobs.payable.remove(&project);
        }
    }

    pub(super) fn credits_issued(&mut self, event: &Event, e: &CreditsIssued) {
        self.post_of(event);
        self.update_payable(e.project);
        self.batch.set_project(e.project);
    }

    pub(super) fn credit_held(&mut self, event: &Event, e: &CreditHeld, adapters: &dyn Adapters) {
        let index = self.batch.index;
        let (prices, price) = self.price_of(e.job).expect("credits are held only for a job with a price");
        let Price { rate, .. } = price;
        self.note_cost_so_far(e.job);
        let for_checks = self.checks_price(e.job, self.stage_price(e.job, price));
        if for_checks.0 > 0 {
            let mut spot_checks = self.added.verification.jobs.get(&e.job).cloned().unwrap_or_default();
            spot_checks.credits.0 += for_checks.0;
            self.added.verification.jobs.insert(e.job, spot_checks);
        }
        let job = self.touch(e.job);
        let id = job.project();
        let stage = job.stages.last().expect("credits are held only for a planned job");
        let (planned, shards, accumulator_bytes) = (stage.planned, stage.shards, stage.accumulator_bytes);
        let is_admitted = job.hold.is_some();
        let first = Hold { transfer: TransferId::from_event(index), amount: Credits(0), admitted: index, prices, rate };
        job.hold.get_or_insert(first).amount.0 += e.amount.0;
        if let Some(project) = self.projects.projects.get_mut(&id) {
            project.accumulator_bytes += accumulator_bytes;
        }
        self.added.budgets.held(id, self.at, index, e.amount);
        if self.batch.rules_version >= RulesVersion(3) {
            self.add_partitions(e.job, adapters);
        }
        self.post_of(event);
        if is_admitted {
            // A later stage of a running job starts as soon as its credits are held.
            self.jobs.remove_unpaid(id, false, e.job);
            let work = self.scheduler.work.get_mut(&e.job).expect("an open, admitted job has work");
            work.unassigned.push(UnassignedRun { next: shards.first, last: shards.last, origin: planned });
            self.enqueue(e.job);
            self.update_payable(id);
        } else {
            // The job waits until `job.admitted`, which follows and updates the project.
            self.jobs.payable.remove(&id);
        }
        self.batch.because(planned);
    }

    /// Notes what a job has cost before its newest stage, in case that stage is discarded.
    fn note_cost_so_far(&mut self, id: JobId) {
        let job = self.job(id);
        let Some(hold) = job.hold.filter(|_| self.batch.rules_version >= RulesVersion(7)) else { return };
        let cost = CostSoFar { charged: Credits(job.charged), held: hold.amount };
        let finished = (0..job.stages.len() as u16 - 1).rfind(|stage| !self.is_discarded(id, *stage));
        self.added.earlier_stages.costs_after.insert((id, finished.expect("the first stage is never discarded")), cost);
    }

    pub(super) fn credit_accrued(&mut self, event: &Event, e: &CreditAccrued) {
        let project = self.touch(e.job).project();
        let transfer = TransferId::from_event(self.batch.index);
        for paid in &e.results {
            let at = self.batch.unpaid.iter().position(|u| {
                (u.job, u.purpose) == (e.job, e.purpose)
                    && (u.agent, u.attempt) == (paid.agent, paid.attempt)
                    && u.shards == paid.shards
            });
            let unpaid = at.and_then(|at| self.batch.unpaid.remove(at)).expect("only accepted results are paid");
            self.batch.because(unpaid.accepted);
            self.mark_paid(&unpaid, transfer);
        }
        let prices = self.cluster.price_tables.get(&e.prices).expect("a job is admitted only with prices that exist");
        let split = Split::new(prices, e.rate, e.count);
        if e.purpose == Purpose::Result {
            self.job_mut(e.job).charged += split.charge;
        } else {
            self.added.paid_by_hub.insert(transfer, ());
        }
        self.post_of(event);
        // The payment left the escrow, which the project's quota limits.
        self.update_payable(project);
        let accrual = Accrual {
            job: e.job,
            provider: e.provider,
            rate: e.rate,
            prices: e.prices,
            pending: e.count,
            unsealed: e.count,
        };
        self.accounting.accruals.insert(transfer, accrual);
        let mut earnings = self.accounting.earnings.get(&e.provider).copied().unwrap_or_default();
        earnings.earned += split.payout;
        self.accounting.earnings.insert(e.provider, earnings);
    }

    /// Notes the accrual at each result that it pays.
    fn mark_paid(&mut self, unpaid: &UnpaidResults, transfer: TransferId) {
        // The results came in this turn, so they are among the agent's newest.
        let mut left = unpaid.shards.count();
        let queue = self.aggregator.unsealed.of_mut(unpaid.agent).expect("received in this turn");
        let mut newest = queue.newest_first();
        while left > 0 {
            let result = newest.next().expect("received in this turn");
            let lease = result.lease;
            let is_named = lease.job == unpaid.job
                && lease.attempt == unpaid.attempt
                && unpaid.shards.contains(lease.shard)
                && result.outcome.is_accepted();
            if is_named && result.accrual.is_none() {
                result.accrual = Some(transfer);
                left -= 1;
            }
        }
    }

    pub(super) fn credit_voided(&mut self, e: &CreditVoided) {
        let job = self.touch(e.job);
        let (project, is_over) = (job.project(), job.ended.is_some());
        let count: u64 = e.results.iter().map(|r| r.shards.count()).sum();
        for result in &e.results {
            for shard in result.shards.iter() {
                let lease = LeaseId { job: e.job, shard, attempt: result.attempt };
                let cause = self.void_payment(result.agent, lease);
                self.batch.because(cause);
            }
            self.update_seal_wait(result.agent);
        }
        let accrual =
            self.accounting.accruals.get(&e.of).cloned().expect("a void names an accrual with unsigned results");
        let prices = self.cluster.price_tables.get(&accrual.prices).expect("price tables are never removed");
        // The difference of two charges, not the charge for `count` results: rounding then leaves no remainder.
        let before = Split::new(prices, accrual.rate, accrual.pending);
        let after = Split::new(prices, accrual.rate, accrual.pending - count);
        if self.added.paid_by_hub.contains(&e.of) {
            let amount = Credits(before.payout - after.payout);
            self.post(transfer(Account::ProviderHeld(accrual.provider), Account::HubVerification, amount));
        } else {
            let to = if is_over { Account::ProjectAvailable(project) } else { Account::JobEscrow(e.job) };
            self.post(Split::entries(to, accrual.provider, Some(before), after));
            let job = self.job_mut(e.job);
            job.charged = job.charged.saturating_sub(before.charge - after.charge);
        }
        self.update_payable(project);
        if let Some(accrual) = self.accounting.accruals.get_mut(&e.of) {
            accrual.pending -= count;
            accrual.unsealed -= count;
            if accrual.unsealed == 0 {
                self.accounting.accruals.remove(&e.of);
                self.added.paid_by_hub.remove(&e.of);
            }
        }
        let mut earnings = self.accounting.earnings.get(&accrual.provider).copied().unwrap_or_default();
        earnings.clawed_back += before.payout - after.payout;
        self.accounting.earnings.insert(accrual.provider, earnings);
    }

    /// Settles the payment of a voided result; gives the event that voided the result.
    fn void_payment(&mut self, agent: AgentId, lease: LeaseId) -> EventIndex {
        let at = self.batch.voided.iter().position(|v| v.lease == lease && v.agent == agent);
        if let Some(voided) = at.and_then(|at| self.batch.voided.remove(at)) {
            return voided.cause;
        }
        // The job is over, or the result was an audit's: no shard is requeued, so nothing has voided the result yet.
        let result = self.accepted_unsealed(agent).find(|(_, result)| result.lease == lease);
        let (position, is_spot_check) = result
            .map(|(position, result)| (position, result.outcome == Outcome::AcceptedSpotCheck))
            .expect("only an accepted, unsigned result is voided");
        let received = self.void_result(agent, position);
        let ended = self.job(lease.job).ended;
        ended.or(Some(received).filter(|_| is_spot_check)).expect("an open job's shard is requeued first")
    }

    pub(super) fn credit_refunded(&mut self, event: &Event, e: &CreditRefunded) {
        self.batch.because(self.job(e.job).updated);
        let job = self.touch(e.job);
        job.charged -= e.amount.0;
        let (project, admitted) = (job.project(), job.hold.expect("only an admitted job has paid").admitted);
        self.added.budgets.released(project, admitted, e.amount);
        self.post_of(event);
        self.update_payable(project);
    }

    pub(super) fn credit_released(&mut self, event: &Event, e: &CreditReleased) {
        // The job ended, or its stages were discarded just now.
        let cause = self.job(e.job).ended.unwrap_or(self.job(e.job).updated);
        let job = self.touch(e.job);
        let project = job.project();
        let held = job.hold.map_or(cause, |hold| hold.admitted);
        self.added.budgets.released(project, held, e.amount);
        self.post_of(event);
        self.update_payable(project);
        self.batch.because(cause);
    }
}
