//! Stage 3: the leading eigenpairs of a symmetric matrix.
//!
//! Uses Householder tridiagonalization and the implicit QL algorithm. Plain loops with a fixed order of operations are
//! bit-for-bit reproducible across machines, which LAPACK and the linear algebra crates are not.
//!
//! Source: Wilkinson & Reinsch, "Handbook for Automatic Computation", II/1 and II/4.

use alloc::vec;
use alloc::vec::Vec;

/// Maximum number of QL sweeps per eigenvalue. Two is typical.
const SWEEPS_MAX: u32 = 60;
/// Approximate number of operations between calls to `tick`.
const TICK: usize = 1 << 20;

/// Receives the number of steps done, of three per row: reduction, diagonalization and back-transformation.
type Tick<'a, E> = &'a mut dyn FnMut(usize) -> Result<(), E>;

/// Eigenvalues in descending order, and unit eigenvectors.
#[derive(Clone, PartialEq, Debug)]
pub struct EigenPairs {
    pub values: Vec<f64>,
    /// One vector per mode.
    pub vectors: Vec<Vec<f64>>,
}

impl EigenPairs {
    /// Returns all eigenvalues followed by each eigenvector.
    pub fn flat(&self) -> Vec<f64> {
        self.values.iter().chain(self.vectors.iter().flatten()).copied().collect()
    }

    /// Parses the output of [`EigenPairs::flat`].
    ///
    /// # Panics
    /// Panics if `flat` is too short.
    pub fn of(flat: &[f64], order: usize, modes: usize) -> EigenPairs {
        let (values, vectors) = flat.split_at(modes);
        EigenPairs {
            values: values.to_vec(),
            vectors: vectors.chunks_exact(order).take(modes).map(<[f64]>::to_vec).collect(),
        }
    }
}

/// A symmetric matrix, stored as its packed lower triangle in row-major order.
#[derive(Clone, PartialEq, Debug)]
pub struct Symmetric {
    pub order: usize,
    pub packed: Vec<f64>,
}

/// Number of entries in the lower triangle.
pub fn packed_len(order: u64) -> u64 {
    order * (order + 1) / 2
}

impl Symmetric {
    /// Returns a row up to and including the diagonal.
    pub fn row(&self, row: usize) -> &[f64] {
        let start = row * (row + 1) / 2;
        &self.packed[start..start + row + 1]
    }

    pub fn diagonal(&self) -> impl Iterator<Item = f64> + '_ {
        (0..self.order).map(|row| self.row(row)[row])
    }

    /// The Frobenius norm.
    pub fn frobenius(&self) -> f64 {
        let mut sum = 0.0;
        for row in 0..self.order {
            let (diagonal, others) = self.row(row).split_last().expect("every row has a diagonal entry");
            sum += diagonal * diagonal + 2.0 * dot(others, others);
        }
        libm::sqrt(sum)
    }

    pub fn times(&self, vector: &[f64]) -> Vec<f64> {
        let mut product = vec![0.0; self.order];
        for row in 0..self.order {
            let (diagonal, others) = self.row(row).split_last().expect("every row has a diagonal entry");
            product[row] += dot(others, vector) + diagonal * vector[row];
            add_scaled(&mut product[..row], vector[row], others);
        }
        product
    }

    /// Unpacks the matrix into dense row-major storage.
    fn full(&self) -> Vec<f64> {
        let n = self.order;
        let mut full = vec![0.0; n * n];
        for row in 0..n {
            for (column, entry) in self.row(row).iter().enumerate() {
                full[row * n + column] = *entry;
                full[column * n + row] = *entry;
            }
        }
        full
    }

    /// Returns the `modes` leading eigenpairs, or `None` if QL does not converge, which requires non-finite entries.
    ///
    /// # Errors
    /// Propagates errors from `tick`, which is called every few milliseconds.
    pub fn largest<E>(&self, modes: usize, tick: Tick<'_, E>) -> Result<Option<EigenPairs>, E> {
        let mut reduced = Tridiagonal::of(self, tick)?;
        let Some(rotated) = reduced.diagonalize(tick)? else { return Ok(None) };
        let n = self.order;
        let mut order: Vec<usize> = (0..n).collect();
        order.sort_by(|a, b| reduced.diagonal[*b].total_cmp(&reduced.diagonal[*a]).then(a.cmp(b)));
        order.truncate(modes);
        let values = order.iter().map(|i| reduced.diagonal[*i]).collect();
        let mut vectors = Vec::with_capacity(modes);
        for i in order {
            tick(2 * n + n * vectors.len() / modes)?;
            let mut vector = rotated[i * n..(i + 1) * n].to_vec();
            reduced.back_transform(&mut vector);
            let length = libm::sqrt(dot(&vector, &vector));
            vector.iter_mut().for_each(|x| *x /= length);
            vectors.push(vector);
        }
        Ok(Some(EigenPairs { values, vectors }))
    }
}

/// `Σ a·b`, summed in order.
pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).fold(0.0, |sum, (a, b)| sum + a * b)
}

/// `sums += factor · values`.
fn add_scaled(sums: &mut [f64], factor: f64, values: &[f64]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += factor * value;
    }
}

/// The factorization Q T Qᵀ, where T is tridiagonal and Q is a product of Householder reflections.
struct Tridiagonal {
    diagonal: Vec<f64>,
    /// The last entry is unused.
    subdiagonal: Vec<f64>,
    /// Reflection k is I − factor · v vᵀ, where v starts at entry k + 1.
    reflections: Vec<(f64, Vec<f64>)>,
}

impl Tridiagonal {
    fn of<E>(matrix: &Symmetric, tick: Tick<'_, E>) -> Result<Tridiagonal, E> {
        let n = matrix.order;
        let mut full = matrix.full();
        let (mut diagonal, mut subdiagonal) = (vec![0.0; n], vec![0.0; n]);
        let mut reflections = Vec::new();
        let mut since_tick = 0;
        for k in 0..n {
            diagonal[k] = full[k * n + k];
            if k + 1 == n {
                break;
            }
            let mut v = full[k * n + k + 1..(k + 1) * n].to_vec();
            let rest = dot(&v[1..], &v[1..]);
            if rest == 0.0 {
                subdiagonal[k] = v[0];
                reflections.push((0.0, Vec::new()));
                continue;
            }
            let length = libm::sqrt(v[0] * v[0] + rest);
            // Choose the sign that avoids cancellation.
            let alpha = if v[0] > 0.0 { -length } else { length };
            v[0] -= alpha;
            subdiagonal[k] = alpha;
            let factor = 2.0 / (v[0] * v[0] + rest);
            let m = v.len();
            // p = factor · A v, accumulated row by row since A is symmetric.
            let mut p = vec![0.0; m];
            for (i, x) in v.iter().enumerate() {
                add_scaled(&mut p, factor * x, &full[(k + 1 + i) * n + k + 1..(k + 2 + i) * n]);
            }
            let half = 0.5 * factor * dot(&p, &v);
            add_scaled(&mut p, -half, &v);
            // A − v pᵀ − p vᵀ.
            for i in 0..m {
                let row = &mut full[(k + 1 + i) * n + k + 1..(k + 2 + i) * n];
                let (vi, pi) = (v[i], p[i]);
                for ((entry, v), p) in row.iter_mut().zip(&v).zip(&p) {
                    *entry -= vi * p + pi * v;
                }
            }
            reflections.push((factor, v));
            since_tick += 2 * m * m;
            if since_tick > TICK {
                since_tick = 0;
                tick(k)?;
            }
        }
        Ok(Tridiagonal { diagonal, subdiagonal, reflections })
    }

    /// Diagonalizes T in place. Returns its eigenvectors as rows, or `None` if the iteration does not converge.
    fn diagonalize<E>(&mut self, tick: Tick<'_, E>) -> Result<Option<Vec<f64>>, E> {
        let n = self.diagonal.len();
        let (d, e) = (&mut self.diagonal, &mut self.subdiagonal);
        // Deflate relative to the matrix norm rather than the neighboring entries. Next to eigenvalues that are pure
        // rounding noise, an off-diagonal entry might never become negligible.
        let sizes = d.iter().zip(e.iter()).map(|(d, e)| d.abs() + e.abs());
        let negligible = f64::EPSILON * sizes.fold(0.0, f64::max);
        let mut vectors = vec![0.0; n * n];
        (0..n).for_each(|i| vectors[i * n + i] = 1.0);
        let mut since_tick = 0;
        for l in 0..n {
            let mut sweeps = 0;
            loop {
                let m = (l..n - 1).find(|m| e[*m].abs() <= negligible).unwrap_or(n - 1);
                if m == l {
                    break;
                }
                sweeps += 1;
                if sweeps > SWEEPS_MAX {
                    return Ok(None);
                }
                let g = (d[l + 1] - d[l]) / (2.0 * e[l]);
                let r = libm::sqrt(g * g + 1.0);
                let mut g = d[m] - d[l] + e[l] / (g + if g < 0.0 { -r } else { r });
                let (mut s, mut c, mut p) = (1.0, 1.0, 0.0);
                let mut split = false;
                for i in (l..m).rev() {
                    let (f, b) = (s * e[i], c * e[i]);
                    let r = libm::sqrt(f * f + g * g);
                    e[i + 1] = r;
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
                    since_tick += 4 * n;
                    if since_tick > TICK {
                        since_tick = 0;
                        tick(n + l)?;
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
        Ok(Some(vectors))
    }

    /// Back-transforms an eigenvector of T into one of the original matrix.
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

#[cfg(test)]
mod tests {
    use super::super::certificate;
    use super::*;
    use core::convert::Infallible;

    fn largest(matrix: &Symmetric, modes: usize) -> EigenPairs {
        let pairs = matrix.largest(modes, &mut |_| Ok::<(), Infallible>(()));
        pairs.expect("infallible").expect("QL converges")
    }

    fn of(order: usize, entry: impl Fn(usize, usize) -> f64) -> Symmetric {
        let packed = (0..order).flat_map(|i| (0..=i).map(move |j| (i, j))).map(|(i, j)| entry(i, j)).collect();
        Symmetric { order, packed }
    }

    #[test]
    fn a_matrix_with_known_eigenvalues_is_solved() {
        // The second-difference matrix has eigenvalues 2 − 2 cos(kπ/(n+1)).
        for n in [1, 2, 3, 10, 65] {
            let matrix = of(n, |i, j| {
                if i == j {
                    2.0
                } else if i == j + 1 {
                    -1.0
                } else {
                    0.0
                }
            });
            let pairs = largest(&matrix, n);
            for (k, value) in pairs.values.iter().enumerate() {
                let angle = (n - k) as f64 * core::f64::consts::PI / (n as f64 + 1.0);
                assert!((value - (2.0 - 2.0 * core_math::cos(angle))).abs() < 1e-13, "{n} {k} {value}");
            }
            assert_eq!(certificate::violations(&matrix, &pairs), 0);
        }
    }

    #[test]
    fn degenerate_zero_and_diagonal_matrices_converge() {
        for n in [1, 2, 7] {
            for matrix in [
                of(n, |_, _| 0.0),
                of(n, |i, j| f64::from(u8::from(i == j))),
                of(n, |_, _| 1.0),
                of(n, |i, j| if i == j { i as f64 } else { 0.0 }),
            ] {
                let pairs = largest(&matrix, n);
                assert_eq!(certificate::violations(&matrix, &pairs), 0, "{matrix:?} {pairs:?}");
            }
        }
    }

    #[test]
    fn a_large_matrix_of_low_rank_is_solved() {
        let x = |i: usize, k: usize| core_math::sin((i * (k + 2)) as f64 * 0.37 + k as f64);
        let matrix = of(90, |i, j| (0..5).map(|k| x(i, k) * x(j, k) * 10f64.powi(-(k as i32))).sum());
        let pairs = largest(&matrix, 5);
        assert_eq!(certificate::violations(&matrix, &pairs), 0);
        assert!(pairs.values.windows(2).all(|w| w[0] > w[1]) && pairs.values[4] > 0.0);
        for n in [65, 90, 128] {
            for rank in [1, n / 2, n - 5, n - 1] {
                let noise = |i: usize, k: usize| ((i * 7919 + k * 104729 + i * k * 31) % 1009) as f64 / 1009.0 - 0.5;
                let matrix = of(n, |i, j| (0..rank).map(|k| noise(i, k) * noise(j, k)).sum());
                assert_eq!(certificate::violations(&matrix, &largest(&matrix, rank.min(9))), 0, "{n} {rank}");
            }
        }
    }

    #[test]
    fn wrong_and_missing_eigenpairs_are_detected() {
        let matrix = of(40, |i, j| core_math::cos((i * j) as f64) + if i == j { 10.0 } else { 0.0 });
        let all = largest(&matrix, 6);
        let mut lesser = all.clone();
        lesser.values.remove(0);
        lesser.vectors.remove(0);
        assert_ne!(certificate::violations(&matrix, &lesser), 0, "the largest is missing");
        let mut missing = all.clone();
        missing.values.remove(3);
        missing.vectors.remove(3);
        assert_ne!(certificate::violations(&matrix, &missing), 0, "one in the middle is missing");
        let mut off = all.clone();
        off.values[2] *= 1.0 + 1e-9;
        assert_ne!(certificate::violations(&matrix, &off), 0);
        let mut perturbed = all.clone();
        perturbed.vectors[1][7] += 1e-9;
        assert_ne!(certificate::violations(&matrix, &perturbed), 0);
        let mut twice = all;
        twice.vectors[1] = twice.vectors[0].clone();
        twice.values[1] = twice.values[0];
        assert_ne!(certificate::violations(&matrix, &twice), 0);
    }

    #[test]
    fn non_finite_matrices_fail() {
        let matrix = of(5, |i, j| if (i, j) == (3, 1) { f64::NAN } else { 1.0 });
        let pairs = matrix.largest(2, &mut |_| Ok::<(), Infallible>(())).expect("infallible");
        assert!(pairs.is_none_or(|pairs| certificate::violations(&matrix, &pairs) != 0));
    }
}
