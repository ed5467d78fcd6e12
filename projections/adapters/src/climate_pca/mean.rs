//! Stage 1: the correctly rounded time mean of each grid point, and the mask.

use super::blob_reader::BlobReader;
use super::ensemble::{Ensemble, InvalidKind, InvalidValue};
use crate::exact_sum::{Sum, decompose};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Number of grid points read at a time when the hub scans for invalid values.
const SCAN_POINTS: u64 = 1 << 16;

/// Number of samples accumulated at a time.
const SUMMED_ROWS: usize = 64;
/// Maximum exponent spread for summing in one `i128`, which must also hold 53 significand bits and the carries.
const SPAN_MAX: u32 = 64;

/// Result of stage 1 for a range of points.
#[derive(Clone, PartialEq, Debug)]
pub enum Means {
    /// Indexed by member, then by point. NaN if the point is missing in every sample, +∞ if in only some.
    Found(Vec<f64>),
    /// The location and value of the first invalid input.
    Invalid(InvalidValue, f64),
}

/// Computes the means of `points`.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn means<S: BlobReader>(reader: &mut S, ensemble: &Ensemble, points: Range<u64>) -> Result<Means, S::Error> {
    let count = (points.end - points.start) as usize;
    let (mut rows, mut bytes) = (Vec::new(), Vec::new());
    let mut sums = vec![Sum::default(); count];
    // Per point, the number of samples in which it is missing.
    let mut gaps = vec![0u64; count];
    let mut means = Vec::with_capacity(count * ensemble.means_per_point());
    let (all, mut sample, mut summed) = (ensemble.samples(), 0, 0);
    for (i, member) in ensemble.members.iter().enumerate() {
        for start in (0..member.samples).step_by(SUMMED_ROWS) {
            let end = member.samples.min(start + SUMMED_ROWS as u64);
            rows.resize((end - start) as usize * count, 0.0);
            for (local, row) in (start..end).zip(rows.chunks_exact_mut(count)) {
                reader.progress(sample, all)?;
                member.read(reader, local, points.clone(), &mut bytes, row)?;
                for (index, (value, gaps)) in row.iter().zip(&mut gaps).enumerate() {
                    *gaps += u64::from(value.is_nan());
                    if let Some(kind) = InvalidKind::of(*value) {
                        return Ok(Means::Invalid(
                            InvalidValue { sample, point: points.start + index as u64, kind },
                            *value,
                        ));
                    }
                }
                sample += 1;
            }
            // Sum one point at a time so that its accumulator stays in cache.
            for (index, sum) in sums.iter_mut().enumerate().filter(|(index, _)| gaps[*index] == 0) {
                add_column(sum, rows[index..].iter().step_by(count).copied());
            }
            summed += end - start;
        }
        if ensemble.center_member || i + 1 == ensemble.members.len() {
            means.extend(sums.iter().map(|sum| sum.canonical().rounded_mean(summed)));
            sums.iter_mut().for_each(|sum| *sum = Sum::default());
            summed = 0;
        }
    }
    for group in means.chunks_exact_mut(count) {
        for (mean, gaps) in group.iter_mut().zip(&gaps).filter(|(_, gaps)| **gaps > 0) {
            *mean = if *gaps == all { f64::NAN } else { f64::INFINITY };
        }
    }
    Ok(Means::Found(means))
}

/// Adds a column of values, using integer arithmetic if their exponents are close enough.
fn add_column(sum: &mut Sum, values: impl Iterator<Item = f64> + Clone) {
    let terms = values.map(decompose).filter(|(_, size, _)| *size != 0);
    let (low, high) = terms.clone().fold((u32::MAX, 0), |(low, high), (.., bit)| (low.min(bit), high.max(bit)));
    if high.saturating_sub(low) > SPAN_MAX {
        terms.for_each(|(negative, size, bit)| sum.add_scaled(negative, u128::from(size), bit));
        return;
    }
    let whole = terms.fold(0i128, |whole, (negative, size, bit)| {
        let size = i128::from(size) << (bit - low);
        if negative { whole - size } else { whole + size }
    });
    if whole != 0 {
        sum.add_scaled(whole < 0, whole.unsigned_abs(), low);
    }
}

/// Result of [`scan`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scan {
    /// Number of grid points that are present in every sample.
    pub valid: u64,
    /// The first invalid value.
    pub invalid: Option<InvalidValue>,
    /// The first grid point that is missing in only some samples.
    pub gap: Option<u64>,
}

/// Scans every value for invalid and missing data.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn scan<S: BlobReader>(reader: &mut S, ensemble: &Ensemble) -> Result<Scan, S::Error> {
    let mut scan = Scan { valid: 0, invalid: None, gap: None };
    let (points, samples) = (ensemble.points(), ensemble.samples());
    for start in (0..points).step_by(SCAN_POINTS as usize) {
        let run = start..points.min(start + SCAN_POINTS);
        let mut gaps = vec![0u64; (run.end - run.start) as usize];
        for sample in 0..samples {
            let row = ensemble.row(reader, sample, run.clone())?;
            for (point, (value, gaps)) in (start..).zip(row.iter().zip(&mut gaps)) {
                *gaps += u64::from(value.is_nan());
                if let Some(kind) = InvalidKind::of(*value) {
                    let invalid = InvalidValue { sample, point, kind };
                    scan.invalid = Some(scan.invalid.map_or(invalid, |before| before.min(invalid)));
                }
            }
        }
        scan.valid += gaps.iter().filter(|gaps| **gaps == 0).count() as u64;
        let gap = gaps.iter().position(|gaps| (1..samples).contains(gaps));
        scan.gap = scan.gap.or(gap.map(|index| start + index as u64));
    }
    Ok(scan)
}

/// Finds the first sample in which `point` is missing. There must be one.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn first_gap<S: BlobReader>(reader: &mut S, ensemble: &Ensemble, point: u64) -> Result<InvalidValue, S::Error> {
    let mut sample = 0;
    while sample + 1 < ensemble.samples() && !ensemble.row(reader, sample, point..point + 1)?[0].is_nan() {
        sample += 1;
    }
    Ok(InvalidValue { sample, point, kind: InvalidKind::MaskDiffers })
}

/// Confirms an agent's report of an invalid value against the input.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn is_confirmed<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    invalid: &InvalidValue,
    value: f64,
) -> Result<bool, S::Error> {
    let found = ensemble.row(reader, invalid.sample, invalid.point..invalid.point + 1)?[0];
    Ok(found.to_bits() == value.to_bits() && InvalidKind::of(found) == Some(invalid.kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_exact() {
        let near: Vec<f64> = (0..64).map(|i| f64::from(i * i - 700) * 0.1).collect();
        let far = [1e60, 1.0, -1e60, 0.0, -0.0, 5e-324, 2f64.powi(-1000), 3.0];
        let largest = [f64::from_bits(0x3fff_ffff_ffff_ffff); 64];
        let edge = [2f64.powi(64) * 1.999, -1.0, 1.0 + f64::EPSILON];
        for values in [&near[..], &far, &largest, &edge, &[0.0, -0.0], &[]] {
            let (mut together, mut each) = (Sum::default(), Sum::default());
            add_column(&mut together, values.iter().copied());
            values.iter().for_each(|value| each.add(*value));
            assert_eq!(together.canonical(), each.canonical(), "{values:?}");
        }
    }
}
