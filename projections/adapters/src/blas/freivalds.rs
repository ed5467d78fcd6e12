//! Freivalds' check of a finished job, in one pass over each operand.
//!
//! Compares `C·x` with `A·(B·x)` row by row, for a random vector `x`. A residual above the worst-case rounding error
//! proves the output wrong, so a correct one always passes. `x` is derived from the digest of the whole output, which
//! changes with every tile. Its entries have random signs and magnitudes in [1, 2), so one vector is enough: a wrong
//! entry is never multiplied by a small number, and errors of `t` times the tolerance cancel with probability below 1/t.
//!
//! Source: R. Freivalds 1977; N. Higham, *Accuracy and Stability of Numerical Algorithms*, §3.1 and theorem 10.3.

use super::gemm::{length, pieces};
use super::payload::Product;
use super::view::{MatrixView, Reader};
use crate::check_rng::CheckRng;
use crate::npy::Dtype;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_projections::adapter::{Blobs, Fault};

/// The error code of a job whose output fails the check.
pub const WRONG_OUTPUT: &str = "wrong-output";

/// Maximum length of the vectors, which bounds the memory. Longer dimensions are processed in pieces.
const SIDE_MAX: u64 = 1 << 15;
/// Added to magnitudes, so that relative bounds also cover underflow in f64.
const FLOOR: f64 = 1e-150;
/// Rows above this magnitude are not checked, because the check itself could overflow.
const CEILING: f64 = 1e290;

/// What the check of a product saw, which tells whether a search for unusual entries is worthwhile.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Findings {
    /// Whether some row could not be checked, because it involves NaN, an infinity or a possible overflow.
    pub is_incomplete: bool,
    /// Whether a nonzero row of the output lies in or below the subnormal range.
    pub has_underflow: bool,
    /// Whether the output has any nonzero entry.
    pub is_nonzero: bool,
    /// An upper bound on the magnitude of the entries and of their partial sums.
    pub magnitude: f64,
}

/// Checks that `output` is `product`.
///
/// # Errors
/// [`WRONG_OUTPUT`], or if a blob cannot be read.
pub fn product(product: &Product, output: MatrixView, blobs: &dyn Blobs) -> Result<Findings, Fault> {
    let (dtype, mut findings) = (product.dtype, Findings::default());
    each_row(product, output, Probe::new(output), blobs, |row| {
        let (cols, magnitude) = (row.cols as f64, row.sum_size.max(row.expected_size));
        let is_tiny = row.found_size < dtype.min_normal();
        findings.has_underflow |= is_tiny && (row.found_size > 0.0 || row.expected.abs() > row.rounding);
        findings.is_nonzero |= row.found_size != 0.0;
        findings.magnitude = findings.magnitude.max(magnitude);
        let is_checked = row.sum_size < CEILING && row.expected_size < CEILING.min(dtype.max_finite() / 2.0);
        findings.is_incomplete |= !is_checked;
        !is_checked || row.agrees(dtype.epsilon() * (row.found_size + 4.0 * cols * dtype.min_normal()))
    })?;
    Ok(findings)
}

/// Checks that `a = factor·factorᵀ`. `diagonal_max` is the largest entry on the factor's diagonal.
///
/// # Errors
/// [`WRONG_OUTPUT`], or if a blob cannot be read.
pub fn factor(
    a: MatrixView,
    factor: MatrixView,
    dtype: Dtype,
    diagonal_max: f64,
    blobs: &dyn Blobs,
) -> Result<(), Fault> {
    let inner = a.shape()[1];
    let product = Product { dtype, alpha: 1.0, beta: 0.0, inner, a: factor, b: factor.transpose(), c: None };
    each_row(&product, a, Probe::new(factor), blobs, |row| {
        // The residual multiplies the underflow error of a quotient by its divisor.
        let underflow = row.cols as f64 * dtype.min_normal() * diagonal_max;
        row.found_size >= CEILING || row.agrees(2.0 * dtype.epsilon() * (row.expected_size + underflow))
    })
}

/// One row of both sides of the equation, multiplied by the random vector. A *size* is the same with absolute values.
struct Row {
    cols: u64,
    /// `alpha·A·(B·x) + beta·C·x`.
    expected: f64,
    expected_size: f64,
    /// The size of `A·(B·x)`.
    sum_size: f64,
    /// `target·x`.
    found: f64,
    found_size: f64,
    /// A bound on the rounding errors in f64, of both the shards and this check.
    rounding: f64,
}

impl Row {
    /// `stored` bounds the effect of rounding the output to its dtype.
    fn agrees(&self, stored: f64) -> bool {
        let tolerance = self.rounding + stored;
        tolerance.is_finite() && (self.expected - self.found).abs() <= tolerance
    }
}

/// Multiplies both sides of `target = product` by `x`, and fails unless `accepts` holds for every row.
fn each_row(
    product: &Product,
    target: MatrixView,
    x: Probe,
    blobs: &dyn Blobs,
    mut accepts: impl FnMut(&Row) -> bool,
) -> Result<(), Fault> {
    let (Product { alpha, beta, inner, .. }, [count, height, width]) = (*product, product.shape());
    let [mut a, mut b, mut target] = [product.a, product.b, target].map(MatrixView::reader);
    let mut c = product.c.map(MatrixView::reader);
    let [mut right, mut sum, mut added, mut found]: [Probe; 4] = Default::default();
    let blocks =
        || pieces(0..height, SIDE_MAX).flat_map(|rows| pieces(0..width, SIDE_MAX).map(move |c| (rows.clone(), c)));
    for (matrix, (rows, cols)) in (0..count).flat_map(|matrix| blocks().map(move |block| (matrix, block))) {
        sum.reset(&rows, FLOOR);
        for terms in pieces(0..inner, SIDE_MAX) {
            right.reset(&terms, FLOOR);
            right.add(&mut b, matrix, [&terms, &cols], &x, blobs)?;
            sum.add(&mut a, matrix, [&rows, &terms], &right, blobs)?;
        }
        added.reset(&rows, FLOOR);
        if let Some(c) = &mut c {
            added.add(c, matrix, [&rows, &cols], &x, blobs)?;
        }
        found.reset(&rows, 0.0);
        found.add(&mut target, matrix, [&rows, &cols], &x, blobs)?;
        // The unit roundoff is half of `EPSILON`, and every term is rounded once by a shard and once here.
        let gamma = 1.01 * f64::EPSILON * (inner + length(&cols) + 8) as f64;
        for (at, index) in rows.enumerate() {
            let expected_size = alpha.abs() * sum.sizes[at] + beta.abs() * added.sizes[at];
            let row = Row {
                cols: length(&cols),
                expected: alpha * sum.values[at] + beta * added.values[at],
                expected_size,
                sum_size: sum.sizes[at],
                found: found.values[at],
                found_size: found.sizes[at],
                rounding: gamma * expected_size,
            };
            if !accepts(&row) {
                let of = if count > 1 { format!(" of matrix {matrix}") } else { "".into() };
                let detail = format!(
                    "the output failed its final check at row {index}{of}, so an agent returned a wrong tile; submit \
                     the job again with `critical` verification, which finds the agent"
                );
                return Err(Fault::new(WRONG_OUTPUT, detail));
            }
        }
    }
    Ok(())
}

/// A vector, and the sums of the absolute values of its entries' terms.
#[derive(Default)]
struct Probe {
    values: Vec<f64>,
    sizes: Vec<f64>,
}

impl Probe {
    /// Returns the random vector for an output.
    fn new(output: MatrixView) -> Probe {
        let mut rng = CheckRng::new(&output.blob, 0, 0);
        let mut values = vec![0.0; output.shape()[2].min(SIDE_MAX) as usize];
        for value in &mut values {
            let uniform = (f64::from(rng.next_u32().cast_signed()) + 0.5) / f64::from(1u32 << 31);
            *value = uniform + uniform.signum();
        }
        Probe { sizes: values.iter().map(|value| value.abs()).collect(), values }
    }

    fn reset(&mut self, indices: &Range<u64>, size: f64) {
        for (entries, value) in [(&mut self.values, 0.0), (&mut self.sizes, size)] {
            entries.clear();
            entries.resize(length(indices) as usize, value);
        }
    }

    /// Adds the product of a block of a matrix and `x`.
    fn add(
        &mut self,
        reader: &mut Reader,
        matrix: u64,
        block: [&Range<u64>; 2],
        x: &Probe,
        blobs: &dyn Blobs,
    ) -> Result<(), Fault> {
        reader.scan(matrix, block, blobs, &mut |run| {
            if run.is_column {
                let (factor, factor_size) = (x.values[run.col], x.sizes[run.col]);
                let sums = self.values[run.row..].iter_mut().zip(&mut self.sizes[run.row..]);
                for ((value, size), entry) in sums.zip(run.values) {
                    *value += entry * factor;
                    *size += entry.abs() * factor_size;
                }
            } else {
                self.values[run.row] += dot(run.values, &x.values[run.col..], |entry| entry);
                self.sizes[run.row] += dot(run.values, &x.sizes[run.col..], f64::abs);
            }
        })
    }
}

/// Returns the sum of `map(row[i])·x[i]` over `row`, in a fixed order that compilers can vectorize.
pub(super) fn dot(row: &[f64], x: &[f64], map: impl Fn(f64) -> f64) -> f64 {
    const LANES: usize = 8;
    let ((rows, row_rest), (xs, x_rest)) = (row.as_chunks::<LANES>(), x[..row.len()].as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (row, x) in rows.iter().zip(xs) {
        for lane in 0..LANES {
            sums[lane] += map(row[lane]) * x[lane];
        }
    }
    row_rest.iter().zip(x_rest).map(|(entry, x)| map(*entry) * x).chain(sums).sum()
}
