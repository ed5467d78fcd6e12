//! Compares products and factors byte for byte with arrays computed by naive Python loops and saved by NumPy.

use super::{Real, SplitMix64, conforming, npy};
use forge_conformance::MemoryBlobs;
use serde_json::{Value, json};

fn matrix<T: Real>(kind: &str, seed: u64, count: u64) -> Vec<T> {
    let rng = &mut SplitMix64(seed);
    let mut one = || match kind {
        "signed" => rng.signed(),
        "integers" => T::from_f64((rng.next() % 2001) as f64 - 1000.0),
        _ => T::from_f64(0.1),
    };
    (0..count).map(|_| one()).collect()
}

/// Mirrors `definite` in the Python script.
fn definite<T: Real>(seed: u64, n: usize) -> Vec<T> {
    let b: Vec<i64> = matrix::<f64>("integers", seed, (n * n) as u64).into_iter().map(|x| x as i64).collect();
    let dot = |i: usize, j: usize| (0..n).map(|k| b[i * n + k] * b[j * n + k]).sum::<i64>();
    let entry = |i: usize, j: usize| dot(i, j) + if i == j { n as i64 * 1000 } else { 0 };
    (0..n * n).map(|at| T::from_f64(entry(at / n, at % n) as f64 / f64::from(1 << 20))).collect()
}

/// Builds the spec for one row of the script's output.
fn spec<T: Real>(row: &Value, blobs: &MemoryBlobs) -> Value {
    let number = |field: &str| row[field].as_u64().expect("an integer");
    let mut spec = json!({"op": row["op"], "dtype": row["dtype"]});
    if row["op"] == "cholesky" {
        let n = number("order");
        spec["A"] = json!(npy(blobs, &[n, n], &definite::<T>(number("seed"), n as usize)));
        return spec;
    }
    let kind = row["data"].as_str().expect("a string");
    let shape: Vec<u64> = serde_json::from_value(row["shape"].clone()).expect("a shape");
    let keep = |at: u64, shape: &[u64]| {
        let entries: Vec<T> = matrix(kind, number("seed") + at, shape.iter().product());
        json!(npy(blobs, shape, &entries))
    };
    spec["alpha"] = row["alpha"].clone();
    spec["beta"] = row["beta"].clone();
    match (row["op"].as_str().expect("a string"), *shape.as_slice().first_chunk().expect("three axes")) {
        ("gemm", [m, k, n]) => {
            spec["A"] = keep(0, &[m, k]);
            spec["B"] = keep(1, &[k, n]);
            spec["C"] = keep(2, &[m, n]);
        }
        ("syrk", [m, k, _]) => {
            spec["A"] = keep(0, &[m, k]);
            // The Python script mirrors the lower triangle of this matrix.
            spec["C"] = keep(2, &[m, m]);
            spec["waive"] = json!(["not_symmetric"]);
        }
        ("gemv", [m, k, n]) => {
            // The Python script takes each vector from the first column of a matrix.
            let column = |at: u64, rows: u64| {
                let all: Vec<T> = matrix(kind, number("seed") + at, rows * n);
                json!(npy(blobs, &[rows], &all.into_iter().step_by(n as usize).collect::<Vec<T>>()))
            };
            spec["A"] = keep(0, &[m, k]);
            spec["B"] = column(1, k);
            spec["C"] = column(2, m);
        }
        (_, [batch, m, k]) => (spec["A"], spec["B"]) = (keep(0, &[batch, m, k]), keep(1, &[batch, k, shape[3]])),
    }
    spec
}

fn check<T: Real>(row: &Value) {
    let blobs = &MemoryBlobs::default();
    let mut spec = spec::<T>(row, blobs);
    for tile in [json!(null), json!([4, 4])] {
        spec["tile"] = tile;
        let (document, entries) = conforming::<T>(spec.clone(), blobs);
        let found: Value = serde_json::from_str(&document).expect("a document is JSON");
        let bits = |at: usize| match size_of::<T>() {
            4 => format!("{:08x}", (entries[at].into() as f32).to_bits()),
            _ => format!("{:016x}", entries[at].into().to_bits()),
        };
        let some = [0, entries.len() / 2, entries.len() - 1].map(bits);
        assert_eq!(json!(some), row["first_middle_last"], "{row}");
        assert_eq!((&found["C"]["digest"], &found["C"]["bytes"]), (&row["digest"], &row["bytes"]), "{row}");
    }
}

#[test]
fn outputs_equal_files_written_by_numpy() {
    let rows: Vec<Value> = serde_json::from_str(include_str!("../../../../../../tests/oracles/data/blas.json"))
        .expect("the oracle writes JSON");
    assert!(rows.len() > 30);
    for row in &rows {
        if row["dtype"] == "f32" { check::<f32>(row) } else { check::<f64>(row) }
    }
}
