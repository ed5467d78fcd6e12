//! Estimates the condition number of a matrix from its Cholesky factor, in one pass over the factor.
//!
//! The accuracy of a Cholesky factorization depends on the condition number of `H = D⁻¹·A·D⁻¹`, where `D` scales the
//! diagonal to 1. Solving `L·z = D·e` for a vector `e` of ±1 gives `‖z‖² = eᵀ·H⁻¹·e`, so `‖z‖² / n` is a lower bound on
//! that condition number. Each sign is chosen to make `z` grow.
//!
//! Source: A. Cline, C. Moler, G. Stewart and J. Wilkinson, *An Estimate for the Condition Number of a Matrix*, 1979.

use super::probe::dot;
use super::view::MatrixView;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};

/// An estimate of how ill-conditioned a factored matrix is.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Conditioning {
    /// A lower bound on the condition number of the scaled matrix.
    pub condition_min: f64,
}

impl Conditioning {
    /// Estimates the condition number of a matrix from its Cholesky factor.
    ///
    /// # Errors
    /// If the factor cannot be read.
    pub fn of(factor: MatrixView, blobs: &dyn Blobs) -> Result<Conditioning, Fault> {
        let order = factor.shape()[1];
        let mut reader = factor.reader();
        // Solve L·z = b by forward substitution. Each entry of b is the norm of its row of L, with the sign that makes
        // z grow most. The mean square of z is then a lower bound on the condition number.
        let mut z = Vec::with_capacity(order as usize);
        for row_index in 0..order {
            let row = reader.block(0, [&(row_index..row_index + 1), &(0..row_index + 1)], blobs)?;
            let sum = dot(&z, &row, |entry| entry);
            let diagonal = row[row_index as usize];
            z.push(-(libm::sqrt(dot(&row, &row, |entry| entry)).copysign(sum) + sum) / diagonal);
        }
        // `min` also replaces the NaN that follows an overflow.
        let condition_min = (dot(&z, &z, |entry| entry) / order as f64).min(f64::MAX);
        Ok(Conditioning { condition_min })
    }
}
