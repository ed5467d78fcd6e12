//! Invalid `blas` submissions.

use super::files::{npy, npy_f32};
use super::{Cases, with};
use forge_event::Digest;
use serde_json::{Value, json};

const KIND: &str = "blas";

pub fn add(cases: &mut Cases) {
    let two = cases.keep(&npy(&[2, 2], &[1.0; 4]));
    let good = json!({"op": "gemm", "dtype": "f64", "A": two, "B": two});
    specs(cases, &good);
    arrays(cases, &good);
    shapes(cases);
    tiles(cases);
}

fn specs(cases: &mut Cases, good: &Value) {
    let mut of = cases.of(KIND, good);
    of.fields(
        "missing, mistyped or unknown fields",
        [
            ("/op", json!("gemmm"), "", "unknown_value"),
            ("/op", json!("lu"), "", "unknown_value"),
            ("/dtype", json!("f16"), "", "unknown_value"),
            ("/transA", json!("no"), "", "wrong_type"),
            ("/A", json!(null), "", "missing_field"),
            ("/B", json!(null), "", "missing_field"),
            ("/A", json!("sha256:00"), "", "bad_digest"),
            ("/B", json!(7), "", "wrong_type"),
            ("/D", json!(1), "", "unknown_field"),
        ],
    );
    let scaled = with(good, "/beta", json!(1));
    of.spec("nonzero beta without C", scaled, "/C", "missing_field");
    for value in [json!("NaN"), json!("inf"), json!(true), json!([1.0])] {
        of.fields("alpha/beta NaN", [("/alpha", value.clone(), "", "wrong_type"), ("/beta", value, "", "wrong_type")]);
    }
    of.spec("not an object", json!([]), "", "wrong_type");
    of.shard_cells(64, "not_applicable");
    of.fields(
        "invalid tiles",
        [
            ("/tile", json!([0, 4]), "/0", "out_of_range"),
            ("/tile", json!([4, -1]), "/1", "out_of_range"),
            ("/tile", json!([4, 1u64 << 33]), "/1", "out_of_range"),
            ("/tile", json!([4.5, 4]), "/0", "wrong_type"),
            ("/tile", json!([4]), "", "wrong_type"),
            ("/tile", json!(4), "", "wrong_type"),
        ],
    );

    let gemv = with(&with(good, "/op", json!("gemv")), "/transB", json!(true));
    of.spec("field that does not apply to the op", gemv, "/transB", "not_applicable");
    let syrk = with(good, "/op", json!("syrk"));
    of.spec("field that does not apply to the op", syrk, "/B", "not_applicable");
    let cholesky = with(&with(good, "/op", json!("cholesky")), "/B", json!(null));
    for (at, value) in [("/transA", json!(true)), ("/alpha", json!(2)), ("/beta", json!(1)), ("/C", good["A"].clone())]
    {
        of.spec("field that does not apply to the op", with(&cholesky, at, value), at, "not_applicable");
    }
    of.spec("invalid tiles", with(&cholesky, "/tile", json!([2, 3])), "/tile", "out_of_range");
}

/// Returns a `.npy` file with the given header fields and zeroed data.
fn file(descr: &str, order: &str, shape: &str, data_bytes: usize) -> Vec<u8> {
    let text = format!("{{'descr': {descr}, 'fortran_order': {order}, 'shape': {shape}, }}\n");
    let mut file = [&b"\x93NUMPY\x01\x00"[..], &(text.len() as u16).to_le_bytes(), text.as_bytes()].concat();
    file.resize(file.len() + data_bytes, 0);
    file
}

fn arrays(cases: &mut Cases, good: &Value) {
    let long = [&b"\x93NUMPY\x02\x00"[..], &100_000u32.to_le_bytes()].concat();
    let whole = file("'<f8'", "False", "(2, 2)", 32);
    let structured = "[('x', '<f4'), ('y', '<f4')]";
    let rows = [
        ("object dtype", file("'|O'", "False", "(2, 2)", 32), "npy_object"),
        ("structured dtype", file(structured, "False", "(2, 2)", 32), "npy_structured"),
        ("wrong dtype", file("'<c16'", "False", "(2, 2)", 64), "npy_dtype"),
        ("not an array", b"PK\x03\x04 an .npz file".to_vec(), "not_npy"),
        ("shape that disagrees with the file size", file("'<f8'", "False", "(2, 2)", 31), "npy_length"),
        ("shape that disagrees with the file size", file("'<f8'", "False", "(2, 3)", 32), "npy_length"),
        ("overflowing shape", file("'<f8'", "False", "(4294967296, 4294967296)", 32), "npy_shape_overflow"),
        ("wrong number of dimensions", file("'<f8'", "False", "(4,)", 32), "shape_mismatch"),
        ("wrong number of dimensions", file("'<f8'", "False", "(1, 2, 2)", 32), "shape_mismatch"),
        ("truncated header", whole[..whole.len() - 40].to_vec(), "npy_truncated"),
        ("truncated header", whole[..9].to_vec(), "npy_truncated"),
        ("oversized header", long, "npy_header_too_long"),
        ("not an array", b"x,y\n1,2\n".to_vec(), "not_npy"),
        ("not an array", Vec::new(), "not_npy"),
    ];
    let scaled = with(&with(good, "/C", good["A"].clone()), "/beta", json!(1));
    for (what, bytes, code) in rows {
        let bad = cases.keep(&bytes);
        for at in ["/A", "/B", "/C"] {
            cases.of(KIND, &scaled).fields(what, [(at, bad.clone(), "", code)]);
        }
    }
    let strict = with(good, "/strict", json!(true));
    let nan = npy(&[2, 2], &[1.0, f64::NAN, 0.0, 1.0]);
    let lopsided = npy(&[2, 2], &[2.0, 1.0, 0.0, 2.0]);
    let nan = cases.keep(&nan);
    let lopsided = cases.keep(&lopsided);
    cases.of(KIND, &strict).fields("warnings of a strict job", [("/B", nan, "", "non_finite")]);
    let factor = json!({"op": "cholesky", "A": good["A"]});
    cases.of(KIND, &factor).fields("an asymmetric matrix", [("/A", lopsided, "", "not_symmetric")]);
    let missing: String = format!("{}", Digest::of(b"not uploaded"));
    cases.of(KIND, good).fields("missing blob", [("/B", json!(missing), "", "blob_missing")]);
    let fortran = cases.keep(&file("'<f8'", "True", "(1, 2, 2)", 32));
    let order = cases.keep(&file("'<f8'", "False", "(1, 2, 2)", 32));
    let batch = json!({"op": "gemm_batched", "dtype": "f64", "A": order, "B": fortran});
    cases.of(KIND, good).spec("a batch in Fortran order", batch, "/B", "npy_fortran_order");
}

fn shapes(cases: &mut Cases) {
    let zeros =
        |cases: &Cases, shape: &[u64]| cases.keep(&npy(shape, &vec![0.0; shape.iter().product::<u64>() as usize]));
    let what = "nonconformable A and B";
    let rows: [(&str, &[u64], &[u64], &str); 4] = [
        ("gemm", &[2, 3], &[4, 3], "/B"),
        ("gemv", &[2, 3], &[2], "/B"),
        ("gemv", &[2, 3], &[3, 1], "/B"),
        ("gemm_batched", &[5, 2, 3], &[4, 3, 2], "/B"),
    ];
    for (op, a, b, at) in rows {
        let spec = json!({"op": op, "dtype": "f64", "A": zeros(cases, a), "B": zeros(cases, b)});
        cases.of(KIND, &spec).spec(what, spec.clone(), at, "shape_mismatch");
    }
    let a = zeros(cases, &[2, 3]);
    let b = zeros(cases, &[4, 3]);
    let c = zeros(cases, &[4, 2]);
    let spec = json!({"op": "gemm", "dtype": "f64", "A": a, "B": b, "transB": true, "beta": 1, "C": c});
    cases.of(KIND, &spec).spec("wrong shape of C", spec.clone(), "/C", "shape_mismatch");
    let factor = json!({"op": "cholesky", "dtype": "f64", "A": zeros(cases, &[3, 2])});
    cases.of(KIND, &factor).spec("non-square Cholesky input", factor.clone(), "/A", "shape_mismatch");
    for (a, b) in [([0, 0], [0, 2]), ([3, 0], [0, 0]), ([0, 2], [2, 4]), ([3, 2], [2, 0])] {
        let spec = json!({"op": "gemm", "dtype": "f64", "A": zeros(cases, &a), "B": zeros(cases, &b)});
        cases.of(KIND, &spec).spec("empty m or n", spec.clone(), "/A", "empty");
    }
    let factor = json!({"op": "cholesky", "dtype": "f64", "A": zeros(cases, &[0, 0])});
    cases.of(KIND, &factor).spec("empty m or n", factor.clone(), "/A", "empty");
    let spec = json!({"op": "syrk", "A": zeros(cases, &[100_000, 0])});
    cases.of(KIND, &spec).spec("output beyond the limit", spec.clone(), "/A", "too_large");
    let sums = json!({"op": "gemm", "dtype": "f64", "A": zeros(cases, &[3, 0]), "B": null});
    let none = zeros(cases, &[0, 2]);
    cases.of(KIND, &sums).accepted("empty inner dimension", "/B", none);
}

fn tiles(cases: &mut Cases) {
    let column = npy_f32(&[3000, 1], &[0.0; 3000]);
    let row = npy_f32(&[1, 3000], &[0.0; 3000]);
    let outer = json!({"op": "gemm", "dtype": "f32", "A": cases.keep(&column), "B": cases.keep(&row)});
    cases.of(KIND, &outer).fields(
        "tiles beyond the limits",
        [("/tile", json!([11, 11]), "", "too_many_tiles"), ("/tile", json!([3000, 3000]), "", "tile_too_large")],
    );
    let square = cases.keep(&npy(&[65, 65], &[0.0; 65 * 65]));
    let factor = json!({"op": "cholesky", "dtype": "f64", "A": square});
    cases.of(KIND, &factor).fields("tiles beyond the limits", [("/tile", json!([1, 1]), "", "too_many_tiles")]);
}
