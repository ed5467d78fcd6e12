//! Prices of results: core time by the family's cost model, times the price of a core-second.
//!
//! A job costs the same however it is cut into shards, except that each shard is rounded up to a whole micro-credit.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

named! {
    /// What a price table counts.
    pub enum PriceUnit {
        /// Results, however long they took. Only in tables from before 2026-12-18.
        Result = "result",
        /// Seconds of one core, by the family's cost model.
        CoreSecond = "core_second",
    }
}

/// Ends the name of an entry in a price table that is for [`PriceUnit::CoreSecond`].
const CORE_SECOND: &str = "/core-second";

impl PriceUnit {
    /// Name of the entry for a kind in a price table.
    pub fn entry(self, kind: &str) -> String {
        match self {
            PriceUnit::Result => kind.into(),
            PriceUnit::CoreSecond => format!("{kind}{CORE_SECOND}"),
        }
    }

    /// The unit of a whole price table; `None` if its entries have different ones.
    pub fn of_all(prices: &[(String, Rate)]) -> Option<PriceUnit> {
        let mut units = prices.iter().map(|(entry, _)| PriceUnit::of_entry(entry).1);
        let first = units.next().unwrap_or(PriceUnit::CoreSecond);
        units.all(|unit| unit == first).then_some(first)
    }

    /// Kind and unit of an entry.
    pub fn of_entry(entry: &str) -> (&str, PriceUnit) {
        match entry.strip_suffix(CORE_SECOND) {
            Some(kind) => (kind, PriceUnit::CoreSecond),
            None => (entry, PriceUnit::Result),
        }
    }
}

/// A price. Units: micro-credits a [`PriceUnit`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Price {
    pub unit: PriceUnit,
    pub rate: Rate,
}

impl Price {
    /// The price of a kind in a table.
    pub fn of(prices: &PricesChanged, kind: &str) -> Option<Price> {
        let entries = prices.prices.iter().map(|(entry, rate)| (PriceUnit::of_entry(entry), *rate));
        let mut own = entries.filter(|((of, _), _)| *of == kind);
        own.next().map(|((_, unit), rate)| Price { unit, rate })
    }

    /// The price of a kind; if the table was made before there was such a kind, the highest price in it.
    pub fn of_any(prices: &PricesChanged, kind: &str) -> Option<Price> {
        let highest = || {
            let entries =
                prices.prices.iter().map(|(entry, rate)| Price { unit: PriceUnit::of_entry(entry).1, rate: *rate });
            entries.max_by_key(|price| u128::from(price.rate.num) * 1_000_000 / u128::from(price.rate.den.max(1)))
        };
        Price::of(prices, kind).or_else(highest)
    }

    /// Charge for one result whose shard takes `cost_ns` of core time.
    pub fn of_shard(self, cost_ns: u64) -> Rate {
        const SECOND_NS: u128 = 1_000_000_000;
        match self.unit {
            PriceUnit::Result => self.rate,
            PriceUnit::CoreSecond => {
                let charge =
                    (u128::from(cost_ns) * u128::from(self.rate.num)).div_ceil(u128::from(self.rate.den) * SECOND_NS);
                Rate { num: u64::try_from(charge).unwrap_or(u64::MAX), den: 1 }
            }
        }
    }

    /// Charge for all results of a stage. Units: micro-credits.
    pub fn of_stage(self, costs: &ShardCosts) -> u128 {
        match self.unit {
            PriceUnit::Result => self.rate.of(costs.runs().map(|(count, _)| u128::from(count)).sum()),
            PriceUnit::CoreSecond => costs.runs().map(|(count, ns)| self.of_shard(ns).of(u128::from(count))).sum(),
        }
    }
}

/// Core time of each shard of a stage, by the family's cost model. Units: nanoseconds.
///
/// Shape: runs of consecutive shards with equal times, each as (shards up to the end of the run, time of one shard).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardCosts(Vec<(u64, u64)>);

impl ShardCosts {
    /// `cells` cells with equal times, `cells_per_shard` in every shard but the last.
    pub fn even(cells: u64, cells_per_shard: u64, cell_ns: u64) -> ShardCosts {
        let mut costs = ShardCosts::default();
        costs.push(cells / cells_per_shard, cells_per_shard.saturating_mul(cell_ns));
        costs
            .push(u64::from(!cells.is_multiple_of(cells_per_shard)), (cells % cells_per_shard).saturating_mul(cell_ns));
        costs
    }

    /// Adds `count` shards that take `ns` each.
    pub fn push(&mut self, count: u64, ns: u64) {
        let end = self.0.last().map_or(0, |(end, _)| *end) + count;
        match self.0.last_mut() {
            _ if count == 0 => {}
            Some(last) if last.1 == ns => last.0 = end,
            _ => self.0.push((end, ns)),
        }
    }

    /// The runs: number of shards, and time of one.
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let starts = core::iter::once(0).chain(self.0.iter().map(|(end, _)| *end));
        self.0.iter().zip(starts).map(|((end, ns), start)| (end - start, *ns))
    }

    /// Time of one shard, counted from 0. Past the end, that of the last one.
    pub fn of(&self, shard: ShardIndex) -> u64 {
        let at = self.0.partition_point(|(end, _)| *end <= u64::from(shard));
        self.0.get(at).or(self.0.last()).map_or(0, |(_, ns)| *ns)
    }

    /// Time of all shards.
    pub fn total(&self) -> u128 {
        self.runs().map(|(count, ns)| u128::from(count) * u128::from(ns)).sum()
    }
}

/// From the time of each shard, in order.
impl FromIterator<u64> for ShardCosts {
    fn from_iter<I: IntoIterator<Item = u64>>(each: I) -> ShardCosts {
        let mut costs = ShardCosts::default();
        each.into_iter().for_each(|ns| costs.push(1, ns));
        costs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_is_charged_for_its_own_cells() {
        let costs = ShardCosts::even(10, 4, 250_000_000);
        assert_eq!(costs.runs().collect::<Vec<_>>(), [(2, 1_000_000_000), (1, 500_000_000)]);
        assert_eq!([0, 1, 2, 9].map(|shard| costs.of(shard)), [1_000_000_000, 1_000_000_000, 500_000_000, 500_000_000]);
        let price = Price { unit: PriceUnit::CoreSecond, rate: Rate { num: 3, den: 1 } };
        assert_eq!(price.of_shard(500_000_000), Rate { num: 2, den: 1 }, "one and a half is rounded up");
        assert_eq!(price.of_stage(&costs), 3 + 3 + 2);
        let old = Price { unit: PriceUnit::Result, ..price };
        assert_eq!((old.of_shard(500_000_000), old.of_stage(&costs)), (price.rate, 9), "all results cost the same");
        assert_eq!(ShardCosts::from_iter([5, 5, 7]), ShardCosts(alloc::vec![(2, 5), (3, 7)]));
    }

    #[test]
    fn an_entry_names_its_unit() {
        for unit in [PriceUnit::Result, PriceUnit::CoreSecond] {
            assert_eq!(PriceUnit::of_entry(&unit.entry("blas")), ("blas", unit));
        }
    }
}
