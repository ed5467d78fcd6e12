//! The check of a tile of a Cholesky factor, against `A = L·Lᵀ`.
//!
//! [`ColumnCheck::measure`] reads A and the factor, and runs on the hub or on an agent. The hub
//! [judges](Measurement::failed_checks) the values that it returns.

use super::payload::FactorTile;
use super::probe::{CEILING, FLOOR, Probe, agree, gamma};
use super::verify::{CHECK_BITS, CHECK_RESIDUAL, is_rounded, random_below};
use super::view::MatrixView;
use crate::check_rng::CheckRng;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::json::CANONICAL_NAN;
use serde::{Deserialize, Serialize};

/// The number of random entries of a tile that are recomputed bit for bit.
const SAMPLE_COUNT: usize = 4;

/// Both sides of the equation for one tile.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// `L·(Lᵀ·x)` and `A·x`, for a random vector x.
    product: Probe,
    a: Probe,
    /// A bound on the error from entries of L that have underflowed.
    underflow: f64,
    /// Some entries of the tile, each with the value that it should have before it is rounded.
    entries: Vec<[f64; 2]>,
}

impl Measurement {
    /// Returns whether these values, which an agent has sent, have the shape that an honest agent gives them.
    pub fn fits(&self, height: u64) -> bool {
        self.product.has_length(height) && self.a.has_length(height) && self.entries.len() >= SAMPLE_COUNT
    }

    /// Yields the rows whose sums in A are small enough to be checked, and whether their sums in L are too.
    fn rows(&self) -> impl Iterator<Item = (usize, bool)> {
        let rows = (0..self.a.sizes.len()).filter(|row| self.a.sizes[*row] < CEILING);
        rows.map(|row| (row, self.product.sizes[row] < CEILING))
    }

    /// Returns a bit mask of the checks that the tile fails.
    pub fn failed_checks(&self, work: &FactorTile) -> u32 {
        let [_, _, cols] = work.shape();
        let agrees = |row: usize| {
            let size = self.product.sizes[row];
            let tolerance = gamma(work.cols.end, cols) * size + 2.0 * work.dtype.epsilon() * (size + self.underflow);
            agree(self.product.values[row], self.a.values[row], tolerance)
        };
        if !self.rows().all(|(row, is_checked)| !is_checked || agrees(row)) {
            return CHECK_RESIDUAL;
        }
        if self.entries.iter().all(|[found, exact]| is_rounded(*found, *exact, work.dtype)) { 0 } else { CHECK_BITS }
    }
}

/// What the checks of all tiles in one column share.
pub struct ColumnCheck {
    x: Probe,
    /// For each tile in the row of the column's diagonal tile, its transpose times x.
    rights: Vec<Probe>,
}

impl ColumnCheck {
    /// Prepares to check the column of the tile `blob`, with the random vector that `seed` determines.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn new(work: &FactorTile, blob: Digest, seed: &Digest, blobs: &dyn Blobs) -> Result<ColumnCheck, Fault> {
        let [_, _, cols] = work.shape();
        let mut a = work.a.reader();
        // In a positive definite matrix, |a_ij| is at most √(a_ii·a_jj). So √a_jj serves as the magnitude of column j
        // when the random vector is scaled to give all columns the same weight.
        let magnitude = |col: u64| Ok(libm::sqrt(a.block(0, [&(col..col + 1); 2], blobs)?[0].abs()));
        let magnitudes = work.cols.clone().map(magnitude).collect::<Result<Vec<f64>, Fault>>()?;
        let x = Probe::random(seed, cols).balanced(&magnitudes);
        let mut rights = Vec::new();
        for [_, above] in pairs(work, blob) {
            let terms = 0..above.shape()[2];
            let mut right = Probe::zero(&terms, FLOOR);
            right.add(&mut above.transpose().reader(), (0, [&terms, &(0..cols)]), (&x, &[]), blobs)?;
            rights.push(right);
        }
        Ok(ColumnCheck { x, rights })
    }

    /// Computes both sides of the equation for a tile in this column.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn measure(&self, work: &FactorTile, blob: Digest, blobs: &dyn Blobs) -> Result<Measurement, Fault> {
        let shape @ [_, height, width] = work.shape();
        let mut product = Probe::zero(&work.rows, FLOOR);
        for ([left, _], right) in pairs(work, blob).zip(&self.rights) {
            product.add(&mut left.reader(), (0, [&(0..height), &(0..left.shape()[2])]), (right, &[]), blobs)?;
        }
        let mut a = Probe::zero(&work.rows, 0.0);
        a.add(&mut work.a.reader(), (0, [&work.rows, &work.cols]), (&self.x, &[]), blobs)?;
        // An entry of L is a quotient, which may have underflowed. Forming L·Lᵀ multiplies that error by the divisor, a
        // diagonal entry of L. The last of `rights` includes those divisors, so its sum bounds the effect.
        let divisors: f64 = self.rights.last().into_iter().flat_map(|right| &right.sizes).sum();
        let underflow = canonical(work.dtype.min_normal() * divisors);
        product.canonicalize();
        a.canonicalize();
        let mut measurement = Measurement { product, a, underflow, entries: Vec::new() };

        let rng = &mut CheckRng::new(&blob, work.index, 0);
        let mut places = Vec::new();
        for _ in 0..SAMPLE_COUNT {
            let row = random_below(rng, height);
            places.push((row, random_below(rng, if work.diagonal.is_none() { row + 1 } else { width })));
        }
        // A row that is too large to check need not be the agent's fault, because A may not be positive definite.
        if measurement.rows().any(|(_, is_checked)| !is_checked) {
            places.push(largest_entry(MatrixView::tile(blob, work.dtype, shape), blobs)?);
        }
        for place in places {
            measurement.entries.push(recompute(work, blob, place, blobs)?.map(canonical));
        }
        Ok(measurement)
    }
}

fn canonical(value: f64) -> f64 {
    if value.is_nan() { f64::from_bits(CANONICAL_NAN) } else { value }
}

/// Yields the pairs of tiles whose products add up to a tile of A: one in the row of the tile `blob`, and the one above
/// it in the row of the column's diagonal tile.
fn pairs(work: &FactorTile, blob: Digest) -> impl Iterator<Item = [MatrixView; 2]> {
    let tile = MatrixView::tile(blob, work.dtype, work.shape());
    work.finished().chain([[tile, work.diagonal().unwrap_or(tile)]])
}

/// Returns an entry of the tile `blob`, and its value as computed from A and the earlier entries.
fn recompute(work: &FactorTile, blob: Digest, (row, col): (u64, u64), blobs: &dyn Blobs) -> Result<[f64; 2], Fault> {
    let tile = MatrixView::tile(blob, work.dtype, work.shape());
    let one = |index: u64| index..index + 1;
    let row_of = |view: MatrixView, row: u64| view.reader().block(0, [&one(row), &(0..view.shape()[2])], blobs);
    let subtract_product = |sum: f64, (x, y): (&f64, &f64)| libm::fma(-x, *y, sum);
    let place: [Range<u64>; 2] = [one(work.rows.start + row), one(work.cols.start + col)];
    let mut sum = work.a.reader().block(0, place.each_ref(), blobs)?[0];
    for [left, above] in work.finished() {
        sum = row_of(left, row)?.iter().zip(&row_of(above, col)?).fold(sum, subtract_product);
    }
    let own_row = row_of(tile, row)?;
    let above = row_of(work.diagonal().unwrap_or(tile), col)?;
    let is_pivot = work.diagonal.is_none() && row == col;
    let col = col as usize;
    sum = own_row[..col].iter().zip(&above).fold(sum, subtract_product);
    Ok([own_row[col], if is_pivot { libm::sqrt(sum) } else { sum / above[col] }])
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
