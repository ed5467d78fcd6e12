//! The leading eigenvectors of a positive semidefinite matrix that is only known by its products with vectors.
//!
//! This is block Lanczos with full reorthogonalization and thick restarts. Each iteration extends the basis by the
//! residuals of the leading Ritz vectors, which span the next block of the Krylov space. The start is pseudorandom but
//! fixed, so the result is reproducible.
//!
//! Source: Y. Saad, "Numerical Methods for Large Eigenvalue Problems", 2nd edition, chapters 6 and 8.

use super::dense::{add_scaled, norm, orthonormalize, product, transposed};
use super::eigen;
use crate::host::{Host, Stop};
use alloc::vec::Vec;
use forge_adapters::blas::gemm::Gemm;
use forge_adapters::climate_pca::solution::NEGLIGIBLE;
use forge_adapters::climate_pca::stage::Size;

/// A function that multiplies the matrix by each vector in a set.
pub type Multiply<'a> = &'a dyn Fn(&[f64], &mut dyn Host) -> Result<Vec<f64>, Stop>;

/// When to stop iterating.
#[derive(Clone, Copy, Debug)]
pub struct Stopping {
    /// The residual at which an eigenpair has converged, as a fraction of its eigenvalue.
    pub tolerance: f64,
    pub iterations_max: u64,
}

/// Returns up to `size.modes` eigenvectors of length `size.order()`, without those whose eigenvalue is negligible.
///
/// The vectors may not have converged, so the caller must check their residuals.
///
/// # Errors
/// If the host cancels the shard, or a multiplication fails.
pub fn leading(
    size: Size,
    multiply: Multiply<'_>,
    stopping: Stopping,
    host: &mut dyn Host,
    gemm: &dyn Gemm,
) -> Result<Vec<f64>, Stop> {
    let [order, modes, block, basis_max] =
        [size.order(), size.modes, size.block(), size.basis_max()].map(|n| n as usize);
    // A small matrix is solved in one iteration, with the identity matrix as a basis of the whole space.
    let mut next_block: Vec<f64> = if order <= basis_max {
        (0..order * order).map(|index| if index % (order + 1) == 0 { 1.0 } else { 0.0 }).collect()
    } else {
        (0..(block * order) as u64).map(noise).collect()
    };
    let capacity = basis_max.min(order) * order;
    let mut basis: Vec<f64> = Vec::with_capacity(capacity);

    // `image` holds the product of the matrix with each vector of `basis`.
    let mut image: Vec<f64> = Vec::with_capacity(capacity);
    let mut scale = None;
    let mut leading = Vec::new();
    for iteration in 0..stopping.iterations_max {
        // The number of iterations is not known in advance, so progress is reported as if six more were always left.
        host.progress(iteration, iteration + 6)?;
        orthonormalize(gemm, &mut next_block, order, &basis);
        if next_block.is_empty() {
            break;
        }
        let products = multiply(&next_block, host)?;
        // Scale the products to about 1, so that their squares neither overflow nor underflow.
        let scale =
            *scale.get_or_insert_with(|| products.iter().fold(f64::MIN_POSITIVE, |largest, x| x.abs().max(largest)));
        image.extend(products.into_iter().map(|entry| entry / scale));
        basis.append(&mut next_block);

        // Rayleigh-Ritz: solve the problem within the basis. The residuals are the next block.
        let basis_size = basis.len() / order;
        let is_full = basis_size + block > basis_max;
        let projected = product(gemm, &basis, order, &transposed(&image, order));
        let kept = if is_full { (2 * block).max(basis_max / 2) } else { block };
        let (values, rotation) = eigen::leading(projected, basis_size, kept.min(basis_size), host)?;
        let ritz = product(gemm, &rotation, basis_size, &basis);
        let ritz_image = product(gemm, &rotation, basis_size, &image);
        next_block = ritz_image[..block.min(basis_size) * order].to_vec();
        for ((residual, vector), value) in next_block.chunks_exact_mut(order).zip(ritz.chunks_exact(order)).zip(&values)
        {
            add_scaled(residual, -value, vector);
        }

        // Stop once the residuals of all wanted modes are small. A full basis restarts from the Ritz vectors.
        let floor = NEGLIGIBLE * values[0].abs();
        let rank = values.iter().take(modes).take_while(|value| **value > floor).count();
        leading = ritz[..rank * order].to_vec();
        let mut wanted = next_block.chunks_exact(order).zip(&values).take(modes);
        if basis_size == order
            || wanted.all(|(residual, value)| norm(residual) <= stopping.tolerance * value + floor / 16.0)
        {
            break;
        }
        if is_full {
            basis.clone_from(&ritz);
            image.clone_from(&ritz_image);
        }
    }
    Ok(leading)
}

/// Returns a pseudorandom number between −1 and 1 that depends only on `index`. It uses SplitMix64.
fn noise(index: u64) -> f64 {
    forge_contract::random::split_mix(0, index) as i64 as f64 / i64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Bare;
    use forge_adapters::blas::gemm::ReferenceGemm;

    /// Returns the Rayleigh quotients of the vectors found for a diagonal matrix.
    fn eigenvalues(diagonal: &[f64], modes: u64, iterations_max: u64) -> Vec<f64> {
        let order = diagonal.len();
        let size = Size { trends: 0, samples: order as u64, points: order as u64, groups: 1, modes };
        let multiply = |vectors: &[f64], _: &mut dyn Host| -> Result<Vec<f64>, Stop> {
            Ok(vectors.iter().zip(diagonal.iter().cycle()).map(|(x, entry)| x * entry).collect())
        };
        let stopping = Stopping { tolerance: 1e-10, iterations_max };
        let vectors = leading(size, &multiply, stopping, &mut Bare, &ReferenceGemm).expect("not cancelled");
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
