//! The `portfolio_var` model: profit and loss of a portfolio with jointly normal returns.
//!
//! Asset k uses word k. The value is `Σ w_i·(mean_i + Σ_k l_ik·z_k)`, with both sums in ascending order and k up to i.

use super::draws::Draws;
use super::evaluator::{Engine, LANES, Lanes, averaged};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::covariance::{factor, triangle_index};

#[derive(Debug)]
pub struct Portfolio {
    weights: Vec<f64>,
    mean: Vec<f64>,
    factor: Vec<f64>,
    normals: Vec<Lanes>,
}

impl Portfolio {
    /// Returns `None` if the covariance is not positive semidefinite.
    pub fn new(weights: &[f64], mean: &[f64], covariance: &[f64]) -> Option<Portfolio> {
        let factor = factor(covariance, weights.len()).ok()?;
        let normals = vec![[0.0; LANES]; weights.len()];
        Some(Portfolio { weights: weights.to_vec(), mean: mean.to_vec(), factor, normals })
    }

    fn once(&self, sign: f64, values: &mut [f64]) {
        values.fill(0.0);
        let mut moves = [0.0; LANES];
        let moves = &mut moves[..values.len()];
        for (i, (weight, mean)) in self.weights.iter().zip(&self.mean).enumerate() {
            moves.fill(0.0);
            for (k, normals) in self.normals[..=i].iter().enumerate() {
                let l = self.factor[triangle_index(i, k)];
                for (sum, z) in moves.iter_mut().zip(normals) {
                    *sum += l * (sign * z);
                }
            }
            for (value, sum) in values.iter_mut().zip(moves.iter()) {
                *value += weight * (mean + sum);
            }
        }
    }
}

impl Engine for Portfolio {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        for (word, normals) in (0..).zip(&mut self.normals) {
            draws.normals(word, normals);
        }
        averaged(draws.antithetic, values, |mirrored, values| self.once(if mirrored { -1.0 } else { 1.0 }, values));
    }
}
