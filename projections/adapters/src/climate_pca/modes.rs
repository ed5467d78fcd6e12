//! Checks the computed modes (principal components): that there are any, that they have converged, and that they are
//! larger than the rounding noise of the input.

use super::catalog::Catalog;
use super::solution::{NEGLIGIBLE, Solution};
use super::spec::Spec;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

/// A mode gets a warning if its residual exceeds this fraction of its eigenvalue. The fraction bounds the relative
/// error of the eigenvalue.
const RESIDUAL_WARNING: f64 = 1e-6;
/// The job fails as not converged if a mode's residual exceeds this fraction of its eigenvalue.
const RESIDUAL_MAX: f64 = 1e-2;

/// Checks that the computed modes have converged and are not just rounding noise, and returns the warnings about them.
///
/// # Errors
/// `rank_deficient` if there is no variance, `not_converged`, or any warning if the spec is `strict`.
pub fn check(spec: &Spec, catalog: &Catalog, solution: &Solution<'_>) -> Result<Vec<String>, Fault> {
    let size = catalog.size;
    let values_and_residuals =
        (0..solution.modes).map(|mode| solution.eigenvalue(mode)).collect::<Result<Vec<_>, _>>()?;
    let Some((largest, _)) = values_and_residuals.first() else {
        return Err(Fault::new(
            FailureCode::RankDeficient,
            "all anomalies are zero, so there is no variance to analyse",
        ));
    };
    let mut warnings = Vec::new();
    if let Some(modes) = spec.modes
        && modes > solution.modes
    {
        let rank = solution.modes;
        warnings.push(format!("{modes} modes were requested, but the anomalies have numerical rank {rank}"));
    }
    let unconverged = |limit: f64| {
        let index = values_and_residuals
            .iter()
            .position(|(value, residual)| *residual > limit * value + NEGLIGIBLE * largest)?;
        let (value, residual) = values_and_residuals[index];
        Some(format!("mode {} did not converge: its relative residual is {:.1e}", index + 1, residual / value))
    };
    if let Some(detail) = unconverged(RESIDUAL_MAX) {
        return Err(Fault::new(FailureCode::NotConverged, detail));
    }
    warnings.extend(unconverged(RESIDUAL_WARNING));
    // Warn about modes that the files' rounding alone could explain. Uniform rounding errors have the variance
    // resolution² / 12, so by the Marchenko-Pastur law their largest eigenvalue is about `spread`² / 12.
    let spread = catalog.resolution * (libm::sqrt(size.samples as f64) + libm::sqrt(size.points as f64));
    if let Some(index) = values_and_residuals.iter().position(|(value, _)| *value < spread * spread / 12.0) {
        let mode = index + 1;
        let step = catalog.resolution;
        warnings.push(format!("from mode {mode} on, the variance may be due to the files' precision of {step:.1e}"));
    }
    warnings.into_iter().map(|text| spec.tolerance().judge(Fault::new(FailureCode::StrictWarning, text))).collect()
}
