//! Freivalds' check of a tile or of a whole product, in one pass over each operand.
//!
//! Compares `C·x` with `A·(B·x)` row by row, for a random vector `x`. A residual above the worst-case rounding error
//! proves the output wrong, so a correct one always passes. `x` is derived from the digest of what is checked, so an
//! agent cannot fix it in advance. Its entries have random signs and magnitudes in [1, 2), so one vector is enough: a
//! wrong entry is never multiplied by a small number, and errors of `t` times the tolerance cancel with probability
//! below 1/t.
//!
//! The tolerance of a row grows with its largest entry, so a column of huge entries would hide errors in all other
//! columns. A second, *balanced* pass therefore scales such columns down, by using smaller entries of `x` for them.
//!
//! Source: R. Freivalds 1977; N. Higham, *Accuracy and Stability of Numerical Algorithms*, §3.1 and theorem 10.3.

use super::gemm::{length, pieces};
use super::payload::{FactorTile, Product, Tile};
use super::view::{MatrixView, Reader, Run};
use crate::check_rng::CheckRng;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// Maximum length of the vectors, which bounds the memory. Longer dimensions are processed in pieces.
const SIDE_MAX: u64 = 1 << 15;
/// Added to magnitudes, so that relative bounds also cover underflow in f64.
const FLOOR: f64 = 1e-150;
/// Rows above this magnitude are not checked, because the check itself could overflow.
const CEILING: f64 = 1e290;

/// If the magnitudes of a product's columns differ by more than this factor, the product is checked a second time, with
/// the columns scaled to equal weight.
const IMBALANCE_MAX: f64 = 16.0;

/// What the check of a product noticed about its values. It tells whether a full scan for NaN, overflow or rounding is
/// worthwhile.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// Whether some row or column could not be checked, because it involves NaN, an infinity or a possible overflow.
    pub is_incomplete: bool,
    /// Whether a nonzero row of the output lies in or below the subnormal range.
    pub has_underflow: bool,
    /// Whether the output has any nonzero entry.
    pub is_nonzero: bool,
    /// An upper bound on the magnitude of the entries and of their partial sums.
    pub magnitude: f64,
}

/// Checks that `output` equals the part `tile` of `product`, within rounding error. For each row that is wrong, calls
/// `report_wrong` with the index of its matrix in the batch and the index of the row.
///
/// # Errors
/// If a blob cannot be read.
pub fn product(
    product: &Product,
    tile: &Tile,
    output: MatrixView,
    blobs: &dyn Blobs,
    report_wrong: &mut dyn FnMut(u64, u64),
) -> Result<Findings, Fault> {
    let dtype = product.dtype;
    let mut findings = Findings::default();
    let has_skipped = each_row(product, tile, output, blobs, |matrix, index, row, is_balanced| {
        let cols = row.cols as f64;
        let magnitude = row.sum_size.max(row.expected_size);
        // A row whose sums come close to overflowing cannot be judged.
        let is_checked = row.sum_size < CEILING && row.expected_size < CEILING.min(dtype.max_finite() / 2.0);
        let output_rounding = dtype.epsilon() * (row.found_size + 4.0 * cols * dtype.min_normal());
        if is_checked && !row.agrees(output_rounding) {
            report_wrong(matrix, index);
        }
        // The balanced pass rescales the columns, so its magnitudes must not enter the findings.
        if is_balanced {
            return;
        }
        let is_tiny = row.found_size < dtype.min_normal();
        findings.has_underflow |= is_tiny && (row.found_size > 0.0 || row.expected.abs() > row.rounding);
        findings.is_nonzero |= row.found_size != 0.0;
        findings.magnitude = findings.magnitude.max(magnitude);
        findings.is_incomplete |= !is_checked;
    })?;
    findings.is_incomplete |= has_skipped;
    findings.is_nonzero |= has_skipped;
    Ok(findings)
}

/// The outcome of checking a tile of a Cholesky factor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Right,
    Wrong,
    /// Some row is not finite or too large to check. That need not be the agent's fault, because it can happen if A is
    /// not positive definite.
    Overflow,
}

/// Checks that `A = L·Lᵀ` holds for the rows and columns of `tile`, by multiplying both sides by a random vector x.
///
/// # Errors
/// If a blob cannot be read.
pub fn factor(work: &FactorTile, tile: MatrixView, blobs: &dyn Blobs) -> Result<Verdict, Fault> {
    let [_, height, cols] = work.shape();
    let dtype = work.dtype;
    let mut a = work.a.reader();
    // In a positive definite matrix, |a_ij| is at most √(a_ii·a_jj). So √a_jj serves as the magnitude of column j when
    // the random vector is scaled to give all columns the same weight.
    let magnitude = |col: u64| Ok(libm::sqrt(a.block(0, [&(col..col + 1); 2], blobs)?[0].abs()));
    let x = Probe::new(tile).balanced(&work.cols.clone().map(magnitude).collect::<Result<Vec<f64>, Fault>>()?);
    // These hold Lᵀ·x, L·(Lᵀ·x) and A·x.
    let [mut right, mut sum, mut found]: [Probe; 3] = Default::default();
    sum.reset(&work.rows, FLOOR);
    for [left, above] in work.finished().chain([[tile, work.diagonal().unwrap_or(tile)]]) {
        let terms = 0..left.shape()[2];
        right.reset(&terms, FLOOR);
        right.add(&mut above.transpose().reader(), 0, [&terms, &(0..cols)], &x, blobs)?;
        sum.add(&mut left.reader(), 0, [&(0..height), &terms], &right, blobs)?;
    }
    found.reset(&work.rows, 0.0);
    found.add(&mut work.a.reader(), 0, [&work.rows, &work.cols], &x, blobs)?;
    // An entry of L is a quotient, which may have underflowed. Forming L·Lᵀ multiplies that error by the divisor, a
    // diagonal entry of L. `right.sizes` includes those divisors, so its sum bounds the effect.
    let underflow = dtype.min_normal() * right.sizes.iter().sum::<f64>();
    let mut verdict = Verdict::Right;
    for row_index in (0..height as usize).filter(|row_index| found.sizes[*row_index] < CEILING) {
        let size = sum.sizes[row_index];
        let row = Row {
            cols,
            expected: sum.values[row_index],
            expected_size: size,
            sum_size: size,
            found: found.values[row_index],
            found_size: found.sizes[row_index],
            rounding: gamma(work.cols.end, cols) * size,
        };
        if size.is_nan() || size >= CEILING {
            verdict = Verdict::Overflow;
        } else if !row.agrees(2.0 * dtype.epsilon() * (size + underflow)) {
            return Ok(Verdict::Wrong);
        }
    }
    Ok(verdict)
}

/// Returns a bound on the relative rounding error when checking a row of `cols` entries, each of which is a sum of
/// `inner` terms.
fn gamma(inner: u64, cols: u64) -> f64 {
    // Each term is rounded twice, by the shard and by this check, and each rounding errs by at most half of `EPSILON`.
    // That makes one `EPSILON` per term. The 1.01 and the 8 are safety margins.
    1.01 * f64::EPSILON * (inner + cols + 8) as f64
}

/// One row of both sides of the equation, multiplied by the random vector. Each `_size` field is the same product
/// computed with absolute values.
struct Row {
    cols: u64,
    /// `alpha·A·(B·x) + beta·C·x`.
    expected: f64,
    expected_size: f64,
    /// `A·(B·x)`, computed with absolute values.
    sum_size: f64,
    /// The output that is being checked, multiplied by `x`.
    found: f64,
    found_size: f64,
    /// A bound on the rounding errors in f64, of both the shards and this check.
    rounding: f64,
}

impl Row {
    /// Returns whether both sides agree within rounding error. `output_rounding` bounds the effect of rounding the
    /// output to its dtype.
    fn agrees(&self, output_rounding: f64) -> bool {
        let tolerance = self.rounding + output_rounding;
        tolerance.is_finite() && (self.expected - self.found).abs() <= tolerance
    }
}

/// Multiplies both the output `target` and the part `tile` of `product` by a random vector. Calls `visit` for each row,
/// with the index of its matrix, the row's index, the two products, and whether this is the second pass, in which the
/// columns are scaled to equal weight. Returns whether columns were skipped because they are not finite in B, which
/// would spoil every row.
fn each_row(
    product: &Product,
    tile: &Tile,
    target: MatrixView,
    blobs: &dyn Blobs,
    mut visit: impl FnMut(u64, u64, &Row, bool),
) -> Result<bool, Fault> {
    let Product { alpha, beta, inner, .. } = *product;
    let mut x = Probe::new(target);
    let mut has_skipped = false;
    let [mut a, mut b, mut target] = [product.a, product.b, target].map(MatrixView::reader);
    let mut c = product.c.map(MatrixView::reader);
    // These hold B·x, A·(B·x), C·x and target·x.
    let [mut right, mut sum, mut added, mut found]: [Probe; 4] = Default::default();
    let split = |range: &Range<u64>| pieces(range.clone(), SIDE_MAX);
    let blocks = || split(&tile.rows).flat_map(|rows| split(&tile.cols).map(move |cols| (rows.clone(), cols)));
    let relative_to = |range: &Range<u64>, whole: &Range<u64>| range.start - whole.start..range.end - whole.start;
    for (matrix, (rows, cols)) in tile.matrices.clone().flat_map(|matrix| blocks().map(move |block| (matrix, block))) {
        let target_matrix = matrix - tile.matrices.start;
        let target_block = [&relative_to(&rows, &tile.rows), &relative_to(&cols, &tile.cols)];
        let magnitudes = column_magnitudes(&mut target, target_matrix, target_block, blobs)?;
        let limit = IMBALANCE_MAX * smallest(&magnitudes);
        // If the columns differ widely in magnitude, a second pass scales them to equal weight. That pass skips columns
        // with a non-finite entry, which may be a legitimate overflow and cannot be scaled.
        let mut balanced = None;
        if magnitudes.iter().any(|magnitude| *magnitude > limit) {
            let skipped = magnitudes.iter().map(|magnitude| !magnitude.is_finite()).collect();
            balanced = Some(Probe { skipped, ..x.balanced(&magnitudes) });
        }
        x.skipped.clear();
        for (x, is_balanced) in [&mut x].into_iter().chain(&mut balanced).zip([false, true]) {
            // This runs a second time if B has non-finite entries, and then skips their columns.
            loop {
                let mut is_finite = true;
                sum.reset(&rows, FLOOR);
                for terms in pieces(0..inner, SIDE_MAX) {
                    right.reset(&terms, FLOOR);
                    right.add(&mut b, matrix, [&terms, &cols], x, blobs)?;
                    is_finite &= right.sizes.iter().all(|size| size.is_finite());
                    sum.add(&mut a, matrix, [&rows, &terms], &right, blobs)?;
                }
                if is_finite || !x.skipped.is_empty() {
                    break;
                }
                has_skipped = true;
                x.skipped.resize(length(&cols) as usize, false);
                b.scan(matrix, [&(0..inner), &cols], blobs, &mut |run| {
                    for (col, entry) in columns(run) {
                        x.skipped[col] |= !entry.is_finite();
                    }
                })?;
            }
            added.reset(&rows, FLOOR);
            if let Some(c) = &mut c {
                added.add(c, matrix, [&rows, &cols], x, blobs)?;
            }
            found.reset(&rows, 0.0);
            found.add(&mut target, target_matrix, target_block, x, blobs)?;
            for (offset, index) in rows.clone().enumerate() {
                let expected_size = alpha.abs() * sum.sizes[offset] + beta.abs() * added.sizes[offset];
                let row = Row {
                    cols: length(&cols),
                    expected: alpha * sum.values[offset] + beta * added.values[offset],
                    expected_size,
                    sum_size: sum.sizes[offset],
                    found: found.values[offset],
                    found_size: found.sizes[offset],
                    rounding: gamma(inner, length(&cols)) * expected_size,
                };
                visit(matrix, index, &row, is_balanced);
            }
        }
    }
    Ok(has_skipped)
}

/// Returns the sum of the absolute values in each column of a block, or infinity if one of them is not finite.
fn column_magnitudes(
    reader: &mut Reader,
    matrix: u64,
    block: [&Range<u64>; 2],
    blobs: &dyn Blobs,
) -> Result<Vec<f64>, Fault> {
    let mut sums = vec![0.0; length(block[1]) as usize];
    reader.scan(matrix, block, blobs, &mut |run| {
        if run.is_column {
            sums[run.col] += run.values.iter().map(|entry| entry.abs()).sum::<f64>();
        } else {
            for (sum, entry) in sums[run.col..].iter_mut().zip(run.values) {
                *sum += entry.abs();
            }
        }
    })?;
    // `min` turns NaN into infinity.
    Ok(sums.into_iter().map(|sum: f64| sum.min(f64::INFINITY)).collect())
}

/// Returns the magnitude that columns are scaled down to: the smallest one that is well above [`FLOOR`].
fn smallest(magnitudes: &[f64]) -> f64 {
    magnitudes.iter().copied().filter(|magnitude| *magnitude > 1e50 * FLOOR).fold(f64::MAX, f64::min)
}

/// Yields the entries of `run`, a consecutive part of a matrix row or column, each with its column index.
fn columns(run: Run<'_>) -> impl Iterator<Item = (usize, f64)> {
    run.values.iter().enumerate().map(move |(at, entry)| (if run.is_column { run.col } else { run.col + at }, *entry))
}

/// A vector in Freivalds' check: the random vector, or a matrix multiplied by it. `sizes` holds the same product
/// computed with absolute values, which bounds the rounding error.
#[derive(Default)]
struct Probe {
    values: Vec<f64>,
    sizes: Vec<f64>,
    /// The columns that count as zero in a matrix that is multiplied by this vector. Empty if there are none.
    skipped: Vec<bool>,
}

impl Probe {
    /// Returns the random vector with which `output` is checked. It is seeded with the output's digest.
    fn new(output: MatrixView) -> Probe {
        let mut rng = CheckRng::new(&output.blob, 0, 0);
        let mut values = vec![0.0; output.shape()[2].min(SIDE_MAX) as usize];
        for value in &mut values {
            // Draw from (-1, 1), and then move 1 away from zero, which gives a magnitude between 1 and 2.
            let uniform = (f64::from(rng.next_u32().cast_signed()) + 0.5) / f64::from(1u32 << 31);
            *value = uniform + uniform.signum();
        }
        Probe { sizes: values.iter().map(|value| value.abs()).collect(), values, skipped: Vec::new() }
    }

    /// Returns this vector, scaled down so that columns of these magnitudes weigh the same.
    fn balanced(&self, magnitudes: &[f64]) -> Probe {
        let smallest = smallest(magnitudes);
        // A column of zeros has no finite ratio, which `min` replaces with 1.
        let values: Vec<f64> = self
            .values
            .iter()
            .zip(magnitudes)
            .map(|(value, magnitude)| value * (smallest / magnitude).min(1.0))
            .collect();
        Probe { sizes: values.iter().map(|value| value.abs()).collect(), values, skipped: Vec::new() }
    }

    /// Makes this a zero vector with one entry per index, and sets each of its sizes to `size`.
    fn reset(&mut self, indices: &Range<u64>, size: f64) {
        for (entries, value) in [(&mut self.values, 0.0), (&mut self.sizes, size)] {
            entries.clear();
            entries.resize(length(indices) as usize, value);
        }
    }

    /// Adds the product of a block of a matrix and `x` to `values`, and the same product of absolute values to `sizes`.
    /// The columns that `x` skips count as zero.
    fn add(
        &mut self,
        reader: &mut Reader,
        matrix: u64,
        block: [&Range<u64>; 2],
        x: &Probe,
        blobs: &dyn Blobs,
    ) -> Result<(), Fault> {
        reader.scan(matrix, block, blobs, &mut |run| {
            let masked_values: Vec<f64>;
            let run = if x.skipped.is_empty() {
                run
            } else {
                masked_values = columns(run).map(|(col, entry)| if x.skipped[col] { 0.0 } else { entry }).collect();
                Run { values: &masked_values, ..run }
            };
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
        })
    }
}

/// Returns the sum of `map(row[i])·x[i]` over `row`, in a fixed order that compilers can vectorize.
pub(super) fn dot(row: &[f64], x: &[f64], map: impl Fn(f64) -> f64) -> f64 {
    const LANES: usize = 8;
    let (row_chunks, row_rest) = row.as_chunks::<LANES>();
    let (x_chunks, x_rest) = x[..row.len()].as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (row, x) in row_chunks.iter().zip(x_chunks) {
        for lane in 0..LANES {
            sums[lane] += map(row[lane]) * x[lane];
        }
    }
    row_rest.iter().zip(x_rest).map(|(entry, x)| map(*entry) * x).chain(sums).sum()
}
