//! Tiles the output of a matrix product. Used by every operation except `cholesky`.

use super::cost::{nanoseconds, product_entry_ps};
use super::gemm::length;
use super::payload::{Product, ProductTile, Tile};
use super::spec::{Op, Spec};
use alloc::format;
use core::ops::Range;
use forge_contract::adapter::{Fault, ShardCosts};
use forge_event::FailureCode;
use serde::{Deserialize, Serialize};

pub const TILES_MAX: u64 = 65_536;
/// Maximum number of matrix entries in one tile.
pub const TILE_ENTRIES_MAX: u64 = 1 << 23;
/// Target run time per shard, in picoseconds. It is long, because a larger tile reads less for each entry.
const SHARD_PS: u64 = 8_000_000_000_000;
/// The shortest run time per shard, in picoseconds, to which the planner shrinks shards in order to keep more CPUs
/// busy.
const SHARD_PS_MIN: u64 = 20_000_000_000;
/// Maximum side of a square tile chosen by the planner.
const SIDE_MAX: u64 = 2560;
/// Maximum number of tiles that the planner puts along the shorter side of the output. Every row of tiles reads all of
/// B, and every column all of A.
const TILES_ACROSS_MAX: u64 = 16;
/// A long tile reads its operands in panels of about this many entries.
const LONG_PANEL_ENTRIES: u64 = 1 << 21;
/// Minimum side of a tile chosen by the planner. A smaller tile spends more time reading its rows of A and columns of B
/// than multiplying them.
const SIDE_MIN: u64 = 256;
/// Target number of tiles per CPU.
const TILES_PER_CPU: u64 = 4;
/// Limits up to which a product is small enough for the hub to check every tile in full: the number of its tiles, and
/// the total number of entries of A and B that those tiles read.
const SMALL_TILES_MAX: u64 = 64;
const SMALL_PANEL_ENTRIES_MAX: u64 = 1 << 22;

/// The tiling of a batch of products. Small products are grouped, several to a tile.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Grid {
    pub product: Product,
    /// Whether to compute only the tiles that intersect the lower triangle.
    pub lower_only: bool,
    /// The number of matrices, rows and columns in a full tile. A tile spans several matrices only if it contains each
    /// of them entirely.
    pub tile_shape: [u64; 3],
}

impl Grid {
    /// Tiles the output, choosing a tile size unless the spec sets one.
    ///
    /// # Errors
    /// `too_many_tiles` or `tile_too_large`.
    pub fn new(spec: &Spec, product: Product, cpus: u32) -> Result<Grid, Fault> {
        let [matrix_count, rows, cols] = product.shape();
        let entries = target_entries(&product, cpus);
        let [height, width] = spec.tile.unwrap_or_else(|| choose_tile(&product, entries));
        let height = height.min(rows);
        let width = width.min(cols);
        if height * width > TILE_ENTRIES_MAX {
            let detail = format!("a {height}×{width} tile exceeds the limit of {TILE_ENTRIES_MAX} entries");
            return Err(Fault::new(FailureCode::TileTooLarge, detail));
        }
        // If a tile covers a whole matrix, it may hold several matrices of a batch.
        let matrices_per_tile =
            if (height, width) == (rows, cols) { (entries / (rows * cols)).clamp(1, matrix_count) } else { 1 };
        let grid = Grid { product, lower_only: spec.op == Op::Syrk, tile_shape: [matrices_per_tile, height, width] };
        if grid.counts().iter().product::<u64>() > TILES_MAX {
            let detail = format!("with tile size {height}×{width}, the output exceeds the limit of {TILES_MAX} tiles");
            return Err(Fault::new(FailureCode::TooManyTiles, detail));
        }
        Ok(grid)
    }

    /// Returns the number of groups of matrices, tile rows and tile columns.
    fn counts(&self) -> [u64; 3] {
        let shape = self.product.shape();
        core::array::from_fn(|axis| shape[axis].div_ceil(self.tile_shape[axis]))
    }

    /// Yields the number of tiles in each *band*, or row of tiles. Tiles are numbered in row-major order, so that
    /// consecutive shards reuse the same cached rows of A.
    pub fn band_lengths(&self) -> impl Iterator<Item = u64> + '_ {
        let [groups, down, across] = self.counts();
        let [_, height, width] = self.tile_shape;
        (0..groups * down)
            .map(move |band| if self.lower_only { ((band + 1) * height).div_ceil(width).min(across) } else { across })
    }

    /// Returns the number of tiles that are computed.
    pub fn tile_count(&self) -> u64 {
        if self.lower_only { self.band_lengths().sum() } else { self.counts().iter().product() }
    }

    /// Whether it takes the hub only milliseconds to check every tile in full.
    pub fn is_small(&self) -> bool {
        let [group, height, width] = self.tile_shape;
        let count = self.tile_count();
        let entries = (count * group * (height + width)).saturating_mul(self.product.inner);
        count <= SMALL_TILES_MAX && entries <= SMALL_PANEL_ENTRIES_MAX
    }

    /// Returns the index of the band (row of tiles) that holds row `row` of matrix number `matrix` in the batch.
    pub fn band_of(&self, matrix: u64, row: u64) -> u64 {
        matrix / self.tile_shape[0] * self.counts()[1] + row / self.tile_shape[1]
    }

    /// Returns the position in the output of the tile in column `across` of the row of tiles `band`.
    pub fn tile(&self, band: u64, across: u64) -> Tile {
        let shape = self.product.shape();
        let down = self.counts()[1];
        let cut =
            |axis: usize, at: u64| at * self.tile_shape[axis]..((at + 1) * self.tile_shape[axis]).min(shape[axis]);
        Tile { matrices: cut(0, band / down), rows: cut(1, band % down), cols: cut(2, across) }
    }

    /// Returns the description of the work that an agent gets for tile `index`.
    pub fn work(&self, index: u64) -> ProductTile {
        let mut band = 0;
        let mut index_in_band = index;
        if self.lower_only {
            // The bands (rows of tiles) of a triangle differ in length, so skip whole bands until the index fits.
            for length in self.band_lengths() {
                let Some(rest) = index_in_band.checked_sub(length) else { break };
                band += 1;
                index_in_band = rest;
            }
        } else {
            band = index / self.counts()[2];
            index_in_band = index % self.counts()[2];
        }
        let tile = self.tile(band, index_in_band);
        ProductTile { index, product: self.product, is_symmetric: self.lower_only && tile.rows == tile.cols, tile }
    }

    /// Returns the cost of each tile. For a symmetric output, only the lower triangle counts.
    pub fn costs(&self) -> ShardCosts {
        let entry_ps = u128::from(product_entry_ps(&self.product));
        let cost = |tile: Tile| {
            let entries =
                if self.lower_only { lower_entries(&tile.rows, &tile.cols) } else { tile.shape().iter().product() };
            nanoseconds(u128::from(entries) * entry_ps)
        };
        let bands = (0..).zip(self.band_lengths());
        bands.flat_map(|(band, length)| (0..length).map(move |across| self.tile(band, across))).map(cost).collect()
    }
}

/// Returns how many entries of the block `rows` × `cols` lie on or below the matrix diagonal.
pub fn lower_entries(rows: &Range<u64>, cols: &Range<u64>) -> u64 {
    // `up_to` counts the entries in the rows before `end`, which form a triangle with full rows below it. It uses a
    // formula instead of a loop, because every replica computes this for every tile.
    let up_to = |end: u64| {
        let height = u128::from(end.saturating_sub(cols.start));
        let width = u128::from(length(cols));
        let side = height.min(width);
        side * (side + 1) / 2 + (height - side) * width
    };
    (up_to(rows.end) - up_to(rows.start)) as u64
}

/// Returns how many entries a tile should have. That is as many as take a few seconds to compute, or fewer if there
/// would be too few tiles to keep the CPUs busy.
fn target_entries(product: &Product, cpus: u32) -> u64 {
    let total = product.shape().iter().product::<u64>();
    let entry_ps = product_entry_ps(product);
    let for_cpus = total.div_ceil(TILES_PER_CPU * u64::from(cpus.max(1))).max(SHARD_PS_MIN / entry_ps);
    // Tiles at the edges are smaller, so stay well below the limit on their number.
    for_cpus.min(SHARD_PS / entry_ps).max(total.div_ceil(TILES_MAX / 8)).min(SIDE_MAX * SIDE_MAX)
}

/// Chooses tiles of about `entries` entries that divide the output evenly, and are as square as it allows.
fn choose_tile(product: &Product, entries: u64) -> [u64; 2] {
    let [_, rows, cols] = product.shape();
    let side = entries.isqrt().max(SIDE_MIN).max(rows.min(cols).div_ceil(TILES_ACROSS_MAX).min(SIDE_MAX));
    // A shard holds only a limited number of entries of A and B at a time, so the longer its tile, the less of the
    // inner dimension it can read at once. Cap the tile's length to keep those reads efficient.
    let longest = LONG_PANEL_ENTRIES / (2 * product.inner.clamp(1, SIDE_MIN));
    let tile_length = |length: u64, other_length: u64| {
        let wanted = (entries / other_length.min(side)).min(longest).max(side);
        // Keep the number of tiles, but even out their lengths.
        length.div_ceil(length.div_ceil(wanted))
    };
    [tile_length(rows, cols), tile_length(cols, rows)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_entries_match_a_count() {
        let ranges = || (0..7).flat_map(|start| (start..7).map(move |end| start..end));
        for (rows, cols) in ranges().flat_map(|rows| ranges().map(move |cols| (rows.clone(), cols))) {
            let count: usize = rows.clone().map(|row| cols.clone().filter(|col| *col <= row).count()).sum();
            assert_eq!(lower_entries(&rows, &cols), count as u64, "{rows:?} × {cols:?}");
        }
        assert_eq!(lower_entries(&(0..1 << 60), &(1..2)), (1 << 60) - 1, "no loop over the rows");
    }
}
