//! Verifies the leading eigenpairs of a matrix without recomputing them.
//!
//! The checks are deterministic, and a backward-stable solver stays an order of magnitude inside their bounds, so a
//! correct result always passes.

use super::eigen::{EigenPairs, Symmetric, dot};
use alloc::vec::Vec;
use core::convert::Infallible;

/// Some value is not finite.
pub const NOT_FINITE: u32 = 1;
/// Eigenvalues are not in descending order, or exceed the trace.
pub const VALUES: u32 = 2;
/// ‖C v − λ v‖ is too large.
pub const RESIDUAL: u32 = 4;
/// The vectors are not orthonormal.
pub const ORTHOGONALITY: u32 = 8;
/// A larger eigenvalue is missing.
pub const NOT_LARGEST: u32 = 16;

/// Error bounds are this multiple of n·u, where u is the unit roundoff.
const SLACK: f64 = 50.0;
/// Number of Lanczos steps.
const STEPS: usize = 32;

/// Returns the rounding error bound for an eigenvalue of `matrix`.
pub fn tolerance(matrix: &Symmetric) -> f64 {
    SLACK * matrix.order as f64 * (f64::EPSILON / 2.0) * matrix.frobenius()
}

/// Like `value > bound`, but true for NaN.
pub fn exceeds(value: f64, bound: f64) -> bool {
    value.is_nan() || value > bound
}

/// Returns one bit per failed check, or 0 if the eigenpairs are valid.
pub fn violations(matrix: &Symmetric, pairs: &EigenPairs) -> u32 {
    if pairs.values.iter().chain(pairs.vectors.iter().flatten()).any(|x| !x.is_finite()) {
        return NOT_FINITE;
    }
    let mut bits = 0;
    let unit = SLACK * matrix.order as f64 * (f64::EPSILON / 2.0);
    let tolerance = tolerance(matrix);
    let trace = matrix.diagonal().fold(0.0, |sum, x| sum + x);
    // The remaining eigenvalues are non-negative, up to rounding.
    let headroom = tolerance * matrix.order as f64;
    let sum = pairs.values.iter().fold(0.0, |sum, x| sum + x);
    if !pairs.values.is_sorted_by(|a, b| a >= b) || exceeds(sum, trace + headroom) {
        bits |= VALUES;
    }
    for (value, vector) in pairs.values.iter().zip(&pairs.vectors) {
        let mut rest = matrix.times(vector);
        rest.iter_mut().zip(vector).for_each(|(r, v)| *r -= value * v);
        if exceeds(libm::sqrt(dot(&rest, &rest)), tolerance) {
            bits |= RESIDUAL;
        }
    }
    for (k, vector) in pairs.vectors.iter().enumerate() {
        for (l, other) in pairs.vectors[..=k].iter().enumerate() {
            let expected = if k == l { 1.0 } else { 0.0 };
            if exceeds((dot(vector, other) - expected).abs(), unit) {
                bits |= ORTHOGONALITY;
            }
        }
    }
    if bits == 0 && misses_larger(matrix, pairs, tolerance) {
        bits |= NOT_LARGEST;
    }
    bits
}

/// Runs Lanczos on the orthogonal complement of the eigenvectors.
///
/// Ritz values never exceed the largest eigenvalue there, so one above the last claimed eigenvalue proves that a larger
/// eigenvalue was skipped.
fn misses_larger(matrix: &Symmetric, pairs: &EigenPairs, tolerance: f64) -> bool {
    let last = pairs.values.last().copied().unwrap_or(f64::INFINITY);
    // An arbitrary starting vector.
    let start = |i: usize| 0.5 + (i * 7919 % 1009) as f64 / 1009.0 - (i % 2) as f64;
    let mut next: Vec<f64> = (0..matrix.order).map(start).collect();
    let mut basis: Vec<Vec<f64>> = Vec::new();
    let mut packed = Vec::new();
    for step in 0..STEPS.min(matrix.order) {
        let before = libm::sqrt(dot(&next, &next));
        // Orthogonalize twice to remove the rounding error of the first pass.
        for _ in 0..2 {
            pairs.vectors.iter().chain(&basis).for_each(|v| remove(&mut next, v));
        }
        let length = libm::sqrt(dot(&next, &next));
        if length.is_nan() || length <= before * 1e-6 {
            break;
        }
        next.iter_mut().for_each(|x| *x /= length);
        let image = matrix.times(&next);
        basis.push(next);
        packed.extend(basis.iter().map(|v| dot(v, &image)));
        next = image;
        let projected = Symmetric { order: step + 1, packed: packed.clone() };
        let found = projected.largest(1, &mut |_| Ok::<(), Infallible>(()));
        let Ok(Some(found)) = found else { return false };
        if found.values[0] > last + 4.0 * tolerance {
            return true;
        }
    }
    false
}

/// Subtracts the component of `vector` along a unit vector.
fn remove(vector: &mut [f64], unit: &[f64]) {
    let along = dot(unit, vector);
    vector.iter_mut().zip(unit).for_each(|(x, v)| *x -= along * v);
}
