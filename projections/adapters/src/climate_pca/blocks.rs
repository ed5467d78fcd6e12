//! Cuts Y, the samples × points matrix of weighted anomalies, into blocks, and groups the blocks into shards.
//!
//! Y is cut along one side, into *lines*: either its rows or its columns. Let A be the matrix whose rows are those lines,
//! so that A is Y or Yᵀ. The modes follow from the leading eigenvectors of G = AᵀA, and every block of lines adds one
//! term to G. So an agent can compute its term of G, or of a product with G, from its own blocks alone.
//!
//! The blocks depend only on the input files. Their terms are added [pairwise](crate::pairwise), as in a binary tree, and a shard is a
//! subtree. The sums therefore have the same bits however many shards there are.

use super::cost;
use super::grid::PointOrder;
use super::memory;
use super::stage::Size;
use super::storage::Storage;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::PlanHints;
use serde::{Deserialize, Serialize};

/// Maximum number of shards in a stage. The next stage's plan lists their results.
pub const SHARDS_MAX: u64 = 256;
/// Maximum number of rows (and columns) of a Gram matrix G that is formed.
pub const ORDER_MAX: u64 = 4096;
/// Forming G is cheaper than iterating on the data up to this many rows for each vector that an iteration multiplies.
const GRAM_ROWS_PER_VECTOR: u64 = 96;
/// G is also formed if that takes at most this many multiply-adds, because each iteration takes two stages.
const QUICK_GRAM_TERMS: u64 = 1 << 32;
/// The number of blocks, unless they would then have too few or too many entries.
const BLOCKS_USUAL: u64 = 64;
const BLOCK_ENTRIES: Range<u64> = 1 << 20..1 << 24;
/// A block may be this large if smaller ones would read or decompress the same bytes many times.
const BLOCK_BYTES_MAX: u64 = 512 << 20;
/// A matrix of at most this many entries has [`SMALL_BLOCKS`] blocks, which a client may spread over as many shards.
const SMALL_ENTRIES_MAX: u64 = 1 << 16;
const SMALL_BLOCKS: u64 = 8;
/// The blocks are chosen for this many CPUs, because they must not depend on the actual fleet.
const TYPICAL_CPUS: u64 = 8;
/// The time to find a block's values in one more file.
const FILE_NS: f64 = 50_000.0;
/// The range of times that one shard should take in all stages together.
const SHARD_NS: Range<u64> = 40_000_000..20_000_000_000;

/// The side along which Y is cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Split {
    /// A line is the time series of one grid point, and G is Y Yᵀ.
    Points,
    /// A line is one sample, and G is Yᵀ Y.
    Samples,
}

/// How Y is cut into blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Blocks {
    pub split: Split,
    pub lines: u64,
    /// The length of a line, which is the number of rows (and columns) of G.
    pub order: u64,
    /// The number of lines in every block but the last.
    pub block_lines: u64,
    /// The time that it takes to fetch and decompress a line's share of the files.
    pub line_read_ns: u64,
}

/// The input file from which the time to read all of them is estimated.
#[derive(Clone, Copy, Debug)]
pub struct TypicalFile<'a> {
    pub storage: &'a Storage,
    pub order: &'a PointOrder,
    pub samples: u64,
}

impl Blocks {
    /// Returns the usual blocks for one way of cutting Y.
    pub fn usual(size: Size, split: Split) -> Blocks {
        let (lines, order) = match split {
            Split::Points => (size.points, size.samples),
            Split::Samples => (size.samples, size.points),
        };
        let block_lines = if lines * order <= SMALL_ENTRIES_MAX {
            lines.div_ceil(SMALL_BLOCKS)
        } else {
            let limits = [BLOCK_ENTRIES.start, BLOCK_ENTRIES.end].map(|entries| entries.div_ceil(order));
            lines.div_ceil(BLOCKS_USUAL).clamp(limits[0], limits[1]).min(lines)
        };
        Blocks { split, lines, order, block_lines, line_read_ns: 0 }
    }

    /// Returns the usual blocks along the longer side of Y, which make G as small as possible.
    pub fn along_longer_side(size: Size) -> Blocks {
        Blocks::usual(size, if size.samples <= size.points { Split::Points } else { Split::Samples })
    }

    /// Chooses the blocks with which a typical fleet finishes soonest. A value takes `value_bytes` in memory.
    pub fn choose(size: Size, file: TypicalFile<'_>, value_bytes: u64) -> Blocks {
        let first = Blocks::along_longer_side(size);
        if first.count() == 1 || size.samples * size.points <= SMALL_ENTRIES_MAX {
            return first.with_read_time(size, file);
        }
        let other = Blocks::usual(size, if first.split == Split::Points { Split::Samples } else { Split::Points });
        let mut candidates: Vec<Blocks> = Vec::new();
        for mut blocks in [first, other] {
            if blocks == other && memory::solver_bytes(size, other) > memory::SOLVER_BYTES_MAX {
                continue;
            }
            candidates.push(blocks.with_read_time(size, file));
            while blocks.count() > 1 && 2 * blocks.block_lines * blocks.order * value_bytes <= BLOCK_BYTES_MAX {
                blocks.block_lines = blocks.lines.min(2 * blocks.block_lines);
                candidates.push(blocks.with_read_time(size, file));
            }
        }
        let duration_ns = |blocks: &Blocks| {
            let shards = blocks.count().min(TYPICAL_CPUS);
            cost::passes_ns(size, *blocks) / shards + shards * cost::exchange_ns(size, *blocks)
        };
        // Small blocks suit a larger fleet too, so the first candidate that is nearly the best one wins.
        let best_ns = candidates.iter().map(duration_ns).min().expect("there are candidates");
        let is_good = |blocks: &Blocks| duration_ns(blocks) <= best_ns + best_ns / 16;
        candidates.into_iter().find(is_good).expect("the best candidate is good")
    }

    fn with_read_time(self, size: Size, file: TypicalFile<'_>) -> Blocks {
        let [samples, points] = self.extent(0..self.block_lines).map(|range| range.end);
        let samples = samples.min(file.samples);
        let read_count = size.samples.div_ceil(samples) as f64 * size.points.div_ceil(points) as f64;
        let read_ns = read_count * (FILE_NS + file.storage.block_read_ns(file.order, samples, points));
        // The limit keeps the sums of costs from overflowing, whatever the file claims.
        Blocks { line_read_ns: (read_ns.min(1e16) as u64).div_ceil(self.lines), ..self }
    }

    /// Returns the number of blocks.
    pub fn count(self) -> u64 {
        self.lines.div_ceil(self.block_lines)
    }

    /// Returns the samples and the points that some lines cover.
    pub fn extent(self, lines: Range<u64>) -> [Range<u64>; 2] {
        match self.split {
            Split::Points => [0..self.order, lines],
            Split::Samples => [lines, 0..self.order],
        }
    }

    /// Returns whether G is formed. If not, the modes are found by multiplying vectors with the blocks again and again.
    pub fn forms_gram(self, size: Size) -> bool {
        self.order <= ORDER_MAX
            && (self.order <= GRAM_ROWS_PER_VECTOR * size.block()
                || self.order * self.order / 2 * self.lines <= QUICK_GRAM_TERMS)
    }

    /// Returns the most shards that are worth having. Each returns a whole term of a sum, which one agent has to add.
    pub fn shards_max(self, size: Size) -> u64 {
        let passes_ns = cost::passes_ns(size, self);
        let balanced = (passes_ns / cost::exchange_ns(size, self)).isqrt();
        balanced.min(passes_ns / SHARD_NS.start).clamp(1, SHARDS_MAX.min(self.count()))
    }

    /// Returns the number of lines in every shard but the last. It is a power of two times that of a block.
    pub fn shard_lines(self, size: Size, hints: PlanHints) -> u64 {
        let wanted = match hints.shard_cells {
            Some(cells) => self.lines.div_ceil(cells.max(1)),
            None => (2 * u64::from(hints.cpus.max(1))).max(cost::passes_ns(size, self) / SHARD_NS.end),
        };
        let is_free = hints.shard_cells.is_some() && self.lines * self.order <= SMALL_ENTRIES_MAX;
        let shards = if is_free { wanted } else { wanted.min(self.shards_max(size)) };
        let blocks =
            if shards == 1 { self.count().next_power_of_two() } else { 1 << self.count().div_ceil(shards).ilog2() };
        self.block_lines * blocks.max(self.count().div_ceil(SHARDS_MAX).next_power_of_two())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::climate_pca::attributes::Decoding;
    use crate::climate_pca::storage::{Filter, Role};
    use crate::number::Number;
    use alloc::vec;

    /// Returns the side and the number of blocks for a file of floats, which is compressed if it has a chunk shape.
    fn cut(samples: u64, points: u64, chunk_shape: Option<[u64; 2]>) -> (Split, u64) {
        let axes = [(Role::Time, samples), (Role::Space(0), points)];
        let mut storage = Storage::contiguous(&axes, Decoding::plain(Number::F32), 0);
        if let Some(shape) = chunk_shape {
            storage.axes.iter_mut().zip(shape).for_each(|(axis, length)| axis.chunk_length = length);
            storage.pack_strides();
            storage.filters.push(Filter { id: 1, parameters: Vec::new() });
        }
        let order = PointOrder(vec![(0, Vec::from_iter(0..points as u32))]);
        let size = Size { samples, points, groups: 1, trends: 0, modes: 10 };
        let blocks = Blocks::choose(size, TypicalFile { storage: &storage, order: &order, samples }, 4);
        (blocks.split, blocks.count())
    }

    #[test]
    fn blocks_follow_the_shape_and_the_chunks() {
        assert_eq!(cut(500, 1 << 20, None), (Split::Points, 64));
        assert_eq!(cut(1 << 20, 500, None), (Split::Samples, 64));
        assert_eq!(cut(20_000, 25_000, None), (Split::Samples, 64), "the columns would be read in short pieces");
        assert_eq!(cut(1 << 20, 500, Some([100, 500])), (Split::Samples, 64));
        assert_eq!(cut(25_000, 20_000, Some([25_000, 10])), (Split::Points, 64), "a chunk has whole time series");
        assert_eq!(cut(2400, 400_000, Some([1, 400_000])), (Split::Points, 8), "each block decompresses everything");
    }
}
