//! Computes a tile of a Cholesky factor.
//!
//! The tile is held transposed, so that its columns are contiguous and every update is a matrix multiplication. Adding
//! a product with one negated factor is bit-identical to subtracting it.

use super::simd::SimdGemm;
use crate::host::{Host, Stop};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::{Gemm, transposed};
use forge_adapters::blas::payload::FactorTile;
use forge_adapters::blas::spec::dtype_name;
use forge_adapters::blas::view::MatrixView;
use forge_event::FailureCode;

/// Computes and encodes a tile.
///
/// # Errors
/// If a pivot is not positive or out of range, or any [`Stop`] from the host.
pub fn run(work: &FactorTile, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let [_, height, width] = work.shape().map(|side| side as usize);

    // The tile is held transposed, so that each of its columns is contiguous.
    let mut columns = transposed(&work.a.reader().block(0, [&work.rows, &work.cols], host.blobs())?, width);

    // Subtract the contribution of the finished tiles, by adding their negated products.
    let mut done = 0;
    for [left, above] in work.finished() {
        let left = whole(left.transpose(), host)?;
        let mut above = whole(above, host)?;
        above.iter_mut().for_each(|entry| *entry = -*entry);
        let inner = above.len() / width;
        SimdGemm::default().f64([width, inner, height], &above, &left, &mut columns);
        done += inner as u64;
        host.progress(done, work.cols.end)?;
    }

    let diagonal = match work.diagonal() {
        Some(view) => Some(whole(view.transpose(), host)?),
        None => None,
    };
    let mut solver = Solver { work, height, width, columns, diagonal };
    solver.solve(0..width, host)?;
    let mut out = Vec::with_capacity(height * width * work.dtype.bytes() as usize);
    work.dtype.encode(&transposed(&solver.columns, height), &mut out);
    Ok(out)
}

/// Reads all entries of a view that consists of one matrix.
fn whole(view: MatrixView, host: &dyn Host) -> Result<Vec<f64>, Stop> {
    let [_, rows, cols] = view.shape();
    Ok(view.reader().block(0, [&(0..rows), &(0..cols)], host.blobs())?)
}

/// Finishes a tile of a Cholesky factor, after the products of all tiles to its left have been subtracted from it.
struct Solver<'a> {
    work: &'a FactorTile,
    height: usize,
    width: usize,
    /// The tile in column-major order.
    columns: Vec<f64>,
    /// The finished tile on the matrix's diagonal above this tile, in column-major order. `None` if this tile is itself
    /// on the diagonal.
    diagonal: Option<Vec<f64>>,
}

impl Solver<'_> {
    /// Computes the final values of the columns `cols` recursively. It finishes the first half of the columns,
    /// subtracts their contribution from the second half, and then finishes the second half.
    fn solve(&mut self, cols: Range<usize>, host: &mut dyn Host) -> Result<(), Stop> {
        if cols.len() == 1 {
            self.finish(cols.start)?;
            return host.progress(self.work.cols.start + cols.end as u64, self.work.cols.end);
        }
        let middle = cols.start.midpoint(cols.end);
        let first = cols.start..middle;
        let second = middle..cols.end;
        self.solve(first.clone(), host)?;

        // A tile on the diagonal has no separate diagonal tile, and takes the factors from its own columns.
        let diagonal = self.diagonal.as_ref().unwrap_or(&self.columns);
        let mut negated_factors = Vec::with_capacity(second.len() * first.len());
        for row in second.clone() {
            negated_factors.extend(first.clone().map(|col| -diagonal[col * self.width + row]));
        }
        let both_halves = &mut self.columns[cols.start * self.height..cols.end * self.height];
        let (finished, unfinished) = both_halves.split_at_mut(first.len() * self.height);
        SimdGemm::default().f64([second.len(), first.len(), self.height], &negated_factors, finished, unfinished);
        drop(negated_factors);
        self.solve(second, host)
    }

    /// Divides a column by the square root of its pivot.
    fn finish(&mut self, col: usize) -> Result<(), Stop> {
        let dtype = self.work.dtype;
        let column = &mut self.columns[col * self.height..][..self.height];
        let (divisor, below) = match &self.diagonal {
            // Below the diagonal, the finished diagonal tile already holds the root.
            Some(diagonal) => (diagonal[col * self.width + col], column),
            // On the diagonal, the pivot is in this column, and is replaced by its root.
            None => {
                let pivot = column[col];
                let row = self.work.cols.start + col as u64;
                let root = dtype.round(libm::sqrt(pivot));
                if pivot <= 0.0 && pivot.is_finite() {
                    let detail = format!("A is not positive definite: at row {row}, the pivot is {pivot:?}");
                    return Err(Stop::failed(FailureCode::NotPositiveDefinite, detail));
                }
                if !(root >= dtype.min_normal() && root.is_finite()) {
                    let dtype = dtype_name(dtype);
                    let detail = format!("at row {row}, the pivot is {pivot:?}, which is out of range for {dtype}");
                    return Err(Stop::failed(FailureCode::PivotOutOfRange, detail));
                }
                column[..col].fill(0.0);
                column[col] = root;
                (root, &mut column[col + 1..])
            }
        };
        below.iter_mut().for_each(|entry| *entry = dtype.round(*entry / divisor));
        Ok(())
    }
}
