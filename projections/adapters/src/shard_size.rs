//! Chooses the shard size for jobs whose cells (the smallest units of work, such as samples) all cost about the same.

use forge_contract::adapter::PlanHints;
use forge_event::ShardIndex;
use serde::{Deserialize, Serialize};

/// Target run time per shard, according to the cost model.
const SHARD_NS: u64 = 1_000_000_000;
/// Target run time per shard on one CPU, if GPUs compute the job. A GPU for data centres needs about 30 ms for such a
/// shard, so that the cost of leasing and merging it stays small. A CPU can still check it in reasonable time.
const GPU_SHARD_NS: u64 = 20_000_000_000;
/// Minimum run time per shard when splitting further to keep all CPUs busy.
const SHARD_NS_MIN: u64 = 20_000_000;
/// Target number of shards per CPU, so that CPUs finish at about the same time.
const SHARDS_PER_CPU: u64 = 4;

/// A division of a stage's cells (its smallest units of work) into shards of equal size. The last shard may be smaller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EqualShards {
    pub cells: u64,
    /// The number of cells in every shard but the last. It is at least 1.
    pub cells_per_shard: u64,
}

impl EqualShards {
    /// Returns the number of shards.
    pub fn count(self) -> u64 {
        self.cells.div_ceil(self.cells_per_shard)
    }

    /// Returns a shard's first cell and cell count, or `None` if the shard is out of range.
    pub fn range(self, shard: ShardIndex) -> Option<(u64, u64)> {
        let first = self.cells_per_shard.checked_mul(u64::from(shard)).filter(|first| *first < self.cells)?;
        Some((first, self.cells_per_shard.min(self.cells - first)))
    }
}

/// Returns how many cells (the smallest units of work) to put in each shard, given the total number of cells and the
/// time that each takes. The value is in `1..=cells` if `cells` is nonzero.
///
/// Unless the client set a size, shards run for about a second and every CPU gets several.
pub fn cells_per_shard(cells: u64, cell_ns: u64, hints: PlanHints) -> u64 {
    cells_for_target(cells, cell_ns, hints, SHARD_NS)
}

/// Like [`cells_per_shard`], for a job that GPUs can compute. If the fleet has any, shards may be much larger.
///
/// Every CPU still gets several shards. A shard that a CPU computes or checks therefore takes at most a fraction of the
/// time that the whole job would take without GPUs.
pub fn cells_per_gpu_shard(cells: u64, cell_ns: u64, hints: PlanHints) -> u64 {
    cells_for_target(cells, cell_ns, hints, if hints.has_gpus { GPU_SHARD_NS } else { SHARD_NS })
}

fn cells_for_target(cells: u64, cell_ns: u64, hints: PlanHints, shard_ns: u64) -> u64 {
    if let Some(chosen) = hints.shard_cells {
        return chosen.clamp(1, cells.max(1));
    }
    let total_ns = u128::from(cells) * u128::from(cell_ns);
    let shard_count_if_each_takes = |ns: u64| u64::try_from(total_ns.div_ceil(u128::from(ns))).unwrap_or(u64::MAX);
    let shards_for_cpus = (u64::from(hints.cpus.max(1)) * SHARDS_PER_CPU).min(shard_count_if_each_takes(SHARD_NS_MIN));
    cells.div_ceil(shard_count_if_each_takes(shard_ns).max(shards_for_cpus).max(1))
}

/// Returns the largest number below `limit` that `fits`, by binary search. `fits` must be monotonic and hold for 0.
pub fn largest_fit(limit: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut good = 0;
    let mut bad = limit;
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
    fn shards_take_a_second_unless_cpus_would_idle() {
        let cells_per_shard = |cells, cell_ns, cpus| {
            cells_per_shard(cells, cell_ns, PlanHints { shard_cells: None, cpus, ..PlanHints::default() })
        };
        assert_eq!(cells_per_shard(10_000_000, 1000, 1), 1_000_000, "ten seconds make ten shards");
        assert_eq!(cells_per_shard(1_000_000, 1000, 4), 62_500, "one second makes four shards per CPU");
        assert_eq!(cells_per_shard(10_000, 1000, 64), 10_000, "ten milliseconds make one shard");
        assert_eq!(cells_per_shard(7, u64::MAX, 1), 1);
        assert_eq!(cells_per_shard(7, 0, 0), 7);
    }
}
