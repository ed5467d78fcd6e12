//! Evaluates the model for batches of samples.
//!
//! A sample's value depends only on the model, seed, stream and index. Each model has a fixed order of operations,
//! documented in its module, so results do not depend on batching.

use super::bootstrap::Resample;
use super::draws::Draws;
use super::formula::Formula;
use super::heston::HestonPaths;
use super::paths::Paths;
use super::portfolio::Portfolio;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_adapters::monte_carlo::model::Model;

/// Maximum number of samples per batch.
pub const LANES: usize = 256;

/// One value per sample in a batch.
pub type Lanes = [f64; LANES];

/// A model prepared for evaluation.
pub trait Engine: Debug {
    /// Evaluates a batch. With antithetic draws, each value is the average of an antithetic pair.
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]);
}

/// Calls `once(false, …)` and, if `antithetic`, averages the result with `once(true, …)` for the antithetic variates.
pub fn averaged(antithetic: bool, values: &mut [f64], mut once: impl FnMut(bool, &mut [f64])) {
    once(false, values);
    if antithetic {
        let mut mirrored = [0.0; LANES];
        let mirrored = &mut mirrored[..values.len()];
        once(true, mirrored);
        values.iter_mut().zip(mirrored).for_each(|(value, other)| *value = (*value + *other) / 2.0);
    }
}

#[derive(Debug)]
pub struct Evaluator {
    engine: Box<dyn Engine>,
    draws: Draws,
}

impl Evaluator {
    /// `column` holds the data of a [`Model::Bootstrap`] and is empty for other models.
    ///
    /// # Panics
    /// If the model is invalid, its column is empty, or its covariance blob has not been loaded.
    pub fn new(column: Vec<f64>, model: Model, seed: u64, stream: u64, antithetic: bool) -> Self {
        let engine: Box<dyn Engine> = match &model {
            Model::Integral { .. } | Model::Expr { .. } => {
                Box::new(Formula::new(&model).expect("a valid model's expression compiles"))
            }
            Model::Heston(heston) => Box::new(HestonPaths::new(*heston)),
            Model::PortfolioVar { weights, mean, covariance } => {
                let portfolio = Portfolio::new(weights, mean, covariance);
                Box::new(portfolio.expect("a valid model's covariance can be factored"))
            }
            Model::PortfolioVarBlob { .. } => panic!("the covariance blob has not been loaded"),
            Model::Bootstrap { median, .. } => Box::new(Resample::new(column, *median)),
            _ => Box::new(Paths::new(model)),
        };
        Evaluator { engine, draws: Draws::new(seed, stream, antithetic) }
    }

    /// Evaluates up to [`LANES`] consecutive samples, starting at `first`.
    pub fn evaluate(&mut self, first: u64, values: &mut [f64]) {
        assert!(values.len() <= LANES, "batch is too large");
        self.draws.start_batch(first, values.len());
        self.engine.evaluate(&mut self.draws, values);
    }
}
