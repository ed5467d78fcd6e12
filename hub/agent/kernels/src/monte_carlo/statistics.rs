//! The statistics of a shard's samples so far.

use super::exact_sums::ExactSums;
use super::fine_sketch::FineSketchBuilder;
use super::sketch::SketchBuilder;
use crate::math::{Simd, vectorized};
use forge_adapters::monte_carlo::hist::Histogram;
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::summary::{MinMax, Summary};
use forge_adapters::monte_carlo::tail::{self, Largest, SIGNS};

/// Everything that a shard's result needs from its samples. It depends only on the set of samples, and not on their
/// order or on the processor that has added them.
#[derive(Clone, Debug)]
pub struct Statistics {
    pub sums: ExactSums,
    pub range: MinMax,
    pub hist: Option<Histogram>,
    pub sketch: Option<SketchBuilder>,
    pub tails: [Largest; 2],
    pub fine_sketch: FineSketchBuilder,
}

impl Statistics {
    /// Returns the statistics of no samples, with the parts that the shard asks for.
    pub fn new(payload: &Payload) -> Statistics {
        Statistics {
            sums: ExactSums::default(),
            range: MinMax::default(),
            hist: payload.edges.as_ref().map(|edges| Histogram::new(edges.len())),
            sketch: payload.sketch.then(SketchBuilder::default),
            tails: payload.tail_lengths.map(|length| Largest::new(tail::share(length, payload.count, payload.samples))),
            fine_sketch: FineSketchBuilder::default(),
        }
    }

    /// Adds one batch of sample values.
    pub fn add(&mut self, simd: Simd, payload: &Payload, values: &[f64]) {
        self.sums.add(simd, values);
        vectorized!(simd, self.range.add(values));
        if let (Some(hist), Some(edges)) = (&mut self.hist, &payload.edges) {
            hist.add(edges, values);
        }
        if let Some(sketch) = &mut self.sketch {
            sketch.add(values);
            self.fine_sketch.add(values);
        }
        self.add_to_tails(payload, values);
    }

    /// Offers values to the tails that the shard asks for.
    pub fn add_to_tails(&mut self, payload: &Payload, values: &[f64]) {
        for (side, tail) in self.tails.iter_mut().enumerate() {
            if payload.tail_lengths[side] > 0 {
                for value in values {
                    tail.add(SIGNS[side] * value);
                }
            }
        }
    }

    /// Returns the summary of the `count` samples that have been added.
    pub fn summary(&mut self, payload: &Payload, count: u64) -> Summary {
        let (sum, squares) = self.sums.sums();
        let sum = sum.canonical();
        let squares = squares.canonical();
        let tails = [0, 1].map(|side| {
            let mut tail = self.tails[side].tail();
            tail.truncate(tail::share(payload.tail_lengths[side], count, payload.samples) as usize);
            tail
        });
        Summary {
            count,
            nan: self.sums.nan,
            positive_infinite: self.sums.positive_infinite,
            negative_infinite: self.sums.negative_infinite,
            sum,
            squares,
            min: self.range.min(),
            max: self.range.max(),
            hist: self.hist.clone(),
            sketch: self.sketch.as_ref().map(SketchBuilder::sketch),
            tails,
            fine_sketch: self.fine_sketch.clone().finish(),
        }
    }
}
