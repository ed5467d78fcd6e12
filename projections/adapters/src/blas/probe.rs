//! The vectors of Freivalds' check, and the comparison of its two sides.
//!
//! The check multiplies both sides of an equation by a random vector `x`. A difference above the worst-case rounding
//! error proves the output wrong, so a correct one always passes. `x` is derived from the digest of what is checked, so
//! an agent cannot fix it in advance. Its entries have random signs and magnitudes in [1, 2), so one vector is enough: a
//! wrong entry is never multiplied by a small number, and errors of `t` times the tolerance cancel with probability
//! below 1/t.
//!
//! Source: R. Freivalds 1977; N. Higham, *Accuracy and Stability of Numerical Algorithms*, §3.1 and theorem 10.3.

use super::gemm::length;
use super::view::{Panel, Reader, Run};
use crate::check_rng::CheckRng;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Added to magnitudes, so that relative bounds also cover underflow in f64.
pub const FLOOR: f64 = 1e-150;
/// Rows above this magnitude are not checked, because the check itself could overflow.
pub const CEILING: f64 = 1e290;

/// Returns a bound on the relative rounding error when checking a row of `cols` entries, each of which is a sum of
/// `inner` terms.
pub fn gamma(inner: u64, cols: u64) -> f64 {
    // Each term is rounded twice, by the shard and by this check, and each rounding errs by at most half of `EPSILON`.
    // That makes one `EPSILON` per term. The 1.01 and the 8 are safety margins.
    1.01 * f64::EPSILON * (inner + cols + 8) as f64
}

/// Returns whether two sides agree within a tolerance, which must be finite.
pub fn agree(expected: f64, found: f64, tolerance: f64) -> bool {
    tolerance.is_finite() && (expected - found).abs() <= tolerance
}

/// Returns the magnitude that columns are scaled down to: the smallest one that is well above [`FLOOR`].
pub fn smallest(magnitudes: &[f64]) -> f64 {
    magnitudes.iter().copied().filter(|magnitude| *magnitude > 1e50 * FLOOR).fold(f64::MAX, f64::min)
}

/// Yields the entries of `run`, a consecutive part of a matrix row or column, each with its column index.
pub fn columns(run: Run<'_>) -> impl Iterator<Item = (usize, f64)> {
    run.values.iter().enumerate().map(move |(at, entry)| (if run.is_column { run.col } else { run.col + at }, *entry))
}

/// The random vector, or a matrix multiplied by it. `sizes` holds the same product computed with absolute values, which
/// bounds the rounding error.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Probe {
    pub values: Vec<f64>,
    pub sizes: Vec<f64>,
}

impl Probe {
    /// Returns the random vector for checking the output with the digest `seed`.
    pub fn random(seed: &Digest, length: u64) -> Probe {
        let mut rng = CheckRng::new(seed, 0, 0);
        let draw = |_| {
            // Draw from (-1, 1), and then move 1 away from zero, which gives a magnitude between 1 and 2.
            let uniform = (f64::from(rng.next_u32().cast_signed()) + 0.5) / f64::from(1u32 << 31);
            uniform + uniform.signum()
        };
        Probe::of((0..length).map(draw).collect())
    }

    fn of(values: Vec<f64>) -> Probe {
        Probe { sizes: values.iter().map(|value| value.abs()).collect(), values }
    }

    /// Returns a zero vector with one entry per index, each of which has this size.
    pub fn zero(indices: &Range<u64>, size: f64) -> Probe {
        let length = length(indices) as usize;
        Probe { values: vec![0.0; length], sizes: vec![size; length] }
    }

    /// Returns whether the vector has this many entries.
    pub fn has_length(&self, length: u64) -> bool {
        self.values.len() as u64 == length && self.sizes.len() as u64 == length
    }

    /// Returns this vector, scaled down so that columns of these magnitudes weigh the same.
    pub fn balanced(&self, magnitudes: &[f64]) -> Probe {
        let smallest = smallest(magnitudes);
        // A column of zeros has no finite ratio, which `min` replaces with 1.
        let scale = |(value, magnitude): (&f64, &f64)| value * (smallest / magnitude).min(1.0);
        Probe::of(self.values.iter().zip(magnitudes).map(scale).collect())
    }

    /// Adds another vector of the same length.
    pub fn add_vector(&mut self, other: &Probe) {
        self.values.iter_mut().zip(&other.values).for_each(|(value, other)| *value += other);
        self.sizes.iter_mut().zip(&other.sizes).for_each(|(size, other)| *size += other);
    }

    /// Gives every NaN the same bits, so that honest agents return the same bytes.
    pub fn canonicalize(&mut self) {
        for number in self.values.iter_mut().chain(&mut self.sizes).filter(|number| number.is_nan()) {
            *number = f64::from_bits(forge_spec::json::CANONICAL_NAN);
        }
    }

    /// Adds the product of a block of a matrix and `x`. The columns in `skipped` count as zero, and it may be empty.
    ///
    /// # Errors
    /// If the matrix cannot be read.
    pub fn add(
        &mut self,
        reader: &mut Reader,
        (matrix, block): (u64, [&Range<u64>; 2]),
        (x, skipped): (&Probe, &[bool]),
        blobs: &dyn Blobs,
    ) -> Result<(), Fault> {
        reader.panels(matrix, block, blobs, &mut |panel| {
            let masked: Vec<f64>;
            let panel = if skipped.is_empty() {
                panel
            } else {
                let entries = panel.runs().flat_map(columns);
                masked = entries.map(|(col, entry)| if skipped[col] { 0.0 } else { entry }).collect();
                Panel { values: &masked, ..panel }
            };
            self.add_panel(panel, x);
        })
    }

    fn add_panel(&mut self, panel: Panel<'_>, x: &Probe) {
        for run in panel.runs() {
            if run.is_column {
                let factor = x.values[run.col];
                let factor_size = x.sizes[run.col];
                let sums = self.values[run.row..].iter_mut().zip(&mut self.sizes[run.row..]);
                for ((value, size), entry) in sums.zip(run.values) {
                    *value += entry * factor;
                    *size += entry.abs() * factor_size;
                }
            } else {
                self.values[run.row] += dot(run.values, &x.values[run.col..], |entry| entry);
                self.sizes[run.row] += dot(run.values, &x.sizes[run.col..], f64::abs);
            }
        }
    }
}

/// Returns the sum of `map(row[i])·x[i]` over `row`, in a fixed order that compilers can vectorize.
pub fn dot(row: &[f64], x: &[f64], map: impl Fn(f64) -> f64) -> f64 {
    const LANES: usize = 8;
    let (row_chunks, row_rest) = row.as_chunks::<LANES>();
    let (x_chunks, x_rest) = x[..row.len()].as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (row, x) in row_chunks.iter().zip(x_chunks) {
        for lane in 0..LANES {
            sums[lane] += map(row[lane]) * x[lane];
        }
    }
    let rest: f64 = row_rest.iter().zip(x_rest).map(|(entry, x)| map(*entry) * x).sum();
    rest + (((sums[0] + sums[4]) + (sums[2] + sums[6])) + ((sums[1] + sums[5]) + (sums[3] + sums[7])))
}
