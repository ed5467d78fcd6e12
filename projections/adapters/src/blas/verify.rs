//! Checks a shard's result when it arrives, so that another agent can compute the shard again if it is wrong.
//!
//! A few entries are recomputed bit for bit, which catches an agent whose tiles are mostly wrong, however slightly.
//! Freivalds' check finds an error in any entry, but has to read all the input rows and columns that the tile depends
//! on. For a large product, that check therefore waits for the whole output; see [`super::output`].

use super::factor_check::ColumnCheck;
use super::freivalds;
use super::gemm::{length, pieces, reference};
use super::payload::{FactorTile, Product, ProductSlice, ProductTile, SUM_TERMS};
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
/// Failed check: a recomputed entry is not bit-identical to the agent's.
pub const CHECK_BITS: u32 = 1 << 2;
/// Failed check: a Cholesky factor has a nonzero entry above the diagonal, or a diagonal entry that is not positive and
/// finite.
pub const CHECK_TRIANGLE: u32 = 1 << 3;
/// Failed check: a row fails Freivalds' randomized test of a matrix product.
pub const CHECK_RESIDUAL: u32 = 1 << 4;

/// The side length of the square block that the hub recomputes to check a tile of a matrix product.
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
    freivalds::check(&work.product, &work.tile, view, blobs, &mut |_, _| failed_checks |= CHECK_RESIDUAL)?;
    Ok(failed_checks)
}

/// Returns whether a result with this many entries is sampled. That gets likelier with its size, and the chance is
/// raised if the job would otherwise expect fewer than [`SAMPLES_MIN`] samples.
fn is_sampled(rng: &mut CheckRng, entries: u64, shard_count: u64) -> bool {
    random_below(rng, ENTRIES_PER_SAMPLE) < entries.max(ENTRIES_PER_SAMPLE * SAMPLES_MIN / shard_count)
}

/// Returns the rows or the columns of a random block to recompute.
fn random_range(rng: &mut CheckRng, side: u64) -> Range<u64> {
    let start = random_below(rng, side.div_ceil(SAMPLE_SIDE)) * SAMPLE_SIDE;
    start..side.min(start + SAMPLE_SIDE)
}

/// Recomputes the sums of one block of terms, for some rows and columns of a product.
fn block_sums(
    product: &Product,
    matrix: u64,
    [rows, terms, cols]: [&Range<u64>; 3],
    blobs: &dyn Blobs,
) -> Result<Vec<f64>, Fault> {
    let [mut a, mut b] = [Vec::new(), Vec::new()];
    let a = product.a.reader().operand(matrix, [rows, terms], blobs, &mut a)?;
    let b = product.b.reader().operand(matrix, [terms, cols], blobs, &mut b)?;
    let mut sums = vec![0.0; (length(rows) * length(cols)) as usize];
    reference(a, b, &mut sums);
    Ok(sums)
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
    if !is_sampled(rng, count * height * width, tile_count) {
        return Ok(0);
    }
    let matrix = random_below(rng, count);
    let [rows, cols] = [height, width].map(|side| random_range(rng, side));
    let found = MatrixView::tile(blob, product.dtype, shape).reader().block(matrix, [&rows, &cols], blobs)?;

    // Translate the sampled block from the tile's coordinates to the product's, and recompute it.
    let matrix = tile.matrices.start + matrix;
    let rows = shift(rows, &tile.rows);
    let cols = shift(cols, &tile.cols);
    let mut sums = vec![0.0; found.len()];
    for terms in pieces(0..product.inner, SUM_TERMS) {
        for (sum, block) in sums.iter_mut().zip(block_sums(product, matrix, [&rows, &terms, &cols], blobs)?) {
            // The first partial sum is assigned, since adding it to zero would lose the sign of a negative zero.
            *sum = if terms.start == 0 { block } else { *sum + block };
        }
    }
    product.scale(&mut sums, product.c.map(|c| c.reader().block(matrix, [&rows, &cols], blobs)).transpose()?);
    let agrees = found.iter().zip(sums).all(|(found, sum)| is_rounded(*found, sum, product.dtype));
    Ok(if agrees { 0 } else { CHECK_BITS })
}

/// Like [`sample`], for the partial sums of a slice of the inner dimension.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn sample_slice(work: &ProductSlice, blob: Digest, slice_count: u64, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let rng = &mut CheckRng::new(&blob, work.index, 0);
    if !is_sampled(rng, 0, slice_count) {
        return Ok(0);
    }
    let [_, height, width] = work.product.shape();
    let block = random_below(rng, work.block_count());
    let start = work.terms.start + block * SUM_TERMS;
    let terms = start..work.terms.end.min(start + SUM_TERMS);
    let row = random_below(rng, height);
    let cols = random_range(rng, if work.is_symmetric { row + 1 } else { width });
    let row_start = if work.is_symmetric { row * (row + 1) / 2 } else { row * width };
    let found =
        crate::npy::doubles(blobs, &blob, block * work.block_entries() + row_start + cols.start, length(&cols))?;
    let sums = block_sums(&work.product, 0, [&(row..row + 1), &terms, &cols], blobs)?;
    let agrees = found.iter().zip(sums).all(|(found, sum)| is_rounded(*found, sum, Dtype::F64));
    Ok(if agrees { 0 } else { CHECK_BITS })
}

/// Checks a tile of a Cholesky factor against A and the earlier tiles, and returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn factor(work: &FactorTile, blob: Digest, blobs: &dyn Blobs) -> Result<u32, Fault> {
    Ok(ColumnCheck::new(work, blob, &blob, blobs)?.measure(work, blob, blobs)?.failed_checks(work))
}

/// Returns whether a square tile has a positive, finite diagonal and `+0` above it.
///
/// # Errors
/// If the tile cannot be read.
pub fn is_triangular(tile: MatrixView, blobs: &dyn Blobs) -> Result<bool, Fault> {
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
pub fn is_rounded(found: f64, exact: f64, dtype: Dtype) -> bool {
    found.to_bits() == dtype.round(exact).to_bits() || (found.is_nan() && exact.is_nan())
}

pub fn random_below(rng: &mut CheckRng, end: u64) -> u64 {
    rng.next_below(end as usize) as u64
}

/// Converts indices within a tile to indices within the matrix.
fn shift(range: Range<u64>, tile: &Range<u64>) -> Range<u64> {
    tile.start + range.start..tile.start + range.end
}
