//! Covariance matrices of `portfolio_var`: read from a spec or a `.npy` blob, made exactly symmetric, and factored.
//!
//! Matrices from other programs have rounding errors. Two mirrored entries may differ by [`TOLERANCE`] times the product of the standard
//! deviations; both become their mean. A matrix that is positive semidefinite only after [`TOLERANCE`] of each variance is added to its
//! diagonal gets that. `numpy.random.multivariate_normal` has the same limits. Any other matrix keeps its bits.

use crate::faults::{Faults, FileFault, lengths_agree};
use crate::npy::{HEADER_BYTES_MAX, Header};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::Blobs;

/// Most assets. With full precision, a covariance of more than about 75 assets does not fit into a spec and must be a blob.
pub const ASSETS_MAX: usize = 512;
/// Longest `.npy` file of a covariance. Units: bytes.
const FILE_BYTES_MAX: u64 = (ASSETS_MAX * ASSETS_MAX * 8) as u64 + HEADER_BYTES_MAX;
/// Rounding error that is corrected, relative to the variances.
const TOLERANCE: f64 = 1e-8;

/// Why a matrix is no covariance.
#[derive(Clone, PartialEq, Debug)]
enum Unfit {
    /// Row and column, from 0, the entry and its mirror image.
    NotSymmetric(usize, usize, f64, f64),
    /// The first asset, from 0, at which it is not positive semidefinite.
    NotPositive(usize),
}

impl Unfit {
    fn fault(&self) -> FileFault {
        match self {
            Unfit::NotSymmetric(i, j, entry, mirrored) => {
                let detail = format!("entry ({i}, {j}) is {entry:?}, but ({j}, {i}) is {mirrored:?}");
                FileFault::new(
                    "not-symmetric",
                    detail,
                    "a covariance is symmetric: send (C + C')/2 if you are sure of it",
                )
            }
            Unfit::NotPositive(asset) => {
                let detail =
                    format!("the covariance is not positive semidefinite: it fails at asset {asset}, counted from 0");
                let fix = "estimate it from complete rows, or take the nearest positive semidefinite matrix";
                FileFault::new("not-positive-semidefinite", detail, fix)
            }
        }
    }
}

/// The lower triangle, row by row, of a matrix of finite numbers as agents use it.
///
/// # Errors
/// [`Unfit`] beyond rounding.
fn lower_triangle(count: usize, entry: impl Fn(usize, usize) -> f64) -> Result<Vec<f64>, Unfit> {
    let mut triangle = Vec::with_capacity(triangle_index(count, 0));
    for i in 0..count {
        for j in 0..=i {
            let (below, above) = (entry(i, j), entry(j, i));
            let size = libm::sqrt(entry(i, i)) * libm::sqrt(entry(j, j));
            // With a variance below 0 the size is NaN, and nothing is within it.
            let is_rounding = (below - above).abs() <= TOLERANCE * size;
            if below != above && !is_rounding {
                return Err(Unfit::NotSymmetric(i, j, below, above));
            }
            // Adding 0 gives one zero, whatever its sign was.
            triangle.push(if below == above { below + 0.0 } else { below / 2.0 + above / 2.0 });
        }
    }
    let Err(asset) = factor(&triangle, count) else { return Ok(triangle) };
    for i in 0..count {
        triangle[triangle_index(i, i)] *= 1.0 + TOLERANCE;
    }
    factor(&triangle, count).map(|_| triangle).map_err(|_| Unfit::NotPositive(asset))
}

/// Index of row `i`, column `j ≤ i` in a lower triangle that is stored row by row.
#[inline]
pub fn triangle_index(i: usize, j: usize) -> usize {
    i * (i + 1) / 2 + j
}

/// The lower Cholesky factor of a covariance. Both are lower triangles, stored row by row.
///
/// Singular matrices are allowed: a pivot of at most `n·2⁻⁵⁰` times its variance counts as zero, together with its column. There is no
/// pivoting, so the factor does not depend on the sizes of the variances.
///
/// # Errors
/// The first asset at which the matrix is not positive semidefinite.
pub fn factor(covariance: &[f64], count: usize) -> Result<Vec<f64>, usize> {
    let share = count as f64 * (1.0 / (1u64 << 50) as f64);
    let mut l = covariance.to_vec();
    let rest = |l: &[f64], i: usize, j: usize| {
        (0..j)
            .fold(covariance[triangle_index(i, j)], |rest, k| rest - l[triangle_index(i, k)] * l[triangle_index(j, k)])
    };
    for j in 0..count {
        let variance = covariance[triangle_index(j, j)];
        let pivot = rest(&l, j, j);
        let positive = pivot > share * variance;
        let nothing = (-share * variance..=share * variance).contains(&pivot);
        // NaN is neither.
        if !positive && !nothing {
            return Err(j);
        }
        let root = if positive { libm::sqrt(pivot) } else { 0.0 };
        l[triangle_index(j, j)] = root;
        for i in j + 1..count {
            let entry = rest(&l, i, j);
            let size = libm::sqrt(share) * libm::sqrt(variance) * libm::sqrt(covariance[triangle_index(i, i)]);
            if nothing && !(-size..=size).contains(&entry) {
                return Err(i);
            }
            l[triangle_index(i, j)] = if positive { entry / root } else { 0.0 };
        }
    }
    Ok(l)
}

/// Checks the rows of a covariance in a spec, and mends rounding. If only the lower triangle is given, adds the rest.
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
        Err(unfit) => {
            let at = match unfit {
                Unfit::NotSymmetric(i, j, ..) => format!("{pointer}/{i}/{j}"),
                Unfit::NotPositive(_) => pointer.into(),
            };
            faults.add_file(&at, unfit.fault());
        }
    }
}

/// Reads a `.npy` blob of shape (`count`, `count`).
///
/// # Errors
/// The blob cannot be read, or is no covariance.
pub fn of_blob(blobs: &dyn Blobs, digest: &Digest, count: usize) -> Result<Vec<f64>, FileFault> {
    let bytes = blobs.whole(digest, FILE_BYTES_MAX)?;
    let header = Header::of_slice(&bytes)?;
    if header.shape != [count as u64; 2] {
        let detail =
            format!("the covariance of {count} assets has the shape ({count}, {count}), not {:?}", header.shape);
        return Err(FileFault::new("npy-shape", detail, "give `weights`, `mean` and `covariance` the same assets"));
    }
    let mut entries = vec![0.0; count * count];
    header.number.decode(&bytes[header.data_start as usize..], &mut entries);
    if let Some(at) = entries.iter().position(|entry| !entry.is_finite()) {
        let detail = format!("entry ({}, {}) of the covariance is not a finite number", at / count, at % count);
        return Err(FileFault::new("not-finite", detail, "estimate it from complete rows"));
    }
    // In Fortran order the matrix is its mirror image, which has the same triangle.
    lower_triangle(count, |i, j| entries[i * count + j]).map_err(|unfit| unfit.fault())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn triangle(matrix: &[[f64; 2]; 2]) -> Result<Vec<f64>, Unfit> {
        lower_triangle(2, |i, j| matrix[i][j])
    }

    #[test]
    fn rounding_is_mended_and_more_is_not() {
        assert_eq!(triangle(&[[4.0, 1.0 + 1e-9], [1.0, 1.0]]), Ok(vec![4.0, 1.0 + 5e-10, 1.0]));
        assert_eq!(triangle(&[[4.0, 1.0 + 1e-7], [1.0, 1.0]]), Err(Unfit::NotSymmetric(1, 0, 1.0, 1.0 + 1e-7)));
        // A correlation of 1 with its last digits cut off.
        let mended = triangle(&[[1.0, 1.0 + 5e-9], [1.0 + 5e-9, 1.0]]).expect("rounding");
        assert_eq!(mended, [1.0 + TOLERANCE, 1.0 + 5e-9, 1.0 + TOLERANCE]);
        assert_eq!(triangle(&[[1.0, 1.0001], [1.0001, 1.0]]), Err(Unfit::NotPositive(1)));
    }
}
