//! The `monte_carlo` kernel.

pub mod bootstrap;
pub mod draws;
pub mod evaluator;
pub mod exact_sums;
pub mod expression;
mod fine_sketch;
mod formula;
pub mod functions;
pub mod gpu;
mod heston;
mod paths;
mod portfolio;
mod sketch;
mod statistics;
mod walk;

use crate::host::{Host, Stop};
use crate::math::Simd;
use alloc::boxed::Box;
use alloc::vec::Vec;
use draws::Draws;
use evaluator::{Evaluator, LANES};
use forge_adapters::monte_carlo::bootstrap as column;
use forge_adapters::monte_carlo::covariance;
use forge_adapters::monte_carlo::model::Model;
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::plan;
use forge_adapters::monte_carlo::summary::ShardResult;
use forge_spec::encoding::encode;
use statistics::Statistics;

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
    statistics: Statistics,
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
            statistics: Statistics::new(&payload),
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
        self.statistics.add(self.evaluator.simd(), &self.payload, values);
    }

    /// Reports the shard's progress, and sends a checkpoint if one is due.
    fn report(&mut self, host: &mut dyn Host) -> Result<(), Stop> {
        host.progress(self.done, self.payload.count)?;
        if self.done < self.payload.count && host.wants_checkpoint(self.done, self.payload.count) {
            let result = self.result(host)?;
            host.checkpoint(self.done, result);
        }
        Ok(())
    }

    /// Returns the encoded result for the samples computed so far, and stores their distribution if it is needed.
    ///
    /// # Errors
    /// [`Stop::Failed`] if the distribution cannot be stored.
    pub fn result(&mut self, host: &dyn Host) -> Result<Vec<u8>, Stop> {
        let summary = self.statistics.summary(&self.payload, self.done);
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
    while run.done < run.payload.count {
        run.advance(run.batch);
        run.report(host)?;
    }
    run.result(host)
}
