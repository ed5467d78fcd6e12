//! Reads, symmetrizes and factors the covariance matrix of the `portfolio_var` model.
//!
//! Matrices produced by other software carry rounding errors. Entries (i, j) and (j, i) may differ by [`TOLERANCE`]
//! times the product of the standard deviations, and are replaced by their mean. If a matrix is positive semidefinite
//! only after its diagonal is scaled by `1 + TOLERANCE`, it is scaled. `numpy.random.multivariate_normal` uses the same
//! tolerance; that of a single-precision matrix is larger. Matrices that need no correction are left untouched.

use crate::npy::{HEADER_BYTES_MAX, Header};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::Blobs;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{Faults, FileFault, lengths_agree};

/// Maximum number of assets. Above about 75, a full-precision covariance no longer fits in a spec and must be a blob.
pub const ASSETS_MAX: usize = 512;
/// Maximum size of a covariance `.npy` file.
const FILE_BYTES_MAX: u64 = (ASSETS_MAX * ASSETS_MAX * 8) as u64 + HEADER_BYTES_MAX;
/// Largest rounding error that is corrected, relative to the variances.
const TOLERANCE: f64 = 1e-8;

/// Why a matrix is not a valid covariance matrix.
#[derive(Clone, PartialEq, Debug)]
enum Invalid {
    /// The matrix is not symmetric. Holds the zero-based row and column of an entry, the entry, and its transposed
    /// counterpart.
    NotSymmetric(usize, usize, f64, f64),
    /// The matrix is not positive semidefinite. Holds the zero-based index of the first asset at which the Cholesky
    /// factorization fails.
    NotPositive(usize),
}

impl Invalid {
    fn fault(&self) -> FileFault {
        match self {
            Invalid::NotSymmetric(i, j, entry, mirrored) => {
                let detail = format!(
                    "the covariance is not symmetric: entry ({i}, {j}) is {entry:?}, but ({j}, {i}) is {mirrored:?}"
                );
                FileFault::new(FailureCode::NotSymmetric, detail, "symmetrize the matrix, for example as (C + C.T) / 2")
            }
            Invalid::NotPositive(asset) => {
                let detail =
                    format!("the covariance is not positive semidefinite: factorization fails at asset index {asset}");
                let fix = "estimate the covariance from data without missing values, or use the nearest positive \
                    semidefinite matrix";
                FileFault::new(FailureCode::NotPositiveSemidefinite, detail, fix)
            }
        }
    }
}

/// Returns the packed lower triangle of a finite matrix, corrected for rounding errors.
///
/// # Errors
/// If the matrix is asymmetric or indefinite by more than the tolerance.
fn lower_triangle(count: usize, entry: impl Fn(usize, usize) -> f64) -> Result<Vec<f64>, Invalid> {
    // A matrix whose entries are all single-precision numbers gets a wider tolerance, because rounding to that
    // precision moves the correlation matrix's eigenvalues by up to `count`·2⁻²⁴.
    let is_single = (0..count).all(|i| (0..count).map(|j| entry(i, j)).all(|value| f64::from(value as f32) == value));
    let tolerance = if is_single { count as f64 * f64::from(f32::EPSILON) } else { TOLERANCE };
    let mut triangle = Vec::with_capacity(triangle_index(count, 0));
    for i in 0..count {
        for j in 0..=i {
            let below = entry(i, j);
            let above = entry(j, i);
            let size = libm::sqrt(entry(i, i)) * libm::sqrt(entry(j, j));
            // A negative variance makes `size` NaN, so the comparison fails.
            let is_rounding = (below - above).abs() <= tolerance * size;
            if below != above && !is_rounding {
                return Err(Invalid::NotSymmetric(i, j, below, above));
            }
            // Adding 0 normalizes -0 to +0.
            triangle.push(if below == above { below + 0.0 } else { below / 2.0 + above / 2.0 });
        }
    }
    // If rounding has made the matrix slightly indefinite, a slightly larger diagonal repairs it.
    let Err(asset) = factor(&triangle, count) else { return Ok(triangle) };
    for i in 0..count {
        triangle[triangle_index(i, i)] *= 1.0 + tolerance;
    }
    if factor(&triangle, count).is_ok() { Ok(triangle) } else { Err(Invalid::NotPositive(asset)) }
}

/// Returns the index of entry (`i`, `j`), `j ≤ i`, in a row-major packed lower triangle.
#[inline]
pub fn triangle_index(i: usize, j: usize) -> usize {
    i * (i + 1) / 2 + j
}

/// Returns the Cholesky factor of a covariance matrix. Both are packed lower triangles.
///
/// Singular matrices are allowed: a pivot of at most `n·2⁻⁵⁰` times its variance is treated as zero, along with its
/// column. There is no pivoting, so the factor does not depend on the relative sizes of the variances.
///
/// # Errors
/// The index of the first asset at which the matrix is not positive semidefinite.
pub fn factor(covariance: &[f64], count: usize) -> Result<Vec<f64>, usize> {
    let tolerance = count as f64 * (1.0 / (1u64 << 50) as f64);
    let mut l = covariance.to_vec();
    let residual = |l: &[f64], i: usize, j: usize| {
        covariance[triangle_index(i, j)] - dot(&l[triangle_index(i, 0)..][..j], &l[triangle_index(j, 0)..][..j])
    };
    for j in 0..count {
        let variance = covariance[triangle_index(j, j)];
        let pivot = residual(&l, j, j);
        let is_positive = pivot > tolerance * variance;
        let is_zero = (-tolerance * variance..=tolerance * variance).contains(&pivot);
        // A NaN pivot is neither positive nor zero, so it is rejected here.
        if !is_positive && !is_zero {
            return Err(j);
        }
        let root = if is_positive { libm::sqrt(pivot) } else { 0.0 };
        l[triangle_index(j, j)] = root;
        for i in j + 1..count {
            let entry = residual(&l, i, j);
            let negligible_max =
                libm::sqrt(tolerance) * libm::sqrt(variance) * libm::sqrt(covariance[triangle_index(i, i)]);
            if is_zero && !(-negligible_max..=negligible_max).contains(&entry) {
                return Err(i);
            }
            l[triangle_index(i, j)] = if is_positive { entry / root } else { 0.0 };
        }
    }
    Ok(l)
}

/// Returns a dot product, summed in four interleaved parts so that the additions overlap. Its speed matters, because
/// every shard factors the matrix.
fn dot(a: &[f64], b: &[f64]) -> f64 {
    let (a, a_rest) = a.as_chunks::<4>();
    let (b, b_rest) = b.as_chunks::<4>();
    let mut sums = [0.0; 4];
    for (a, b) in a.iter().zip(b) {
        sums = [sums[0] + a[0] * b[0], sums[1] + a[1] * b[1], sums[2] + a[2] * b[2], sums[3] + a[3] * b[3]];
    }
    a_rest.iter().zip(b_rest).fold((sums[0] + sums[1]) + (sums[2] + sums[3]), |sum, (a, b)| sum + a * b)
}

/// Validates an inline covariance, corrects rounding errors, and expands a lower triangle to the full matrix.
pub fn check_rows(rows: &mut Vec<Vec<f64>>, count: usize, pointer: &str, faults: &mut Faults) {
    if !lengths_agree(faults, pointer, "rows", count, rows.len()) {
        return;
    }
    let is_triangle = count > 1 && rows[0].len() == 1;
    for (i, row) in rows.iter().enumerate() {
        let expected = if is_triangle { i + 1 } else { count };
        if !lengths_agree(faults, &format!("{pointer}/{i}"), "entries", expected, row.len()) {
            return;
        }
    }
    let entry = |i: usize, j: usize| if is_triangle { rows[i.max(j)][i.min(j)] } else { rows[i][j] };
    match lower_triangle(count, entry) {
        Ok(triangle) => {
            let row = |i: usize| (0..count).map(|j| triangle[triangle_index(i.max(j), i.min(j))]).collect();
            *rows = (0..count).map(row).collect();
        }
        Err(invalid) => {
            let fault_pointer = match invalid {
                Invalid::NotSymmetric(i, j, ..) => format!("{pointer}/{i}/{j}"),
                Invalid::NotPositive(_) => pointer.into(),
            };
            faults.add_file(&fault_pointer, invalid.fault());
        }
    }
}

/// Reads a `.npy` blob of shape (`count`, `count`) and returns its packed lower triangle.
///
/// # Errors
/// If the blob cannot be read or is not a valid covariance matrix.
pub fn of_blob(blobs: &dyn Blobs, digest: &Digest, count: usize) -> Result<Vec<f64>, FileFault> {
    let bytes = blobs.whole(digest, FILE_BYTES_MAX)?;
    let header = Header::of_slice(&bytes)?;
    if header.shape != [count as u64; 2] {
        let detail =
            format!("the covariance of {count} assets must have shape ({count}, {count}), got {:?}", header.shape);
        return Err(FileFault::new(
            FailureCode::NpyShape,
            detail,
            "use the same assets in `weights`, `mean` and `covariance`",
        ));
    }
    let mut entries = vec![0.0; count * count];
    header.number.decode(&bytes[header.data_start as usize..], &mut entries);
    if let Some(at) = entries.iter().position(|entry| !entry.is_finite()) {
        let detail = format!("entry ({}, {}) of the covariance is not finite", at / count, at % count);
        return Err(FileFault::new(
            FailureCode::NotFinite,
            detail,
            "estimate the covariance from data without missing values",
        ));
    }
    // Fortran order yields the transpose, which is the same for a symmetric matrix.
    lower_triangle(count, |i, j| entries[i * count + j]).map_err(|invalid| invalid.fault())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn triangle(matrix: &[[f64; 2]; 2]) -> Result<Vec<f64>, Invalid> {
        lower_triangle(2, |i, j| matrix[i][j])
    }

    #[test]
    fn factor_of_brownian_motion_is_all_ones() {
        let covariance: Vec<f64> = (1..=11).flat_map(|i| (1..=i).map(f64::from)).collect();
        assert_eq!(factor(&covariance, 11), Ok(vec![1.0; 66]));
    }

    #[test]
    fn only_rounding_errors_are_corrected() {
        assert_eq!(triangle(&[[4.0, 1.0 + 1e-9], [1.0, 1.0]]), Ok(vec![4.0, 1.0 + 5e-10, 1.0]));
        assert_eq!(triangle(&[[4.0, 1.0 + 1e-7], [1.0, 1.0]]), Err(Invalid::NotSymmetric(1, 0, 1.0, 1.0 + 1e-7)));
        // A correlation of 1, perturbed in the last digits.
        let corrected = triangle(&[[1.0, 1.0 + 5e-9], [1.0 + 5e-9, 1.0]]).expect("rounding");
        assert_eq!(corrected, [1.0 + TOLERANCE, 1.0 + 5e-9, 1.0 + TOLERANCE]);
        assert_eq!(triangle(&[[1.0, 1.0001], [1.0001, 1.0]]), Err(Invalid::NotPositive(1)));
        let single = 1.0 + f64::from(f32::EPSILON);
        assert!(triangle(&[[1.0, single], [single, 1.0]]).is_ok());
    }
}
