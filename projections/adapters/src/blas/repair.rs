//! The second stage of a large product, which computes the tiles again in which the check of the output found errors.
//!
//! A full check of a tile reads its panels, so checking every tile would take a pass over the operands for each row and
//! column of tiles. Instead, the hub checks the assembled output when it plans this stage, and then checks only this
//! stage's tiles in full.

use super::assemble;
use super::freivalds::{self, Findings};
use super::grid::Grid;
use super::payload::{Product, ProductTile, Tile};
use super::view::MatrixView;
use crate::npy::Header;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, ShardCosts};
use serde::{Deserialize, Serialize};

/// Maximum number of separate ranges of tiles in a plan. The last one grows to cover all further errors.
const RANGES_MAX: usize = 4096;

/// An assembled product, and the outcome of its check.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Checked {
    pub grid: Grid,
    /// The digest and size of the `.npy` file.
    pub output: (Digest, u64),
    pub findings: Findings,
    /// The tiles of the bands that have a wrong row, in ascending order.
    suspects: Vec<Range<u64>>,
}

impl Checked {
    /// Stores the array of this `shape` that `tiles` form, and checks it.
    ///
    /// # Errors
    /// If a blob cannot be read or stored.
    pub fn new(grid: Grid, tiles: Vec<Digest>, shape: &[u64], blobs: &dyn Blobs) -> Result<Checked, Fault> {
        let output = assemble::product(&grid, tiles, shape, blobs)?;
        let view = MatrixView::new(output.0, &Header::c_order(grid.product.dtype, shape));
        let [matrices, rows, cols] = grid.product.shape().map(|end| 0..end);
        let mut is_wrong = vec![false; grid.band_lengths().count()];
        let mut mark = |matrix, row| is_wrong[grid.band_of(matrix, row) as usize] = true;
        let findings = freivalds::product(&grid.product, &Tile { matrices, rows, cols }, view, blobs, &mut mark)?;
        let (mut suspects, mut end): (Vec<Range<u64>>, u64) = (Vec::new(), 0);
        for (length, is_wrong) in grid.band_lengths().zip(is_wrong) {
            end += length;
            match suspects.get_mut(RANGES_MAX - 1) {
                _ if !is_wrong => {}
                Some(last) => last.end = end,
                None => suspects.push(end - length..end),
            }
        }
        Ok(Checked { grid, output, findings, suspects })
    }

    pub fn is_right(&self) -> bool {
        self.suspects.is_empty()
    }

    /// Yields the index in the grid of each tile to compute again.
    pub fn suspects(&self) -> impl Iterator<Item = u64> + '_ {
        self.suspects.iter().cloned().flatten()
    }

    /// A stage cannot be empty, so a right output is followed by one shard that reads nothing.
    pub fn shard_count(&self) -> u64 {
        (self.suspects().count() as u64).max(1)
    }

    /// Returns the payload for shard `index`.
    pub fn work(&self, index: u64) -> ProductTile {
        let Some(tile) = self.suspects().nth(index as usize) else {
            let product = Product { alpha: 0.0, beta: 0.0, inner: 0, c: None, ..self.grid.product };
            return ProductTile { index, product, tile: Tile { matrices: 0..1, rows: 0..1, cols: 0..1 } };
        };
        ProductTile { index, ..self.grid.work(tile) }
    }

    pub fn costs(&self) -> ShardCosts {
        if self.is_right() {
            return ShardCosts::even(1, 1, 1);
        }
        let all = self.grid.costs();
        self.suspects().map(|tile| all.of(tile as u32)).collect()
    }
}
