//! Problems with a job's operands and output. The spec's tolerance says which of them are errors.
//!
//! A search for unusual entries, such as NaN, takes a whole pass over a matrix. It therefore runs only if the final
//! check of the output has found a sign of them.

use super::factor::Conditioning;
use super::freivalds::Findings;
use super::payload::Product;
use super::scans::{EntryStatistics, Scans};
use super::spec::dtype_name;
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::FailureCode;

/// A matrix gets an ill-conditioning warning if solving with its Cholesky factor can be expected to have a relative
/// error above this value.
const SOLVE_ERROR_MAX: f64 = 1e-3;

/// Returns the problems of a product. `operands` are the matrices that it read, by name.
///
/// # Errors
/// If a blob cannot be read.
pub fn of_product(
    product: &Product,
    operands: &[(&str, MatrixView)],
    output: MatrixView,
    findings: Findings,
    scans: &Scans<'_>,
    blobs: &dyn Blobs,
) -> Result<Vec<Fault>, Fault> {
    let dtype = dtype_name(product.dtype);
    let mut problems = Vec::new();
    let fix = if product.dtype == Dtype::F32 { "set `dtype=f64`" } else { "rescale the operands" };
    // The check skips values that are huge or not finite. If the operands are all finite, overflow is to blame for any
    // non-finite output.
    if findings.is_incomplete {
        for (name, view) in operands {
            problems.extend(scans.non_finite(name, *view)?.map(Fault::from));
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
        problems.extend(scans.asymmetry(name, *view)?.map(Fault::from));
    }
    // Returns the largest entries of A and of B. Without a B, A is multiplied by itself.
    let largest_factors = || {
        let factors = operands.iter().filter(|(name, _)| *name != "C");
        let largest = factors.map(|(_, view)| Ok(scans.statistics(*view)?.largest));
        let largest = largest.collect::<Result<Vec<f64>, Fault>>()?;
        Ok::<_, Fault>([largest.first(), largest.last()].map(|largest| largest.copied().unwrap_or(0.0)))
    };
    let mut has_underflow = findings.has_underflow;
    if !findings.is_nonzero && product.inner > 0 {
        // The output is all zeros. If that is because every product underflowed, the check underflowed too and noticed
        // nothing, so test whether even the operands' largest entries have a product that underflows.
        let [a, b] = largest_factors()?;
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
        let largest = EntryStatistics::of(output, blobs)?.largest;
        if largest >= exact_max(Dtype::F64) || largest_factors()?.iter().product::<f64>() >= exact_max(Dtype::F64) {
            let detail = "the operands are integers, but their product exceeds 2^53 and may be rounded";
            problems.push(Fault::new(FailureCode::InexactIntegers, detail));
        } else if largest >= exact_max(product.dtype) {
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
    scans: &Scans<'_>,
) -> Result<Vec<Fault>, Fault> {
    let mut problems = Vec::from_iter(scans.asymmetry("A", a)?.map(Fault::from));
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
