//! Tests of `blas` and their shared fixtures: array blobs, reference implementations and a job runner.

mod checks;
mod golden;
mod jobs;
mod oracle;

use forge_adapters::blas::Blas;
use forge_adapters::blas::real::{Real, Scaling, bytes, numbers};
use forge_adapters::npy::Header;
use forge_conformance::{FinishedJob, MemoryBlobs, TestJob, assert_equal_cost};
use forge_event::Digest;
use forge_kernels::blas as kernel;
use serde_json::{Value, json};

/// A small deterministic random number generator.
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a number in [-1, 1).
    pub fn signed<T: Real>(&mut self) -> T {
        T::from_f64((self.next() >> 11) as f64 / (1u64 << 52) as f64 - 1.0)
    }

    pub fn matrix<T: Real>(&mut self, count: usize) -> Vec<T> {
        (0..count).map(|_| self.signed()).collect()
    }
}

/// Stores an array in C order.
pub fn npy<T: Real>(blobs: &MemoryBlobs, shape: &[u64], entries: &[T]) -> String {
    let file = [Header::c_order(T::DTYPE, shape).encode(), bytes(entries)].concat();
    blobs.keep(&file).to_string()
}

/// Reference product. `c` is not read if `beta` is 0.
pub fn gemm<T: Real>([m, k, n]: [usize; 3], a: &[T], b: &[T], alpha: f64, beta: f64, c: &[T]) -> Vec<T> {
    let scaling = Scaling { alpha: T::from_f64(alpha), beta: T::from_f64(beta) };
    let mut out = Vec::new();
    for i in 0..m {
        for j in 0..n {
            let mut acc = T::ZERO;
            for l in 0..k {
                acc = acc + a[i * k + l] * b[l * n + j];
            }
            out.push(scaling.finish(acc, if c.is_empty() { T::ZERO } else { c[i * n + j] }));
        }
    }
    out
}

/// Reference factor L of `A = L·Lᵀ`.
pub fn cholesky<T: Real>(n: usize, a: &[T]) -> Vec<T> {
    let mut l = vec![T::ZERO; n * n];
    for j in 0..n {
        for i in j..n {
            let mut s = a[i * n + j];
            for k in 0..j {
                s = s + -(l[i * n + k] * l[j * n + k]);
            }
            l[i * n + j] = if i == j { s.square_root() } else { s / l[j * n + j] };
        }
    }
    l
}

pub fn transposed<T: Real>(rows: usize, cols: usize, x: &[T]) -> Vec<T> {
    (0..rows * cols).map(|at| x[at % rows * cols + at / rows]).collect()
}

/// Returns the symmetric positive definite matrix `A·Aᵀ + n·I` for a random A.
pub fn definite<T: Real>(rng: &mut SplitMix64, n: usize) -> Vec<T> {
    let a = rng.matrix::<T>(n * n);
    let mut out = gemm([n, n, n], &a, &transposed(n, n, &a), 1.0, 0.0, &[]);
    for i in 0..n {
        out[i * n + i] = out[i * n + i] + T::from_f64(n as f64);
    }
    out
}

pub fn test_job(spec: Value, blobs: &MemoryBlobs) -> TestJob<'_> {
    TestJob { adapter: &Blas, spec, groupings: vec![None], blobs, run: &kernel::run }
}

/// Runs a job with all conformance checks, and returns the result document and the output's entries.
pub fn conforming<T: Real>(spec: Value, blobs: &MemoryBlobs) -> (String, Vec<T>) {
    let (document, entries, _) = conforming_with_cost(spec, blobs);
    (document, entries)
}

/// Like [`conforming`], but also returns the job's cost.
fn conforming_with_cost<T: Real>(spec: Value, blobs: &MemoryBlobs) -> (String, Vec<T>, (u128, u64)) {
    let FinishedJob { document, cost, .. } = test_job(spec, blobs).check_with_cost();
    let document = String::from_utf8(document).expect("UTF-8");
    let read: Value = serde_json::from_str(&document).expect("a document is JSON");
    let digest: Digest = read["C"]["digest"].as_str().and_then(|d| d.parse().ok()).expect("C names a blob");
    let file = blobs.get(&digest).expect("the blob exists");
    assert_eq!(read["C"]["bytes"], json!(file.len()));
    let header = Header::of_slice(&file).expect("the output is a .npy file");
    assert_eq!(json!(header.shape), read["shape"]);
    assert_eq!(file[..header.data_start as usize], header.encode());
    (document, numbers(&file[header.data_start as usize..]), cost)
}

/// Runs a job with each tile size, and asserts that all produce the same document and the expected entries.
pub fn every_tile<T: Real>(mut spec: Value, tiles: &[Value], blobs: &MemoryBlobs, expected: &[T]) {
    let (mut first, mut first_cost) = (None, None);
    for tile in tiles {
        spec["tile"] = tile.clone();
        let (document, entries, cost) = conforming_with_cost::<T>(spec.clone(), blobs);
        assert_equal_cost(cost, *first_cost.get_or_insert(cost));
        let wrong = entries.iter().zip(expected).position(|(x, y)| !x.same_bits(*y));
        assert_eq!((wrong, entries.len()), (None, expected.len()), "{spec}");
        assert_eq!(*first.get_or_insert_with(|| document.clone()), document, "tile {tile}");
    }
}
