//! The eigenpairs of a small symmetric matrix.
//!
//! Uses Householder tridiagonalization and the implicit QL algorithm. Plain loops with a fixed order of operations are
//! bit-for-bit reproducible across machines, which LAPACK and the linear algebra crates are not.
//!
//! Source: Wilkinson & Reinsch, "Handbook for Automatic Computation", II/1 and II/4.

use super::dense::{add_scaled, dot};
use crate::host::{Host, Stop};
use crate::math::{Simd, vectorized};
use alloc::vec;
use alloc::vec::Vec;

/// Maximum number of QL sweeps per eigenvalue. Two is typical, and a failure would show in the residuals of the modes.
const SWEEPS_MAX: u32 = 60;

/// Returns the `count` largest eigenvalues in descending order, and their unit eigenvectors as rows.
///
/// # Errors
/// If the host cancels the shard.
pub fn leading(
    matrix: Vec<f64>,
    order: usize,
    count: usize,
    host: &mut dyn Host,
) -> Result<(Vec<f64>, Vec<f64>), Stop> {
    let simd = Simd::detect();
    let mut reduced = vectorized!(simd, Tridiagonal::of(matrix, order, host))?;
    let reduced_eigenvectors = vectorized!(simd, reduced.diagonalize(host))?;
    let mut largest_first: Vec<usize> = (0..order).collect();
    largest_first.sort_by(|a, b| reduced.diagonal[*b].total_cmp(&reduced.diagonal[*a]));
    largest_first.truncate(count);
    let mut vectors: Vec<f64> =
        largest_first.iter().flat_map(|index| &reduced_eigenvectors[index * order..][..order]).copied().collect();
    vectors.chunks_exact_mut(order).for_each(|vector| reduced.back_transform(vector));
    Ok((largest_first.into_iter().map(|index| reduced.diagonal[index]).collect(), vectors))
}

/// The factorization Q T Qᵀ, where T is tridiagonal and Q is a product of Householder reflections.
struct Tridiagonal {
    diagonal: Vec<f64>,
    /// The entries below the diagonal of T. The last element is unused.
    subdiagonal: Vec<f64>,
    /// The Householder reflections whose product is Q, each as (factor, v). Reflection k is I − factor · v vᵀ, and
    /// affects only the entries from index k + 1 on.
    reflections: Vec<(f64, Vec<f64>)>,
}

impl Tridiagonal {
    /// Reduces the symmetric `n` × `n` matrix `full` to tridiagonal form.
    #[inline(always)]
    fn of(mut full: Vec<f64>, n: usize, host: &mut dyn Host) -> Result<Tridiagonal, Stop> {
        let mut diagonal = vec![0.0; n];
        let mut subdiagonal = vec![0.0; n];
        let mut reflections = Vec::new();
        for k in 0..n {
            diagonal[k] = full[k * n + k];
            if k + 1 == n {
                break;
            }
            let mut v = full[k * n + k + 1..(k + 1) * n].to_vec();
            let tail_squares = dot(&v[1..], &v[1..]);

            // If the row is already tridiagonal, record a factor of 0, which means no reflection.
            if tail_squares < f64::MIN_POSITIVE {
                subdiagonal[k] = v[0];
                reflections.push((0.0, Vec::new()));
                continue;
            }
            let length = libm::sqrt(v[0] * v[0] + tail_squares);
            // Choose the sign that avoids cancellation.
            let alpha = if v[0] > 0.0 { -length } else { length };
            v[0] -= alpha;
            subdiagonal[k] = alpha;
            let factor = 2.0 / (v[0] * v[0] + tail_squares);
            let m = v.len();
            // p = factor · A v, accumulated row by row since A is symmetric.
            let mut p = vec![0.0; m];
            for (i, x) in v.iter().enumerate() {
                add_scaled(&mut p, factor * x, &full[(k + 1 + i) * n + k + 1..(k + 2 + i) * n]);
            }
            let half = 0.5 * factor * dot(&p, &v);
            add_scaled(&mut p, -half, &v);
            // Apply the Householder reflection to both sides of the remaining submatrix A, which becomes A − v pᵀ − p
            // vᵀ.
            for i in 0..m {
                let row = &mut full[(k + 1 + i) * n + k + 1..(k + 2 + i) * n];
                let vi = v[i];
                let pi = p[i];
                for ((entry, v), p) in row.iter_mut().zip(&v).zip(&p) {
                    *entry -= vi * p + pi * v;
                }
            }
            reflections.push((factor, v));
            host.progress(0, 1)?;
        }
        Ok(Tridiagonal { diagonal, subdiagonal, reflections })
    }

    /// Diagonalizes T in place. Returns its eigenvectors as rows.
    #[inline(always)]
    fn diagonalize(&mut self, host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
        let n = self.diagonal.len();
        let d = &mut self.diagonal;
        let e = &mut self.subdiagonal;
        // Deflate relative to the matrix norm rather than the neighboring entries. Next to eigenvalues that are pure
        // rounding noise, an off-diagonal entry might never become negligible.
        let sizes = d.iter().zip(e.iter()).map(|(d, e)| d.abs() + e.abs());
        let negligible = f64::EPSILON * sizes.fold(0.0, f64::max);
        let mut vectors = vec![0.0; n * n];
        (0..n).for_each(|i| vectors[i * n + i] = 1.0);
        // This is the QL algorithm with implicit shifts. Each sweep applies Givens rotations, with sine `s` and cosine
        // `c`, to the unreduced block `l..=m`, until `d[l]` is an eigenvalue.
        for l in 0..n {
            host.progress(0, 1)?;
            for _ in 0..SWEEPS_MAX {
                let m = (l..n - 1).find(|m| e[*m].abs() <= negligible).unwrap_or(n - 1);
                if m == l {
                    break;
                }
                let g = (d[l + 1] - d[l]) / (2.0 * e[l]);
                let r = libm::sqrt(g * g + 1.0);
                let mut g = d[m] - d[l] + e[l] / (g + if g < 0.0 { -r } else { r });
                let mut s = 1.0;
                let mut c = 1.0;
                let mut p = 0.0;
                let mut split = false;
                for i in (l..m).rev() {
                    let f = s * e[i];
                    let b = c * e[i];
                    let r = libm::sqrt(f * f + g * g);
                    e[i + 1] = r;

                    // A zero off-diagonal entry splits the block, so abandon this sweep and look for the block's new
                    // end.
                    if r == 0.0 {
                        d[i + 1] -= p;
                        e[m] = 0.0;
                        split = true;
                        break;
                    }
                    s = f / r;
                    c = g / r;
                    g = d[i + 1] - p;
                    let r = (d[i] - g) * s + 2.0 * c * b;
                    p = s * r;
                    d[i + 1] = g + p;
                    g = c * r - b;
                    let (low, high) = vectors[i * n..(i + 2) * n].split_at_mut(n);
                    for (low, high) in low.iter_mut().zip(high) {
                        let f = *high;
                        *high = s * *low + c * f;
                        *low = c * *low - s * f;
                    }
                }
                if split {
                    continue;
                }
                d[l] -= p;
                e[l] = g;
                e[m] = 0.0;
            }
        }
        Ok(vectors)
    }

    /// Converts an eigenvector of the tridiagonal matrix T, in place, into the corresponding eigenvector of the
    /// original matrix.
    fn back_transform(&self, vector: &mut [f64]) {
        for (k, (factor, v)) in self.reflections.iter().enumerate().rev() {
            if *factor != 0.0 {
                let part = &mut vector[k + 1..];
                let along = factor * dot(v, part);
                add_scaled(part, -along, v);
            }
        }
    }
}
