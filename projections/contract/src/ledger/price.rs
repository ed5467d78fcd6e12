//! Prices: CPU time according to the adapter's cost model, multiplied by the price of a CPU-second.
//!
//! A job costs the same however it is sharded, except that each shard is rounded up to a whole micro-credit. Tasks have
//! no cost model, and are charged for the time that they take.

use crate::adapter::ShardCosts;
use forge_event::{Credits, DurationMs, PricesChanged, Rate};

/// A price in micro-credits per CPU-second.
///
/// # Examples
/// ```
/// use forge_event::Rate;
/// use forge_contract::adapter::ShardCosts;
/// use forge_contract::ledger::Price;
///
/// // Ten cells of 0.25 s each, four to a shard, at 3 micro-credits per CPU-second.
/// let costs = ShardCosts::even(10, 4, 250_000_000);
/// assert_eq!(costs.runs().collect::<Vec<_>>(), [(2, 1_000_000_000), (1, 500_000_000)]);
/// // The last shard's 1.5 micro-credits are rounded up.
/// assert_eq!(Price(Rate { num: 3, den: 1 }).of_stage(&costs), 3 + 3 + 2);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Price(pub Rate);

impl Price {
    /// Returns the price of a kind. A kind that the table does not list costs as much as the most expensive one.
    pub fn of(table: &PricesChanged, kind: &str) -> Option<Price> {
        let listed = table.prices.iter().find(|(listed, _)| listed == kind);
        let highest = || table.prices.iter().max_by_key(|(_, rate)| rate.of(1_000_000));
        listed.or_else(highest).map(|(_, rate)| Price(*rate))
    }

    /// Returns the charge for one shard that takes `cost_ns` of CPU time, in whole micro-credits.
    pub fn of_shard(self, cost_ns: u64) -> Rate {
        let charge = (u128::from(cost_ns) * u128::from(self.0.num)).div_ceil(u128::from(self.0.den) * 1_000_000_000);
        Rate { num: u64::try_from(charge).unwrap_or(u64::MAX), den: 1 }
    }

    /// Returns the charge for a task that occupies `cpus` for `time`.
    pub fn of_task(self, cpus: u32, time: DurationMs) -> Credits {
        Credits(self.of_cpu_ms(u128::from(cpus) * u128::from(time.0)))
    }

    /// Returns the charge for `cpu_ms` milliseconds of CPU time, rounded up to whole micro-credits.
    pub fn of_cpu_ms(self, cpu_ms: u128) -> u128 {
        (cpu_ms * u128::from(self.0.num)).div_ceil(u128::from(self.0.den) * 1000)
    }

    /// Returns how many milliseconds of CPU time `amount` micro-credits buy, or `None` if the price is zero.
    pub fn cpu_ms_for(self, amount: u128) -> Option<u128> {
        amount.saturating_mul(u128::from(self.0.den) * 1000).checked_div(self.0.num.into())
    }

    /// Returns the charge for all shards of a stage, in micro-credits.
    pub fn of_stage(self, costs: &ShardCosts) -> u128 {
        costs.runs().map(|(count, ns)| self.of_shard(ns).of(u128::from(count))).sum()
    }
}
