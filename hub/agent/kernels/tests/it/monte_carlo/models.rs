//! Conformance, errors and edge cases of the `integral`, `expr`, `heston`, `portfolio_var` and `bootstrap` models.

use super::{adapter, evaluated, run};

use forge_adapters::monte_carlo::spec::DOUBTS;
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::{MemoryBlobs, MemoryHost, TestJob};
use forge_contract::adapter::{JobProgress, NoBlobs, PlanHints, SpecFault};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode};
use forge_kernels::host::{Bare, Stop};
use forge_kernels::math::Simd;
use forge_kernels::monte_carlo::{self as kernel, ShardRun};
use proptest::prelude::*;
use serde_json::{Value, json};

fn npy(dtype: Dtype, shape: &[u64], values: &[f64]) -> Vec<u8> {
    let mut bytes = Header::c_order(dtype, shape).encode();
    for value in values {
        match dtype {
            Dtype::F64 => bytes.extend(value.to_le_bytes()),
            Dtype::F32 => bytes.extend((*value as f32).to_le_bytes()),
        }
    }
    bytes
}

fn column(values: &[f64]) -> Vec<u8> {
    npy(Dtype::F64, &[values.len() as u64], values)
}

fn option(more: Value) -> Value {
    let mut params =
        json!({"spot": 100, "strike": 105, "rate": 0.05, "dividend_yield": 0.01, "maturity": 0.75, "option": "call"});
    for (key, value) in more.as_object().expect("fields") {
        params[key] = value.clone();
    }
    params
}

/// Returns a valid spec for a model. The bootstrap digest is arbitrary.
fn good(model: &str) -> Value {
    let params = match model {
        "integral" => {
            json!({"expression": "exp(-x0^2) * if(x1 > 0.5, x1, 0)", "lower": [0, -1], "upper": [1, 2]})
        }
        "expr" => json!({"expression": "max(spot*exp(vol*z0) - 100*u1, 0)", "constants": {"vol": 0.2, "spot": 100}}),
        "heston" => option(json!({"steps": 5, "v0": 0.04, "kappa": 2, "theta": 0.05, "xi": 0.6, "rho": -0.7})),
        "portfolio_var" => json!({"weights": [100, -50, 25], "mean": [0.01, 0.02, 0],
            "covariance": [[0.04, 0.01, 0.02], [0.01, 0.09, 0.0], [0.02, 0.0, 0.0625]]}),
        _ => json!({"column": Digest::of(b"any").to_string(), "statistic": "mean"}),
    };
    json!({"model": model, "params": params, "samples": 100000, "seed": 42})
}

const ALL: [&str; 5] = ["mean", "variance", "stderr", "hist", "quantiles"];

fn conforming(mut spec: Value, blobs: &MemoryBlobs) -> Value {
    for (field, value) in [
        ("samples", json!(300)),
        ("outputs", json!(ALL)),
        ("hist", json!({"edges": [-10.0, 0.0, 0.5, 10.0]})),
        ("quantiles", json!([0.0, 0.01, 0.5, 0.99])),
    ] {
        spec[field] = value;
    }
    let groupings = [None, Some(1), Some(7), Some(64), Some(299)];
    let document =
        TestJob { adapter: adapter(), spec, groupings: groupings.to_vec(), blobs, run: &kernel::run }.check();
    serde_json::from_slice(&document).expect("a document is JSON")
}

#[test]
fn every_model_conforms() {
    for model in ["integral", "expr", "heston", "portfolio_var"] {
        for antithetic in [false, true] {
            let mut spec = good(model);
            spec["antithetic"] = json!(antithetic && model != "portfolio_var");
            spec["exact_tail"] = json!(antithetic);
            spec["waive"] = json!(["antithetic_distribution"]);
            let document = conforming(spec, &MemoryBlobs::default());
            assert_eq!([&document["nan"], &document["inf"]], [0, 0], "{model}");
            assert!(document["variance"]["value"].as_f64() > Some(0.0), "{model}: {document}");
        }
    }
}

#[test]
fn simd_and_baseline_give_the_same_result() {
    for model in ["integral", "expr", "heston", "portfolio_var"] {
        let mut spec = good(model);
        spec["samples"] = json!(5_000);
        let (_, payload) = run(&spec, Some(5_000), &MemoryBlobs::default());
        let [baseline, detected] = [Simd::BASELINE, Simd::detect()].map(|simd| {
            let mut shard = ShardRun::with_simd(&payload.encode(), &mut Bare, simd).expect("valid payload");
            shard.advance(payload.count);
            shard.result(&MemoryHost::new(&MemoryBlobs::default())).expect("a result")
        });
        assert_eq!(baseline, detected, "{model}");
    }
}

#[test]
fn resampled_column_conforms() {
    let blobs = MemoryBlobs::default();
    for (values, statistic) in
        [(&[1.5][..], "mean"), (&[3.0, -1.0, 0.25, 7.0, 7.0], "mean"), (&[9.0, 4.0, -2.0, 0.0], "median")]
    {
        let mut spec = good("bootstrap");
        spec["params"] = json!({"column": blobs.keep(&column(values)).to_string(), "statistic": statistic});
        spec["exact_tail"] = json!(true);
        let document = conforming(spec, &blobs);
        let inside = |field: &str| document[field]["value"].as_f64().expect("a number");
        assert!(inside("min") >= -2.0 && inside("max") <= 9.0);
    }
}

#[test]
fn non_finite_values_are_counted() {
    let mut spec = good("expr");
    spec["params"] = json!({"expression": "if(u0 < 0.25, ln(-1), if(u0 < 0.5, 1/0, if(u0 < 0.75, -1/0, -z0)))"});
    let document = conforming(spec, &MemoryBlobs::default());
    assert!(document["nan"].as_u64() > Some(50) && document["inf"].as_u64() > Some(100), "{document}");
    assert_eq!(document["mean"]["value"], Value::Null);
}

#[test]
fn quantiles_of_samples_that_include_nan_are_nan() {
    for exact_tail in [false, true] {
        let spec = json!({"model": "expr", "params": {"expression": "sqrt(u0 - 0.01)"}, "samples": 5000,
            "quantiles": [0.05, 0.5], "exact_tail": exact_tail});
        let (document, _) = run(&spec, None, &MemoryBlobs::default());
        for quantile in document["quantiles"].as_array().expect("a list") {
            for field in ["value", "low", "high", "expected_shortfall", "expected_shortfall_stderr"] {
                assert_eq!(quantile[field]["bits"], "0x7ff8000000000000", "{field} of {quantile}");
            }
        }
    }
}

#[test]
fn canonical_parameters_have_their_defaults_and_order() {
    let canonical = |spec: &Value| {
        let checked = adapter().check_spec(spec, None).expect("valid spec");
        String::from_utf8(checked.spec).expect("UTF-8")
    };
    assert!(canonical(&good("expr")).contains(r#""constants":{"spot":100.0,"vol":0.2}},"samples""#));
    let bare = json!({"model": "expr", "params": {"expression": "u0\t+ 1"}, "samples": 1, "seed": 1});
    assert!(canonical(&bare).contains(r#""params":{"expression":"u0\t+ 1","constants":{}}"#));
    let heston = r#""maturity":0.75,"option":"call","steps":5,"v0":0.04,"kappa":2.0,"theta":0.05,"xi":0.6,"rho":-0.7}"#;
    assert!(canonical(&good("heston")).contains(heston), "{}", canonical(&good("heston")));
    assert!(
        canonical(&good("portfolio_var"))
            .contains(r#""covariance":[[0.04,0.01,0.02],[0.01,0.09,0.0],[0.02,0.0,0.0625]]}"#)
    );
    let checked = adapter().check_spec(&good("bootstrap"), None).expect("valid spec");
    assert_eq!(checked.inputs, [Digest::of(b"any")]);
}

/// Sets a field, asserts the first fault's pointer and code, and returns its message and fix.
fn fault(model: &str, at: &str, value: Value, expected: &str, code: FailureCode) -> String {
    let mut spec = good(model);
    let (parent, name) = at.rsplit_once('/').expect("a pointer");
    spec.pointer_mut(parent).and_then(Value::as_object_mut).expect("an object").insert(name.into(), value);
    let faults = adapter().check_spec(&spec, None).expect_err("invalid spec");
    let SpecFault { pointer, code: found, detail, fix } = &faults[0];
    assert_eq!((pointer.as_str(), *found), (format!("/spec{expected}").as_str(), code), "{faults:?}");
    format!("{detail}; {}", fix.as_deref().unwrap_or_default())
}

#[test]
fn faults_have_a_location_and_a_fix() {
    let at = "/params/expression";
    for model in ["expr", "integral"] {
        let message = fault(model, at, json!("1 + sine(2)"), at, FailureCode::UnknownName);
        assert_eq!(message, "at character 5: unknown function `sine`; did you mean `sin`?");
    }
    assert!(fault("expr", at, json!("x0"), at, FailureCode::UnknownName).contains("u0, u1"));
    assert!(fault("integral", at, json!("x2"), at, FailureCode::UnknownName).contains("the last variable is x1"));
    let constants = json!({"vol": 1, "spots": 1});
    assert!(fault("expr", "/params/constants", constants, at, FailureCode::UnknownName).contains("`spots`"));
    let apart = json!([[1, -0.9, -0.9], [-0.9, 1, -0.9], [-0.9, -0.9, 1]]);
    let at = "/params/covariance";
    assert!(fault("portfolio_var", at, apart, at, FailureCode::NotPositiveSemidefinite).contains("asset index 2"));
    let blobs = MemoryBlobs::default();
    let mut late = vec![1.0; 70_000];
    late[69_999] = -f64::NAN;
    let mut spec = good("bootstrap");
    spec["params"]["column"] = json!(blobs.keep(&column(&late)).to_string());
    let checked = adapter().check_spec(&spec, None).expect("only the column is invalid");
    let faults = adapter().check_inputs(&checked.spec, &blobs).expect_err("a bad column");
    assert_eq!(faults[0].detail, "the column contains NaN at index 69999");
}

#[test]
fn singular_covariance_is_accepted() {
    // This covariance matrix is singular in three ways: the second asset duplicates the first, the third has no
    // variance, and the fourth is three times the first.
    let matrix = json!([[0.1, 0.1, 0, 0.3], [0.1, 0.1, 0, 0.3], [0, 0, 0, 0], [0.3, 0.3, 0, 0.9]]);
    let mut spec = good("portfolio_var");
    spec["params"] = json!({"weights": [3, 0, 5, -1], "mean": [0, 0, 1, 0], "covariance": matrix});
    let document = conforming(spec, &MemoryBlobs::default());
    // The last asset hedges the first exactly, leaving only the risk-free return, up to rounding.
    assert!((document["mean"]["value"].as_f64().expect("a number") - 5.0).abs() < 1e-12, "{document}");
    assert!(document["variance"]["value"].as_f64() < Some(1e-25));
}

#[test]
fn blob_and_inline_covariances_agree() {
    let blobs = MemoryBlobs::default();
    let mut spec = good("portfolio_var");
    let expected = conforming(spec.clone(), &blobs);
    let matrix = [0.04, 0.01, 0.02, 0.01, 0.09, 0.0, 0.02, 0.0, 0.0625];
    let file = npy(Dtype::F64, &[3, 3], &matrix);
    spec["params"]["covariance"] = json!(blobs.keep(&file).to_string());
    assert_eq!(conforming(spec.clone(), &blobs), expected);
    // Set `fortran_order` in the file's header. That transposes the matrix, which is symmetric, so the result must stay
    // the same.
    let at = file.windows(5).position(|word| word == b"False").expect("the header has fortran_order");
    let fortran = [&file[..at], b"True ", &file[at + 5..]].concat();
    spec["params"]["covariance"] = json!(blobs.keep(&fortran).to_string());
    assert_eq!(conforming(spec, &blobs), expected);
}

#[test]
fn covariance_with_rounding_asymmetry_is_accepted() {
    // NumPy's `D @ R @ D` is asymmetric in the last bits.
    let mut spec = good("portfolio_var");
    spec["params"]["covariance"] = json!([
        [0.0841, 0.015659999999999997, 0.006379999999999999],
        [0.01566, 0.0324, 0.00198],
        [0.00638, 0.00198, 0.0121]
    ]);
    let canonical = adapter().check_spec(&spec, None).expect("valid covariance").spec;
    let again =
        adapter().check_spec(&serde_json::from_slice(&canonical).expect("JSON"), None).expect("valid covariance").spec;
    assert_eq!(canonical, again);
}

#[test]
fn large_covariance_is_stored_as_a_triangle() {
    let of = |assets: usize| {
        let entry = |i: usize, j: usize| 0.0123456789012345 + if i == j { 0.01 } else { (i + j) as f64 * 1e-9 };
        let rows: Vec<Vec<f64>> = (0..assets).map(|i| (0..assets).map(|j| entry(i, j)).collect()).collect();
        let mut spec = good("portfolio_var");
        spec["params"] = json!({"weights": vec![0.015625; assets], "covariance": rows});
        adapter().check_spec(&spec, None)
    };
    let checked = of(64).expect("64 assets fit");
    assert!(checked.spec.len() <= INLINE_BYTES_MAX);
    let again = adapter().check_spec(&serde_json::from_slice(&checked.spec).expect("JSON"), None).expect("valid spec");
    assert_eq!(again, checked);
    let faults = of(128).expect_err("128 assets do not fit");
    assert_eq!((faults[0].pointer.as_str(), faults[0].code), ("/spec/params/covariance", FailureCode::TooLargeInline));
}

/// Returns the quantiles of `middle + spread·z0` over 20,000 samples, and their error bounds.
fn quantiles(middle: f64, spread: f64, exact_tail: bool) -> (Vec<f64>, Vec<f64>) {
    let spec = json!({"model": "expr", "params": {"expression": format!("{middle:?} + {spread:?}*z0")}, "samples": 20_000,
        "seed": 1, "outputs": ["quantiles"], "quantiles": LEVELS, "exact_tail": exact_tail});
    let test_job =
        TestJob { adapter: adapter(), spec, groupings: Vec::new(), blobs: &MemoryBlobs::default(), run: &kernel::run };
    let document = test_job.job(None, false).expect("the job succeeds");
    assert_eq!(test_job.job(Some(2_500), false).as_ref(), Ok(&document), "sharding does not affect the result");
    let document: Value = serde_json::from_slice(&document).expect("JSON");
    let field = |name: &str| {
        let list = document["quantiles"].as_array().expect("a list");
        list.iter().map(|q| q[name]["value"].as_f64().expect("a number")).collect()
    };
    (field("value"), field("relative_error"))
}

const LEVELS: [f64; 7] = [0.001, 0.01, 0.25, 0.5, 0.5001, 0.99, 0.999];

#[test]
fn quantiles_of_clustered_values_are_ordered_and_within_their_error_bound() {
    let spec = json!({"model": "expr", "params": {"expression": "z0"}, "samples": 1, "seed": 1});
    let mut normals = evaluated(&run(&spec, None, &MemoryBlobs::default()).1, &[], &[250; 80]);
    normals.sort_by(f64::total_cmp);
    for (middle, spread) in [(1e9, 1e5), (-1e9, 1e5), (300.0, 1.0), (100.0, 20.0)] {
        for exact_tail in [false, true] {
            let (values, errors) = quantiles(middle, spread, exact_tail);
            assert!(values.is_sorted(), "{middle} {exact_tail}: {values:?}");
            for ((q, value), error) in LEVELS.iter().zip(&values).zip(&errors) {
                let exact = middle + spread * normals[(q * 19_999.0) as usize];
                // The extra 1e-15 allows for floating-point rounding, which can occur even if the reported error is 0.
                assert!((value - exact).abs() <= error * exact.abs() + 1e-15 * exact.abs(), "{q}: {value} {exact}");
                assert!(middle.abs() < 1e3 * spread || (value - exact).abs() <= 0.02 * spread, "{q}: {value} {exact}");
            }
        }
    }
}

#[test]
fn resampling_needs_a_host_and_costs_more_for_longer_columns() {
    let blobs = MemoryBlobs::default();
    let values: Vec<f64> = (0..1000).map(f64::from).collect();
    let mut spec = good("bootstrap");
    spec["params"]["column"] = json!(blobs.keep(&column(&values)).to_string());
    let spec = adapter().check_spec(&spec, None).expect("valid spec").spec;
    let hints = PlanHints { shard_cells: None, cpus: 1, ..PlanHints::default() };
    let plan = adapter().plan(&JobProgress::new(&spec), hints, &blobs).expect("the inputs exist");
    assert!((50_000_000..2_000_000_000).contains(&adapter().shard_cost_ns(&spec, &plan)));
    let known = adapter().metadata(&spec, &[&plan.body]);
    assert_eq!((&known["model"], &known["column_values"]), (&json!("bootstrap"), &json!(1000)));
    assert!(known["shard_cells"].as_u64() > Some(0) && known["samples"].is_u64(), "{known:?}");
    assert_eq!(
        adapter().plan(&JobProgress::new(&spec), hints, &NoBlobs).expect_err("no blob").code,
        FailureCode::BlobMissing
    );
    let result = kernel::run(&adapter().payload(&spec, &plan.body, 0), &mut Bare);
    assert!(matches!(result, Err(Stop::Failed { code: FailureCode::BlobMissing, .. })), "{result:?}");
}

#[test]
fn extreme_heston_parameters_pass_the_checks() {
    for spot in [1e-308, 100.0, 1e308] {
        for variance in [0.0, 1e-300, 1.0, 1e308] {
            for xi in [0.0, 1e10, 1e308] {
                for rate in [-1e308, 0.0, 1e308] {
                    let mut spec = good("heston");
                    for (field, value) in
                        [("spot", spot), ("v0", variance), ("theta", variance), ("xi", xi), ("rate", rate)]
                    {
                        spec["params"][field] = json!(value);
                    }
                    spec["samples"] = json!(40);
                    spec["waive"] = json!(DOUBTS);
                    spec["outputs"] = json!(ALL);
                    spec["hist"] = json!({"edges": [0, 1]});
                    spec["quantiles"] = json!([0.2, 0.9]);
                    run(&spec, None, &MemoryBlobs::default());
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_payload_makes_a_kernel_panic(model in 0..5usize, at in any::<usize>(), byte in any::<u8>(), cut in any::<bool>()) {
        let spec = good(["integral", "expr", "heston", "portfolio_var", "bootstrap"][model]);
        let spec = adapter().check_spec(&spec, None).expect("valid spec").spec;
        let layout = forge_adapters::monte_carlo::plan::ShardLayout { cells: 100, values: 0, part: None };
        let mut payload = adapter().payload(&spec, &layout.encode(), 0);
        let at = at % payload.len();
        payload[at] = byte;
        if cut {
            payload.truncate(at);
        }
        // Compute only one sample, since the corrupted count may be huge.
        if let Ok(mut run) = ShardRun::new(&payload, &mut Bare) {
            run.advance(1);
        }
    }
}
