//! The `portfolio_var` model: profit and loss of a portfolio with jointly normal returns.
//!
//! A weighted sum of jointly normal returns is itself normal, so a sample needs only normal 0, however many assets there
//! are. Its standard deviation is ‖Lᵀw‖ for the Cholesky factor L, which unlike `sqrt(wᵀCw)` stays accurate for a hedge.

use super::draws::Draws;
use super::evaluator::Engine;
use crate::math::sqrt;
use forge_adapters::monte_carlo::covariance::{factor, triangle_index};

/// The mean and standard deviation of a portfolio's normally distributed return.
#[derive(Debug)]
pub struct Portfolio {
    mean: f64,
    deviation: f64,
}

impl Portfolio {
    /// Computes the distribution of the portfolio's return. Returns `None` if the covariance is not positive
    /// semidefinite.
    pub fn new(weights: &[f64], mean: &[f64], covariance: &[f64]) -> Option<Portfolio> {
        let count = weights.len();
        let factor = factor(covariance, count).ok()?;

        // With the covariance factored as L Lᵀ, the variance is the sum of the squares of the entries of Lᵀ · weights.
        let loading = |k: usize| (k..count).map(|i| weights[i] * factor[triangle_index(i, k)]).sum::<f64>();
        let variance = (0..count).map(loading).map(|loading| loading * loading).sum();
        let mean = weights.iter().zip(mean).fold(0.0, |sum, (weight, mean)| sum + weight * mean);
        Some(Portfolio { mean, deviation: sqrt(variance) })
    }
}

impl Engine for Portfolio {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        draws.normals(0, values);
        for value in values {
            *value = self.mean + self.deviation * *value;
        }
    }
}
