//! Tiles the output of a matrix product. Used by every operation except `cholesky`.

use super::payload::{ProductTile, TileResult};
use super::real::{Real, Scaling};
use super::shape::Operands;
use super::spec::{Op, Spec};
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::format;
use core::ops::Range;
use forge_projections::adapter::Fault;
use forge_projections::adapter::ShardCosts;
use serde::{Deserialize, Serialize};

pub const TILES_MAX: u64 = 65_536;
pub const TILE_ENTRIES_MAX: u64 = 1 << 23;
/// Target number of multiplications per shard: about one second on one core.
const SHARD_PRODUCTS: u64 = 10_000_000_000;
/// Maximum tile size chosen by the planner.
const SIDE_MAX: u64 = 2048;
/// Maximum height of a single-column tile chosen by the planner.
const COLUMN_MAX: u64 = 1 << 18;
/// The planner does not shrink tiles below this size to occupy more agents.
const SIDE_MIN: u64 = 128;
/// Target number of tiles per slot.
const TILES_PER_SLOT: u64 = 4;
/// Picoseconds per multiply-add on one core with 256-bit SIMD.
pub const PRODUCT_PS: u64 = 60;

/// The tiling of a batch of products. Small products are grouped, several to a tile.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grid {
    pub dtype: Dtype,
    /// The bit pattern of an f64, rounded to `dtype` before use. Likewise `beta`.
    pub alpha: u64,
    pub beta: u64,
    pub inner: u64,
    pub a: MatrixView,
    pub b: MatrixView,
    pub c: Option<MatrixView>,
    /// Whether to compute only the tiles that intersect the lower triangle, and read only that triangle of C.
    pub lower_only: bool,
    pub products: u64,
    pub rows: u64,
    pub cols: u64,
    /// Products per tile; 1 unless a tile covers a whole product.
    products_per_tile: u64,
    tile_rows: u64,
    tile_cols: u64,
}

/// Position of a tile in the output.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tile {
    pub products: Range<u64>,
    pub rows: Range<u64>,
    pub cols: Range<u64>,
}

impl Grid {
    /// Tiles the output, choosing a tile size unless the spec sets one.
    ///
    /// # Errors
    /// `too-many-tiles` or `tile-too-large`.
    pub fn new(spec: &Spec, operands: Operands, slots: u32) -> Result<Grid, Fault> {
        let Operands { products, rows, cols, inner, a, b, c } = operands;
        let [tile_rows, tile_cols] = spec.tile.unwrap_or_else(|| choose_tile(products, rows, cols, inner, slots));
        let (tile_rows, tile_cols) = (tile_rows.min(rows), tile_cols.min(cols));
        let whole = tile_rows == rows && tile_cols == cols;
        let products_per_tile = if whole { choose_group_size(products, rows * cols, inner, slots) } else { 1 };
        let (alpha, beta) = (spec.alpha.to_bits(), spec.beta.to_bits());
        let (dtype, lower_only) = (spec.dtype, spec.op == Op::Syrk);
        let c = c.filter(|_| spec.beta != 0.0);
        let grid = Grid {
            dtype,
            alpha,
            beta,
            inner,
            a,
            b,
            c,
            lower_only,
            products,
            rows,
            cols,
            products_per_tile,
            tile_rows,
            tile_cols,
        };
        let entries = tile_rows.saturating_mul(tile_cols);
        if entries > TILE_ENTRIES_MAX {
            let detail = format!("a {tile_rows}×{tile_cols} tile exceeds the limit of {TILE_ENTRIES_MAX} entries");
            return Err(Fault::new("tile-too-large", detail));
        }
        let [runs, down, across] = grid.counts();
        let count = runs.checked_mul(down).and_then(|tiles| tiles.checked_mul(across));
        if count.is_none_or(|count| count > TILES_MAX) {
            let detail = format!("tile size {tile_rows}×{tile_cols} exceeds the limit of {TILES_MAX} tiles");
            return Err(Fault::new("too-many-tiles", detail));
        }
        Ok(grid)
    }

    /// Returns the number of product groups, tile rows and tile columns.
    fn counts(&self) -> [u64; 3] {
        [
            self.products.div_ceil(self.products_per_tile),
            self.rows.div_ceil(self.tile_rows),
            self.cols.div_ceil(self.tile_cols),
        ]
    }

    /// Number of tiles in tile row `down`.
    fn tiles_in_band(&self, down: u64) -> u64 {
        match self.lower_only {
            true => ((down + 1) * self.tile_rows).min(self.rows).div_ceil(self.tile_cols),
            false => self.counts()[2],
        }
    }

    pub fn tile_count(&self) -> u64 {
        let [runs, down, _] = self.counts();
        match self.lower_only {
            true => (0..down).map(|down| self.tiles_in_band(down)).sum(),
            false => runs * down * self.tiles_in_band(0),
        }
    }

    /// Yields the first tile and the tile count of each tile row. Tiles are numbered in row-major order so that
    /// consecutive shards reuse a cached panel of A.
    pub fn tile_bands(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let [runs, down, _] = self.counts();
        let mut first = 0;
        (0..runs * down).map(move |band| {
            let across = self.tiles_in_band(band % down);
            first += across;
            (first - across, across)
        })
    }

    /// Returns the index of the tile that contains an entry of the lower triangle.
    pub fn lower_tile(&self, row: u64, col: u64) -> u64 {
        let down = row / self.tile_rows;
        (0..down).map(|down| self.tiles_in_band(down)).sum::<u64>() + col / self.tile_cols
    }

    /// Returns the position of tile `index`.
    ///
    /// # Panics
    /// If `index` is out of range.
    pub fn tile(&self, index: u64) -> Tile {
        let [_, down_count, _] = self.counts();
        let (band, across) = match self.lower_only {
            false => (index / self.tiles_in_band(0), index % self.tiles_in_band(0)),
            true => {
                let (mut down, mut left) = (0, index);
                while left >= self.tiles_in_band(down) {
                    left -= self.tiles_in_band(down);
                    down += 1;
                }
                (down, left)
            }
        };
        let cut = |at: u64, length: u64, end: u64| (at * length).min(end)..((at + 1) * length).min(end);
        let tile = Tile {
            products: cut(band / down_count, self.products_per_tile, self.products),
            rows: cut(band % down_count, self.tile_rows, self.rows),
            cols: cut(across, self.tile_cols, self.cols),
        };
        assert!(
            !tile.products.is_empty() && !tile.rows.is_empty() && !tile.cols.is_empty(),
            "tile {index} is out of range"
        );
        tile
    }

    /// Returns the payload for tile `index`.
    pub fn work(&self, index: u64) -> ProductTile {
        let Tile { products, rows, cols } = self.tile(index);
        ProductTile {
            tile: index,
            dtype: self.dtype,
            alpha: self.alpha,
            beta: self.beta,
            inner: self.inner,
            a: self.a.clone(),
            b: self.b.clone(),
            c: self.c.clone(),
            symmetric: self.lower_only,
            products,
            rows,
            cols,
        }
    }

    /// Returns whether `result` has the index and shape of this tile.
    pub fn accepts(&self, index: u64, result: &TileResult) -> bool {
        let Tile { products, rows, cols } = self.tile(index);
        let rows = (products.end - products.start) * (rows.end - rows.start);
        result.fits(index, rows, cols.end - cols.start, self.dtype)
    }

    /// Shape of a full tile. Edge tiles may be smaller.
    pub fn tile_shape(&self) -> [u64; 2] {
        [self.tile_rows, self.tile_cols]
    }

    /// Returns an upper bound on an agent's memory for one tile.
    pub fn kernel_bytes(&self) -> u64 {
        super::memory::kernel_bytes(self.dtype, self.products_per_tile, self.tile_shape(), self.inner)
    }

    /// Estimated run time per tile.
    pub fn tile_cost_ns(&self) -> u64 {
        cost_ns(self.products_per_tile * self.tile_rows * self.tile_cols, self.inner + 16)
    }

    /// Returns the cost of each tile. For a symmetric output, only the lower triangle counts.
    pub fn costs(&self) -> ShardCosts {
        let [runs, down, _] = self.counts();
        let cut = |at: u64, length: u64, end: u64| (at * length).min(end)..((at + 1) * length).min(end);
        let tiles = (0..runs * down).flat_map(|band| {
            let products = cut(band / down, self.products_per_tile, self.products);
            let rows = cut(band % down, self.tile_rows, self.rows);
            (0..self.tiles_in_band(band % down)).map(move |across| {
                let cols = cut(across, self.tile_cols, self.cols);
                let entries = if self.lower_only { lower_entries(&rows, &cols) } else { length(&rows) * length(&cols) };
                cost_ns(length(&products) * entries, self.inner + 16)
            })
        });
        tiles.collect()
    }
}

pub fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

/// Number of entries on and below the matrix diagonal.
pub fn lower_entries(rows: &Range<u64>, cols: &Range<u64>) -> u64 {
    // In closed form, because every replica computes this for each tile. The first `end` rows hold a triangle, and full
    // rows below it.
    let up_to = |end: u64| {
        let (height, width) = (u128::from(end.saturating_sub(cols.start)), u128::from(length(cols)));
        let side = height.min(width);
        side * (side + 1) / 2 + (height - side) * width
    };
    (up_to(rows.end) - up_to(rows.start)) as u64
}

/// Estimated time to compute `entries` dot products of length `products`.
pub fn cost_ns(entries: u64, products: u64) -> u64 {
    let picoseconds = u128::from(entries) * u128::from(products) * u128::from(PRODUCT_PS);
    u64::try_from(picoseconds / 1000).unwrap_or(u64::MAX)
}

impl ProductTile {
    /// Returns `alpha` and `beta` rounded to the job's dtype.
    pub fn scaling<T: Real>(&self) -> Scaling<T> {
        let scalar = |bits| T::from_f64(f64::from_bits(bits));
        Scaling { alpha: scalar(self.alpha), beta: scalar(self.beta) }
    }
}

/// Chooses square tiles that take about a second, or smaller ones if there are many slots.
fn choose_tile(products: u64, rows: u64, cols: u64, inner: u64, slots: u32) -> [u64; 2] {
    let entries = (SHARD_PRODUCTS / inner.max(1)).clamp(SIDE_MIN * SIDE_MIN, SIDE_MAX * SIDE_MAX);
    let mut side = entries.isqrt().next_multiple_of(64).min(SIDE_MAX);
    if cols == 1 {
        // A matrix-vector product is bound by reading A, so size tiles to read 64 MiB of it.
        let side = (TILE_ENTRIES_MAX / inner.max(1)).clamp(1, COLUMN_MAX).max(rows.div_ceil(TILES_MAX));
        return [side, 1];
    }
    let tiles = |side: u64| products.saturating_mul(rows.div_ceil(side)).saturating_mul(cols.div_ceil(side));
    while side > SIDE_MIN && tiles(side) < TILES_PER_SLOT * u64::from(slots.max(1)) {
        side /= 2;
    }
    while tiles(side) > TILES_MAX && side < SIDE_MAX {
        side = (side * 2).min(SIDE_MAX);
    }
    [side, side]
}

/// Chooses the number of whole products per tile.
fn choose_group_size(products: u64, entries: u64, inner: u64, slots: u32) -> u64 {
    let cost = entries.saturating_mul(inner + 16);
    let products_per_tile =
        (SHARD_PRODUCTS / cost.max(1)).min(products.div_ceil(TILES_PER_SLOT * u64::from(slots.max(1))));
    products_per_tile.max(products.div_ceil(TILES_MAX)).min(TILE_ENTRIES_MAX / entries.max(1)).max(1)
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
