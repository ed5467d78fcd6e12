//! Checks a tile (the block of the result matrix that one shard computes) when it arrives, so that another agent can
//! compute the tile again if it is wrong.
//!
//! A few entries are recomputed bit for bit, which catches an agent whose tiles are mostly wrong, however slightly.
//! Freivalds' check ([`super::freivalds`]) finds an error in any entry, but has to read all the input rows and columns
//! that the tile depends on. For a large product, that check is therefore left to [`super::output`].

use super::freivalds::{self, Verdict};
use super::gemm::{Gemm, ReferenceGemm, length, pieces};
use super::payload::{FactorTile, ProductTile, SUM_TERMS};
use super::view::MatrixView;
use crate::check_rng::CheckRng;
use crate::npy::Dtype;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// Failed check: the result is malformed, or belongs to another shard.
pub const CHECK_FORM: u32 = 1 << 0;
/// Failed check: the result's blob does not have the size of the tile that the shard was to compute.
pub const CHECK_LENGTH: u32 = 1 << 1;
/// Failed check: an entry that the hub recomputed is not bit-identical to the agent's.
pub const CHECK_BITS: u32 = 1 << 2;
/// Failed check: a Cholesky factor has a nonzero entry above the diagonal, or a diagonal entry that is not positive and
/// finite.
pub const CHECK_TRIANGLE: u32 = 1 << 3;
/// Failed check: a row fails Freivalds' randomized test of a matrix product.
pub const CHECK_RESIDUAL: u32 = 1 << 4;

/// The side length of the square block that the hub recomputes to check a tile of a matrix product. Also the number of
/// random entries that it recomputes in a tile of a Cholesky factor.
const SAMPLE_SIDE: u64 = 4;
/// The hub recomputes, on average, one small block for this many entries of a matrix product. It samples so rarely
/// because a block costs up to two reads for each term of its dot products.
const ENTRIES_PER_SAMPLE: u64 = 1 << 20;
/// The minimum average number of blocks recomputed per product, regardless of its tiling.
const SAMPLES_MIN: u64 = 8;

/// Checks a tile of a matrix product: every row with Freivalds' test, and a random block bit for bit, as [`sample`]
/// does. Returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn product(work: &ProductTile, blob: Digest, tile_count: u64, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let mut failed_checks = sample(work, blob, tile_count, blobs)?;
    let view = MatrixView::tile(blob, work.product.dtype, work.tile.shape());
    freivalds::product(&work.product, &work.tile, view, blobs, &mut |_, _| failed_checks |= CHECK_RESIDUAL)?;
    Ok(failed_checks)
}

/// Recomputes a small random block of a tile of a matrix product, and returns a bit mask of the failed checks. A small
/// tile may be skipped, with a probability that depends on `tile_count`, the number of tiles in the product.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn sample(work: &ProductTile, blob: Digest, tile_count: u64, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let ProductTile { product, tile, .. } = work;
    let rng = &mut CheckRng::new(&blob, work.index, 0);
    let shape @ [count, height, width] = tile.shape();
    // The tile is sampled with a probability of `chances / ENTRIES_PER_SAMPLE`. That grows with its size, and is raised
    // if the job would otherwise expect fewer than `SAMPLES_MIN` samples.
    let chances = (count * height * width).max(ENTRIES_PER_SAMPLE * SAMPLES_MIN / tile_count);
    if random_below(rng, ENTRIES_PER_SAMPLE) >= chances {
        return Ok(0);
    }
    let matrix = random_below(rng, count);
    let [rows, cols] = [height, width].map(|side| {
        let start = random_below(rng, side.div_ceil(SAMPLE_SIDE)) * SAMPLE_SIDE;
        start..side.min(start + SAMPLE_SIDE)
    });
    let found = MatrixView::tile(blob, product.dtype, shape).reader().block(matrix, [&rows, &cols], blobs)?;

    // Translate the sampled block from the tile's coordinates to the product's, and recompute it.
    let matrix = tile.matrices.start + matrix;
    let rows = shift(rows, &tile.rows);
    let cols = shift(cols, &tile.cols);
    let mut a = product.a.reader();
    let mut b = product.b.reader();
    let mut sums = vec![0.0; found.len()];
    for terms in pieces(0..product.inner, SUM_TERMS) {
        let a = a.block(matrix, [&rows, &terms], blobs)?;
        let b = b.block(matrix, [&terms, &cols], blobs)?;
        let mut block = vec![0.0; found.len()];
        ReferenceGemm.f64([&rows, &terms, &cols].map(|range| length(range) as usize), &a, &b, &mut block);
        for (sum, block) in sums.iter_mut().zip(block) {
            // The first partial sum is assigned, since adding it to zero would lose the sign of a negative zero.
            *sum = if terms.start == 0 { block } else { *sum + block };
        }
    }
    product.scale(&mut sums, product.c.map(|c| c.reader().block(matrix, [&rows, &cols], blobs)).transpose()?);
    let agrees = found.iter().zip(sums).all(|(found, sum)| is_rounded(*found, sum, product.dtype));
    Ok(if agrees { 0 } else { CHECK_BITS })
}

/// Checks a tile of a Cholesky factor, and returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn factor(work: &FactorTile, blob: Digest, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let shape @ [_, height, width] = work.shape();
    let tile = MatrixView::tile(blob, work.dtype, shape);
    let is_diagonal = work.diagonal.is_none();
    if is_diagonal && !is_triangular(tile, blobs)? {
        return Ok(CHECK_TRIANGLE);
    }
    let diagonal = work.diagonal().unwrap_or(tile);
    let row_of = |view: MatrixView, row: u64| view.reader().block(0, [&(row..row + 1), &(0..view.shape()[2])], blobs);
    let subtract_product = |sum: f64, (x, y): (&f64, &f64)| libm::fma(-x, *y, sum);
    let rng = &mut CheckRng::new(&blob, work.index, 0);
    let mut entries_to_recompute = Vec::new();
    for _ in 0..SAMPLE_SIDE {
        let row = random_below(rng, height);
        let col = random_below(rng, if is_diagonal { row + 1 } else { width });
        entries_to_recompute.push((row, col));
    }
    match freivalds::factor(work, tile, blobs)? {
        Verdict::Right => {}
        Verdict::Wrong => return Ok(CHECK_RESIDUAL),
        Verdict::Overflow => entries_to_recompute.push(largest_entry(tile, blobs)?),
    }

    // Recompute each chosen entry, and compare the bits.
    for (row, col) in entries_to_recompute {
        let place = [&shift(row..row + 1, &work.rows), &shift(col..col + 1, &work.cols)];
        let mut sum = work.a.reader().block(0, place, blobs)?[0];
        for [left, above] in work.finished() {
            sum = row_of(left, row)?.iter().zip(&row_of(above, col)?).fold(sum, subtract_product);
        }
        let own_row = row_of(tile, row)?;
        let above = row_of(diagonal, col)?;
        let col_index = col as usize;
        sum = own_row[..col_index].iter().zip(&above).fold(sum, subtract_product);
        let expected = if is_diagonal && row == col { libm::sqrt(sum) } else { sum / above[col_index] };
        if !is_rounded(own_row[col_index], expected, work.dtype) {
            return Ok(CHECK_BITS);
        }
    }
    Ok(0)
}

/// Returns the row and column of a tile's first entry that is not finite, or else of its largest.
fn largest_entry(tile: MatrixView, blobs: &dyn Blobs) -> Result<(u64, u64), Fault> {
    let [_, rows, cols] = tile.shape();
    let mut largest = 0.0;
    let mut place = (0, 0);
    tile.reader().scan(0, [&(0..rows), &(0..cols)], blobs, &mut |run| {
        for (offset, entry) in run.values.iter().enumerate() {
            // `min` turns NaN into infinity.
            let size = entry.abs().min(f64::INFINITY);
            if size > largest {
                largest = size;
                place = if run.is_column { (run.row + offset, run.col) } else { (run.row, run.col + offset) };
            }
        }
    })?;
    let (row, col) = place;
    Ok((row as u64, col as u64))
}

/// Returns whether a square tile has a positive, finite diagonal and `+0` above it.
fn is_triangular(tile: MatrixView, blobs: &dyn Blobs) -> Result<bool, Fault> {
    let all = 0..tile.shape()[1];
    let mut is_valid = true;
    tile.reader().scan(0, [&all, &all], blobs, &mut |run| {
        // Each run is a part of one row. Skip its entries to the left of the diagonal.
        for (col, entry) in (run.col..).zip(run.values).skip(run.row.saturating_sub(run.col)) {
            is_valid &= if col == run.row { *entry > 0.0 && entry.is_finite() } else { entry.to_bits() == 0 };
        }
    })?;
    Ok(is_valid)
}

/// Returns whether `found` has the bits of `exact` rounded to `dtype`, or both are NaN.
fn is_rounded(found: f64, exact: f64, dtype: Dtype) -> bool {
    found.to_bits() == dtype.round(exact).to_bits() || (found.is_nan() && exact.is_nan())
}

fn random_below(rng: &mut CheckRng, end: u64) -> u64 {
    rng.next_below(end as usize) as u64
}

/// Converts indices within a tile to indices within the matrix.
fn shift(range: Range<u64>, tile: &Range<u64>) -> Range<u64> {
    tile.start + range.start..tile.start + range.end
}
