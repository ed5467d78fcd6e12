//! Computes a tile of a Cholesky factor.

use crate::host::{Host, Stop};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Ordering;
use forge_adapters::blas::factor::{negated, transposed};
use forge_adapters::blas::gemm::{Gemm, inner_blocks};
use forge_adapters::blas::payload::{FactorTile, TileResult};
use forge_adapters::blas::real::{Real, bytes};
use forge_adapters::blas::view::Read;

/// Runs a shard.
///
/// # Errors
/// `not-positive-definite` if a pivot is not positive, or any [`Stop`] from the host.
pub fn run<T: Real>(work: &FactorTile, host: &mut dyn Host, gemm: &dyn Gemm) -> Result<TileResult, Stop> {
    let (rows, cols) = (work.range(work.row), work.range(work.col));
    let (height, width) = ((rows.end - rows.start) as usize, (cols.end - cols.start) as usize);
    let mut tile: Vec<T> = work.entries(&mut |blob, first, buffer| host.read(blob, first, buffer))?;
    // The steps are the columns to the left of the tile, then its rows.
    let (left_steps, steps) = (work.inner(), work.inner() + height as u64);
    for inner in inner_blocks(height as u64, width as u64, work.inner()) {
        let read: Read<'_, Stop> = &mut |blob, first, buffer| host.read(blob, first, buffer);
        // Adding the negated product is bit-identical to subtracting it.
        let left = negated(work.left::<T, Stop>(inner.clone(), read)?);
        let right = work.above_transposed::<T, Stop>(inner.clone(), read)?;
        T::multiply(gemm, [height, (inner.end - inner.start) as usize, width], &left, &right, &mut tile);
        host.progress(inner.end, steps)?;
    }
    if work.is_diagonal() {
        factor_diagonal(&mut tile, width, cols.start, &mut |rows| host.progress(left_steps + rows, steps))?;
    } else {
        let diagonal = work.diagonal(&mut |blob, first, buffer| host.read(blob, first, buffer))?;
        let above: Vec<T> = transposed(&diagonal, width);
        for (done, row) in (1..).zip(tile.chunks_exact_mut(width)) {
            for col in 0..width {
                row[col] = row[col] / above[col * width + col];
                subtract(row, col, width, &above);
            }
            host.progress(left_steps + done, steps)?;
        }
    }
    let raw = bytes(&tile);
    let blob = host.put(&raw)?;
    Ok(TileResult { tile: work.tile, rows: height as u64, cols: width as u64, blob, bytes: raw.len() as u64 })
}

/// Applies the rank-1 update from column `col` to `row[col + 1..end]`. `above` is the transposed factor.
fn subtract<T: Real>(row: &mut [T], col: usize, end: usize, above: &[T]) {
    let width = row.len();
    let factor = -row[col];
    let others = &above[col * width + col + 1..col * width + end];
    for (sum, other) in row[col + 1..end].iter_mut().zip(others) {
        *sum = *sum + factor * *other;
    }
}

/// Factors a diagonal tile in place. `first` is the tile's first row in the matrix, and `tick` receives the rows done.
fn factor_diagonal<T: Real>(
    tile: &mut [T],
    width: usize,
    first: u64,
    tick: &mut dyn FnMut(u64) -> Result<(), Stop>,
) -> Result<(), Stop> {
    let mut above = vec![T::ZERO; width * width];
    for col in 0..width {
        let pivot = tile[col * width + col];
        if !(pivot.to_f64() > 0.0 && pivot.is_finite()) {
            let (at, found) = (first + col as u64, pivot.to_f64());
            let detail = format!("A is not positive definite: at row {at}, the pivot is {found:?}");
            return Err(Stop::failed("not-positive-definite", detail));
        }
        let square_root = pivot.square_root();
        for row in col..width {
            let entry = if row == col { square_root } else { tile[row * width + col] / square_root };
            tile[row * width + col] = entry;
            above[col * width + row] = entry;
        }
        for (at, row) in tile.chunks_exact_mut(width).enumerate() {
            match at.cmp(&col) {
                Ordering::Less => {}
                Ordering::Equal => row[col + 1..].fill(T::ZERO),
                Ordering::Greater => subtract(row, col, at + 1, &above),
            }
        }
        tick(col as u64 + 1)?;
    }
    Ok(())
}
