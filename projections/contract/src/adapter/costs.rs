//! What each shard of a stage costs.

use alloc::vec::Vec;
use forge_event::ShardIndex;
use serde::{Deserialize, Serialize};

/// The CPU time of each shard of a stage according to the adapter's cost model, in nanoseconds.
///
/// Consecutive shards with equal cost are stored as one pair: the index after the last of them, and the cost of each.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardCosts(Vec<(u64, u64)>);

impl ShardCosts {
    /// Returns the costs for a stage of `cells` units of work that take `cell_ns` each, with `cells_per_shard` of them
    /// in every shard but the last.
    pub fn even(cells: u64, cells_per_shard: u64, cell_ns: u64) -> ShardCosts {
        let mut costs = ShardCosts::default();
        let rest = cells % cells_per_shard;
        costs.push(cells / cells_per_shard, cells_per_shard.saturating_mul(cell_ns));
        if rest > 0 {
            costs.push(1, rest.saturating_mul(cell_ns));
        }
        costs
    }

    /// Appends `count` shards that take `ns` each.
    pub fn push(&mut self, count: u64, ns: u64) {
        if count == 0 {
            return;
        }
        // Each entry is a run of equally expensive shards: the index after its last shard, and the time of each.
        let end = self.0.last().map_or(0, |(end, _)| *end) + count;
        match self.0.last_mut() {
            Some((last_end, last_ns)) if *last_ns == ns => *last_end = end,
            _ => self.0.push((end, ns)),
        }
    }

    /// Returns each run of consecutive shards with equal cost, as its number of shards and the cost of one shard in
    /// nanoseconds.
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let starts = core::iter::once(0).chain(self.0.iter().map(|(end, _)| *end));
        self.0.iter().zip(starts).map(|((end, ns), start)| (end - start, *ns))
    }

    /// Returns the cost of the shard at a zero-based position, or that of the last shard if it is out of range.
    pub fn of(&self, shard: ShardIndex) -> u64 {
        let at = self.0.partition_point(|(end, _)| *end <= u64::from(shard));
        self.0.get(at).or(self.0.last()).map_or(0, |(_, ns)| *ns)
    }

    /// Returns the cost of all shards, in nanoseconds.
    pub fn total(&self) -> u128 {
        self.runs().map(|(count, ns)| u128::from(count) * u128::from(ns)).sum()
    }
}

impl FromIterator<u64> for ShardCosts {
    fn from_iter<I: IntoIterator<Item = u64>>(each: I) -> ShardCosts {
        let mut costs = ShardCosts::default();
        for ns in each {
            costs.push(1, ns);
        }
        costs
    }
}
