//! The final check of a product.
//!
//! A full check of a tile reads its rows of A and its columns of B, so checking every tile of a large product would
//! take a pass over the operands for each row and column of tiles. Instead, the hub checks the assembled output.

use super::freivalds::{self, Findings};
use super::grid::Grid;
use super::payload::Tile;
use super::view::MatrixView;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Runs;

/// Maximum number of rows of tiles that a failed check reports as possibly wrong. A few are enough, because once one
/// tile is proven wrong, all tiles from the same agent are recomputed.
const SUSPECT_BANDS_MAX: usize = 16;

/// Checks the whole output that was assembled from the tiles of `grid`, with Freivalds' algorithm.
///
/// # Errors
/// `wrong_output` if some rows are wrong, with the tiles that may be at fault. Also fails if a blob cannot be read.
pub fn check(grid: &Grid, output: MatrixView, blobs: &dyn Blobs) -> Result<Findings, Fault> {
    let [matrices, rows, cols] = grid.product.shape().map(|end| 0..end);
    let mut is_wrong = vec![false; grid.band_lengths().count()];
    let mut mark = |matrix, row| is_wrong[grid.band_of(matrix, row) as usize] = true;
    let findings = freivalds::product(&grid.product, &Tile { matrices, rows, cols }, output, blobs, &mut mark)?;

    // Turn each wrong band (row of tiles) into the range of its tiles' indices.
    let mut wrong_bands = Vec::new();
    let mut start = 0;
    for (length, is_wrong) in grid.band_lengths().zip(is_wrong) {
        let end = start + length as u32;
        if is_wrong {
            wrong_bands.push(start..end);
        }
        start = end;
    }
    // A symmetric output mirrors each error into an earlier row of tiles, so only the last wrong rows are reported.
    let skipped = wrong_bands.len().saturating_sub(SUSPECT_BANDS_MAX);
    let suspects = Runs::ascending(wrong_bands.into_iter().skip(skipped).flatten());
    if suspects.is_empty() { Ok(findings) } else { Err(Fault::wrong_output(suspects)) }
}
