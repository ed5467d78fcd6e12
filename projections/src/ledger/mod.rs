//! The double-entry ledger, in integer micro-credits: prices, escrow, payments to providers, holdback and payouts.
//!
//! Projects pay for results, and providers earn from them. Moving credits straight from one to the other would fail in
//! two ways: several jobs could count on the same credits, and a provider could cash out before its results were found
//! to be wrong. Credits therefore pass through intermediate accounts ([`Account`]). Before a stage runs, its price
//! moves into the job's *escrow*. Each accepted result is paid from the escrow into the provider's *held* account, and
//! becomes *payable* only when the [`holdback`] releases it. A job of tasks has no price in advance, so its escrow is
//! topped up as the tasks run. A job keeps the price table that applied when it was submitted.
//!
//! # Example
//!
//! By default, a CPU-second costs 0.01 credits. The provider gets 90% of a charge, and the hub gets 8% as a fee and 2%
//! for verification. Each share is rounded down, and the remainder goes to the hub's rounding account. Suppose that a
//! job has 10 shards of 100 CPU-seconds each, and that its price includes no spot checks. The balances are in credits:
//!
//! ```text
//! event                                             project  escrow  held  payable  hub
//! credit.issued     an operator adds 50 credits          50
//! credit.reserved   the stage is funded                  40      10
//! credit.accrued    four results are accepted            40       6   3.6           0.4
//! credit.voided     one is not signed in time            40       7   2.7           0.3
//! credit.released   the job is cancelled                 47           2.7           0.3
//! credit.posted     the holdback is released             47                    2.7  0.3
//! ```
//!
//! The 50 credits come from the equity account, which stands at -50, so every row sums to zero. The provider can now
//! request a [`Payout`] of up to 2.7 credits, and can have one request pending at a time. When an operator confirms the
//! payout, the credits return to the equity account. A void after the job has finished refunds the project directly.
//!
//! # The verification budget
//!
//! The job's price does not include every spot check, nor the rerun of a result that was already paid for. If the hub
//! paid for such work without limit, a project and a provider could collude to earn more than they spend. So each
//! project has a *verification budget*, which limits what the hub's verification account pays for that project. The
//! budget receives the hub's whole share of each signed result (0.3 credits in the example), and what agents forfeit of
//! their earnings from the project. An unsigned result adds nothing, because a void refunds the whole charge.
//!
//! The budget pays only the provider's share of a charge. If the budget falls short, half of the shortfall is taken
//! from the held earnings of the agent that was first paid for the work, as far as they reach. The agent that
//! recomputed the result bears the rest through a lower rate.
//!
//! # Invariants
//!
//! * After every event, the balances sum to zero. Escrow, held and payable balances are never negative.
//! * Providers have earned no more from a project's jobs than the project has paid, because the verification budget
//!   cannot be overdrawn.
//! * A job has been charged no more than its price, which its escrow enforces.
//! * An accepted result is paid for in the event batch that accepts it.

mod account;
mod admit;
mod apply;
mod books;
mod cpu_usage;
mod holdback;
mod payments;
mod unpaid;

pub use account::{Account, Entry};
pub use books::{Books, Day, EarningsSums, SpendingSums};
pub use cpu_usage::CpuUsage;
pub use forge_contract::ledger::Price;
pub(crate) use holdback::HoldingTerms;
pub use holdback::Review;
pub use payments::Payments;
pub(crate) use unpaid::{Refund, UnpaidResults};

use crate::adapter::ShardCosts;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::jobs::Job;
use account::{Split, transfer};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{
    AgentId, CreditAccrued, CreditForfeited, CreditShared, Credits, Elapsed, Event, JobId, PricesChanged, ProjectId,
    ProviderId, Rate, Runs, ShardIndex, Timestamp, TransferId, UserId,
};
use holdback::Holdback;
use serde::{Deserialize, Serialize};

/// A payment for accepted results that can still be reversed, because the agent has not yet signed all of those
/// results.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct Accrual {
    job: JobId,
    project: ProjectId,
    provider: ProviderId,
    paid_by_hub: bool,
    rate: Rate,
    prices: u32,
    /// The number of results that the payment covers, not counting those whose payment has been reversed.
    count: u64,
    unsigned_count: u64,
}

/// A provider's lifetime totals, in micro-credits.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct Earnings {
    /// Total earnings. Payments that were reversed for lack of a signature are excluded, and so is pay that was given
    /// up to other agents for recomputing results.
    pub earned: u128,
    pub forfeited: u128,
    pub paid: u128,
}

/// A provider's request to be paid.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Payout {
    pub provider: ProviderId,
    pub amount: Credits,
    pub requested_at: Timestamp,
    /// When and how an operator settled the payout; `None` while it is pending.
    pub settled: Option<(Timestamp, Settlement)>,
}

/// The outcome of a payout request.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum Settlement {
    Paid { reference: String },
    Returned { reason: String },
}

/// A record of a job's cost up to the end of one stage: what it had been charged for its stages so far, and their total
/// price. It is needed if the later stages are discarded.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
struct CostSoFar {
    charged: Credits,
    price: Credits,
}

/// All accounts, and what is needed to price and pay for results.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Ledger {
    /// Every price table, by version. A job keeps the one that applied when it was submitted.
    prices: CowMap<u32, PricesChanged>,
    /// Only non-zero balances are stored.
    balances: CowMap<Account, i128>,
    /// For each project, the total credits that are reserved for its unfinished jobs.
    escrow: CowMap<ProjectId, u128>,
    /// The estimated shard costs of each planned stage of an unfinished job.
    shard_costs: CowMap<(JobId, u16), ShardCosts>,
    /// For each finished stage of an unfinished job, the job's cost when the next stage was funded.
    costs_so_far: CowMap<(JobId, u16), CostSoFar>,
    /// The part of each job's reserved credits that is left for the spot checks that its client ordered.
    spot_check_funds: CowMap<JobId, Credits>,
    /// For each unfinished job whose later stages were discarded because they were planned from wrong results, what the
    /// job paid for those stages and has not got back. Its next stages cost that much less.
    prepaid: CowMap<JobId, Credits>,
    /// What the hub may still spend on each project's spot checks, reruns and refunds. The budget is filled by the
    /// hub's share of the project's payments for signed results, and by the earnings from the project that agents have
    /// forfeited or given up.
    verification_budgets: CowMap<ProjectId, Credits>,
    accruals: CowMap<TransferId, Accrual>,
    accruals_by_job: CowSet<(JobId, TransferId)>,
    earnings: CowMap<ProviderId, Earnings>,
    /// Each user's CPU time. `None` stands for the keys that belong to no user.
    cpu_usage: CowMap<(ProjectId, Option<UserId>), CpuUsage>,
    holdback: Holdback,
    #[serde(default)]
    books: Books,
    /// All payout requests. Settled ones are kept: each takes an operator's action, so there are few.
    payouts: CowMap<TransferId, Payout>,
    /// A provider has at most one pending payout.
    pending_payouts: CowMap<ProviderId, TransferId>,
    /// The results that the current event batch has accepted and has yet to pay for.
    #[serde(skip)]
    unpaid: VecDeque<UnpaidResults>,
    #[serde(skip)]
    refunds: Vec<Refund>,
}

impl_root!(Ledger {
    prices,
    balances,
    escrow,
    shard_costs,
    costs_so_far,
    spot_check_funds,
    prepaid,
    verification_budgets,
    accruals,
    accruals_by_job,
    earnings,
    cpu_usage,
    holdback,
    books,
    payouts,
    pending_payouts
} except unpaid, refunds);

impl Ledger {
    /// Returns a balance in micro-credits.
    pub fn balance(&self, account: Account) -> i128 {
        self.balances.get(&account).copied().unwrap_or(0)
    }

    /// Returns all non-zero balances, in micro-credits.
    pub fn balances(&self) -> impl Iterator<Item = (Account, i128)> {
        self.balances.iter().map(|(account, balance)| (*account, *balance))
    }

    /// Returns the sum of all balances, which is zero unless there is a bug.
    pub fn sum(&self) -> i128 {
        self.balances().map(|(_, balance)| balance).sum()
    }

    /// Returns a project's balance, or zero if it is overdrawn.
    pub fn available(&self, project: ProjectId) -> Credits {
        Credits(self.balance(Account::ProjectAvailable(project)).max(0).unsigned_abs())
    }

    /// Returns the credits that are reserved for a project's unfinished jobs.
    pub fn escrow(&self, project: ProjectId) -> Credits {
        Credits(self.escrow.get(&project).copied().unwrap_or(0))
    }

    /// Returns whether one of a project's jobs has paid for results that are not signed yet, so that the payment may
    /// still be reversed.
    pub(crate) fn has_unsigned_payments(&self, project: ProjectId) -> bool {
        self.accruals.iter().any(|(_, accrual)| accrual.project == project)
    }

    /// Returns what the hub may still spend on a project's spot checks, reruns and refunds.
    pub fn verification_budget(&self, project: ProjectId) -> Credits {
        self.verification_budgets.get(&project).copied().unwrap_or_default()
    }

    /// Returns how much of its own share the hub gives back when a provider's earnings of `earned` are refunded to a
    /// project. The share is computed at the current prices, and is limited to what is left of the project's
    /// verification budget.
    pub(crate) fn refundable_share(&self, project: ProjectId, earned: Credits) -> Credits {
        let payout = self.prices().map(|prices| prices.payout).filter(|payout| payout.num > 0);
        let Some(payout) = payout else { return Credits(0) };
        let charged = Rate { num: payout.den, den: payout.num }.of(earned.0);
        Credits(charged - earned.0).min(self.verification_budget(project))
    }

    /// Returns how many credits are lacking in the project's verification budget, from which the hub pays for spot
    /// checks and reruns, to pay for `count` results of a job at `rate`.
    pub(crate) fn shortfall(&self, job: &Job, rate: Rate, count: u64) -> Credits {
        let payout = Split::new(self.table(job.prices), rate, count).payout;
        Credits(payout.saturating_sub(self.verification_budget(job.project()).0))
    }

    /// Returns the highest rate, up to `rate`, at which the verification budget can pay for `count` results of a job.
    ///
    /// A rate is the charge for one result, in micro-credits, as a fraction `num / den`.
    pub(crate) fn affordable_rate(&self, job: &Job, rate: Rate, count: u64) -> Rate {
        if self.shortfall(job, rate, count).0 == 0 {
            return rate;
        }
        let budget = self.verification_budget(job.project()).0;
        let payout_share = self.table(job.prices).payout;
        // The budget pays only the provider's share, so solve `budget = charge * payout_share * count`.
        // There is a shortfall, so the payout is positive and the divisor cannot be zero.
        let charge_per_result =
            budget * u128::from(payout_share.den) / (u128::from(payout_share.num) * u128::from(count));
        Rate {
            num: u64::try_from(charge_per_result).expect("the rate is below one that the budget cannot afford"),
            den: 1,
        }
    }

    /// If some of an unfinished job's stages were discarded, returns what the job had paid for them, which is credited
    /// towards its next stages. Returns `None` if no stage was discarded.
    pub(crate) fn prepaid(&self, id: JobId) -> Option<Credits> {
        self.prepaid.get(&id).copied()
    }

    /// Returns the part of a job's reserved credits that is not set aside for spot checks.
    pub(crate) fn escrow_for_results(&self, id: JobId) -> Credits {
        let for_spot_checks = self.spot_check_funds.get(&id).map_or(0, |funds| funds.0);
        Credits(self.balance(Account::JobEscrow(id)).unsigned_abs() - for_spot_checks)
    }

    /// Returns whether a job has paid for results that are not signed yet, so that the payment may still be voided.
    pub(crate) fn has_unsigned_results(&self, id: JobId) -> bool {
        self.accruals_by_job.of(id).next().is_some()
    }

    /// Returns the CPU time of a project's finished attempts, by the owner of their jobs.
    pub fn cpu_usage(&self, project: ProjectId) -> impl Iterator<Item = (Option<UserId>, &CpuUsage)> {
        self.cpu_usage.of(project).map(|(user, usage)| (*user, usage))
    }

    pub(crate) fn add_cpu_time(&mut self, project: ProjectId, user: Option<UserId>, cpu_ns: u128, at: Timestamp) {
        self.cpu_usage.get_or_default((project, user)).add(cpu_ns, at);
    }

    /// Returns the estimated CPU time of some shards of a built-in kind, on which their price is based.
    pub(crate) fn estimated_cpu_ns(&self, id: JobId, job: &Job, shards: &Runs) -> u128 {
        shards.iter().map(|shard| u128::from(self.shard_cost_ns(id, job, shard))).sum()
    }

    fn shard_cost_ns(&self, id: JobId, job: &Job, shard: ShardIndex) -> u64 {
        let number = job.stage_number_of(shard);
        let stage = &job.stages[usize::from(number)];
        self.shard_costs.get(&(id, number)).map_or(stage.shard_cost_ns, |costs| costs.of(stage.local(shard)))
    }

    /// Returns what a provider has earned so far.
    pub fn earnings(&self, provider: ProviderId) -> Earnings {
        self.earnings.get(&provider).copied().unwrap_or_default()
    }

    /// Returns the daily totals of earnings and spending.
    pub fn books(&self) -> &Books {
        &self.books
    }

    pub(crate) fn books_mut(&mut self) -> &mut Books {
        &mut self.books
    }

    /// Returns how much a provider has been credited for results that its agents have not signed yet. That pay can
    /// still be reversed.
    pub fn unsigned_pay(&self, provider: ProviderId) -> Credits {
        let unsigned = |accrual: &Accrual| {
            let signed_count = accrual.count - accrual.unsigned_count;
            self.split(accrual, accrual.count).payout - self.split(accrual, signed_count).payout
        };
        let accruals = self.accruals.iter().map(|(_, accrual)| accrual);
        Credits(accruals.filter(|accrual| accrual.provider == provider).map(unsigned).sum())
    }

    /// Returns when an agent's held-back earnings become payable, as pairs of a time and an amount. Earnings that await
    /// an operator's review are left out.
    pub fn release_schedule(&self, agent: AgentId) -> impl Iterator<Item = (Elapsed, Credits)> {
        self.holdback.schedule(agent).filter(|(_, amount)| amount.0 > 0)
    }

    /// Returns the payout that was requested under this ID.
    pub fn payout(&self, id: TransferId) -> Option<&Payout> {
        self.payouts.get(&id)
    }

    /// Returns all payouts, pending or settled, oldest first.
    pub fn payouts(&self) -> impl DoubleEndedIterator<Item = (TransferId, &Payout)> {
        self.payouts.iter().map(|(id, payout)| (*id, payout))
    }

    /// Returns the provider's payout that is waiting for an operator.
    pub fn pending_payout(&self, provider: ProviderId) -> Option<(TransferId, &Payout)> {
        let id = *self.pending_payouts.get(&provider)?;
        Some((id, self.payout(id)?))
    }

    /// Returns the number of payouts that await an operator's decision.
    pub fn pending_payout_count(&self) -> u64 {
        self.pending_payouts.len()
    }

    /// Returns the amount that a provider can ask to have paid out: its earnings whose holding period has ended, minus
    /// any payout that it has already requested.
    pub fn payable(&self, provider: ProviderId) -> Credits {
        let requested = self.pending_payout(provider).map_or(0, |(_, payout)| payout.amount.0);
        Credits(self.balance(Account::ProviderPayable(provider)).unsigned_abs().saturating_sub(requested))
    }

    pub(crate) fn holdback(&self) -> &Holdback {
        &self.holdback
    }

    pub(crate) fn holdback_mut(&mut self) -> &mut Holdback {
        &mut self.holdback
    }

    /// Returns an agent's earnings that are set aside for an operator's review, because the agent reported far too much
    /// run time for a task. They are grouped by the project that paid them.
    pub fn reviews(&self, agent: AgentId) -> impl Iterator<Item = (ProjectId, &Review)> {
        self.holdback.reviews(agent)
    }

    /// Returns the current price table.
    pub fn prices(&self) -> Option<&PricesChanged> {
        self.prices.last().map(|(_, table)| table)
    }

    fn table(&self, version: u32) -> &PricesChanged {
        self.prices.get(&version).expect("an admitted job has a price table")
    }

    pub(crate) fn price_of(&self, job: &Job) -> Option<Price> {
        Price::of(self.prices.get(&job.prices)?, &job.submitted.kind)
    }

    /// Returns the number of CPUs that a planned task is billed for. Its GPUs are converted to an equivalent number of
    /// CPUs and included.
    pub(crate) fn billed_cpus(&self, job: &Job, task: ShardIndex) -> u32 {
        self.table(job.prices).billed_cpus(job.demand(task).resources())
    }

    /// Returns the charge for the results of an unfinished job's current stage, without spot checks.
    pub(crate) fn stage_charge(&self, id: JobId, job: &Job) -> Option<Credits> {
        let costs = self.shard_costs.get(&(id, job.stages.len().checked_sub(1)? as u16))?;
        Some(Credits(self.price_of(job)?.of_stage(costs)))
    }

    /// Returns the charge for a typical shard of an admitted job's current stage, in micro-credits. For a job of tasks,
    /// it is the charge for one CPU over a task's typical run time.
    pub(crate) fn typical_charge(&self, job: &Job) -> u64 {
        let cost_ns = match job.tasks() {
            Some(tasks) => tasks.times.typical().0.saturating_mul(1_000_000),
            None => job.shard_cost_ns(),
        };
        self.price_of(job).expect("an admitted job has a price").of_shard(cost_ns).num
    }

    /// Groups shards by the charge for each one. The map is empty if the job has no price.
    pub(crate) fn group_by_charge(&self, id: JobId, job: &Job, shards: &Runs) -> BTreeMap<Rate, Runs> {
        let (Some(price), Some(first_run), Some(last_run)) = (self.price_of(job), shards.0.first(), shards.0.last())
        else {
            return BTreeMap::new();
        };
        let charge_for = |shard| price.of_shard(self.shard_cost_ns(id, job, shard));
        // Take a shortcut in the usual case, in which all shards are in one stage and cost the same.
        let stage_number = job.stage_number_of(first_run.first);
        // A stage's costs are stored as runs of shards with equal costs, so without a second run they are all equal.
        let is_uniform = self.shard_costs.get(&(id, stage_number)).is_none_or(|costs| costs.runs().nth(1).is_none());
        if is_uniform && stage_number == job.stage_number_of(last_run.last) {
            return BTreeMap::from([(charge_for(first_run.first), shards.clone())]);
        }
        let mut groups: BTreeMap<Rate, Runs> = BTreeMap::new();
        for shard in shards.iter() {
            groups.entry(charge_for(shard)).or_default().push(shard);
        }
        groups
    }

    /// Returns what the payment `e` costs in total, and the part of it that goes to the provider. Returns `None` if its
    /// price table is unknown.
    pub fn charge_of(&self, e: &CreditAccrued) -> Option<(Credits, Credits)> {
        let split = Split::new(self.prices.get(&e.prices)?, e.rate, e.count);
        Some((Credits(split.charge), Credits(split.payout)))
    }

    /// Returns the ledger entries that an event posts. It may be called on the state at that event, or on any later
    /// state.
    ///
    /// Returns `None` for events that move no credits, and for `credit.voided`, whose entries depend on the state
    /// before that event.
    pub(crate) fn entries_of(&self, event: &Event) -> Option<Vec<Entry>> {
        use Account::*;
        Some(match event {
            Event::CreditIssued(e) => transfer(EquityIssued, ProjectAvailable(e.project), e.amount),
            Event::CreditRevoked(e) => transfer(ProjectAvailable(e.project), EquityIssued, e.amount),
            Event::CreditReserved(e) => transfer(ProjectAvailable(e.project), JobEscrow(e.job), e.amount),
            Event::CreditAccrued(e) => {
                // The job pays for its own work, and the hub for work that comes out of the verification budget. The
                // entries are the step from having paid nothing to having paid for all `count` results.
                let payer = if e.purpose.is_charged() { JobEscrow(e.job) } else { HubVerification };
                Split::default().entries_to(Split::new(self.prices.get(&e.prices)?, e.rate, e.count), payer, e.provider)
            }
            Event::CreditReleased(e) => transfer(JobEscrow(e.job), ProjectAvailable(e.project), e.amount),
            Event::CreditRefunded(e) => transfer(HubVerification, ProjectAvailable(e.project), e.amount),
            Event::CreditPosted(e) => transfer(ProviderHeld(e.provider), ProviderPayable(e.provider), e.amount),
            Event::CreditForfeited(CreditForfeited { provider, amount, .. })
            | Event::CreditShared(CreditShared { provider, amount, .. }) => {
                transfer(ProviderHeld(*provider), HubVerification, *amount)
            }
            Event::CreditReturned(e) => account::refund(e),
            Event::ProjectDeleted(e) => transfer(ProjectAvailable(e.project), EquityIssued, e.balance),
            Event::PayoutConfirmed(e) => transfer(ProviderPayable(e.provider), EquityIssued, e.amount),
            _ => return None,
        })
    }
}
