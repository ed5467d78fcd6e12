//! Plans a tiled, left-looking Cholesky factorization `A = L·Lᵀ`.
//!
//! The first stage computes the first diagonal tile. Each further stage computes the tiles below a diagonal tile, and
//! its first shard goes on to compute the next diagonal tile. So there are as many stages as tiles along the diagonal.
//!
//! An entry starts as `s = a_ij`, is updated as `s = RN(s - l_ik·l_jk)` for ascending `k`, and finishes as
//! `RN(s / l_jj)`, or `RN(√s)` on the diagonal, all in f64. It is then rounded to the output's dtype. This order is
//! independent of the tiling. Only the lower triangle of A is read.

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
/// The same limit if agents check the factor, because the plan of that stage lists every tile.
pub const LISTED_TILES_ACROSS_MAX: u64 = 56;
/// The planner puts this many tiles along the diagonal for each CPU, but keeps their number between the two limits.
/// Smaller tiles keep more CPUs busy, and read more.
const TILES_ACROSS_PER_CPU: u64 = 2;
const TILES_ACROSS: [u64; 2] = [8, 16];
/// Minimum and maximum tile size chosen by the planner.
const SIDES: [u64; 2] = [512, 2048];

/// The division of a Cholesky factor into square tiles.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tiling {
    pub dtype: Dtype,
    pub a: MatrixView,
    /// Number of rows, and of columns, of the matrix.
    pub order: u64,
    pub side: u64,
}

impl Tiling {
    /// Tiles the factor of `a`. `tile` is the tile size from the spec, if it sets one.
    ///
    /// # Errors
    /// `too_many_tiles` or `tile_too_large`.
    pub fn new(a: MatrixView, dtype: Dtype, tile: Option<[u64; 2]>, cpus: u32) -> Result<Tiling, Fault> {
        let [_, order, _] = a.shape();
        let across = (TILES_ACROSS_PER_CPU * u64::from(cpus)).clamp(TILES_ACROSS[0], TILES_ACROSS[1]);
        let default_side = order.div_ceil(across).next_multiple_of(64).clamp(SIDES[0], SIDES[1]);
        let side = match tile {
            Some([side, _]) => side.min(order),
            None => default_side.max(order.div_ceil(LISTED_TILES_ACROSS_MAX)).min(order),
        };
        if side.saturating_mul(side) > TILE_ENTRIES_MAX {
            let detail = format!("a {side}×{side} tile exceeds the limit of {TILE_ENTRIES_MAX} entries");
            return Err(Fault::new(FailureCode::TileTooLarge, detail));
        }
        let tiling = Tiling { dtype, a, order, side };
        tiling.check_count(TILES_ACROSS_MAX)?;
        Ok(tiling)
    }

    /// Checks that there are at most `limit` tiles along the diagonal.
    ///
    /// # Errors
    /// `too_many_tiles`.
    pub fn check_count(&self, limit: u64) -> Result<(), Fault> {
        if self.across() <= limit {
            return Ok(());
        }
        let detail = format!("tile size {} yields {} tiles along the diagonal", self.side, self.across());
        Err(Fault::new(FailureCode::TooManyTiles, format!("{detail}; the limit is {limit}")))
    }

    /// Returns the number of tiles along the diagonal, which is also the number of stages that compute tiles.
    pub fn across(&self) -> u64 {
        self.order.div_ceil(self.side)
    }

    /// Returns the matrix indices covered by tile row or column `at`.
    pub fn range(&self, at: u64) -> Range<u64> {
        at * self.side..((at + 1) * self.side).min(self.order)
    }

    /// Describes the tile in `row` and `col`. `finished` returns an earlier tile, given its row and column.
    pub fn tile(&self, row: u64, col: u64, finished: impl Fn(u64, u64) -> Digest) -> FactorTile {
        let left_of = |row: u64| (0..col).map(|earlier| finished(row, earlier)).collect();
        FactorTile {
            index: (row - col).saturating_sub(1),
            dtype: self.dtype,
            a: self.a,
            side: self.side,
            rows: self.range(row),
            cols: self.range(col),
            left: left_of(row),
            above: left_of(col),
            diagonal: if row > col { Some(finished(col, col)) } else { None },
        }
    }

    /// Returns the cost of the tile in `row` and `col`.
    pub fn tile_ns(&self, row: u64, col: u64) -> u64 {
        let rows = self.range(row);
        // The picoseconds for one column's entries on and below the diagonal.
        let column_ps = |col| (rows.end - rows.start.max(col)) * factor_entry_ps(self.a.number, self.dtype, col);
        nanoseconds(self.range(col).map(column_ps).map(u128::from).sum())
    }

    /// Returns the cost of each shard of the stage that computes the tiles below the diagonal in column `col`.
    fn column_costs(&self, col: u64) -> ShardCosts {
        let next_diagonal_ns = |row: u64| if row == col + 1 { self.tile_ns(row, row) } else { 0 };
        (col + 1..self.across()).map(|row| self.tile_ns(row, col) + next_diagonal_ns(row)).collect()
    }

    /// Returns the size and the cost of each stage after the first that computes tiles.
    pub fn later_stages(&self) -> Vec<LaterStage> {
        let describe = |col: u64| LaterStage {
            ns: self.column_costs(col).total().try_into().unwrap_or(u64::MAX),
            shards_max: self.across() - col - 1,
        };
        (0..self.across() - 1).map(describe).collect()
    }

    /// Stores L as a `.npy` blob, with zeros above the diagonal.
    ///
    /// # Errors
    /// If a blob cannot be read or stored.
    pub fn store(&self, tiles: &Tiles, blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
        let band = |row: u64| Band {
            height: length(&self.range(row)),
            tiles: (0..=row).map(|col| (tiles.get(row, col), self.range(col))).collect(),
        };
        let bands: Vec<Band> = (0..self.across()).map(band).collect();
        assemble::store(self.dtype, &[self.order; 2], self.order, &bands, assemble::UpperTriangle::Zero, blobs)
    }
}

/// One stage of a Cholesky factorization.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CholeskyStage {
    pub tiling: Tiling,
    /// Index of the tile column.
    pub col: u64,
    /// Finished tiles to the left of this column, in row-major order starting at row `col`.
    left: Vec<Digest>,
    /// The column's diagonal tile, or `None` if this stage computes it.
    pub diagonal: Option<Digest>,
}

impl CholeskyStage {
    /// Plans the stage that follows the finished stages `done`.
    pub fn next(tiling: Tiling, done: &[FinishedStage<'_>]) -> CholeskyStage {
        let Some(col) = (done.len() as u64).checked_sub(1) else {
            return CholeskyStage { tiling, col: 0, left: Vec::new(), diagonal: None };
        };
        let tiles = Tiles::of(done);
        let mut left = Vec::new();
        for row in col..tiling.across() {
            left.extend((0..col).map(|earlier| tiles.get(row, earlier)));
        }
        CholeskyStage { tiling, col, left, diagonal: Some(tiles.get(col, col)) }
    }

    /// Returns the rows of the tiles that the stage's shards compute first.
    pub fn rows(&self) -> Range<u64> {
        if self.diagonal.is_some() { self.col + 1..self.tiling.across() } else { self.col..self.col + 1 }
    }

    /// Returns whether this stage completes the factorization.
    pub fn is_last(&self) -> bool {
        self.rows().start + 1 == self.tiling.across()
    }

    /// Returns the description of the work that an agent gets for this stage's shard `index`.
    pub fn work(&self, index: u64) -> FactorTile {
        let finished = |row: u64, col: u64| match self.diagonal {
            Some(diagonal) if col == self.col => diagonal,
            _ => self.left[((row - self.col) * self.col + col) as usize],
        };
        self.tiling.tile(self.rows().start + index, self.col, finished)
    }

    /// Returns the cost of each shard.
    pub fn costs(&self) -> ShardCosts {
        match self.diagonal {
            Some(_) => self.tiling.column_costs(self.col),
            None => ShardCosts::even(1, 1, self.tiling.tile_ns(self.col, self.col)),
        }
    }
}

/// Finished tiles, column by column. Each column starts with its diagonal tile.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tiles(Vec<Vec<Digest>>);

impl Tiles {
    /// Collects the results of the stages that have computed tiles.
    pub fn of(done: &[FinishedStage<'_>]) -> Tiles {
        let mut columns: Vec<Vec<Digest>> = Vec::new();
        for results in done.iter().map(assemble::results_of) {
            if let Some(column) = columns.last_mut() {
                column.extend(results.iter().map(|result| result.blob));
            }
            columns.push(alloc::vec![results[0].next_diagonal.unwrap_or(results[0].blob)]);
        }
        Tiles(columns)
    }

    /// Returns a finished tile.
    pub fn get(&self, row: u64, col: u64) -> Digest {
        self.0[col as usize][(row - col) as usize]
    }

    /// Returns the number of the shard that has computed a tile, counted through all stages.
    pub fn shard_of(&self, row: u64, col: u64) -> u64 {
        // A diagonal tile comes from the same shard as the tile to its left.
        let Some(col) = col.checked_sub(u64::from(row == col)) else { return 0 };
        let earlier_shards: usize = self.0[..col as usize].iter().map(|column| column.len() - 1).sum();
        earlier_shards as u64 + row - col
    }

    /// Returns the tiles that the check of a column reads.
    pub fn read_for(&self, col: u64) -> impl Iterator<Item = Digest> {
        let columns = self.0.iter().enumerate().take(col as usize + 1);
        columns.flat_map(move |(index, column)| &column[col as usize - index..]).copied()
    }
}
