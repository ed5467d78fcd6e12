//! Reads the inputs of a Cholesky tile and checks a computed tile.

use super::freivalds::{self, Equation};
use super::memory;
use super::payload::{FactorTile, TileResult};
use super::real::Real;
use super::recompute::EntriesToRecompute;
use super::verify::{CHECK_BITS, CHECK_LENGTH, CHECK_RESIDUAL, CHECK_TRIANGLE, tile};
use super::view::{MatrixView, Read};
use crate::check_rng::CheckRng;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

impl FactorTile {
    /// Returns the matrix indices covered by tile row or column `at`.
    pub fn range(&self, at: u64) -> Range<u64> {
        (at * self.side).min(self.order)..((at + 1) * self.side).min(self.order)
    }

    pub fn is_diagonal(&self) -> bool {
        self.row == self.col
    }

    /// Inner dimension of the update from earlier tile columns.
    pub fn inner(&self) -> u64 {
        self.col * self.side
    }

    /// Reads this tile of A, mirroring the lower triangle.
    pub fn entries<T: Real, E>(&self, read: Read<'_, E>) -> Result<Vec<T>, E> {
        self.a.symmetric(0, self.range(self.row), self.range(self.col), read)
    }

    /// Reads columns `inner` of L, for this tile's rows.
    pub fn left<T: Real, E>(&self, inner: Range<u64>, read: Read<'_, E>) -> Result<Vec<T>, E> {
        let rows = self.range(self.row);
        tile_columns(&self.left, self.side, rows.end - rows.start, inner, read)
    }

    /// Reads columns `inner` of L, for the diagonal tile's rows, and transposes them.
    pub fn above_transposed<T: Real, E>(&self, inner: Range<u64>, read: Read<'_, E>) -> Result<Vec<T>, E> {
        let cols = self.range(self.col);
        let above = if self.is_diagonal() { &self.left } else { &self.above };
        let rows = tile_columns(above, self.side, cols.end - cols.start, inner.clone(), read)?;
        Ok(transposed(&rows, (inner.end - inner.start) as usize))
    }

    /// Reads the column's diagonal tile. Returns an empty vector if this is the diagonal tile.
    pub fn diagonal<T: Real, E>(&self, read: Read<'_, E>) -> Result<Vec<T>, E> {
        let cols = self.range(self.col);
        let width = cols.end - cols.start;
        match self.diagonal {
            Some(blob) => MatrixView::tile(blob, width, false).block(0, 0..width, 0..width, read),
            None => Ok(Vec::new()),
        }
    }
}

/// Reads columns `inner` from a row of square tiles.
fn tile_columns<T: Real, E>(
    tiles: &[Digest],
    side: u64,
    height: u64,
    inner: Range<u64>,
    read: Read<'_, E>,
) -> Result<Vec<T>, E> {
    let width = (inner.end - inner.start) as usize;
    let mut out = vec![T::ZERO; height as usize * width];
    let mut at = inner.start;
    while at < inner.end {
        let (tile, first) = (at / side, at % side);
        let stop = inner.end.min((tile + 1) * side);
        let cols = first..first + (stop - at);
        let block: Vec<T> = MatrixView::tile(tiles[tile as usize], side, false).block(0, 0..height, cols, read)?;
        let start = (at - inner.start) as usize;
        let length = (stop - at) as usize;
        for (line, block) in out.chunks_exact_mut(width).zip(block.chunks_exact(length)) {
            line[start..start + length].copy_from_slice(block);
        }
        at = stop;
    }
    Ok(out)
}

pub fn transposed<T: Real>(matrix: &[T], cols: usize) -> Vec<T> {
    let rows = matrix.len() / cols.max(1);
    (0..matrix.len()).map(|at| matrix[at % rows * cols + at / rows]).collect()
}

pub fn negated<T: Real>(mut matrix: Vec<T>) -> Vec<T> {
    matrix.iter_mut().for_each(|entry| *entry = -*entry);
    matrix
}

/// Checks a tile and returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn check<T: Real>(work: &FactorTile, result: &TileResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    blobs.reserve(memory::factor_check_bytes(work.side, work.inner()), memory::TILE)?;
    let Some(tile) = tile::<T>(result, blobs)? else { return Ok(CHECK_LENGTH) };
    let (height, width) = (result.rows as usize, result.cols as usize);
    let on_diagonal = work.is_diagonal();
    let zero = |(at, entry): (usize, &T)| at % width <= at / width || entry.same_bits(T::ZERO);
    let positive = |at: usize| tile[at * width + at].to_f64() > 0.0 && tile[at * width + at].is_finite();
    if on_diagonal && !(tile.iter().enumerate().all(zero) && (0..width).all(positive)) {
        return Ok(CHECK_TRIANGLE);
    }
    let read = |blob: &Digest, first: u64, buffer: &mut [u8]| blobs.read(blob, first, buffer);
    let entries: Vec<T> = work.entries(&mut { read })?;
    let diagonal = work.diagonal::<T, Fault>(&mut { read })?;
    let above = transposed(if on_diagonal { &tile } else { &diagonal }, width);
    // The inner dimension extends through this tile's own columns.
    let inner = work.inner();
    let left = |piece: Range<u64>| {
        let own = columns(&tile, width, piece.start.max(inner) - inner..piece.end.max(inner) - inner);
        let before = work.left(piece.start.min(inner)..piece.end.min(inner), &mut { read })?;
        Ok(hstack(&before, &own, height))
    };
    let right = |piece: Range<u64>| {
        let mut rows: Vec<T> = work.above_transposed(piece.start.min(inner)..piece.end.min(inner), &mut { read })?;
        let own = (piece.start.max(inner) - inner) as usize..(piece.end.max(inner) - inner) as usize;
        rows.extend_from_slice(&above[own.start * width..own.end * width]);
        Ok(rows)
    };
    let mut equation = Equation {
        rows: height,
        cols: width,
        inner: inner + width as u64,
        left: &mut { left },
        right: &mut { right },
        alpha: 1.0,
        beta: 0.0,
        c: &[],
        target: &entries,
        // The residual multiplies a quotient's underflow error by the divisor.
        underflow_factor: (0..width).map(|at| above[at * width + at].to_f64().abs()).fold(1.0, f64::max),
    };
    let mut rng = CheckRng::new(&result.blob, result.tile, 0);
    let found = freivalds::run(&mut equation, &mut rng)?;
    if found.wrong {
        return Ok(CHECK_RESIDUAL);
    }
    let chosen = EntriesToRecompute::new(&found, &tile, width, inner + width as u64, &mut rng);
    // Recompute each entry from the tile's other entries.
    let finish = |row: usize, col: usize, mut sum: T| {
        if on_diagonal && col > row {
            return T::ZERO;
        }
        for k in 0..col {
            sum = sum + -tile[row * width + k] * above[k * width + col];
        }
        if on_diagonal && row == col { sum.square_root() } else { sum / above[col * width + col] }
    };
    let start = |row: usize, col: usize| entries[row * width + col];
    let minus = |piece: Range<u64>| Ok(negated(work.left(piece, &mut { read })?));
    let before = |piece: Range<u64>| work.above_transposed(piece, &mut { read });
    let agree = chosen.matches(&tile, width, inner, &mut { minus }, &mut { before }, &start, &finish)?;
    Ok(if agree { 0 } else { CHECK_BITS })
}

fn columns<T: Real>(matrix: &[T], width: usize, cols: Range<u64>) -> Vec<T> {
    let cols = cols.start as usize..cols.end as usize;
    matrix.chunks_exact(width).flat_map(|row| &row[cols.clone()]).copied().collect()
}

/// Concatenates two matrices with `rows` rows horizontally.
fn hstack<T: Real>(left: &[T], right: &[T], rows: usize) -> Vec<T> {
    let (a, b) = (left.len() / rows, right.len() / rows);
    let row = |row: usize| left[row * a..(row + 1) * a].iter().chain(&right[row * b..(row + 1) * b]);
    (0..rows).flat_map(row).copied().collect()
}
