//! End-to-end `blas` jobs for every operation, dtype and tiling, compared with naive loops.

use super::{Real, SplitMix64, cholesky, conforming, definite, every_tile, gemm, npy, stored, test_job, transposed};
use forge_adapters::blas::Blas;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use serde_json::{Value, json};

fn tiles() -> Vec<Value> {
    vec![json!(null), json!([1, 1]), json!([3, 5]), json!([7, 2]), json!([4, 100]), json!([100, 4]), json!([64, 64])]
}

fn word<T: Real>() -> &'static str {
    if size_of::<T>() == 4 { "f32" } else { "f64" }
}

fn gemm_in<T: Real>() {
    let m = 17;
    let k = 23;
    let n = 13;
    let rng = &mut SplitMix64(1);
    let blobs = &MemoryBlobs::default();
    let a = rng.matrix::<T>(m * k);
    let b = rng.matrix::<T>(k * n);
    let c = rng.matrix::<T>(m * n);
    let at = transposed(m, k, &a);
    let bt = transposed(k, n, &b);
    let [m64, k64, n64] = [m, k, n].map(|x| x as u64);
    let a_of = [npy(blobs, &[m64, k64], &a), npy(blobs, &[k64, m64], &at)];
    let b_of = [npy(blobs, &[k64, n64], &b), npy(blobs, &[n64, k64], &bt)];
    let c_of = npy(blobs, &[m64, n64], &c);
    for (ta, tb) in [(false, false), (false, true), (true, false), (true, true)] {
        let spec = json!({"op": "gemm", "dtype": word::<T>(), "transA": ta, "transB": tb, "alpha": -0.7, "beta": 0.3,
            "A": a_of[usize::from(ta)], "B": b_of[usize::from(tb)], "C": c_of});
        every_tile(spec, &tiles()[..if ta && !tb { 7 } else { 3 }], blobs, &gemm([m, k, n], &a, &b, -0.7, 0.3, &c));
    }
    let spec = json!({"op": "gemm", "dtype": word::<T>(), "A": a_of[0], "B": b_of[0]});
    every_tile(spec, &tiles(), blobs, &gemm([m, k, n], &a, &b, 1.0, 0.0, &[]));
}

#[test]
fn gemm_matches_the_reference_for_any_tiling_and_transposition() {
    gemm_in::<f64>();
    gemm_in::<f32>();
}

fn syrk_in<T: Real>() {
    let n = 19;
    let k = 11;
    let rng = &mut SplitMix64(2);
    let blobs = &MemoryBlobs::default();
    let a = rng.matrix::<T>(n * k);
    let mut c = rng.matrix::<T>(n * n);
    let at = transposed(n, k, &a);
    let given = npy(blobs, &[n as u64, n as u64], &c);
    for (row, col) in (0..n).flat_map(|row| (0..row).map(move |col| (row, col))) {
        c[col * n + row] = c[row * n + col];
    }
    let expected = gemm([n, k, n], &a, &at, 1.5, -2.0, &c);
    let spec = json!({"op": "syrk", "dtype": word::<T>(), "alpha": 1.5, "beta": -2, "A": npy(blobs, &[19, 11], &a), "C": given,
        "waive": ["not_symmetric"]});
    every_tile(spec, &tiles(), blobs, &expected);
    let spec = json!({"op": "syrk", "dtype": word::<T>(), "transA": true, "alpha": 1.5, "beta": -2,
        "A": npy(blobs, &[11, 19], &at), "C": given, "waive": ["not_symmetric"]});
    every_tile(spec, &tiles()[2..4], blobs, &expected);
}

#[test]
fn syrk_is_gemm_with_the_lower_triangle_mirrored() {
    syrk_in::<f64>();
    syrk_in::<f32>();
}

#[test]
fn gemv_is_gemm_of_one_column() {
    let rng = &mut SplitMix64(3);
    let blobs = &MemoryBlobs::default();
    let a = rng.matrix::<f64>(31 * 9);
    let b = rng.matrix::<f64>(9);
    let c = rng.matrix::<f64>(31);
    let spec = json!({"op": "gemv", "dtype": "f64", "alpha": 2, "beta": 1, "A": npy(blobs, &[31, 9], &a),
        "B": npy(blobs, &[9], &b), "C": npy(blobs, &[31], &c)});
    every_tile(spec, &tiles(), blobs, &gemm([31, 9, 1], &a, &b, 2.0, 1.0, &c));
    let spec = json!({"op": "gemv", "dtype": "f64", "transA": true, "A": npy(blobs, &[9, 31], &transposed(31, 9, &a)),
        "B": npy(blobs, &[9], &b)});
    every_tile(spec, &tiles(), blobs, &gemm([31, 9, 1], &a, &b, 1.0, 0.0, &[]));
}

#[test]
fn gemm_batched_is_a_gemm_along_the_first_axis() {
    let rng = &mut SplitMix64(4);
    let blobs = &MemoryBlobs::default();
    let products = 9;
    let m = 4;
    let k = 6;
    let n = 5;
    let a = rng.matrix::<f32>(products * m * k);
    let b = rng.matrix::<f32>(products * k * n);
    let c = rng.matrix::<f32>(products * m * n);
    let one = |p: usize| {
        let a = &a[p * m * k..][..m * k];
        let b = &b[p * k * n..][..k * n];
        let c = &c[p * m * n..][..m * n];
        gemm([m, k, n], a, b, 0.5, 0.25, c)
    };
    let expected: Vec<f32> = (0..products).flat_map(one).collect();
    let spec = json!({"op": "gemm_batched", "dtype": "f32", "alpha": 0.5, "beta": 0.25, "A": npy(blobs, &[9, 4, 6], &a),
        "B": npy(blobs, &[9, 6, 5], &b), "C": npy(blobs, &[9, 4, 5], &c)});
    every_tile(spec, &tiles(), blobs, &expected);
}

fn cholesky_in<T: Real>() {
    let n = 41;
    let rng = &mut SplitMix64(5);
    let blobs = &MemoryBlobs::default();
    let mut a = definite::<T>(rng, n);
    let expected = cholesky(n, &a);
    // Entries above the diagonal must be ignored.
    (0..n).for_each(|i| a[i * n + i + 1..(i + 1) * n].fill(T::from_f64(f64::NAN)));
    let spec =
        json!({"op": "cholesky", "dtype": word::<T>(), "A": npy(blobs, &[41, 41], &a), "waive": ["not_symmetric"]});
    let tiles =
        [json!(null), json!([1, 1]), json!([5, 5]), json!([7, 7]), json!([16, 16]), json!([40, 40]), json!([99, 99])];
    every_tile(spec, &tiles, blobs, &expected);
}

#[test]
fn cholesky_matches_the_reference_for_any_tiling() {
    cholesky_in::<f64>();
    cholesky_in::<f32>();
}

#[test]
fn matrix_that_is_not_positive_definite_fails_the_job() {
    let rng = &mut SplitMix64(6);
    let blobs = &MemoryBlobs::default();
    for (at, value) in [(0, -1.0), (11, 0.0), (19, f64::NAN), (19, f64::INFINITY), (5, -1e300)] {
        let mut a = definite::<f64>(rng, 20);
        a[at * 20 + at] = value;
        for tile in [json!(null), json!([3, 3])] {
            let spec = json!({"op": "cholesky", "dtype": "f64", "A": npy(blobs, &[20, 20], &a), "tile": tile});
            let (code, detail) =
                test_job(spec, blobs).job(None, false).expect_err("the matrix is not positive definite");
            assert_eq!(
                code,
                if value.is_finite() { FailureCode::NotPositiveDefinite } else { FailureCode::PivotOutOfRange }
            );
            assert!(detail.contains(&format!("row {at},")), "{detail}");
        }
    }
}

#[test]
fn arrays_in_fortran_order_are_read() {
    let rng = &mut SplitMix64(7);
    let blobs = &MemoryBlobs::default();
    let a = rng.matrix::<f64>(6 * 4);
    let b = rng.matrix::<f64>(4 * 5);
    let fortran = |rows: usize, cols: usize, x: &[f64]| {
        let c_order =
            blobs.get(&npy(blobs, &[rows as u64, cols as u64], &transposed(rows, cols, x)).parse().expect("a digest"));
        let mut file = c_order.expect("the blob exists");
        let at = file.windows(5).position(|w| w == b"False").expect("the header has fortran_order");
        file[at..at + 5].copy_from_slice(b"True ");
        blobs.keep(&file).to_string()
    };
    let expected = gemm([6, 4, 5], &a, &b, 1.0, 0.0, &[]);
    let spec = json!({"op": "gemm", "dtype": "f64", "A": fortran(6, 4, &a), "B": fortran(4, 5, &b)});
    every_tile(spec, &tiles()[..4], blobs, &expected);
    let spec = json!({"op": "gemm", "dtype": "f64", "A": fortran(4, 6, &transposed(6, 4, &a)), "transA": true,
        "B": npy(blobs, &[4, 5], &b)});
    every_tile(spec, &tiles()[..4], blobs, &expected);
    // A Cholesky factorization reads only the lower triangle. With the upper one zeroed, the job would give a wrong
    // result if it read this column-major (Fortran order) file as row-major.
    let mut a = definite::<f64>(rng, 9);
    let expected = cholesky(9, &a);
    (0..9).for_each(|i| a[i * 9 + i + 1..(i + 1) * 9].fill(0.0));
    let spec = json!({"op": "cholesky", "A": fortran(9, 9, &a), "waive": ["not_symmetric"]});
    every_tile(spec, &[json!(null), json!([4, 4])], blobs, &expected);
}

#[test]
fn outputs_longer_than_the_vectors_of_the_check_are_accepted() {
    let rng = &mut SplitMix64(9);
    let blobs = &MemoryBlobs::default();
    let long = rng.matrix::<f64>(33_000);
    let short = rng.matrix::<f64>(1);
    for (m, n, a, b) in [(33_000, 1, &long, &short), (1, 33_000, &short, &long)] {
        let spec = json!({"A": npy(blobs, &[m as u64, 1], a), "B": npy(blobs, &[1, n as u64], b)});
        every_tile(spec, &[json!(null)], blobs, &gemm([m, 1, n], a, b, 1.0, 0.0, &[]));
    }
}

#[test]
fn integers_are_exact() {
    let rng = &mut SplitMix64(8);
    let blobs = &MemoryBlobs::default();
    let mut integers = |count: usize| -> Vec<f64> { (0..count).map(|_| (rng.next() % 2001) as f64 - 1000.0).collect() };
    let m = 24;
    let k = 50;
    let n = 18;
    let a = integers(m * k);
    let b = integers(k * n);
    let dot = |i: usize, j: usize| (0..k).map(|l| a[i * k + l] as i64 * b[l * n + j] as i64).sum::<i64>() as f64;
    let expected: Vec<f64> = (0..m * n).map(|at| dot(at / n, at % n)).collect();
    let spec = json!({"op": "gemm", "dtype": "f64", "A": npy(blobs, &[24, 50], &a), "B": npy(blobs, &[50, 18], &b)});
    every_tile(spec, &tiles(), blobs, &expected);
}

#[test]
fn unused_operands_do_not_propagate_nan() {
    let blobs = &MemoryBlobs::default();
    let nan = npy(blobs, &[2, 2], &[f64::NAN; 4]);
    let a = npy(blobs, &[2, 2], &[1.0, 2.0, 3.0, 4.0]);
    let zero = npy(blobs, &[2, 2], &[-0.0, 1.0, f64::INFINITY, -3.0]);
    let entries = |spec: Value| conforming::<f64>(spec, blobs).1;
    let beta_0 = entries(json!({"op": "gemm", "dtype": "f64", "A": a, "B": a, "C": nan, "beta": 0}));
    assert_eq!(beta_0, [7.0, 10.0, 15.0, 22.0]);
    let alpha_0 = entries(json!({"op": "gemm", "dtype": "f64", "A": nan, "B": nan, "C": zero, "alpha": 0, "beta": 1}));
    assert_eq!(
        alpha_0.iter().map(|x| x.to_bits()).collect::<Vec<_>>(),
        [-0.0f64, 1.0, f64::INFINITY, -3.0].map(f64::to_bits)
    );
    let negative =
        entries(json!({"op": "gemm", "dtype": "f64", "A": a, "B": npy(blobs, &[2, 2], &[0.0f64; 4]), "alpha": -1}));
    assert!(negative.iter().all(|x| x.to_bits() == (-0.0f64).to_bits()), "RN(alpha * +0) keeps its sign");
}

#[test]
fn nan_is_canonical_and_infinities_follow_ieee_754() {
    let blobs = &MemoryBlobs::default();
    let strange = f64::from_bits(0xfff8_dead_beef_0001);
    let a = npy(blobs, &[2, 2], &[strange, 1.0, 1e300, 1e300]);
    let b = npy(blobs, &[2, 3], &[1e300, 1.0, -0.0, 0.0, -f64::INFINITY, 2.0]);
    let (_, entries) = conforming::<f64>(json!({"op": "gemm", "dtype": "f64", "A": a, "B": b}), blobs);
    assert_eq!(
        entries[..4].iter().map(|x| x.to_bits()).collect::<Vec<_>>(),
        [0x7ff8_0000_0000_0000, 0x7ff8_0000_0000_0000, 0x7ff8_0000_0000_0000, f64::INFINITY.to_bits()]
    );
    assert_eq!(entries[4..], [f64::NEG_INFINITY, 2e300]);
}

#[test]
fn empty_inner_dimension_yields_zeros_or_c() {
    let blobs = &MemoryBlobs::default();
    let a = npy::<f32>(blobs, &[3, 0], &[]);
    let b = npy::<f32>(blobs, &[0, 2], &[]);
    let (_, zeros) = conforming::<f32>(json!({"op": "gemm", "dtype": "f32", "A": a, "B": b}), blobs);
    assert!(zeros.len() == 6 && zeros.iter().all(|x| x.to_bits() == 0));
    let c = npy(blobs, &[3, 2], &[1.0f32, 2.0, 3.0, 4.0, 5.0, 6.0]);
    let spec = json!({"op": "gemm", "dtype": "f32", "A": a, "B": b, "C": c, "beta": 2});
    assert_eq!(conforming::<f32>(spec, blobs).1, [2.0, 4.0, 6.0, 8.0, 10.0, 12.0]);
}

const A: &str = "blake3:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const B: &str = "blake3:bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

#[test]
fn defaults_are_filled_in_and_the_order_is_fixed() {
    let spec = json!({"B": B, "A": A, "alpha": 2});
    let checked = Blas.check_spec(&spec, None).expect("valid spec");
    let expected = format!(
        r#"{{"op":"gemm","dtype":null,"transA":false,"transB":false,"alpha":2.0,"beta":0.0,"A":"{A}","B":"{B}","C":null,"tile":null,"strict":false}}"#
    );
    assert_eq!(String::from_utf8(checked.spec), Ok(expected));
    assert_eq!(checked.inputs.iter().map(ToString::to_string).collect::<Vec<_>>(), [A, B]);
    let twice = json!({"op": "gemm", "dtype": "f64", "A": A, "B": A, "tile": [3, 4]});
    assert_eq!(Blas.check_spec(&twice, None).expect("valid spec").inputs.len(), 1);
}

#[test]
fn all_unused_fields_are_reported_together() {
    let spec = json!({"op": "cholesky", "dtype": "f64", "A": A, "alpha": 2, "beta": 1, "C": A, "transA": true, "tile": [2, 3]});
    let faults = Blas.check_spec(&spec, None).expect_err("invalid spec");
    let found: Vec<_> = faults.iter().map(|f| (&*f.pointer, f.code)).collect();
    let unused = ["/spec/transA", "/spec/alpha", "/spec/beta", "/spec/C"].map(|at| (at, FailureCode::NotApplicable));
    assert_eq!(found, [&unused[..], &[("/spec/tile", FailureCode::OutOfRange)]].concat());
    assert!(serde_json::from_str::<Value>("1e999").is_err(), "JSON has no infinity");
}

#[test]
fn tiles_at_the_limits_are_accepted() {
    let blobs = &MemoryBlobs::default();
    let column = npy(blobs, &[3000, 1], &[0.0f32; 3000]);
    let row = npy(blobs, &[1, 3000], &[0.0f32; 3000]);
    for tile in [json!([12, 12]), json!(null)] {
        let spec = json!({"op": "gemm", "dtype": "f32", "A": column, "B": row, "tile": tile});
        let checked = Blas.check_spec(&spec, None).expect("valid spec").spec;
        assert_eq!(Blas.check_inputs(&checked, blobs), Ok(()));
    }
}

#[test]
fn every_element_type_and_order_is_read_as_it_is() {
    let blobs = &MemoryBlobs::default();
    let numbers: Vec<i32> = (0..12).map(|i| i * i * 1000 - 7000).collect();
    let doubles: Vec<f64> = numbers.iter().map(|x| f64::from(*x)).collect();
    let document = |a: String| {
        let spec = json!({"op": "gemm", "dtype": "f64", "transB": true, "A": a, "B": npy(blobs, &[3, 4], &doubles)});
        test_job(spec, blobs).check()
    };
    let expected = document(npy(blobs, &[3, 4], &doubles));
    let long: Vec<u8> = numbers.iter().flat_map(|x| i64::from(*x).to_le_bytes()).collect();
    let big: Vec<u8> = doubles.iter().flat_map(|x| x.to_be_bytes()).collect();
    let turned: Vec<u8> = (0..12).flat_map(|i| numbers[i % 3 * 4 + i / 3].to_be_bytes()).collect();
    for a in [
        stored(blobs, "<i8", "False", "(3L, 4L)", &long),
        npy(blobs, &[3, 4], &doubles.iter().map(|x| *x as f32).collect::<Vec<_>>()),
        stored(blobs, ">f8", "False", "(3, 4)", &big),
        stored(blobs, ">i4", "True", "(3, 4)", &turned),
    ] {
        assert_eq!(document(a), expected);
    }
}

#[test]
fn dtype_defaults_to_numpys_result_type() {
    let blobs = &MemoryBlobs::default();
    let one = |descr: &str| stored(blobs, descr, "False", "(1, 1)", &[0; 8][..usize::from(descr.as_bytes()[2] - b'0')]);
    let rows = [
        ("<f4", ">f4", "f32"),
        ("<f4", "<i2", "f32"),
        ("<f4", "<i4", "f64"),
        ("<f4", "<f8", "f64"),
        ("|b1", "|u1", "f64"),
    ];
    for (a, b, expected) in rows {
        let document = test_job(json!({"A": one(a), "B": one(b)}), blobs).job(None, false).expect("the job succeeds");
        assert_eq!(serde_json::from_slice::<Value>(&document).expect("JSON")["dtype"], expected, "{a} {b}");
    }
}

#[test]
fn c_is_added_unless_beta_says_otherwise() {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[1, 1], &[3.0]);
    assert_eq!(conforming::<f64>(json!({"A": a, "B": a, "C": a}), blobs).1, [12.0]);
}

#[test]
fn a_vector_or_a_transposed_operand_gets_a_hint() {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[2, 3], &[0.0; 6]);
    let b = npy(blobs, &[4, 3], &[0.0; 12]);
    for (b, hint) in [(b, "`transB=true`"), (npy(blobs, &[3], &[0.0; 3]), "`op=gemv`")] {
        let spec = Blas.check_spec(&json!({"A": a, "B": b}), None).expect("valid spec").spec;
        let fix = Blas.check_inputs(&spec, blobs).expect_err("the shapes do not match").remove(0).fix;
        assert!(fix.as_ref().is_some_and(|fix| fix.contains(hint)), "{fix:?}");
    }
}

#[test]
fn matrix_vector_products_are_priced_by_the_bytes_they_read() {
    let blobs = &MemoryBlobs::default();
    let spec =
        json!({"op": "gemv", "A": npy(blobs, &[100, 100], &[1.0; 10_000]), "B": npy(blobs, &[100], &[1.0; 100])});
    let (nanoseconds, _) = test_job(spec, blobs).check_with_cost().cost;
    assert!((80_000..400_000).contains(&nanoseconds), "{nanoseconds} ns for 80,000 bytes");
}
