//! Reads parts of Y, the samples × points matrix of weighted anomalies, which is never stored.
//!
//! Agents read all of the matrix, whereas the hub reads only single rows and columns. The loops are `#[inline]` so that
//! they are optimized with the agents' kernels even where this crate is not optimized.

use super::catalog::Catalog;
use super::stage::Matrix;
use crate::npy::Dtype;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::json::CANONICAL_NAN;

/// The marker stored as the mean of a point that is missing in some samples. A point that is missing in all samples
/// gets NaN.
pub const PARTLY_MISSING: f64 = f64::INFINITY;

/// Reads little-endian doubles, starting at element `first`.
///
/// # Errors
/// See [`Blobs::read`].
#[inline]
pub fn doubles(blobs: &dyn Blobs, blob: &Digest, first: u64, count: u64) -> Result<Vec<f64>, Fault> {
    let mut bytes = vec![0; count as usize * 8];
    blobs.read(blob, first * 8, &mut bytes)?;
    Ok(bytes.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect())
}

/// Returns the bits of a value, which are the same for every NaN.
#[inline]
pub fn bits_of(value: f64) -> u64 {
    if value.is_nan() { CANONICAL_NAN } else { value.to_bits() }
}

/// Encodes values as little-endian doubles, with canonical NaNs.
#[inline]
pub fn bytes_of(values: &[f64]) -> Vec<u8> {
    values.iter().map(|value| bits_of(*value).to_le_bytes()).collect::<Vec<_>>().into_flattened()
}

/// Returns `Σ a·b`, summed in four interleaved parts so that it vectorizes in a fixed order.
#[inline]
pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    let (a, a_rest) = a.as_chunks::<4>();
    let (b, b_rest) = b.as_chunks::<4>();
    let mut sums = [0.0; 4];
    for (a, b) in a.iter().zip(b) {
        sums = [sums[0] + a[0] * b[0], sums[1] + a[1] * b[1], sums[2] + a[2] * b[2], sums[3] + a[3] * b[3]];
    }
    a_rest.iter().zip(b_rest).fold((sums[0] + sums[1]) + (sums[2] + sums[3]), |sum, (a, b)| sum + a * b)
}

/// A reader of Y, the samples × points matrix of weighted anomalies. Every method fails if a blob cannot be read.
#[derive(Debug)]
pub struct Anomalies<'a> {
    pub matrix: &'a Matrix,
    pub catalog: Catalog,
    /// For each blob of input data (`Matrix::pieces`), the index of the first sample that it holds.
    starts: Vec<u64>,
}

impl<'a> Anomalies<'a> {
    /// Creates a reader by loading the matrix's catalog, the blob that describes its samples and grid points.
    ///
    /// # Errors
    /// If the catalog cannot be read or is malformed.
    pub fn open(matrix: &'a Matrix, blobs: &dyn Blobs) -> Result<Anomalies<'a>, Fault> {
        let catalog = postcard::from_bytes(&blobs.whole(&matrix.catalog, u64::MAX)?);
        let catalog = catalog.map_err(|_| {
            Fault::new(FailureCode::BlobUnreadable, "the job's stored catalog of samples and grid points is malformed")
        })?;
        let starts = matrix.pieces.iter().scan(0, |end, piece| Some(core::mem::replace(end, *end + piece.samples)));
        Ok(Anomalies { matrix, catalog, starts: starts.collect() })
    }

    /// Fills `out` with a sample's values from grid point `first` on, converted to the units of the first input.
    /// `bytes` is a scratch buffer.
    ///
    /// # Errors
    /// If a blob cannot be read.
    #[inline]
    pub fn values(
        &self,
        blobs: &dyn Blobs,
        sample: u64,
        first: u64,
        bytes: &mut Vec<u8>,
        out: &mut [f64],
    ) -> Result<(), Fault> {
        let piece_index = self.starts.partition_point(|start| *start <= sample) - 1;
        let piece = &self.matrix.pieces[piece_index];
        let span = self.catalog.spans[self.catalog.member_of(sample)];
        let first_entry = (sample - self.starts[piece_index]) * self.matrix.size.points + first;
        bytes.resize(out.len() * piece.dtype.bytes() as usize, 0);
        blobs.read(&piece.blob, first_entry * piece.dtype.bytes(), bytes)?;
        let convert = |value: f64| value * span.scale + span.offset;
        match piece.dtype {
            Dtype::F32 => {
                for (x, b) in out.iter_mut().zip(bytes.as_chunks().0) {
                    *x = convert(f32::from_le_bytes(*b).into());
                }
            }
            Dtype::F64 => {
                out.iter_mut().zip(bytes.as_chunks().0).for_each(|(x, b)| *x = convert(f64::from_le_bytes(*b)))
            }
        }
        Ok(())
    }

    /// Computes the means and trends that are subtracted from the data, for a range of grid points. Returns one row for
    /// the mean of each group of samples, followed by one row for the slope of each trend. `tick` is called with each
    /// sample, and supplies the blobs to read it from.
    ///
    /// Each entry is computed from one sum, in sample order, of differences from the first sample, so a large offset
    /// costs no precision.
    ///
    /// # Errors
    /// If a blob cannot be read, or `tick` fails.
    pub fn compute_means<E: From<Fault>, C: ?Sized>(
        &self,
        points: Range<u64>,
        context: &mut C,
        tick: impl Fn(&mut C, u64) -> Result<&dyn Blobs, E>,
    ) -> Result<Vec<f64>, E> {
        let width = (points.end - points.start) as usize;
        let groups = self.matrix.size.groups as usize;
        let coefficients = self.matrix.size.coefficients() as usize;
        let mut sums = vec![0.0; coefficients * width];
        let mut divisors = vec![0.0; coefficients];
        let mut row = vec![0.0; width];
        let mut first_sample = Vec::new();
        let mut bytes = Vec::new();
        let mut present = vec![0.0; width];
        for (sample, group) in (0..).zip(&self.catalog.groups) {
            self.values(tick(context, sample)?, sample, points.start, &mut bytes, &mut row)?;
            if sample == 0 {
                first_sample.clone_from(&row);
            }
            if let Some((slope, time)) = self.catalog.trend_of(sample) {
                divisors[slope as usize] += time * time;
                for ((sum, value), first_sample) in
                    sums[slope as usize * width..].iter_mut().zip(&row).zip(&first_sample)
                {
                    *sum += time * (value - first_sample);
                }
            }
            divisors[*group as usize] += 1.0;
            let sums = &mut sums[*group as usize * width..][..width];
            for (((sum, present), value), first_sample) in
                sums.iter_mut().zip(&mut present).zip(&row).zip(&first_sample)
            {
                *sum += value - first_sample;
                *present += if value.is_nan() { 0.0 } else { 1.0 };
            }
        }
        let weights = &self.catalog.weights[points.start as usize..];
        let sample_count = self.matrix.size.samples as f64;
        for (coefficient, (sums, divisor)) in sums.chunks_exact_mut(width).zip(divisors).enumerate() {
            for (point, sum) in sums.iter_mut().enumerate() {
                // `present` counts the samples that have a value at the point. Unless all do, the point is masked.
                *sum = match present[point] {
                    0.0 => f64::NAN,
                    present if present < sample_count || weights[point].is_nan() => PARTLY_MISSING,
                    _ if coefficient < groups => first_sample[point] + *sum / divisor,
                    _ => *sum / divisor,
                };
            }
        }
        Ok(sums)
    }

    /// Reads one of the means or trend slopes that are subtracted from the data, for a range of grid points. They come
    /// from the results of the stage that computed them. The value is not finite at masked points.
    ///
    /// # Errors
    /// If a blob cannot be read.
    #[inline]
    pub fn means(&self, blobs: &dyn Blobs, coefficient: u32, points: Range<u64>) -> Result<Vec<f64>, Fault> {
        let mut means = Vec::with_capacity((points.end - points.start) as usize);
        for shard in points.start / self.matrix.mean_points..points.end.div_ceil(self.matrix.mean_points) {
            let shard_points = self.matrix.points_of(shard);
            let start = shard_points.start.max(points.start);
            let end = shard_points.end.min(points.end);
            let first = u64::from(coefficient) * (shard_points.end - shard_points.start) + start - shard_points.start;
            means.extend(doubles(blobs, &self.matrix.means[shard as usize], first, end - start)?);
        }
        Ok(means)
    }

    /// Returns the baseline that is subtracted from a sample to get its anomalies, for a range of grid points: the
    /// mean, plus any trend.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn baseline(&self, blobs: &dyn Blobs, sample: u64, points: Range<u64>) -> Result<Vec<f64>, Fault> {
        let mut means = self.means(blobs, self.catalog.groups[sample as usize], points.clone())?;
        if let Some((slope_index, time)) = self.catalog.trend_of(sample) {
            for (mean, slope) in means.iter_mut().zip(self.means(blobs, slope_index, points)?) {
                *mean += slope * time;
            }
        }
        Ok(means)
    }

    /// Sets `out` to a block of the anomaly matrix Y in row-major order: `(value − trend − mean) · weight`, and 0 at
    /// masked points.
    ///
    /// # Errors
    /// If a blob cannot be read.
    #[inline]
    pub fn block(
        &self,
        blobs: &dyn Blobs,
        samples: Range<u64>,
        points: Range<u64>,
        out: &mut Vec<f64>,
    ) -> Result<(), Fault> {
        let weights = &self.catalog.weights[points.start as usize..points.end as usize];
        out.resize((samples.end - samples.start) as usize * weights.len(), 0.0);
        // Consecutive samples often share their means and slopes, so those are reloaded only when they change.
        let mut loaded_group = None;
        let mut means = Vec::new();
        let mut bytes = Vec::new();
        let mut loaded_slope = None;
        let mut slopes = Vec::new();
        for (sample, row) in samples.zip(out.chunks_exact_mut(weights.len())) {
            let group = self.catalog.groups[sample as usize];
            if loaded_group != Some(group) {
                loaded_group = Some(group);
                means = self.means(blobs, group, points.clone())?;
            }
            self.values(blobs, sample, points.start, &mut bytes, row)?;
            if let Some((slope, time)) = self.catalog.trend_of(sample) {
                if loaded_slope != Some(slope) {
                    loaded_slope = Some(slope);
                    slopes = self.means(blobs, slope, points.clone())?;
                }
                for (value, slope) in row.iter_mut().zip(&slopes) {
                    *value -= slope * time;
                }
            }
            for ((value, mean), weight) in row.iter_mut().zip(&means).zip(weights) {
                let anomaly = (*value - mean) * weight;
                *value = if anomaly.abs() < f64::INFINITY { anomaly } else { 0.0 };
            }
        }
        Ok(())
    }

    /// Returns a row of the anomaly matrix (one sample) if `is_row`, and otherwise a column (one grid point).
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn line(&self, blobs: &dyn Blobs, is_row: bool, index: u64) -> Result<Vec<f64>, Fault> {
        let size = self.matrix.size;
        let one = index..index + 1;
        let mut line = Vec::new();
        let (samples, points) = if is_row { (one, 0..size.points) } else { (0..size.samples, one) };
        self.block(blobs, samples, points, &mut line)?;
        Ok(line)
    }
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
