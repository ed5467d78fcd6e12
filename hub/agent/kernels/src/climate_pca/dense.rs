//! Operations on row-major matrices, in a fixed order. A set of vectors is a matrix with one vector per row.

use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::Gemm;
use forge_adapters::climate_pca::anomalies::dot;

/// A vector is dependent on others if less than this fraction of its length is orthogonal to them.
const INDEPENDENT_MIN: f64 = 1e-10;

/// `sums += factor · values`.
pub fn add_scaled(sums: &mut [f64], factor: f64, values: &[f64]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += factor * value);
}

/// Returns the Euclidean norm of a vector.
pub fn norm(vector: &[f64]) -> f64 {
    libm::sqrt(dot(vector, vector))
}

/// Sets `out` to the transpose of a matrix with `columns` columns.
pub fn transpose(matrix: &[f64], columns: usize, out: &mut Vec<f64>) {
    /// The number of rows that are transposed together. Their entries in one column fill a cache line of the output.
    const BAND: usize = 8;
    /// This many rows of the transpose are written at a time, so that they stay in the cache.
    const STRIP: usize = 32;
    let rows = matrix.len() / columns;
    out.resize(matrix.len(), 0.0);
    let bands = matrix.chunks_exact(BAND * columns);
    // The rows that do not fill a band are copied entry by entry.
    for (row, entries) in (rows - rows % BAND..).zip(bands.remainder().chunks_exact(columns)) {
        out.chunks_exact_mut(rows).zip(entries).for_each(|(line, entry)| line[row] = *entry);
    }
    for start in (0..columns).step_by(STRIP) {
        let width = STRIP.min(columns - start);
        for (index, band) in bands.clone().enumerate() {
            let band: [&[f64]; BAND] = core::array::from_fn(|row| &band[row * columns + start..][..width]);
            for column in 0..width {
                let line: [f64; BAND] = core::array::from_fn(|row| band[row][column]);
                out[(start + column) * rows + index * BAND..][..BAND].copy_from_slice(&line);
            }
        }
    }
}

/// Returns the transpose of a matrix with `columns` columns.
pub fn transposed(matrix: &[f64], columns: usize) -> Vec<f64> {
    let mut out = Vec::new();
    transpose(matrix, columns, &mut out);
    out
}

/// Returns `a · b`, where `a` has `inner` columns.
pub fn product(gemm: &dyn Gemm, a: &[f64], inner: usize, b: &[f64]) -> Vec<f64> {
    let rows = a.len() / inner;
    let columns = b.len() / inner;
    let mut out = vec![0.0; rows * columns];
    gemm.f64([rows, inner, columns], a, b, &mut out);
    out
}

/// Makes vectors of this `length` orthonormal and orthogonal to an orthonormal `basis`. Dependent ones are removed.
///
/// Uses Gram-Schmidt twice, since the second round removes the rounding error of the first.
pub fn orthonormalize(gemm: &dyn Gemm, vectors: &mut Vec<f64>, length: usize, basis: &[f64]) {
    // A vector counts as independent if more than this fraction of its norm survives the round.
    for independent_min in [INDEPENDENT_MIN, 0.5] {
        let norms: Vec<f64> = vectors.chunks_exact(length).map(norm).collect();
        if !basis.is_empty() && !vectors.is_empty() {
            // Subtract from all vectors their components along the basis.
            let mut along = transposed(&product(gemm, basis, length, &transposed(vectors, length)), norms.len());
            along.iter_mut().for_each(|entry| *entry = -*entry);
            gemm.f64([norms.len(), basis.len() / length, length], &along, basis, vectors);
        }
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
