//! Computes the weighted anomalies of a block, one small tile at a time, so that they never leave the cache.

use super::block::{Block, BlockReader, with_values};
use super::reader::Value;
use crate::math::{Simd, vectorized};
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::Operand;
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::means;
use forge_contract::adapter::{Blobs, Fault};

/// How many rows of a tile ahead the values are fetched. A row is too short for the CPU to foresee the next one.
const PREFETCH_ROWS: usize = 4;

/// What turns the values of one sample into anomalies.
struct Sample {
    scale: f64,
    offset: f64,
    /// The index of its mean in [`Anomalies::coefficients`].
    mean: usize,
    /// The index of its slope, and its time.
    trend: Option<(usize, f64)>,
}

/// A block of A, the matrix that has a row for each line of Y.
pub struct Anomalies<'a> {
    block: &'a Block,
    split: Split,
    samples: Vec<Sample>,
    /// The means and slopes that the samples use, each for all points of the block.
    coefficients: Vec<Vec<f64>>,
    weights: Vec<f64>,
    tile: Vec<f64>,
}

impl<'a> Anomalies<'a> {
    /// Loads the means that a block needs.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn of(block: &'a Block, reader: &BlockReader<'_>, blobs: &dyn Blobs) -> Result<Anomalies<'a>, Fault> {
        let design = &reader.design;
        let indices = design.coefficients_of(block.samples.clone());
        let position = |index: u32| indices.binary_search(&index).expect("a sample uses this coefficient");
        let sample = |sample: u64| {
            let span = design.spans[design.member_of(sample)];
            let trend = design.trend_of(sample).map(|(slope, time)| (position(slope), time));
            Sample { scale: span.scale, offset: span.offset, mean: position(design.groups[sample as usize]), trend }
        };
        let read = |index: &u32| means::read(reader.matrix, *index, block.points.clone(), blobs);
        Ok(Anomalies {
            block,
            split: reader.matrix.blocks.split,
            samples: block.samples.clone().map(sample).collect(),
            coefficients: indices.iter().map(read).collect::<Result<_, _>>()?,
            weights: design.weights(block.points.clone()),
            tile: Vec::new(),
        })
    }

    /// Returns the number of lines.
    pub fn lines(&self) -> usize {
        if self.split == Split::Points { self.weights.len() } else { self.samples.len() }
    }

    /// Returns some entries of some lines: `(value − trend − mean) · weight`, and 0 at masked points.
    pub fn tile(&mut self, lines: Range<usize>, entries: Range<usize>) -> Operand<'_> {
        let (samples, points) = if self.split == Split::Points { (entries, lines) } else { (lines, entries) };
        let count = samples.len() * points.len();
        self.tile.resize(self.tile.len().max(count), 0.0);
        let block = self.block;
        let simd = Simd::detect();
        with_values!(block, values => vectorized!(simd, self.fill(simd, values, samples.clone(), points.clone())));
        let tile = Operand::of_rows(&self.tile[..count], points.len());
        if self.split == Split::Points { tile.transpose() } else { tile }
    }

    #[inline(always)]
    fn fill<T: Value>(&mut self, simd: Simd, values: &[T], samples: Range<usize>, points: Range<usize>) {
        let weights = &self.weights[points.clone()];
        let masked = |anomaly: f64| if anomaly.is_nan() { 0.0 } else { anomaly };
        for (index, row) in samples.zip(self.tile.chunks_exact_mut(points.len())) {
            let Sample { scale, offset, mean, trend } = self.samples[index];
            if let Some(later) = values.get((index + PREFETCH_ROWS) * self.weights.len() + points.start..) {
                simd.prefetch(&later[..points.len().min(later.len())]);
            }
            let values = &values[index * self.weights.len()..][points.clone()];
            let entries = row.iter_mut().zip(values).zip(&self.coefficients[mean][points.clone()]).zip(weights);
            let Some((slope, time)) = trend else {
                for (((to, value), mean), weight) in entries {
                    *to = masked(((*value).into() * scale + offset - mean) * weight);
                }
                continue;
            };
            for ((((to, value), mean), weight), slope) in entries.zip(&self.coefficients[slope][points.clone()]) {
                *to = masked(((*value).into() * scale + offset - slope * time - mean) * weight);
            }
        }
    }
}
