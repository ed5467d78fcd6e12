//! Compares `expr`, `integral`, `heston`, `portfolio_var` and `bootstrap` with Python, and with closed forms.

use super::{assert_matches, double, doubles, evaluated, hex, is_close, rows, run};
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::MemoryBlobs;

use serde_json::{Value, json};

/// Stores a column as a blob and puts its digest in the spec.
fn store_column(spec: &mut Value, column: &[f64], blobs: &MemoryBlobs) {
    let mut file = Header::c_order(Dtype::F64, &[column.len() as u64]).encode();
    column.iter().for_each(|value| file.extend(value.to_le_bytes()));
    spec["params"]["column"] = json!(blobs.keep(&file).to_string());
}

#[test]
fn every_sample_matches_an_independent_recomputation() {
    for row in rows(include_str!("../../../../../../tests/oracles/data/models.json")) {
        let mut spec = row["spec"].clone();
        spec["waive"] = json!(["antithetic_distribution"]);
        let expected = &row["expected"];
        let blobs = MemoryBlobs::default();
        let column = row["column"].as_str().map_or(Vec::new(), |_| doubles(&row["column"]));
        if !column.is_empty() {
            store_column(&mut spec, &column, &blobs);
        }
        let (document, _) = run(&spec, Some(10), &blobs);
        let (whole, payload) = run(&spec, Some(97), &blobs);
        assert_eq!(document, whole, "the sharding does not matter");

        assert_matches(&evaluated(&payload, &column, &[3, 64, 1, 29]), &document, expected, &spec);
        for (i, quantile) in document["quantiles"].as_array().expect("quantiles were requested").iter().enumerate() {
            let found = double(hex(&quantile["value"]));
            let wanted = doubles(&expected["quantiles"][i])[0];
            assert!(is_close(found, wanted) && quantile["exact"] == true, "{quantile} for {wanted}: {spec}");
        }
    }
}

fn forms() -> Value {
    serde_json::from_str(include_str!("../../../../../../tests/oracles/data/model_forms.json"))
        .expect("the oracle writes JSON")
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

#[test]
fn means_are_within_four_standard_errors_of_closed_forms() {
    for row in forms()["means"].as_array().expect("rows") {
        let spec = json!({"model": row["model"], "params": row["params"], "samples": 400_000, "seed": 20261123});
        let (document, _) = run(&spec, None, &MemoryBlobs::default());
        let mean = number(&document["mean"]["value"]);
        let stderr = number(&document["stderr"]["value"]);
        let expected = number(&row["value"]);
        assert_eq!(document["warnings"], Value::Null, "{spec}");
        assert!(stderr > 0.0 && stderr < 0.01 * expected, "{spec}");
        assert!((mean - expected).abs() <= 4.0 * stderr, "{mean} ± {stderr} for {expected}: {spec}");
    }
}

#[test]
fn value_at_risk_and_expected_shortfall_match_the_normal_distribution() {
    let losses = &forms()["losses"];
    let samples = 200_000f64;
    let levels = losses["levels"].as_array().expect("levels");
    let spec = json!({"model": "portfolio_var", "params": losses["params"], "samples": samples as u64, "seed": 7,
        "outputs": ["mean", "variance", "stderr", "quantiles"]});
    let (document, ..) = run(&spec, None, &MemoryBlobs::default());
    assert_eq!(document["warnings"], Value::Null);
    let value = |field: &str| number(&document[field]["value"]);
    assert!((value("mean") - number(&losses["mean"])).abs() <= 4.0 * value("stderr"));
    // The sample variance of normal variates has a relative standard error of sqrt(2/n).
    let variance = number(&losses["variance"]);
    assert!((value("variance") / variance - 1.0).abs() <= 4.0 * (2.0 / samples).sqrt());
    for (i, level) in levels.iter().enumerate() {
        let found = &document["quantiles"][i];
        assert_eq!(found["q"]["value"], level["q"], "the default quantiles");
        for field in ["value", "expected_shortfall"] {
            let expected = number(&level[field][0]);
            let error = number(&level[field][1]) / samples.sqrt();
            let found = number(&found[field]["value"]);
            assert!((found - expected).abs() <= 4.0 * error, "{field}: {found} ± {error} for {expected}");
        }
    }
}

#[test]
fn bootstrap_means_have_the_theoretical_mean_and_variance() {
    let forms = forms();
    let blobs = MemoryBlobs::default();
    let resampled = &forms["resampled"];
    let samples = 50_000f64;
    let mut spec = json!({"model": "bootstrap", "params": {"statistic": "mean"}, "samples": samples as u64, "seed": 3,
        "outputs": ["mean", "variance", "stderr"]});
    store_column(&mut spec, &doubles(&resampled["column"]), &blobs);
    let (document, _) = run(&spec, None, &blobs);
    let value = |field: &str| number(&document[field]["value"]);
    assert!((value("mean") - number(&resampled["mean"])).abs() <= 4.0 * value("stderr"));
    assert!((value("variance") / number(&resampled["variance"]) - 1.0).abs() <= 4.0 * (2.5 / samples).sqrt());
}
