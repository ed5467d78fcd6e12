//! Plans a tiled, left-looking Cholesky factorization `A = L·Lᵀ`.
//!
//! Each column of tiles takes two stages: the diagonal tile, then the tiles below it. An entry starts as `s = a_ij`, is
//! updated as `s = RN(s - RN(l_ik·l_jk))` for ascending `k`, and finishes as `RN(s / l_jj)`, or `RN(√s)` on the
//! diagonal. This order is independent of the tiling. Only the lower triangle of A is read.

use super::assemble::{self, Band};
use super::grid::length;
use super::payload::{FactorTile, TileResult};
use super::shape::Operands;
use super::spec::Spec;
use super::view::MatrixView;
use crate::encoding::decode;
use crate::npy::Dtype;
use crate::shard_results::ShardResults;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, FinishedStage, ShardCosts};
use serde::{Deserialize, Serialize};

/// Maximum number of tiles along the diagonal. A plan lists up to 32 × 32 finished tiles inline.
pub const TILES_ACROSS_MAX: u64 = 64;
/// Target number of tiles along the diagonal.
const TILES_ACROSS: u64 = 16;
/// Minimum and maximum tile size chosen by the planner.
const SIDES: [u64; 2] = [64, 2048];
const TILE_ENTRIES_MAX: u64 = super::grid::TILE_ENTRIES_MAX;

/// One stage: the diagonal tile of a column, or the tiles below it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CholeskyStage {
    pub dtype: Dtype,
    a: MatrixView,
    pub order: u64,
    side: u64,
    /// Index of the tile column.
    col: u64,
    /// Finished tiles to the left of this column, in row-major order starting at row `col`.
    left: Vec<Digest>,
    /// The column's diagonal tile; `None` if this stage computes it.
    diagonal: Option<Digest>,
}

impl CholeskyStage {
    /// Plans the stage that follows `done`.
    ///
    /// # Errors
    /// `too-many-tiles` or `tile-too-large`.
    pub fn next(spec: &Spec, operands: Operands, done: &[FinishedStage<'_>]) -> Result<CholeskyStage, Fault> {
        let order = operands.rows;
        let chosen = order.div_ceil(TILES_ACROSS).next_multiple_of(64).clamp(SIDES[0], SIDES[1]);
        let side = spec.tile.map_or(chosen.max(order.div_ceil(TILES_ACROSS_MAX)), |tile| tile[0]).min(order);
        if side.saturating_mul(side) > TILE_ENTRIES_MAX {
            let detail = format!("a {side}×{side} tile exceeds the limit of {TILE_ENTRIES_MAX} entries");
            return Err(Fault::new("tile-too-large", detail));
        }
        if order.div_ceil(side) > TILES_ACROSS_MAX {
            let detail = format!("tile size {side} yields {} tiles along the diagonal", order.div_ceil(side));
            return Err(Fault::new("too-many-tiles", format!("{detail}; the limit is {TILES_ACROSS_MAX}")));
        }
        let tiles = Tiles::of(done);
        let col = done.len() as u64 / 2;
        let below = done.len() % 2 == 1;
        let last_row = if below { order.div_ceil(side) } else { col + 1 };
        let left = (col..last_row).flat_map(|row| (0..col).map(move |col| (row, col)));
        let left = left.map(|(row, col)| tiles.get(row, col)).collect();
        let diagonal = below.then(|| tiles.get(col, col));
        Ok(CholeskyStage { dtype: spec.dtype, a: operands.a, order, side, col, left, diagonal })
    }

    /// Number of tiles along the diagonal.
    fn tiles_across(&self) -> u64 {
        self.order.div_ceil(self.side)
    }

    pub fn tile_count(&self) -> u64 {
        if self.diagonal.is_some() { self.tiles_across() - self.col - 1 } else { 1 }
    }

    /// Number of stages in the whole factorization.
    pub fn stage_count(&self) -> u32 {
        u32::try_from(2 * self.tiles_across() - 1).unwrap_or(u32::MAX)
    }

    pub fn is_last(&self) -> bool {
        self.col + 1 == self.tiles_across()
    }

    /// Returns the payload for tile `index`.
    pub fn work(&self, index: u64) -> FactorTile {
        let of_row = |row: u64| self.left[(row * self.col) as usize..((row + 1) * self.col) as usize].to_vec();
        let below = if self.diagonal.is_some() { index + 1 } else { 0 };
        FactorTile {
            tile: index,
            dtype: self.dtype,
            a: self.a.clone(),
            order: self.order,
            side: self.side,
            row: self.col + below,
            col: self.col,
            left: of_row(below),
            above: if below > 0 { of_row(0) } else { Vec::new() },
            diagonal: self.diagonal,
        }
    }

    /// Returns whether `result` has the index and shape of this tile.
    pub fn accepts(&self, index: u64, result: &TileResult) -> bool {
        let work = self.work(index);
        result.fits(index, length(&work.range(work.row)), length(&work.range(work.col)), self.dtype)
    }

    /// Shape of a full tile. Edge tiles may be smaller.
    pub fn tile_shape(&self) -> [u64; 2] {
        [self.side; 2]
    }

    /// Returns an upper bound on an agent's memory for one tile.
    pub fn kernel_bytes(&self) -> u64 {
        super::memory::kernel_bytes(self.dtype, 1, self.tile_shape(), self.col * self.side)
    }

    /// Estimated run time per tile.
    pub fn tile_cost_ns(&self) -> u64 {
        let products = self.side * self.side * (self.side * (self.col + 1) + 16);
        products.saturating_mul(super::grid::PRODUCT_PS) / 1000
    }

    /// Returns the cost of each tile. An entry in column `j` is a sum of `j` products.
    pub fn costs(&self) -> ShardCosts {
        let range = |tile: u64| tile * self.side..((tile + 1) * self.side).min(self.order);
        let rows = if self.diagonal.is_some() { self.col + 1..self.tiles_across() } else { self.col..self.col + 1 };
        let products = |row: u64| -> u64 {
            let rows = range(row);
            range(self.col).map(|col| (rows.end - rows.start.max(col)) * (col + 16)).sum()
        };
        rows.map(|row| super::grid::cost_ns(products(row), 1)).collect()
    }
}

/// Finished tiles, indexed by stage.
struct Tiles(Vec<Vec<Digest>>);

impl Tiles {
    fn of(done: &[FinishedStage<'_>]) -> Tiles {
        let blob = |result: &[u8]| decode::<TileResult>(result).expect("stored results passed their checks").blob;
        Tiles(done.iter().map(|stage| ShardResults::of(stage).parts().map(blob).collect()).collect())
    }

    fn get(&self, row: u64, col: u64) -> Digest {
        match row == col {
            true => self.0[2 * col as usize][0],
            false => self.0[2 * col as usize + 1][(row - col - 1) as usize],
        }
    }
}

/// Stores L as a `.npy` blob, with zeros above the diagonal.
///
/// # Errors
/// If a blob cannot be read or stored.
pub fn factor(last: &CholeskyStage, done: &[FinishedStage<'_>], blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
    let tiles = Tiles::of(done);
    let range = |at: u64| at * last.side..((at + 1) * last.side).min(last.order);
    let bands = (0..last.tiles_across()).map(|row| Band {
        height: length(&range(row)),
        tiles: (0..=row).map(|col| (tiles.get(row, col), range(col))).collect(),
    });
    assemble::store(last.dtype, &[last.order; 2], last.order, bands, |_, _| Ok(()), blobs)
}
