//! Prices: core time according to the adapter's cost model, multiplied by the price of a core-second.
//!
//! A job costs the same however it is sharded, except that each shard is rounded up to a whole micro-credit.

use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// A price in micro-credits per core-second.
///
/// # Examples
/// ```
/// use forge_event::Rate;
/// use forge_projections::ledger::{Price, ShardCosts};
///
/// // Ten cells of 0.25 s each, four to a shard, at 3 micro-credits per core-second.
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

    /// Returns the charge for one shard that takes `cost_ns` of core time, in whole micro-credits.
    pub fn of_shard(self, cost_ns: u64) -> Rate {
        let charge = (u128::from(cost_ns) * u128::from(self.0.num)).div_ceil(u128::from(self.0.den) * 1_000_000_000);
        Rate { num: u64::try_from(charge).unwrap_or(u64::MAX), den: 1 }
    }

    /// Returns the charge for all shards of a stage, in micro-credits.
    pub fn of_stage(self, costs: &ShardCosts) -> u128 {
        costs.runs().map(|(count, ns)| self.of_shard(ns).of(u128::from(count))).sum()
    }
}

/// The core time of each shard of a stage according to the adapter's cost model, in nanoseconds.
///
/// Stored as runs of consecutive shards with equal cost: (number of shards up to the end of the run, cost of one).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardCosts(Vec<(u64, u64)>);

impl ShardCosts {
    /// Returns the costs of `cells` equally expensive cells, with `cells_per_shard` in every shard but the last.
    pub fn even(cells: u64, cells_per_shard: u64, cell_ns: u64) -> ShardCosts {
        let (mut costs, rest) = (ShardCosts::default(), cells % cells_per_shard);
        costs.push(cells / cells_per_shard, cells_per_shard.saturating_mul(cell_ns));
        costs.push(u64::from(rest > 0), rest.saturating_mul(cell_ns));
        costs
    }

    /// Appends `count` shards that take `ns` each.
    pub fn push(&mut self, count: u64, ns: u64) {
        let end = self.0.last().map_or(0, |(end, _)| *end) + count;
        match self.0.last_mut() {
            _ if count == 0 => {}
            Some(last) if last.1 == ns => last.0 = end,
            _ => self.0.push((end, ns)),
        }
    }

    /// Returns the runs as (number of shards, cost of one).
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let starts = core::iter::once(0).chain(self.0.iter().map(|(end, _)| *end));
        self.0.iter().zip(starts).map(|((end, ns), start)| (end - start, *ns))
    }

    /// Returns the cost of the shard at a zero-based position, or that of the last shard if it is out of range.
    pub fn of(&self, shard: ShardIndex) -> u64 {
        let at = self.0.partition_point(|(end, _)| *end <= u64::from(shard));
        self.0.get(at).or(self.0.last()).map_or(0, |(_, ns)| *ns)
    }

    pub fn total(&self) -> u128 {
        self.runs().map(|(count, ns)| u128::from(count) * u128::from(ns)).sum()
    }
}

impl FromIterator<u64> for ShardCosts {
    fn from_iter<I: IntoIterator<Item = u64>>(each: I) -> ShardCosts {
        let mut costs = ShardCosts::default();
        each.into_iter().for_each(|ns| costs.push(1, ns));
        costs
    }
}
