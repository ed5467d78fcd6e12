//! Plans a tiled, left-looking Cholesky factorization `A = L·Lᵀ`.
//!
//! Each column of tiles takes two stages: the diagonal tile, then the tiles below it. An entry starts as `s = a_ij`, is
//! updated as `s = RN(s - l_ik·l_jk)` for ascending `k`, and finishes as `RN(s / l_jj)`, or `RN(√s)` on the diagonal,
//! all in f64. It is then rounded to the output's dtype. This order is independent of the tiling. Only the lower
//! triangle of A is read.

use super::assemble::{self, Band};
use super::cost::{factor_entry_ps, nanoseconds};
use super::gemm::length;
use super::grid::TILE_ENTRIES_MAX;
use super::payload::FactorTile;
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, LaterStage, ShardCosts};
use forge_event::{Digest, FailureCode};
use serde::{Deserialize, Serialize};

/// Maximum number of tiles along the diagonal. It bounds the size of a stage's plan, which then lists up to 32 × 32
/// finished tiles.
pub const TILES_ACROSS_MAX: u64 = 64;
/// Target number of tiles along the diagonal.
const TILES_ACROSS: u64 = 16;
/// Minimum and maximum tile size chosen by the planner.
const SIDES: [u64; 2] = [512, 2048];

/// One stage of a Cholesky factorization. It computes either the diagonal tile of one column of tiles, or the tiles
/// below that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CholeskyStage {
    pub dtype: Dtype,
    pub a: MatrixView,
    /// Number of rows, and of columns, of the matrix.
    pub order: u64,
    pub side: u64,
    /// Index of the tile column.
    col: u64,
    /// Finished tiles to the left of this column, in row-major order starting at row `col`.
    left: Vec<Digest>,
    /// The column's diagonal tile; `None` if this stage computes it.
    diagonal: Option<Digest>,
}

impl CholeskyStage {
    /// Plans the stage that follows the finished stages `done`. `tile` is the tile size from the spec, if it sets one.
    ///
    /// # Errors
    /// `too_many_tiles` or `tile_too_large`.
    pub fn next(
        a: MatrixView,
        dtype: Dtype,
        tile: Option<[u64; 2]>,
        done: &[FinishedStage<'_>],
    ) -> Result<CholeskyStage, Fault> {
        let [_, order, _] = a.shape();
        let default_side = order.div_ceil(TILES_ACROSS).next_multiple_of(64).clamp(SIDES[0], SIDES[1]);
        let side = match tile {
            Some([side, _]) => side.min(order),
            None => default_side.max(order.div_ceil(TILES_ACROSS_MAX)).min(order),
        };
        if side.saturating_mul(side) > TILE_ENTRIES_MAX {
            let detail = format!("a {side}×{side} tile exceeds the limit of {TILE_ENTRIES_MAX} entries");
            return Err(Fault::new(FailureCode::TileTooLarge, detail));
        }
        if order.div_ceil(side) > TILES_ACROSS_MAX {
            let detail = format!("tile size {side} yields {} tiles along the diagonal", order.div_ceil(side));
            return Err(Fault::new(FailureCode::TooManyTiles, format!("{detail}; the limit is {TILES_ACROSS_MAX}")));
        }

        // Each column of tiles takes two stages: first its diagonal tile, and then the tiles below that.
        let tiles = Tiles::of(done);
        let col = done.len() as u64 / 2;
        let is_below_diagonal = done.len() % 2 == 1;
        let row_end = if is_below_diagonal { order.div_ceil(side) } else { col + 1 };
        // Collect the finished tiles to the left of this column, row by row.
        let mut left = Vec::new();
        for row in col..row_end {
            left.extend((0..col).map(|earlier| tiles.get(row, earlier)));
        }
        let diagonal = if is_below_diagonal { Some(tiles.get(col, col)) } else { None };
        Ok(CholeskyStage { dtype, a, order, side, col, left, diagonal })
    }

    /// Number of tiles along the diagonal.
    fn tiles_across(&self) -> u64 {
        self.order.div_ceil(self.side)
    }

    /// Returns the number of tiles that this stage computes.
    pub fn tile_count(&self) -> u64 {
        if self.diagonal.is_some() { self.tiles_across() - self.col - 1 } else { 1 }
    }

    /// Number of stages in the whole factorization.
    pub fn stage_count(&self) -> u32 {
        u32::try_from(2 * self.tiles_across() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the size and the cost of each stage after this one, which must be the first.
    pub fn later_stages(&self) -> Vec<LaterStage> {
        let describe = |number: u32| {
            let diagonal = (number % 2 == 1).then(Digest::default);
            let stage = CholeskyStage { col: (number / 2).into(), diagonal, ..self.clone() };
            LaterStage { ns: stage.costs().total().try_into().unwrap_or(u64::MAX), shards_max: stage.tile_count() }
        };
        (1..self.stage_count()).map(describe).collect()
    }

    /// Returns whether this stage completes the factorization.
    pub fn is_last(&self) -> bool {
        self.col + 1 == self.tiles_across()
    }

    /// Returns the description of the work that an agent gets for this stage's tile `index`.
    pub fn work(&self, index: u64) -> FactorTile {
        // `left` has `col` finished tiles for each row of tiles, starting with the row of the diagonal tile.
        let finished_in_row = |row: u64| self.left[(row * self.col) as usize..((row + 1) * self.col) as usize].to_vec();
        // A stage computes either the diagonal tile or, once that is known, the tiles below it.
        let rows_below_diagonal = if self.diagonal.is_some() { index + 1 } else { 0 };
        FactorTile {
            index,
            dtype: self.dtype,
            a: self.a,
            rows: self.range(self.col + rows_below_diagonal),
            cols: self.range(self.col),
            left: finished_in_row(rows_below_diagonal),
            above: finished_in_row(0),
            diagonal: self.diagonal,
        }
    }

    /// Returns the matrix indices covered by tile row or column `at`.
    fn range(&self, at: u64) -> Range<u64> {
        at * self.side..((at + 1) * self.side).min(self.order)
    }

    /// Returns the cost of each tile.
    pub fn costs(&self) -> ShardCosts {
        // A stage computes either the diagonal tile or, once that is known, the tiles below it.
        let tile_rows =
            if self.diagonal.is_some() { self.col + 1..self.tiles_across() } else { self.col..self.col + 1 };
        let cost = |rows: Range<u64>| {
            // The picoseconds for one column's entries on and below the diagonal.
            let column_ps = |col| (rows.end - rows.start.max(col)) * factor_entry_ps(self.a.number, self.dtype, col);
            nanoseconds(self.range(self.col).map(column_ps).map(u128::from).sum())
        };
        tile_rows.map(|row| cost(self.range(row))).collect()
    }
}

/// Finished tiles, indexed by stage.
struct Tiles(Vec<Vec<Digest>>);

impl Tiles {
    fn of(done: &[FinishedStage<'_>]) -> Tiles {
        Tiles(done.iter().map(assemble::tiles_of).collect())
    }

    /// Returns a finished tile. A column's diagonal tile comes from one stage, and those below it from the next.
    fn get(&self, row: u64, col: u64) -> Digest {
        let stage = 2 * col as usize;
        if row == col { self.0[stage][0] } else { self.0[stage + 1][(row - col - 1) as usize] }
    }
}

/// Stores L as a `.npy` blob, with zeros above the diagonal.
///
/// # Errors
/// If a blob cannot be read or stored.
pub fn factor(
    last_stage: &CholeskyStage,
    done: &[FinishedStage<'_>],
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let tiles = Tiles::of(done);
    let band = |row: u64| Band {
        height: length(&last_stage.range(row)),
        tiles: (0..=row).map(|col| (tiles.get(row, col), last_stage.range(col))).collect(),
    };
    let bands: Vec<Band> = (0..last_stage.tiles_across()).map(band).collect();
    assemble::store(
        last_stage.dtype,
        &[last_stage.order; 2],
        last_stage.order,
        &bands,
        assemble::UpperTriangle::Zero,
        blobs,
    )
}
