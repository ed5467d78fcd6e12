//! The centering blob, which holds each grid point's weight and time mean, and the anomalies computed from it.
//!
//! The blob is an array of doubles: all weights, followed by [`Ensemble::means_per_point`] arrays of means. A mean is
//! NaN if the point is missing in every sample and +∞ if it is missing in only some. Either way the point is masked.

use super::blob_reader::{BlobReader, doubles};
use super::ensemble::Ensemble;
use super::inputs::Latitudes;
use super::spec::Weights;
use alloc::vec;
use alloc::vec::Vec;
use core::f64::consts::PI;
use core::ops::Range;
use forge_event::Digest;

/// Returns the area weight of each grid point.
pub fn weights(weights: Weights, latitudes: Option<&Latitudes>, space: &[u64]) -> Vec<f64> {
    let points = space.iter().product::<u64>() as usize;
    let Some(Latitudes { axis, values }) = latitudes else {
        return vec![1.0; points];
    };
    let rows: Vec<f64> = values.iter().map(|lat| weight(weights, *lat)).collect();
    let inner = space[axis + 1..].iter().product::<u64>() as usize;
    (0..points).map(|point| rows[point / inner % rows.len()]).collect()
}

fn weight(weights: Weights, latitude: f64) -> f64 {
    let cos = core_math::cos(latitude * (PI / 180.0)).clamp(0.0, 1.0);
    match weights {
        Weights::SqrtCosLat => libm::sqrt(cos),
        Weights::CosLat => cos,
        Weights::None => 1.0,
    }
}

/// Weights and means for a range of grid points.
#[derive(Clone, PartialEq, Debug)]
pub struct PointBlock {
    pub points: Range<u64>,
    pub weights: Vec<f64>,
    /// Indexed by member (a single entry for the grand mean), then by point.
    pub means: Vec<Vec<f64>>,
}

impl PointBlock {
    /// Reads a block from the centering blob.
    ///
    /// # Errors
    /// See [`BlobReader::read`].
    pub fn read<S: BlobReader>(
        reader: &mut S,
        centering: &Digest,
        ensemble: &Ensemble,
        points: Range<u64>,
    ) -> Result<PointBlock, S::Error> {
        let (all, count) = (ensemble.points(), points.end - points.start);
        let weights = doubles(reader, centering, points.start, count)?;
        let mut group = |g: usize| -> Result<Vec<f64>, S::Error> {
            let means = doubles(reader, centering, (1 + g as u64) * all + points.start, count)?;
            Ok(means.into_iter().map(|mean| if mean.is_finite() { mean } else { f64::NAN }).collect())
        };
        let means = (0..ensemble.means_per_point()).map(&mut group).collect::<Result<_, _>>()?;
        Ok(PointBlock { points, weights, means })
    }

    pub fn len(&self) -> usize {
        self.weights.len()
    }

    pub fn is_empty(&self) -> bool {
        self.weights.is_empty()
    }

    /// Whether the point at this offset in the block is masked.
    pub fn is_masked(&self, index: usize) -> bool {
        self.means[0][index].is_nan()
    }

    /// Returns the means to subtract from this member.
    pub fn means_of(&self, member: usize) -> &[f64] {
        &self.means[if self.means.len() == 1 { 0 } else { member }]
    }

    /// Computes one sample's weighted anomalies `(x − mean) · weight`, rounding each operation. Masked points are 0.
    ///
    /// # Errors
    /// See [`BlobReader::read`].
    pub fn anomalies<S: BlobReader>(
        &self,
        reader: &mut S,
        ensemble: &Ensemble,
        sample: u64,
        bytes: &mut Vec<u8>,
        out: &mut [f64],
    ) -> Result<(), S::Error> {
        let (member, local) = ensemble.locate(sample);
        ensemble.members[member].read(reader, local, self.points.clone(), bytes, out)?;
        for ((value, mean), weight) in out.iter_mut().zip(self.means_of(member)).zip(&self.weights) {
            *value = if mean.is_nan() { 0.0 } else { (*value - mean) * weight };
        }
        Ok(())
    }
}
