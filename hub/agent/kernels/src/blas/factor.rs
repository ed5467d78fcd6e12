//! Computes a tile of a Cholesky factor.
//!
//! The tile is held transposed, so that its columns are contiguous and every update is a matrix multiplication. Adding
//! a product with one negated factor is bit-identical to subtracting it.

use super::simd::{Gemm, Region};
use crate::host::{Host, Stop};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::{Operand, transposed};
use forge_adapters::blas::payload::{FactorTile, TileResult};
use forge_adapters::blas::spec::dtype_name;
use forge_adapters::blas::view::MatrixView;
use forge_event::{Digest, FailureCode};

/// Computes and stores a tile, and then the next diagonal tile if that needs no other.
///
/// # Errors
/// If a pivot is not positive or out of range, or any [`Stop`] from the host.
pub fn run(work: &FactorTile, host: &mut dyn Host) -> Result<TileResult, Stop> {
    let mut gemm = Gemm::default();
    let columns = compute(work, None, &mut gemm, host)?;
    let blob = store(work, &columns, host)?;
    let mut next_diagonal = None;
    if let Some(next) = work.next_diagonal(blob) {
        let tile = Operand::of_rows(&columns, next.shape()[1] as usize).transpose();
        next_diagonal = Some(store(&next, &compute(&next, Some(tile), &mut gemm, host)?, host)?);
    }
    Ok(TileResult { index: work.index, blob, next_diagonal })
}

/// Stores a tile, given its columns.
fn store(work: &FactorTile, columns: &[f64], host: &dyn Host) -> Result<Digest, Stop> {
    let mut bytes = Vec::new();
    work.dtype.encode(&transposed(columns, work.shape()[1] as usize), &mut bytes);
    host.store(bytes)
}

/// Returns the columns of a tile. `neighbour` is the tile to its left, if this shard has just computed that one.
fn compute(
    work: &FactorTile,
    neighbour: Option<Operand<'_>>,
    gemm: &mut Gemm,
    host: &mut dyn Host,
) -> Result<Vec<f64>, Stop> {
    let [_, height, width] = work.shape().map(|side| side as usize);
    let mut columns = work.a.transpose().reader().block(0, [&work.cols, &work.rows], host.blobs())?;

    // Subtract the contribution of the finished tiles. On the diagonal, both factors are the same tile, and the lower
    // triangle of the result is the upper one of `columns`.
    let [mut left_buffer, mut above_buffer] = [Vec::new(), Vec::new()];
    let stored_count = work.left.len() - usize::from(neighbour.is_some());
    for (done, [left, above]) in (1..).zip(work.finished().take(stored_count)) {
        let left = whole(left, host, &mut left_buffer)?;
        if work.diagonal.is_some() {
            gemm.subtract_from(Region::All, whole(above, host, &mut above_buffer)?, left.transpose(), &mut columns);
        } else {
            gemm.subtract_from(Region::Upper, left, left.transpose(), &mut columns);
        }
        host.progress(done * work.side, work.cols.end)?;
    }
    if let Some(left) = neighbour {
        gemm.subtract_from(Region::Upper, left, left.transpose(), &mut columns);
    }

    let diagonal = work.diagonal().map(|view| whole(view, host, &mut above_buffer)).transpose()?;
    let mut solver = Solver { work, height, columns, diagonal, gemm };
    solver.solve(0..width, host)?;
    Ok(solver.columns)
}

/// Reads all entries of a view that consists of one matrix.
fn whole<'b>(view: MatrixView, host: &dyn Host, buffer: &'b mut Vec<f64>) -> Result<Operand<'b>, Stop> {
    let [_, rows, cols] = view.shape();
    Ok(view.reader().operand(0, [&(0..rows), &(0..cols)], host.blobs(), buffer)?)
}

/// Finishes a tile of a Cholesky factor, after the products of all tiles to its left have been subtracted from it.
struct Solver<'a> {
    work: &'a FactorTile,
    height: usize,
    /// The tile in column-major order.
    columns: Vec<f64>,
    /// The finished tile on the matrix's diagonal above this tile. `None` if this tile is itself on the diagonal.
    diagonal: Option<Operand<'a>>,
    gemm: &'a mut Gemm,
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

        let both_halves = &mut self.columns[cols.start * self.height..cols.end * self.height];
        let (finished, unfinished) = both_halves.split_at_mut(first.len() * self.height);
        let finished = Operand::of_rows(finished, self.height);
        // A tile on the diagonal has no separate diagonal tile, and takes the factors from its own columns.
        let factors = match self.diagonal {
            Some(diagonal) => diagonal.block(second.clone(), first),
            None => finished.transpose().block(second.clone(), 0..first.len()),
        };
        self.gemm.subtract_from(Region::All, factors, finished, unfinished);
        self.solve(second, host)
    }

    /// Divides a column by the square root of its pivot.
    fn finish(&mut self, col: usize) -> Result<(), Stop> {
        let dtype = self.work.dtype;
        let column = &mut self.columns[col * self.height..][..self.height];
        let (divisor, below) = match &self.diagonal {
            // Below the diagonal, the finished diagonal tile already holds the root.
            Some(diagonal) => (diagonal.at(col, col), column),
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
