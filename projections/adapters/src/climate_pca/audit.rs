//! The final check of the modes, for which the hub reads no input file.
//!
//! The terms of the Gram matrix G are only spot-checked, and a wrong term could distort a mode or hide it. The survey and
//! the projection are confirmed by a second provider, and they give the evidence against that:
//!
//! * A distorted mode has a large *residual*, which is computed from the projection.
//! * The eigensolver multiplies its G by a random vector, the *probe*, which is derived from the terms that it was given.
//!   The projection multiplies the data by the same vector. The products differ if any term was wrong.
//!
//! The remaining checks find the errors of a faulty machine that nobody confirms. They compare the modes with each other
//! and with the *witness*, which is one row or column of Y, the samples × points matrix of weighted anomalies.

use super::blocks::Split;
use super::catalog::Catalog;
use super::solution::{NEGLIGIBLE, Solution};
use super::stage::Matrix;
use alloc::vec;
use forge_contract::adapter::Fault;
use libm::sqrt;

/// Relative tolerance for norms and dot products, far above the rounding error of the longest sums.
const TOLERANCE: f64 = 1e-8;
/// The mean of a principal component may be this fraction of the data's spread, besides the rounding error of the means.
/// It may be more if trends are removed, because the samples' times have rounding errors too.
const CENTER_TOLERANCE: f64 = 1e-10;
const CENTER_TOLERANCE_WITH_TRENDS: f64 = 1e-6;
/// If the anomalies' sum of squares is below this, only that sum is checked, because the products may have underflowed.
const VARIANCE_MIN: f64 = 1e-100;

/// Returns `Σ a·b`, summed in interleaved parts so that it vectorizes in a fixed order.
#[inline(always)]
pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    const LANES: usize = 16;
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..LANES {
            sums[lane] += a[lane] * b[lane];
        }
    }
    a_rest.iter().zip(b_rest).fold(sums.iter().sum(), |sum, (a, b)| sum + a * b)
}

/// Returns whether the modes pass all checks.
///
/// # Errors
/// If the solution cannot be read.
pub fn passes(matrix: &Matrix, catalog: &Catalog, solution: &Solution<'_>) -> Result<bool, Fault> {
    let size = matrix.size;
    let total = solution.total()?;
    let witness = solution.witness()?;
    let witness_squares = dot(&witness, &witness);
    if !total.is_finite() || total < VARIANCE_MIN {
        return Ok((0.0..VARIANCE_MIN).contains(&total) && witness_squares <= 2.0 * VARIANCE_MIN);
    }
    let at = matrix.witness() as usize;
    let mut is_valid = solution.probe_error()? <= (size.samples + size.points + 64) as f64 * f64::EPSILON * total;
    let mut previous_value = f64::INFINITY;
    let mut explained = 0.0;
    let mut witness_rest = witness_squares;
    let mut earlier_eofs_sum = vec![0.0; size.points as usize];
    let mut slack = TOLERANCE * total;
    for mode in 0..solution.modes {
        let (eigenvalue, residual) = solution.eigenvalue(mode)?;
        let pc = solution.pc(mode)?;
        let eof = solution.eof(mode)?;
        is_valid &= (dot(&eof, &eof) - 1.0).abs() <= TOLERANCE && dot(&eof, &earlier_eofs_sum).abs() <= TOLERANCE;
        is_valid &= (dot(&pc, &pc) - eigenvalue).abs() <= TOLERANCE * eigenvalue && eigenvalue <= previous_value;
        is_valid &= residual.is_finite() && is_centered(&pc, catalog, total);
        // With the EOF v and the eigenvalue λ, a row must satisfy `PC = Y v`, and a column `Yᵀ PC = λ v`.
        let rounding = TOLERANCE * sqrt(witness_squares) + f64::EPSILON * sqrt(total);
        if matrix.blocks.split == Split::Points {
            is_valid &= (dot(&witness, &eof) - pc[at]).abs() <= rounding;
            witness_rest -= pc[at] * pc[at];
        } else {
            let error_max = residual * (1.0 + TOLERANCE) + rounding * sqrt(eigenvalue);
            is_valid &= (dot(&witness, &pc) - eigenvalue * eof[at]).abs() <= error_max;
            witness_rest -= eigenvalue * eof[at] * eof[at];
        }
        earlier_eofs_sum.iter_mut().zip(&eof).for_each(|(sum, entry)| *sum += entry);
        previous_value = eigenvalue;
        explained += eigenvalue;
        slack += 2.0 * residual;
    }
    // If these are the leading modes, no omitted eigenvalue exceeds the last reported one or, if there are fewer modes
    // than requested, a negligible level. That bounds the unexplained variance.
    let omitted_max = if solution.modes == size.modes { previous_value } else { 2.0 * NEGLIGIBLE * explained };
    let omitted_count = size.samples.min(size.points) - solution.modes;
    Ok(is_valid
        && total - explained <= omitted_count as f64 * omitted_max + slack
        && witness_rest <= omitted_max.min(total - explained) + slack
        && explained <= total * (1.0 + TOLERANCE))
}

/// Returns whether a principal component has the mean 0 in each group of samples, as it does if the means were right.
fn is_centered(pc: &[f64], catalog: &Catalog, total: f64) -> bool {
    let mut groups = vec![(0.0, 0.0); catalog.size.groups as usize];
    for (value, group) in pc.iter().zip(&catalog.groups) {
        let (sum, count) = &mut groups[*group as usize];
        *sum += value;
        *count += 1.0;
    }
    let tolerance = if catalog.size.trends > 0 { CENTER_TOLERANCE_WITH_TRENDS } else { CENTER_TOLERANCE };
    let rounding = 4.0 * f64::EPSILON * catalog.magnitude * sqrt(catalog.size.points as f64);
    let is_small =
        |(sum, count): (f64, f64)| sum.abs() <= count * (count + 64.0) * rounding + tolerance * sqrt(count * total);
    groups.into_iter().all(is_small)
}
