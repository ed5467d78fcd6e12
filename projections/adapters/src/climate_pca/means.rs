//! The means and trends that are subtracted from the data. Together they are the *coefficients* of a grid point.
//!
//! They are stored in blobs of [`Matrix::mean_points`] points each. A blob has a row of doubles for the mean of each
//! group of samples, a row for the slope of each trend, and then [`Findings`](super::findings::Findings). All
//! coefficients of a masked point are NaN.

use super::design::Design;
use super::stage::Matrix;
use crate::npy::doubles;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_spec::json::CANONICAL_NAN;

/// Returns the bits of a value, which are the same for every NaN.
#[inline]
pub fn bits_of(value: f64) -> u64 {
    if value.is_nan() { CANONICAL_NAN } else { value.to_bits() }
}

/// Reads one coefficient of some points.
///
/// # Errors
/// If a blob cannot be read.
#[inline]
pub fn read(matrix: &Matrix, coefficient: u32, points: Range<u64>, blobs: &dyn Blobs) -> Result<Vec<f64>, Fault> {
    let mut means = Vec::with_capacity((points.end - points.start) as usize);
    for part in matrix.means_of(&points) {
        let stored = matrix.points_of(part as u64);
        let start = stored.start.max(points.start);
        let end = stored.end.min(points.end);
        let first = u64::from(coefficient) * (stored.end - stored.start) + start - stored.start;
        means.extend(doubles(blobs, &matrix.means[part], first, end - start)?);
    }
    Ok(means)
}

/// Returns the baseline that is subtracted from a sample to get its anomalies, for some points: the mean, plus any trend.
///
/// # Errors
/// If a blob cannot be read.
pub fn baseline(
    matrix: &Matrix,
    design: &Design,
    sample: u64,
    points: Range<u64>,
    blobs: &dyn Blobs,
) -> Result<Vec<f64>, Fault> {
    let mut means = read(matrix, design.groups[sample as usize], points.clone(), blobs)?;
    if let Some((slope_index, time)) = design.trend_of(sample) {
        for (mean, slope) in means.iter_mut().zip(read(matrix, slope_index, points, blobs)?) {
            *mean += slope * time;
        }
    }
    Ok(means)
}

/// Converts a weighted anomaly back to a data value: `mean + anomaly / weight`. A zero weight yields the mean, and a
/// masked point NaN.
#[inline]
pub fn restored(anomaly: f64, mean: f64, weight: f64) -> f64 {
    match (mean.is_finite(), weight == 0.0) {
        (false, _) => f64::NAN,
        (true, true) => mean,
        (true, false) => mean + anomaly / weight,
    }
}
