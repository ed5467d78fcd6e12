//! Evaluates the model for batches of samples.
//!
//! A sample's value depends only on the model, seed, stream and index. Loops are vectorized across samples, never across
//! the terms of a sum, so results depend neither on batching nor on the CPU.

use super::bootstrap::Resample;
use super::draws::Draws;
use super::formula::Formula;
use super::gpu::{Program, ProgramWriter};
use super::heston::HestonPaths;
use super::paths::{Asian, Barrier, European, Pi};
use super::portfolio::Portfolio;
use super::walk::{Walk, Walker};
use crate::math::Simd;
use crate::real::Real;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_adapters::monte_carlo::model::{Model, Monitoring};
use forge_adapters::monte_carlo::payload::Payload;

/// Maximum number of samples per batch.
pub const LANES: usize = 256;

/// One value per sample in a batch.
pub type Lanes = [f64; LANES];

/// A Monte Carlo model that is ready to compute the values of samples.
pub trait Engine: Debug {
    /// Computes the model's value for each sample in the batch whose random numbers `draws` provides, and writes them
    /// to `values`.
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]);

    /// Writes the model as a program for a GPU, or returns `None` if it has no such form.
    fn write_program(&self, _writer: &ProgramWriter) -> Option<()> {
        None
    }
}

fn walker<const D: usize>(walk: impl Walk<D> + 'static) -> Box<dyn Engine> {
    Box::new(Walker::new(walk))
}

/// Returns the value of an antithetic sample, given those of its two halves.
#[inline(always)]
pub(super) fn antithetic_mean<R: Real>(plain: R, mirrored: R) -> R {
    (plain + mirrored) / 2.0
}

/// Computes a model's sample values, one batch at a time.
#[derive(Debug)]
pub struct Evaluator {
    engine: Box<dyn Engine>,
    draws: Draws,
    antithetic: bool,
}

impl Evaluator {
    /// Prepares a model for evaluation. `column` holds the data of a [`Model::Bootstrap`] and is empty for other
    /// models.
    ///
    /// # Panics
    /// If the model is invalid, its column is empty, or its covariance blob has not been loaded.
    pub fn new(column: Vec<f64>, model: &Model, draws: Draws, antithetic: bool) -> Self {
        let engine: Box<dyn Engine> = match model {
            Model::Pi => walker(Pi),
            Model::European(gbm) => walker(European::new(gbm)),
            Model::Asian { gbm, steps, geometric: true } => walker(Asian::<true>::new(gbm, *steps)),
            Model::Asian { gbm, steps, geometric: false } => walker(Asian::<false>::new(gbm, *steps)),
            Model::Barrier { gbm, barrier } => match barrier.monitoring {
                Monitoring::Continuous => walker(Barrier::<true>::new(gbm, *barrier)),
                Monitoring::Discrete(_) => walker(Barrier::<false>::new(gbm, *barrier)),
            },
            Model::Integral { .. } | Model::Expr { .. } => {
                Box::new(Formula::new(model).expect("a valid model's expression compiles"))
            }
            Model::Heston(heston) if heston.can_reach_zero() => walker(HestonPaths::<3>::new(heston)),
            Model::Heston(heston) => walker(HestonPaths::<2>::new(heston)),
            Model::PortfolioVar { weights, mean, covariance } => {
                let portfolio = Portfolio::new(weights, mean, covariance);
                walker(portfolio.expect("a valid model's covariance can be factored"))
            }
            Model::PortfolioVarBlob { .. } => panic!("the covariance blob has not been loaded"),
            Model::Bootstrap { median, .. } => Box::new(Resample::new(column, *median)),
        };
        Evaluator { engine, draws, antithetic }
    }

    /// Returns the instruction set that the evaluator runs on.
    pub fn simd(&self) -> Simd {
        self.draws.simd
    }

    /// Returns the program with which a GPU computes the shard that this evaluator is for, or `None` if the model has
    /// none.
    pub(super) fn program(&self, payload: &Payload) -> Option<Program> {
        let writer = ProgramWriter::new(self.draws.generator, payload);
        self.engine.write_program(&writer)?;
        Some(writer.finish())
    }

    /// Evaluates up to [`LANES`] consecutive samples, starting at `first`. With antithetic sampling, each value is the
    /// average of a pair.
    pub fn evaluate(&mut self, first: u64, values: &mut [f64]) {
        assert!(values.len() <= LANES, "batch is too large");
        if !self.antithetic {
            self.draws.first = first;
            self.draws.count = values.len();
            return self.engine.evaluate(&mut self.draws, values);
        }

        // Given twice as many lanes as samples, the engine fills the second half with the antithetic values.
        let mut lanes = [0.0; LANES];
        for (i, values) in values.chunks_mut(LANES / 2).enumerate() {
            let count = values.len();
            self.draws.first = first + (i * LANES / 2) as u64;
            self.draws.count = count;
            self.engine.evaluate(&mut self.draws, &mut lanes[..2 * count]);
            for ((value, plain), mirrored) in values.iter_mut().zip(&lanes).zip(&lanes[count..]) {
                *value = antithetic_mean(*plain, *mirrored);
            }
        }
    }
}
