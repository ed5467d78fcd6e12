//! The `portfolio_var` model: profit and loss of a portfolio with jointly normal returns.
//!
//! A weighted sum of jointly normal returns is itself normal, so a sample needs only normal 0, however many assets there
//! are. Its standard deviation is ‖Lᵀw‖ for the Cholesky factor L, which unlike `sqrt(wᵀCw)` stays accurate for a hedge.

use super::walk::{Draw, Walk};
use crate::math::sqrt;
use crate::real::Real;
use forge_adapters::monte_carlo::covariance::{factor, triangle_index};

/// The mean and standard deviation of a portfolio's normally distributed return.
#[derive(Clone, Copy, Debug)]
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

impl Walk<1> for Portfolio {
    const DRAWS: [Draw; 1] = [Draw::NORMAL];

    #[inline(always)]
    fn step<R: Real>(&self, [_, unused]: [R; 2], [z]: [R; 1]) -> [R; 2] {
        [R::parameter(self.mean) + R::parameter(self.deviation) * z, unused]
    }

    #[inline(always)]
    fn value<R: Real>(&self, [profit, _]: [R; 2]) -> R {
        profit
    }
}
