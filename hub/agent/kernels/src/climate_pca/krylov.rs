//! The leading eigenvectors of a positive semidefinite matrix G that is only known by its products with vectors.
//!
//! This is block Lanczos with full reorthogonalization and thick restarts. Each iteration adds a block of vectors to the
//! basis. The parts of their products that lie outside the basis give the residuals of the Ritz vectors, and the next
//! block. Earlier products are not needed again, so little has to pass from one iteration to the next.
//!
//! Source: Y. Saad, "Numerical Methods for Large Eigenvalue Problems", 2nd edition, chapters 6 and 8; K. Wu and H. Simon,
//! "Thick-restart Lanczos method for large symmetric eigenvalue problems", 2000.

use super::dense::{norm, orthonormalize, product, remove_components};
use super::eigen;
use crate::blas::Gemm;
use crate::host::{Host, Stop};
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{Operand, symmetric};
use forge_adapters::climate_pca::solution::NEGLIGIBLE;
use forge_adapters::climate_pca::stage::Size;

/// The state of the method between two iterations. Vectors are rows of length `order`.
#[derive(Debug)]
pub struct Lanczos {
    pub size: Size,
    pub order: usize,
    /// The residual at which an eigenpair has converged, as a fraction of its eigenvalue.
    pub tolerance: f64,
    /// The divisor of all products, so that their squares neither overflow nor underflow. It is 0 at first.
    pub scale: f64,
    pub basis: Vec<f64>,
    /// The lower triangle of G within the basis.
    pub projected: Vec<f64>,
    pub gemm: Gemm,
}

/// The outcome of an iteration.
#[derive(Debug)]
pub enum Progress {
    /// Up to `size.modes` eigenvectors, without those whose eigenvalue is negligible.
    Done(Vec<f64>),
    /// The vectors to multiply next, and whether the basis has been replaced with a smaller one.
    Next { vectors: Vec<f64>, has_restarted: bool },
}

impl Lanczos {
    pub fn new(size: Size, order: usize, tolerance: f64) -> Lanczos {
        Lanczos { size, order, tolerance, scale: 0.0, basis: Vec::new(), projected: Vec::new(), gemm: Gemm::default() }
    }

    /// Returns an orthonormal basis of the span of some products.
    pub fn span_of(&mut self, mut products: Vec<f64>) -> Vec<f64> {
        self.rescale(&mut products);
        orthonormalize(&mut self.gemm, &mut products, self.order, &[]);
        products
    }

    fn rescale(&mut self, products: &mut [f64]) {
        if self.scale == 0.0 {
            self.scale = products.iter().fold(f64::MIN_POSITIVE, |largest, entry| entry.abs().max(largest));
        }
        products.iter_mut().for_each(|entry| *entry /= self.scale);
    }

    /// Adds `vectors` to the basis, given their `products` with G. They must be orthonormal, and orthogonal to the basis.
    /// If this `is_last`, the eigenvectors are returned even if they have not converged.
    ///
    /// # Errors
    /// If the host cancels the shard.
    pub fn advance(
        &mut self,
        vectors: &[f64],
        mut products: Vec<f64>,
        is_last: bool,
        host: &mut dyn Host,
    ) -> Result<Progress, Stop> {
        let order = self.order;
        let [modes, block, basis_max] = [self.size.modes, self.size.block(), self.size.basis_max()].map(|n| n as usize);
        self.rescale(&mut products);
        let first_new = self.basis.len() / order;
        self.basis.extend_from_slice(vectors);
        let basis_size = self.basis.len() / order;
        let new_count = basis_size - first_new;
        let along = remove_components(&mut self.gemm, &mut products, order, &self.basis);
        for new in 0..new_count {
            self.projected.extend((0..=first_new + new).map(|index| along[index * new_count + new]));
        }

        // Rayleigh-Ritz: solve the problem within the basis.
        let is_full = basis_size + block > basis_max;
        let kept = basis_size.min(if is_full { (2 * block).max(basis_max / 2) } else { modes });
        let (values, rotation) = eigen::leading(symmetric(&self.projected, basis_size), basis_size, kept, host)?;
        let rotation = Operand::of_rows(&rotation, basis_size);
        let of_new = rotation.block(0..modes.min(kept), first_new..basis_size);
        let residuals = product(&mut self.gemm, of_new, Operand::of_rows(&products, order));
        let floor = NEGLIGIBLE * values[0].abs();
        let is_small = |(residual, value): (&[f64], &f64)| norm(residual) <= self.tolerance * value + floor / 16.0;
        if is_last || basis_size == order || residuals.chunks_exact(order).zip(&values).all(is_small) {
            products.clear();
        }
        orthonormalize(&mut self.gemm, &mut products, order, &self.basis);
        let basis = Operand::of_rows(&self.basis, order);
        if products.is_empty() {
            let rank = values.iter().take(modes).take_while(|value| **value > floor).count();
            return Ok(Progress::Done(product(&mut self.gemm, Operand { rows: rank, ..rotation }, basis)));
        }
        if is_full {
            self.basis = product(&mut self.gemm, rotation, basis);
            let row = |(index, value): (usize, &f64)| core::iter::repeat_n(0.0, index).chain([*value]);
            self.projected = values.iter().enumerate().flat_map(row).collect();
        }
        Ok(Progress::Next { vectors: products, has_restarted: is_full })
    }

    /// Returns the eigenvectors of a matrix that is in memory. They may not have converged.
    ///
    /// # Errors
    /// If the host cancels the shard.
    pub fn solve(&mut self, matrix: &[f64], iterations_max: u64, host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
        let order = self.order;
        // A small matrix is solved in one iteration, with the identity matrix as a basis of the whole space.
        let mut vectors = if order as u64 <= self.size.basis_max() {
            (0..order * order).map(|index| if index % (order + 1) == 0 { 1.0 } else { 0.0 }).collect()
        } else {
            let mut vectors = noise(0, self.size.block() * order as u64);
            orthonormalize(&mut self.gemm, &mut vectors, order, &[]);
            vectors
        };
        for iteration in 1.. {
            // The number of iterations is not known in advance, so progress is reported as if six more were always left.
            host.progress(iteration, iteration + 6)?;
            let products = self.multiply(matrix, &vectors);
            match self.advance(&vectors, products, iteration == iterations_max, host)? {
                Progress::Done(eigenvectors) => return Ok(eigenvectors),
                Progress::Next { vectors: next, .. } => vectors = next,
            }
        }
        unreachable!("the last iteration returns the eigenvectors")
    }

    /// Multiplies each of some vectors by a symmetric matrix.
    pub fn multiply(&mut self, matrix: &[f64], vectors: &[f64]) -> Vec<f64> {
        let vectors = Operand::of_rows(vectors, self.order);
        let columns = product(&mut self.gemm, Operand::of_rows(matrix, self.order), vectors.transpose());
        forge_adapters::blas::gemm::transposed(&columns, vectors.rows)
    }
}

/// Returns pseudorandom numbers between −1 and 1, from SplitMix64.
pub fn noise(seed: u64, count: u64) -> Vec<f64> {
    (0..count).map(|index| forge_contract::random::split_mix(seed, index) as i64 as f64 / i64::MAX as f64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Bare;

    /// Returns the Rayleigh quotients of the vectors found for a diagonal matrix.
    fn eigenvalues(diagonal: &[f64], modes: u64, iterations_max: u64) -> Vec<f64> {
        let order = diagonal.len();
        let size = Size { trends: 0, samples: order as u64, points: order as u64, groups: 1, modes };
        let entry = |index: usize| if index.is_multiple_of(order + 1) { diagonal[index / order] } else { 0.0 };
        let matrix = Vec::from_iter((0..order * order).map(entry));
        let vectors =
            Lanczos::new(size, order, 1e-10).solve(&matrix, iterations_max, &mut Bare).expect("not cancelled");
        vectors.chunks_exact(order).map(|v| v.iter().zip(diagonal).map(|(x, entry)| x * x * entry).sum()).collect()
    }

    fn agree(found: &[f64], expected: &[f64]) -> bool {
        found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| (a - b).abs() <= 1e-10 * b)
    }

    #[test]
    fn a_flat_spectrum_converges_after_restarts() {
        for scale in [1e-200, 1e130] {
            let diagonal: Vec<f64> = (0..100).map(|k| scale * (1.0 - f64::from(k) / 400.0)).collect();
            assert!(agree(&eigenvalues(&diagonal, 2, 100), &diagonal[..2]));
            assert!(!agree(&eigenvalues(&diagonal, 2, 3), &diagonal[..2]));
        }
    }

    #[test]
    fn repeated_eigenvalues_are_found_and_zero_ones_dropped() {
        for order in [5, 150] {
            let mut diagonal = alloc::vec![0.0; order];
            assert!(eigenvalues(&diagonal, 5, 100).is_empty());
            diagonal[..4].copy_from_slice(&[3.0, 3.0, 3.0, 1e-7]);
            let found = eigenvalues(&diagonal, 5, 100);
            assert!(agree(&found, &diagonal[..4]), "{found:?}");
        }
    }
}
