//! Freivalds' probabilistic check of a matrix product.
//!
//! Multiplies the tile and its factors by random ±1 vectors and compares `C·x` with `A·(B·x)`, both accumulated in f64.
//! A residual above the worst-case rounding error bound proves the tile wrong. A residual that exceeds only the
//! probabilistic bound marks its row as suspicious, and [`super::recompute`] then decides exactly. The probabilistic
//! bound alone must never reject a tile, because correct results for constant or all-positive data exceed it.
//!
//! Source: R. Freivalds 1977; N. Higham, *Accuracy and Stability of Numerical Algorithms*, §3.1 and theorem 10.3; N.
//! Higham and T. Mary 2019 for the probabilistic bound.

use super::gemm::{Gemm, ReferenceGemm};
use super::memory::check_panels;
use super::real::Real;
use crate::check_rng::CheckRng;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_projections::adapter::Fault;

/// Number of random vectors. A row whose error is four times the threshold passes one trial with probability at most
/// 0.8125, and all trials with probability at most 1.3e-3. A single wrong entry is visible in every trial.
pub const TRIALS: usize = 32;
/// Multiple of the probabilistic bound above which a row is suspicious.
const SUSPICIOUS: f64 = 8.0;

/// Reads the panel of a factor for a range of the inner dimension, in row-major order.
pub type Panel<'a, T> = &'a mut dyn FnMut(Range<u64>) -> Result<Vec<T>, Fault>;

/// The equation `target = alpha·left·right + beta·c` to be checked.
pub struct Equation<'a, T> {
    pub rows: usize,
    pub cols: usize,
    pub inner: u64,
    /// Rows × inner.
    pub left: Panel<'a, T>,
    /// Inner × columns.
    pub right: Panel<'a, T>,
    pub alpha: f64,
    pub beta: f64,
    pub c: &'a [T],
    pub target: &'a [T],
    /// Maximum amplification of an underflow error in the residual. At least 1.
    pub underflow_factor: f64,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct FreivaldsResult {
    /// Whether some residual exceeds the worst-case rounding error.
    pub wrong: bool,
    /// Rows with NaN or infinities, for which the check is inconclusive.
    pub non_finite_rows: Vec<usize>,
    /// Columns of the right factor with NaN or infinities, which are excluded from the check.
    pub non_finite_cols: Vec<usize>,
    /// Rows with an improbably large residual, worst first.
    pub suspicious_rows: Vec<usize>,
}

/// Per-row products with the random vectors, 1-norms and squared 2-norms.
#[derive(Clone)]
struct Sums {
    products: Vec<f64>,
    absolute: Vec<f64>,
    squares: Vec<f64>,
}

impl Sums {
    fn new(rows: usize) -> Sums {
        Sums { products: vec![0.0; rows * TRIALS], absolute: vec![0.0; rows], squares: vec![0.0; rows] }
    }

    /// Computes the sums for `matrix · x`, treating excluded columns as zero.
    fn of<T: Real>(matrix: &[T], excluded: &[bool], x: &[f64]) -> Sums {
        let cols = excluded.len();
        let rows = matrix.len() / cols;
        let mut sums = Sums::new(rows);
        let values: Vec<f64> =
            matrix.iter().enumerate().map(|(at, e)| if excluded[at % cols] { 0.0 } else { e.to_f64() }).collect();
        ReferenceGemm.f64([rows, cols, TRIALS], &values, x, &mut sums.products);
        for (row, entries) in values.chunks_exact(cols).enumerate() {
            sums.absolute[row] = entries.iter().map(|e| e.abs()).sum();
            sums.squares[row] = entries.iter().map(|e| e * e).sum();
        }
        sums
    }

    /// Adds `left · right`, where `right` holds the sums of a block of the right factor.
    fn add_product<T: Real>(&mut self, left: &[T], right: &Sums) {
        let inner = right.absolute.len();
        let values: Vec<f64> = left.iter().map(|e| e.to_f64()).collect();
        ReferenceGemm.f64([self.absolute.len(), inner, TRIALS], &values, &right.products, &mut self.products);
        for (row, entries) in values.chunks_exact(inner).enumerate() {
            for (at, entry) in entries.iter().enumerate() {
                self.absolute[row] += entry.abs() * right.absolute[at];
                self.squares[row] += entry * entry * right.squares[at];
            }
        }
    }
}

/// Runs the check.
///
/// # Errors
/// If a panel cannot be read.
pub fn run<T: Real>(equation: &mut Equation<'_, T>, rng: &mut CheckRng) -> Result<FreivaldsResult, Fault> {
    let (rows, cols) = (equation.rows, equation.cols);
    let signs: Vec<u32> = (0..cols).map(|_| rng.next_u32()).collect();
    let mut excluded = vec![false; cols];
    let (product, x) = loop {
        // Exclude non-finite columns, since 0 · ∞ is NaN.
        let sign = |col: usize, trial: usize| match (excluded[col], signs[col] >> trial & 1) {
            (true, _) => 0.0,
            (false, 0) => 1.0,
            (false, _) => -1.0,
        };
        let x: Vec<f64> = (0..cols * TRIALS).map(|at| sign(at / TRIALS, at % TRIALS)).collect();
        let mut product = Sums::new(rows);
        let mut found = vec![false; cols];
        for inner in check_panels(rows as u64, cols as u64, equation.inner) {
            let right = (equation.right)(inner.clone())?;
            for (at, _) in right.iter().enumerate().filter(|(_, e)| !e.is_finite()) {
                found[at % cols] = true;
            }
            product.add_product(&(equation.left)(inner)?, &Sums::of(&right, &excluded, &x));
        }
        if found == excluded {
            break (product, x);
        }
        excluded = found;
    };
    let target = Sums::of(equation.target, &excluded, &x);
    let added = match equation.beta {
        0.0 => Sums::new(rows),
        _ => Sums::of(equation.c, &excluded, &x),
    };
    let mut found = FreivaldsResult {
        non_finite_cols: (0..cols).filter(|col| excluded[*col]).collect(),
        ..FreivaldsResult::default()
    };
    let mut suspicious_rows = Vec::new();
    for row in 0..rows {
        let (alpha, beta) = (equation.alpha, equation.beta);
        let residuals = (row * TRIALS..(row + 1) * TRIALS)
            .map(|at| (alpha * product.products[at] + beta * added.products[at] - target.products[at]).abs());
        // `f64::max` would drop a NaN.
        let worst = residuals.fold(0.0, |worst: f64, r| if r <= worst { worst } else { r });
        let size = alpha.abs() * product.absolute[row] + beta.abs() * added.absolute[row];
        let rounding_bound = rounding_bound::<T>(equation, size, target.absolute[row]);
        let spread = alpha.abs() * libm::sqrt(product.squares[row] * (equation.inner + 1) as f64)
            + beta.abs() * libm::sqrt(added.squares[row])
            + libm::sqrt(target.squares[row]);
        let unlikely = SUSPICIOUS * T::UNIT_ROUNDOFF * spread;
        match worst.is_finite() && rounding_bound.is_finite() {
            false => found.non_finite_rows.push(row),
            true if worst > rounding_bound => found.wrong = true,
            true if worst > unlikely => suspicious_rows.push((row, worst / unlikely)),
            true => {}
        }
    }
    suspicious_rows.sort_by(|a, b| b.1.total_cmp(&a.1));
    found.suspicious_rows = suspicious_rows.into_iter().map(|(row, _)| row).collect();
    Ok(found)
}

/// Bounds the residual of a correct row: rounding in the tile's dtype, rounding of this check in f64, and underflow.
/// `size` is the row's entry of `|alpha| |A| |B| 1 + |beta| |C| 1`, and `tile` its entry of `|T| 1`.
fn rounding_bound<T: Real>(equation: &Equation<'_, T>, size: f64, tile: f64) -> f64 {
    let gamma = |count: f64, unit: f64| count * unit / (1.0 - count * unit);
    let (inner, cols) = (equation.inner as f64, equation.cols as f64);
    let in_tile = gamma(inner + 4.0, T::UNIT_ROUNDOFF) * size;
    let in_check = gamma(inner + cols + 16.0, f64::UNIT_ROUNDOFF) * (size + tile);
    let underflow = T::SMALLEST * cols * (inner + 4.0) * (2.0 + equation.underflow_factor);
    // Allow for rounding in the bound itself.
    1.001 * (in_tile + in_check + underflow)
}
