//! Splits the inner dimension of a product whose output is too small to give every CPU a tile, such as `Aᵀ·A` for a tall
//! matrix A.

use super::assemble::OUTPUT;
use super::gemm::symmetric;
use super::grid::Grid;
use super::payload::{ProductSlice, SUM_TERMS};
use crate::npy::{Header, doubles};
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, PlanHints, ShardCosts};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Maximum number of entries in the output, which a shard computes whole.
const OUTPUT_ENTRIES_MAX: u64 = 1 << 20;
/// A block of terms must read at least this many times as many entries as it has sums, which cross the hub.
const REDUCTION_MIN: u64 = 8;
/// Maximum number of sums that a shard stores.
const SHARD_SUMS_MAX: u64 = 1 << 22;
/// A slice reads at least this many entries, and at most so many unless the limit on slices says otherwise.
const SHARD_ENTRIES: [u64; 2] = [1 << 21, 1 << 28];
const SLICES_MAX: u64 = 1024;

/// A product whose shards are slices of its inner dimension.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Slices {
    /// The tiles that the product would otherwise have, which determine its price.
    pub grid: Grid,
    /// The number of terms in every slice but the last.
    pub slice_terms: u64,
}

impl Slices {
    /// Slices a product, or returns `None` if it is better split into tiles.
    pub fn new(grid: &Grid, hints: PlanHints) -> Option<Slices> {
        let product = &grid.product;
        let [count, rows, cols] = product.shape();
        let block_reads = (rows + cols) * SUM_TERMS;
        let cpus = u64::from(hints.cpus.max(1));
        // The hub adds C to the sums, and cannot read a volume.
        let is_possible = count == 1
            && rows * cols <= OUTPUT_ENTRIES_MAX.min(block_reads / REDUCTION_MIN)
            && !(hints.reads_volumes && product.c.is_some());
        if !is_possible || grid.tile_count() > (cpus / 2).max(1) {
            return None;
        }
        let block_count = product.inner.div_ceil(SUM_TERMS);
        let [blocks_min, blocks_max] = SHARD_ENTRIES.map(|entries| entries.div_ceil(block_reads));
        let blocks = block_count.div_ceil(cpus).clamp(blocks_min, blocks_max).max(block_count.div_ceil(SLICES_MAX));
        let blocks = blocks.min(SHARD_SUMS_MAX / (rows * cols));
        let is_worthwhile = (2..=super::grid::TILES_MAX).contains(&block_count.div_ceil(blocks));
        is_worthwhile.then(|| Slices { grid: grid.clone(), slice_terms: blocks * SUM_TERMS })
    }

    /// Returns the number of slices.
    pub fn count(&self) -> u64 {
        self.grid.product.inner.div_ceil(self.slice_terms)
    }

    /// Returns the description of the work that an agent gets for slice `index`.
    pub fn work(&self, index: u64) -> ProductSlice {
        let product = self.grid.product;
        let terms = index * self.slice_terms..product.inner.min((index + 1) * self.slice_terms);
        ProductSlice { index, product, terms, is_symmetric: self.grid.lower_only }
    }

    /// Returns the cost of each slice. Together they cost as much as the tiles would.
    pub fn costs(&self) -> ShardCosts {
        let inner = self.grid.product.inner;
        let total_ns = self.grid.costs().total();
        let cost = |terms: u64| (total_ns * u128::from(terms) / u128::from(inner)) as u64;
        let mut costs = ShardCosts::default();
        costs.push(self.count() - 1, cost(self.slice_terms));
        costs.push(1, cost(inner - (self.count() - 1) * self.slice_terms));
        costs
    }

    /// Adds up the `results` of all slices, and stores the output as a `.npy` blob of this `shape`.
    ///
    /// # Errors
    /// If a blob cannot be read or stored.
    pub fn add_up(&self, results: &[Digest], shape: &[u64], blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
        /// The sums of small blocks are read this many at a time.
        const READ_SUMS: u64 = 1 << 15;
        let product = &self.grid.product;
        let [_, rows, cols] = product.shape();
        if rows * cols > READ_SUMS {
            blobs.reserve(5 * 8 * rows * cols, OUTPUT)?;
        }
        let mut sums: Vec<f64> = Vec::new();
        for (index, blob) in (0..).zip(results) {
            let work = self.work(index);
            let entries = work.block_entries();
            for blocks in super::gemm::pieces(0..work.block_count(), (READ_SUMS / entries).max(1)) {
                let read = doubles(blobs, blob, blocks.start * entries, (blocks.end - blocks.start) * entries)?;
                for block in read.chunks_exact(entries as usize) {
                    // The first block is assigned, since adding it to zero would lose the sign of a negative zero.
                    if sums.is_empty() {
                        sums = block.to_vec();
                    } else {
                        sums.iter_mut().zip(block).for_each(|(sum, block)| *sum += block);
                    }
                }
            }
        }
        if self.grid.lower_only {
            sums = symmetric(&sums, rows as usize);
        }
        product.scale(&mut sums, product.c.map(|c| c.reader().block(0, [&(0..rows), &(0..cols)], blobs)).transpose()?);
        let mut bytes = Vec::new();
        product.dtype.encode(&sums, &mut bytes);
        Header::c_order(product.dtype, shape).store(core::iter::once(Ok(bytes)), blobs)
    }
}
