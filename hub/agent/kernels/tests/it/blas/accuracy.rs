//! Long sums against closed forms, and the errors and warnings where a result cannot be trusted.

use super::{Real, SplitMix64, definite, npy, numbers, stored, test_job};
use forge_adapters::blas::Blas;
use forge_adapters::blas::result::BlasResult;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use serde_json::{Value, json};

fn run(spec: Value, blobs: &MemoryBlobs) -> BlasResult {
    serde_json::from_slice(&test_job(spec, blobs).job(None, false).expect("the job succeeds")).expect("a result")
}

fn sum_of_squares<T: Real>(row: &[T]) -> T {
    let blobs = &MemoryBlobs::default();
    let result = run(json!({"op": "syrk", "A": npy(blobs, &[1, row.len() as u64], row)}), blobs);
    assert_eq!((result.dtype, result.warnings), (T::DTYPE, vec![]));
    let file = blobs.get(&result.output.digest).expect("the output exists");
    numbers(&file[file.len() - size_of::<T>()..])[0]
}

#[test]
fn long_f32_sums_are_correctly_rounded() {
    // The first square is 2²⁴, to which adding 1 has no effect in f32, so a naive f32 sum would lose all later terms.
    // In a full test run, the number of terms exceeds 2²⁴ as well.
    let count = if forge_test_support::is_full() { 17_000_000 } else { 50_000 };
    let mut row = vec![1f32; count + 1];
    row[0] = 4096.0;
    assert_eq!(sum_of_squares(&row), ((1 << 24) + count) as f32);
    // Temperatures in eighths of a kelvin, whose squares can be summed exactly as integers.
    let rng = &mut SplitMix64(1);
    let eighths: Vec<u64> = (0..count).map(|_| 2000 + rng.next() % 560).collect();
    let row: Vec<f32> = eighths.iter().map(|x| *x as f32 / 8.0).collect();
    assert_eq!(sum_of_squares(&row), eighths.iter().map(|x| x * x).sum::<u64>() as f32 / 64.0);
}

#[test]
fn long_f64_sums_are_blocked() {
    // The first square is 2⁵⁴, to which adding 1 has no effect in f64, so a naive sum would lose all later terms.
    // Summing in blocks of 4,096 terms loses only the ones in the first block.
    let mut row = vec![1f64; 3 * 4096];
    row[0] = f64::from(1 << 27);
    assert_eq!(sum_of_squares(&row), ((1u64 << 54) + 2 * 4096) as f64);
}

/// Asserts that a job has exactly one warning for each text in `expected`, and that the warning contains that text.
#[track_caller]
fn assert_warnings(spec: Value, blobs: &MemoryBlobs, expected: &[&str]) {
    let found = run(spec, blobs).warnings;
    let agree = found.len() == expected.len() && found.iter().zip(expected).all(|(found, part)| found.contains(part));
    assert!(agree, "{found:?}");
}

/// Asserts that a job is refused with `code`, and that it runs with the warning `expected` once it waives that code.
#[track_caller]
fn assert_doubt(mut spec: Value, blobs: &MemoryBlobs, code: FailureCode, expected: &str) {
    let checked = Blas.check_spec(&spec, None).expect("valid spec").spec;
    let (found, message) = match Blas.check_inputs(&checked, blobs) {
        Ok(()) => test_job(spec.clone(), blobs).job(None, false).expect_err("the job fails"),
        Err(faults) => (faults[0].code, faults[0].fix.clone().unwrap_or_default()),
    };
    assert!(found == code && message.ends_with(&format!("add `waive={code}`")), "{found}: {message}");
    spec["waive"] = json!([code]);
    assert_warnings(spec, blobs, &[expected]);
}

#[test]
fn non_finite_inputs_are_located() {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[2, 2], &[1.0; 4]);
    let b = npy(blobs, &[3, 2], &[1.0, 1.0, 1.0, f64::NAN, f64::INFINITY, 1.0]);
    let expected = ["B has 2 NaN or infinite values (the first at row 1, column 1)", "the output has 4 NaN"];
    assert_warnings(json!({"A": a, "B": b, "transB": true}), blobs, &expected);
}

#[test]
fn overflow_and_underflow_are_refused() {
    let blobs = &MemoryBlobs::default();
    let single = |x: f32| json!({"op": "syrk", "A": npy(blobs, &[1, 2], &[x, x])});
    let double = |x: f64| json!({"op": "syrk", "A": npy(blobs, &[1, 2], &[x, x])});
    assert_doubt(single(1e20), blobs, FailureCode::Overflow, "f32 overflowed; set `dtype=f64`");
    assert_doubt(double(1e160), blobs, FailureCode::Overflow, "f64 overflowed");
    for spec in [single(1e-21), single(1e-30), double(1e-158), double(1e-200)] {
        assert_doubt(spec, blobs, FailureCode::Underflow, "underflow");
    }
    for spec in [single(1e19), single(1e-18), single(0.0), double(1e153), double(1e-153), double(0.0)] {
        assert_warnings(spec, blobs, &[]);
    }
    // The two products, 1e60 and -1e60, would each overflow f32. Their sum is 0, so no warning is expected.
    let a = npy(blobs, &[1, 2], &[1e30f32, 1e30]);
    let b = npy(blobs, &[2, 1], &[1e30f32, -1e30]);
    assert_warnings(json!({"A": a, "B": b}), blobs, &[]);
}

#[test]
fn inexact_integer_products_are_refused() {
    let blobs = &MemoryBlobs::default();
    let square = |x: i64, dtype: &str| json!({"op": "syrk", "dtype": dtype, "A": stored(blobs, "<i8", "False", "(1, 1)", &x.to_le_bytes())});
    assert_doubt(square(100_000_001, "f64"), blobs, FailureCode::InexactIntegers, "2^53");
    assert_warnings(square(90_000_001, "f64"), blobs, &[]);
    assert_doubt(square(4097, "f32"), blobs, FailureCode::InexactIntegers, "2^24");
    assert_warnings(square(4095, "f32"), blobs, &[]);
}

#[test]
fn asymmetry_beyond_the_precision_of_the_file_is_refused() {
    let blobs = &MemoryBlobs::default();
    let mut a = definite::<f32>(&mut SplitMix64(2), 8);
    a[2 * 8 + 5] += 1e-5;
    assert_warnings(json!({"op": "cholesky", "A": npy(blobs, &[8, 8], &a)}), blobs, &[]);
    let a = npy(blobs, &[8, 8], &a.into_iter().map(f64::from).collect::<Vec<_>>());
    assert_doubt(json!({"op": "cholesky", "A": a}), blobs, FailureCode::NotSymmetric, "A is not symmetric: A[5, 2] is");
    assert_doubt(json!({"op": "syrk", "A": a, "C": a}), blobs, FailureCode::NotSymmetric, "C is not symmetric");
}

#[test]
fn asymmetry_of_a_large_matrix_fails_the_job_after_submission() {
    let blobs = &MemoryBlobs::default();
    let mut c = vec![0f32; 1025 * 1025];
    c[1024] = 1.0;
    let spec = json!({"op": "syrk", "A": npy(blobs, &[1025, 1], &[1f32; 1025]), "C": npy(blobs, &[1025, 1025], &c)});
    let (code, detail) = test_job(spec, blobs).job(None, false).expect_err("the job fails");
    assert!(code == FailureCode::NotSymmetric && detail.contains("C[1024, 0]"), "{code}: {detail}");
}

#[test]
fn ill_conditioning_is_reported_but_bad_scaling_is_not() {
    let blobs = &MemoryBlobs::default();
    let factor = |n: u64, dtype: &str, entry: &dyn Fn(u64, u64) -> f64| {
        let entries: Vec<f64> = (0..n * n).map(|at| entry(at / n, at % n)).collect();
        json!({"op": "cholesky", "dtype": dtype, "A": npy(blobs, &[n, n], &entries)})
    };
    // Hilbert matrices are ill-conditioned. At order 12, the condition number of 1.7·10¹⁶ is too large for f64. At
    // order 6, it is 1.5·10⁷, which is too large only for f32.
    let hilbert = |i, j| 1.0 / (i + j + 1) as f64;
    assert_warnings(factor(12, "f64", &hilbert), blobs, &["ill-conditioned for f64"]);
    assert_warnings(factor(6, "f32", &hilbert), blobs, &["ill-conditioned for f32"]);
    assert_warnings(factor(6, "f64", &hilbert), blobs, &[]);
    let scaled = |i, j| 1e-9f64.powi((i + j) as i32) * if i == j { 1.0 } else { 0.3 };
    assert_warnings(factor(6, "f64", &scaled), blobs, &[]);
}
