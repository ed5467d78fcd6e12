//! Invalid `python` submissions.

use super::Cases;
use serde_json::json;

pub fn add(cases: &mut Cases) {
    let items = |cases: &Cases, words: &[u64], pickles: &[u8]| {
        let index: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        cases.keep(&[&index[..], pickles].concat())
    };
    let good = json!({"python": "3.12", "env": {"MODE": "fast"}, "function": {"base64": "Ti4="}, "items": items(cases, &[2, 0, 2, 4], b"N.N.")});
    let bad_items = [
        (cases.keep(b"N."), "bad_items"),
        (items(cases, &[0, 0], b""), "bad_items"),
        (items(cases, &[9, 0, 2], b"N."), "bad_items"),
        (items(cases, &[1, 1, 2], b"N."), "bad_items"),
        (items(cases, &[2, 0, 2, 2], b"N."), "bad_items"),
        (items(cases, &[1, 0, u64::MAX], b"N."), "bad_items"),
        (items(cases, &[1, 0, 2], b"N.N."), "bad_items"),
        (items(cases, &[u64::MAX, 0, 2], b"N."), "too_many_items"),
    ];
    let module = json!([{"path": "../helpers.py", "digest": cases.keep(b"x = 1"), "bytes": 5}]);
    let outside = cases.keep(module.to_string().as_bytes());

    let mut of = cases.of("python", &good);
    of.fields("invalid index of items", bad_items.map(|(items, code)| ("/items", items, "", code)));
    of.fields(
        "invalid call",
        [
            ("/python", json!("3.9"), "", "out_of_range"),
            ("/python", json!("3.12.1"), "", "out_of_range"),
            ("/function", json!(null), "", "missing_field"),
            ("/function", json!({"base64": "not base64"}), "/base64", "out_of_range"),
            ("/function", json!({"base64": "AAAA".repeat(2731)}), "/base64", "out_of_range"),
            ("/batch_size", json!(1001), "", "out_of_range"),
            ("/modules", outside, "", "unsafe_path"),
            ("/argument_jobs", json!(["j5", "j5"]), "", "out_of_range"),
            ("/outputs", json!(["../a"]), "", "unsafe_path"),
            ("/outputs", json!(["{item}.png"]), "/0", "unknown_placeholder"),
            ("/argument_jobs", json!(["last"]), "/0", "out_of_range"),
            ("/secrets", json!(["MODE"]), "", "out_of_range"),
        ],
    );
    let smuggled =
        ["--find-links=x", "numpy --pre", "numpy\n-e .", "./numpy", "x @ https://example.com/x", "x-1.0.tar.gz"];
    of.fields("not a requirement", smuggled.map(|text| ("/packages", json!([text]), "/0", "out_of_range")));
    of.shard_cells(2, "not_applicable");
    of.accepted("extras, versions and markers", "/packages", json!(["dask[array]>=2024.1; python_version >= '3.10'"]));
    of.accepted("a variable that looks like a job's file", "/env", json!({"SOURCE": "j5:out.csv"}));
}
