//! Tests of `blas` and their shared fixtures: array blobs, reference implementations and a job runner.

mod accuracy;
mod checkers;
mod checks;
mod golden;
mod jobs;
mod oracle;

use forge_adapters::blas::Blas;
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::{FinishedJob, MemoryBlobs, TestJob, assert_equal_cost};
use forge_event::Digest;
use forge_kernels::blas as kernel;
use serde_json::{Value, json};

/// The element type of a test's files.
pub trait Real: Copy + Into<f64> {
    const DTYPE: Dtype;
    fn from_f64(value: f64) -> Self;
}

impl Real for f32 {
    const DTYPE: Dtype = Dtype::F32;
    fn from_f64(value: f64) -> f32 {
        value as f32
    }
}

impl Real for f64 {
    const DTYPE: Dtype = Dtype::F64;
    fn from_f64(value: f64) -> f64 {
        value
    }
}

pub fn bytes<T: Real>(entries: &[T]) -> Vec<u8> {
    let mut out = Vec::new();
    T::DTYPE.encode(&entries.iter().map(|entry| (*entry).into()).collect::<Vec<f64>>(), &mut out);
    out
}

pub fn numbers<T: Real>(bytes: &[u8]) -> Vec<T> {
    let mut values = vec![0.0; bytes.len() / size_of::<T>()];
    T::DTYPE.number().decode(bytes, &mut values);
    values.into_iter().map(T::from_f64).collect()
}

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

/// Reference product of at most 4,096 terms per entry. `c` is not read if `beta` is 0.
pub fn gemm<T: Real>([m, k, n]: [usize; 3], a: &[T], b: &[T], alpha: f64, beta: f64, c: &[T]) -> Vec<T> {
    let entry = |at: usize| {
        let sum = (0..k).fold(0.0, |sum, l| f64::mul_add(a[at / n * k + l].into(), b[l * n + at % n].into(), sum));
        T::from_f64(if beta == 0.0 { alpha * sum } else { alpha * sum + beta * c[at].into() })
    };
    (0..m * n).map(entry).collect()
}

/// Reference factor L of `A = L·Lᵀ`.
pub fn cholesky<T: Real>(n: usize, a: &[T]) -> Vec<T> {
    let mut l = vec![0.0; n * n];
    for j in 0..n {
        for i in j..n {
            let s = (0..j).fold(a[i * n + j].into(), |s, k| f64::mul_add(-l[i * n + k], l[j * n + k], s));
            l[i * n + j] = T::from_f64(if i == j { s.sqrt() } else { s / l[j * n + j] }).into();
        }
    }
    l.into_iter().map(T::from_f64).collect()
}

pub fn transposed<T: Real>(rows: usize, cols: usize, x: &[T]) -> Vec<T> {
    (0..rows * cols).map(|at| x[at % rows * cols + at / rows]).collect()
}

/// Returns the symmetric positive definite matrix `A·Aᵀ + n·I` for a random A.
pub fn definite<T: Real>(rng: &mut SplitMix64, n: usize) -> Vec<T> {
    let a = rng.matrix::<T>(n * n);
    let mut out = gemm([n, n, n], &a, &transposed(n, n, &a), 1.0, 0.0, &[]);
    for i in 0..n {
        out[i * n + i] = T::from_f64(out[i * n + i].into() + n as f64);
    }
    out
}

pub fn test_job(spec: Value, blobs: &MemoryBlobs) -> TestJob<'_> {
    TestJob { adapter: &Blas, spec, groupings: vec![None], blobs, run: &kernel::run }
}

/// Stores a `.npy` file with the given header fields and data.
pub fn stored(blobs: &MemoryBlobs, descr: &str, fortran: &str, shape: &str, entries: &[u8]) -> String {
    let text = format!("{{'descr': '{descr}', 'fortran_order': {fortran}, 'shape': {shape}, }}\n");
    let start = [&b"\x93NUMPY\x01\x00"[..], &(text.len() as u16).to_le_bytes(), text.as_bytes()].concat();
    blobs.keep(&[&start, entries].concat()).to_string()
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
    let mut first = None;
    let mut first_cost = None;
    for tile in tiles {
        spec["tile"] = tile.clone();
        let (document, entries, cost) = conforming_with_cost::<T>(spec.clone(), blobs);
        assert_equal_cost(cost, *first_cost.get_or_insert(cost));
        let wrong = entries.iter().zip(expected).position(|(x, y)| (*x).into().to_bits() != (*y).into().to_bits());
        assert_eq!((wrong, entries.len()), (None, expected.len()), "{spec}");
        assert_eq!(*first.get_or_insert_with(|| document.clone()), document, "tile {tile}");
    }
}
