//! Operations on row-major matrices, in a fixed order. A set of vectors is a matrix with one vector per row.

use crate::blas::{Gemm, Region};
use crate::host::{Host, Stop};
use crate::math::{Simd, vectorized};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::Operand;
use forge_adapters::climate_pca::audit;
use forge_adapters::npy::doubles;
use forge_adapters::pairwise::Pairwise;
use forge_event::Digest;

/// A vector is dependent on others if less than this fraction of its length is orthogonal to them.
const INDEPENDENT_MIN: f64 = 1e-14;

/// `sums += values`.
#[expect(clippy::ptr_arg, reason = "`Pairwise` needs this signature")]
pub fn add(sums: &mut Vec<f64>, values: Vec<f64>) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
}

/// Adds up the first `count` doubles of each of some blobs.
///
/// # Errors
/// If the shard is cancelled, or a blob cannot be read.
pub fn sum_of(parts: &[Digest], count: u64, host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
    let mut total = Pairwise::new(add);
    for part in parts {
        host.progress(0, 1)?;
        total.push(doubles(host.blobs(), part, 0, count)?);
    }
    Ok(total.finish())
}

/// `sums += factor · values`.
pub fn add_scaled(sums: &mut [f64], factor: f64, values: &[f64]) {
    vectorized!(Simd::detect(), {
        for (sum, value) in sums.iter_mut().zip(values) {
            *sum += factor * value;
        }
    });
}

/// Returns `Σ a·b`.
pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    vectorized!(Simd::detect(), audit::dot(a, b))
}

/// Returns the Euclidean norm of a vector.
pub fn norm(vector: &[f64]) -> f64 {
    libm::sqrt(dot(vector, vector))
}

/// Like [`norm`], for a vector whose entries are about as large as `scale`, so that their squares might underflow.
pub fn scaled_norm(mut vector: Vec<f64>, scale: f64) -> f64 {
    let scale = scale.max(f64::MIN_POSITIVE);
    vector.iter_mut().for_each(|entry| *entry /= scale);
    norm(&vector) * scale
}

/// Returns `a · b`.
pub fn product(gemm: &mut Gemm, a: Operand<'_>, b: Operand<'_>) -> Vec<f64> {
    let mut out = vec![0.0; a.rows * b.cols];
    if !out.is_empty() {
        gemm.add(a, b, &mut out);
    }
    out
}

/// Subtracts from vectors of this `length` their components along an orthonormal `basis`, and returns those components.
pub fn remove_components(gemm: &mut Gemm, vectors: &mut [f64], length: usize, basis: &[f64]) -> Vec<f64> {
    let basis = Operand::of_rows(basis, length);
    // The basis is the left operand, because that one is not copied.
    let along = product(gemm, basis, Operand::of_rows(vectors, length).transpose());
    if !along.is_empty() {
        gemm.subtract_from(Region::All, Operand::of_rows(&along, vectors.len() / length).transpose(), basis, vectors);
    }
    along
}

/// Makes vectors of this `length` orthonormal and orthogonal to an orthonormal `basis`. Dependent ones are removed.
///
/// Uses Gram-Schmidt twice, since the second round removes the rounding error of the first.
pub fn orthonormalize(gemm: &mut Gemm, vectors: &mut Vec<f64>, length: usize, basis: &[f64]) {
    // A vector counts as independent if more than this fraction of its norm survives the round.
    for independent_min in [INDEPENDENT_MIN, 0.5] {
        let norms: Vec<f64> = vectors.chunks_exact(length).map(norm).collect();
        remove_components(gemm, vectors, length, basis);
        // Then make each orthogonal to those before it. `vectors[..end]` has the ones that are kept.
        let mut end = 0;
        for (index, norm_before) in norms.into_iter().enumerate() {
            vectors.copy_within(index * length..(index + 1) * length, end);
            let (kept, vector) = vectors[..end + length].split_at_mut(end);
            for unit in kept.chunks_exact(length) {
                let along = dot(unit, vector);
                add_scaled(vector, -along, unit);
            }
            let norm_after = norm(vector);
            if norm_after > independent_min * norm_before {
                vector.iter_mut().for_each(|entry| *entry /= norm_after);
                end += length;
            }
        }
        vectors.truncate(end);
    }
}
