//! Problems with a job's operands and output. The spec's tolerance says which of them are errors.
//!
//! A search for unusual entries, such as NaN, takes a whole pass over a matrix. It therefore runs only if the final
//! check of the output has found a sign of them.

use super::factor::Conditioning;
use super::freivalds::Findings;
use super::gemm::{length, pieces};
use super::payload::Product;
use super::spec::dtype_name;
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::FailureCode;
use forge_spec::faults::FileFault;
use forge_spec::results::format::counted;

/// Side length of the square blocks in which a matrix's upper and lower triangles are compared for symmetry.
const BLOCK_SIDE: u64 = 512;
/// A matrix gets an ill-conditioning warning if solving with its Cholesky factor can be expected to have a relative
/// error above this value.
const SOLVE_ERROR_MAX: f64 = 1e-3;

/// The result of scanning an array for NaN and infinite entries, and for its largest entry.
struct EntryStatistics {
    non_finite: u64,
    /// The matrix, row and column of the first non-finite entry, in row-major order.
    first: [u64; 3],
    /// The largest finite magnitude.
    largest: f64,
}

impl EntryStatistics {
    /// Scans every entry of an array.
    fn of(view: MatrixView, blobs: &dyn Blobs) -> Result<EntryStatistics, Fault> {
        let [count, rows, cols] = view.shape();
        let mut reader = view.reader();
        let mut statistics = EntryStatistics { non_finite: 0, first: [u64::MAX; 3], largest: 0.0 };
        for matrix in 0..count {
            reader.scan(matrix, [&(0..rows), &(0..cols)], blobs, &mut |run| {
                for (offset, entry) in run.values.iter().enumerate() {
                    if entry.is_finite() {
                        statistics.largest = statistics.largest.max(entry.abs());
                        continue;
                    }
                    let (row, col) =
                        if run.is_column { (run.row + offset, run.col) } else { (run.row, run.col + offset) };
                    statistics.first = statistics.first.min([matrix, row as u64, col as u64]);
                    statistics.non_finite += 1;
                }
            })?;
        }
        Ok(statistics)
    }

    /// Describes the non-finite entries of the array `name`, if there are any.
    fn text(&self, name: &str, view: MatrixView) -> Option<String> {
        if self.non_finite == 0 {
            return None;
        }
        let [matrix, row, col] = self.first;
        let of_matrix = if view.shape()[0] > 1 { format!(" of matrix {matrix}") } else { String::new() };
        let count = counted(self.non_finite, "NaN or infinite value");
        Some(format!("{name} has {count} (the first at row {row}, column {col}{of_matrix})"))
    }
}

/// Returns the fault to report for an operand that has NaN or infinite entries.
///
/// # Errors
/// If the operand cannot be read.
pub fn non_finite(name: &str, view: MatrixView, blobs: &dyn Blobs) -> Result<Option<FileFault>, Fault> {
    let text = EntryStatistics::of(view, blobs)?.text(name, view);
    Ok(text.map(|text| FileFault::new(FailureCode::NonFinite, text, "replace them, for example with numpy.nan_to_num")))
}

/// Returns a fault if an operand's upper triangle differs from its lower one by more than rounding in the file's
/// precision explains. The computation reads only the lower triangle.
///
/// # Errors
/// If the operand cannot be read.
pub fn asymmetry(name: &str, view: MatrixView, blobs: &dyn Blobs) -> Result<Option<FileFault>, Fault> {
    let Some(view) = view.both_triangles() else { return Ok(None) };
    let tolerance = if Dtype::of(view.number) == Some(Dtype::F32) { 1e-4 } else { 1e-8 };
    let mut lower = view.reader();
    let mut upper = view.transpose().reader();
    // The tolerance for an entry is scaled by the diagonal entries of its row and column. The entry's own size is no
    // guide to its rounding error, because it may be the result of cancellation.
    let mut scales = Vec::new();
    for rows in pieces(0..view.shape()[1], BLOCK_SIDE) {
        // The diagonal block comes first, because it supplies the scales that the blocks to its left need.
        for cols in [rows.clone()].into_iter().chain(pieces(0..rows.start, BLOCK_SIDE)) {
            let below = lower.block(0, [&rows, &cols], blobs)?;
            let above = upper.block(0, [&rows, &cols], blobs)?;
            let width = length(&cols) as usize;
            if cols == rows {
                scales.extend(below.iter().step_by(width + 1).map(|entry| libm::sqrt(entry.abs())));
            }
            for (offset, (x, y)) in below.iter().zip(&above).enumerate().filter(|(_, (x, y))| x != y) {
                let row = rows.start as usize + offset / width;
                let col = cols.start as usize + offset % width;
                let is_close = (x - y).abs() <= tolerance * x.abs().max(scales[row] * scales[col]);
                if col < row && !is_close && x.is_finite() {
                    let detail = format!(
                        "{name} is not symmetric: {name}[{row}, {col}] is {x:?}, but {name}[{col}, {row}] is {y:?}; \
                         only the lower triangle is read"
                    );
                    return Ok(Some(FileFault::new(
                        FailureCode::NotSymmetric,
                        detail,
                        "symmetrize it with (a + a.T) / 2",
                    )));
                }
            }
        }
    }
    Ok(None)
}

/// Returns the problems of a product. `operands` are the matrices that it read, by name.
///
/// # Errors
/// If a blob cannot be read.
pub fn of_product(
    product: &Product,
    operands: &[(&str, MatrixView)],
    output: MatrixView,
    findings: Findings,
    blobs: &dyn Blobs,
) -> Result<Vec<Fault>, Fault> {
    let dtype = dtype_name(product.dtype);
    let mut problems = Vec::new();
    let fix = if product.dtype == Dtype::F32 { "set `dtype=f64`" } else { "rescale the operands" };
    // The check skips values that are huge or not finite. If the operands are all finite, overflow is to blame for any
    // non-finite output.
    if findings.is_incomplete {
        for (name, view) in operands {
            problems.extend(non_finite(name, *view, blobs)?.map(Fault::from));
        }
        if let Some(text) = EntryStatistics::of(output, blobs)?.text("the output", output) {
            let problem = if problems.is_empty() {
                Fault::new(FailureCode::Overflow, format!("{text} because {dtype} overflowed; {fix}"))
            } else {
                Fault::new(FailureCode::NonFinite, text)
            };
            problems.push(problem);
        }
    }
    for (name, view) in operands {
        problems.extend(asymmetry(name, *view, blobs)?.map(Fault::from));
    }
    let largest = |view| EntryStatistics::of(view, blobs).map(|statistics| statistics.largest);
    let mut has_underflow = findings.has_underflow;
    if !findings.is_nonzero && product.inner > 0 {
        // The output is all zeros. If that is because every product underflowed, the check underflowed too and noticed
        // nothing, so test whether even the operands' largest entries have a product that underflows.
        let a = largest(product.a)?;
        let b = largest(product.b)?;
        has_underflow |= a > 0.0 && b > 0.0 && a * b * product.alpha.abs().min(1.0) < f64::MIN_POSITIVE;
    }
    if has_underflow {
        let detail = format!("some rows of the output underflow {dtype}, and lost some or all of their digits; {fix}");
        problems.push(Fault::new(FailureCode::Underflow, detail));
    }
    // Floats hold every integer up to this bound: 2^24 for f32, and 2^53 for f64.
    let exact_max = |dtype: Dtype| 2.0 / dtype.epsilon();
    let are_all_integers = operands.iter().all(|(_, view)| Dtype::of(view.number).is_none());
    if are_all_integers && findings.magnitude >= exact_max(product.dtype) {
        if largest(output)? >= exact_max(Dtype::F64)
            || largest(product.a)? * largest(product.b)? >= exact_max(Dtype::F64)
        {
            let detail = "the operands are integers, but their product exceeds 2^53 and may be rounded";
            problems.push(Fault::new(FailureCode::InexactIntegers, detail));
        } else if largest(output)? >= exact_max(product.dtype) {
            let detail = format!("the operands are integers, but their product exceeds 2^24 and may be rounded; {fix}");
            problems.push(Fault::new(FailureCode::InexactIntegers, detail));
        }
    }
    Ok(problems)
}

/// Returns the problems of the Cholesky factor of `a`.
///
/// # Errors
/// If `a` cannot be read.
pub fn of_factor(
    a: MatrixView,
    dtype: Dtype,
    conditioning: Conditioning,
    blobs: &dyn Blobs,
) -> Result<Vec<Fault>, Fault> {
    let mut problems = Vec::from_iter(asymmetry("A", a, blobs)?.map(Fault::from));
    // The accuracy is limited by the less precise of the input and the output.
    let precision = Dtype::of(a.number).map_or(dtype, |input| input.min(dtype));
    if conditioning.condition_min * precision.epsilon() > SOLVE_ERROR_MAX {
        let detail = format!(
            "A is ill-conditioned for {}: its condition number is at least {:.1e}, even with its diagonal scaled to 1, \
             so solves with the factor may have few correct digits",
            dtype_name(precision),
            conditioning.condition_min
        );
        problems.push(Fault::new(FailureCode::IllConditioned, detail));
    }
    Ok(problems)
}
