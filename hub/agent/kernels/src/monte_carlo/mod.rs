//! The `monte_carlo` kernel.

pub mod bootstrap;
pub mod draws;
pub mod evaluator;
pub mod exact_sums;
pub mod expression;
mod fine_sketch;
mod formula;
pub mod functions;
mod heston;
mod paths;
mod portfolio;
mod sketch;

use crate::host::{Host, Stop};
use crate::math::{Simd, vectorized};
use alloc::boxed::Box;
use alloc::vec::Vec;
use draws::Draws;
use evaluator::{Evaluator, LANES};
use exact_sums::ExactSums;
use fine_sketch::FineSketchBuilder;
use forge_adapters::monte_carlo::bootstrap as column;
use forge_adapters::monte_carlo::covariance;
use forge_adapters::monte_carlo::hist::Histogram;
use forge_adapters::monte_carlo::model::Model;
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::plan;
use forge_adapters::monte_carlo::summary::{MinMax, ShardResult, Summary};
use forge_adapters::monte_carlo::tail::{self, Largest, SIGNS};
use forge_spec::encoding::encode;
use sketch::SketchBuilder;

/// The intended time between two progress reports, in nanoseconds. It is converted to a number of samples by using the
/// estimated cost of a sample.
const BATCH_NS: u64 = 2_000_000;
/// The smallest and largest number of samples between two progress reports. Fewer than the minimum would not fill the
/// vector registers.
const BATCH_SAMPLES_MIN: u64 = 32;
const BATCH_SAMPLES_MAX: u64 = 1 << 16;

/// The state of a Monte Carlo shard while it is being computed: its model, its progress, and the statistics of its
/// samples so far.
#[derive(Debug)]
pub struct ShardRun {
    pub payload: Payload,
    /// Number of samples between progress reports.
    batch: u64,
    /// Number of finished samples.
    pub done: u64,
    evaluator: Box<Evaluator>,
    sums: ExactSums,
    range: MinMax,
    hist: Option<Histogram>,
    sketch: Option<SketchBuilder>,
    tails: [Largest; 2],
    fine_sketch: FineSketchBuilder,
}

impl ShardRun {
    /// Starts a shard, loading its input blob if it has one.
    ///
    /// # Errors
    /// [`Stop::BadPayload`] if the payload is invalid, or [`Stop::Failed`] if the blob cannot be read.
    pub fn new(payload: &[u8], host: &mut dyn Host) -> Result<ShardRun, Stop> {
        ShardRun::with_simd(payload, host, Simd::detect())
    }

    /// Like [`ShardRun::new`], on the given instruction set.
    ///
    /// # Errors
    /// As for `ShardRun::new`.
    pub fn with_simd(payload: &[u8], host: &mut dyn Host, simd: Simd) -> Result<ShardRun, Stop> {
        let mut payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let mut column = Vec::new();
        match &payload.model {
            Model::Bootstrap { column: blob, .. } => {
                for piece in column::pieces(host.blobs(), blob)? {
                    column.extend(piece?);
                }
            }
            Model::PortfolioVarBlob { weights, mean, covariance } => {
                let covariance = covariance::of_blob(host.blobs(), covariance, weights.len())?;
                payload.model = Model::PortfolioVar { weights: weights.clone(), mean: mean.clone(), covariance };
            }
            _ => {}
        }
        let cost = plan::cell_cost_ns(&payload.model, payload.antithetic, column.len() as u64);
        // The batch size is a multiple of `step`, so that it fills the vector registers. The bootstrap model, the only
        // one with a `column`, computes one sample at a time, so any size suits it.
        let step = if column.is_empty() { BATCH_SAMPLES_MIN } else { 1 };
        let draws = Draws::new(payload.seed, payload.stream, simd);
        Ok(ShardRun {
            batch: (BATCH_NS / cost).clamp(1, BATCH_SAMPLES_MAX).next_multiple_of(step),
            done: 0,
            evaluator: Box::new(Evaluator::new(column, &payload.model, draws, payload.antithetic)),
            sums: ExactSums::default(),
            range: MinMax::default(),
            hist: payload.edges.as_ref().map(|edges| Histogram::new(edges.len())),
            sketch: payload.sketch.then(SketchBuilder::default),
            tails: payload.tail_lengths.map(|length| Largest::new(tail::share(length, payload.count, payload.samples))),
            fine_sketch: FineSketchBuilder::default(),
            payload,
        })
    }

    /// Computes up to `samples` more samples. Returns `false` once the shard is complete.
    pub fn advance(&mut self, samples: u64) -> bool {
        let until = self.payload.count.min(self.done.saturating_add(samples));
        let mut values = [0.0; LANES];
        while self.done < until {
            let count = (until - self.done).min(LANES as u64) as usize;
            let first = self.payload.first + self.done;
            self.run_batch(first, &mut values[..count]);
            self.done += count as u64;
        }
        self.done < self.payload.count
    }

    /// Evaluates the samples from `first` on into `values`, and adds them to all of the shard's statistics.
    fn run_batch(&mut self, first: u64, values: &mut [f64]) {
        self.evaluator.evaluate(first, values);
        let simd = self.evaluator.simd();
        self.sums.add(simd, values);
        vectorized!(simd, self.range.add(values));
        if let (Some(hist), Some(edges)) = (&mut self.hist, &self.payload.edges) {
            hist.add(edges, values);
        }
        if let Some(sketch) = &mut self.sketch {
            sketch.add(values);
            self.fine_sketch.add(values);
        }
        for (side, tail) in self.tails.iter_mut().enumerate() {
            if self.payload.tail_lengths[side] > 0 {
                for value in values.iter() {
                    tail.add(SIGNS[side] * value);
                }
            }
        }
    }

    /// Returns the encoded result for the samples computed so far, and stores their distribution if it is needed.
    ///
    /// # Errors
    /// [`Stop::Failed`] if the distribution cannot be stored.
    pub fn result(&mut self, host: &dyn Host) -> Result<Vec<u8>, Stop> {
        let (sum, squares) = self.sums.sums();
        let sum = sum.canonical();
        let squares = squares.canonical();
        let tails = [0, 1].map(|side| {
            let mut tail = self.tails[side].tail();
            tail.truncate(tail::share(self.payload.tail_lengths[side], self.done, self.payload.samples) as usize);
            tail
        });
        let summary = Summary {
            count: self.done,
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
        };
        let has_distribution = summary.hist.is_some() || summary.sketch.is_some();
        let distribution = if has_distribution { Some(host.put(&encode(&summary))?) } else { None };
        Ok(encode(&ShardResult { moments: summary.moments(), distribution }))
    }
}

/// Runs a shard to completion, reporting progress and checkpoints.
///
/// # Errors
/// Any error of [`ShardRun::new`] or [`ShardRun::result`], or [`Stop::Cancelled`].
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let mut run = ShardRun::new(payload, host)?;
    while run.advance(run.batch) {
        host.progress(run.done, run.payload.count)?;
        if host.wants_checkpoint(run.done, run.payload.count) {
            let result = run.result(host)?;
            host.checkpoint(run.done, result);
        }
    }
    host.progress(run.done, run.payload.count)?;
    run.result(host)
}
