//! How many cells a shard gets where all cells cost about the same.

use forge_event::ShardIndex;
use forge_projections::adapter::PlanHints;
use serde::{Deserialize, Serialize};

/// Target run time of a shard. Units: nanoseconds of the cost model.
const SHARD_NS: u64 = 1_000_000_000;
/// Shards are not made shorter than this to give every slot several. Units: nanoseconds of the cost model.
const SHARD_NS_MIN: u64 = 20_000_000;
/// Target number of shards per slot, so that slots finish at about the same time.
const SHARDS_PER_SLOT: u64 = 4;

/// Cells cut into shards of equal size; the last shard may be smaller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EqualShards {
    pub cells: u64,
    /// At least 1.
    pub cells_per_shard: u64,
}

impl EqualShards {
    pub fn count(self) -> u64 {
        self.cells.div_ceil(self.cells_per_shard)
    }

    /// First cell and number of cells of a shard; `None` past the last shard.
    pub fn range(self, shard: ShardIndex) -> Option<(u64, u64)> {
        let first = self.cells_per_shard.checked_mul(u64::from(shard)).filter(|first| *first < self.cells)?;
        Some((first, self.cells_per_shard.min(self.cells - first)))
    }
}

/// Cells per shard for `cells` cells that take `cell_ns` each. Unless the client has chosen, shards run for about a second, and every slot
/// gets several.
///
/// Shape: from 1 to `cells`, if there is a cell.
pub fn cells_per_shard(cells: u64, cell_ns: u64, hints: PlanHints) -> u64 {
    if let Some(chosen) = hints.shard_cells {
        return chosen.clamp(1, cells.max(1));
    }
    let total = u128::from(cells) * u128::from(cell_ns);
    let shards = |ns: u64| u64::try_from(total.div_ceil(u128::from(ns))).unwrap_or(u64::MAX);
    let for_slots = (u64::from(hints.slots.max(1)) * SHARDS_PER_SLOT).min(shards(SHARD_NS_MIN));
    cells.div_ceil(shards(SHARD_NS).max(for_slots).max(1))
}

/// The largest number below `limit` that `fits`, where 0 fits, and nothing fits beyond the first number that does not.
pub fn largest_fit(limit: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let (mut good, mut bad) = (0, limit);
    while bad - good > 1 {
        let middle = good + (bad - good) / 2;
        if fits(middle) {
            good = middle;
        } else {
            bad = middle;
        }
    }
    good
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_takes_a_second_or_an_even_share_of_the_slots() {
        let cells_per_shard =
            |cells, cell_ns, slots| cells_per_shard(cells, cell_ns, PlanHints { shard_cells: None, slots });
        assert_eq!(cells_per_shard(10_000_000, 1000, 1), 1_000_000, "ten seconds are ten shards");
        assert_eq!(cells_per_shard(1_000_000, 1000, 4), 62_500, "a second is four shards per slot");
        assert_eq!(cells_per_shard(10_000, 1000, 64), 10_000, "ten milliseconds are one shard");
        assert_eq!(cells_per_shard(7, u64::MAX, 1), 1);
        assert_eq!(cells_per_shard(7, 0, 0), 7);
    }
}
