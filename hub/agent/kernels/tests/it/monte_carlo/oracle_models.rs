//! Compares `expr`, `integral`, `heston`, `portfolio_var` and `bootstrap` with Python, bit for bit, and with closed forms.

use super::{double, evaluated, hex, rows, run};
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::MemoryBlobs;
use forge_kernels::monte_carlo::evaluator::Evaluator;
use serde_json::{Value, json};

fn doubles(text: &Value) -> Vec<f64> {
    text.as_str().expect("the oracle writes hex").split(' ').map(double).collect()
}

/// Stores a column as a blob and puts its digest in the spec.
fn store_column(spec: &mut Value, column: &[f64], blobs: &MemoryBlobs) {
    let mut file = Header::c_order(Dtype::F64, &[column.len() as u64]).encode();
    column.iter().for_each(|value| file.extend(value.to_le_bytes()));
    spec["params"]["column"] = json!(blobs.keep(&file).to_string());
}

#[test]
fn every_value_equals_an_independent_recomputation_bit_for_bit() {
    for row in rows(include_str!("../../../../../../tests/oracles/data/models.json")) {
        let (mut spec, expected, blobs) = (row["spec"].clone(), &row["expected"], MemoryBlobs::default());
        let column = row["column"].as_str().map_or(Vec::new(), |_| doubles(&row["column"]));
        if !column.is_empty() {
            store_column(&mut spec, &column, &blobs);
        }
        let (document, _, _) = run(&spec, Some(10), &blobs);
        let (whole, _, payload) = run(&spec, Some(97), &blobs);
        assert_eq!(document, whole, "the sharding does not matter");

        let evaluator = Evaluator::new(column, payload.model, payload.seed, payload.stream, payload.antithetic);
        let values = evaluated(evaluator, &[3, 64, 1, 29]);
        assert_eq!(values, expected["values"].as_str().expect("hex"), "{spec}");
        for field in ["mean", "variance", "stderr", "min", "max"] {
            assert_eq!(hex(&document[field]), expected[field], "{field} of {spec}");
        }
        for (i, quantile) in document["quantiles"].as_array().expect("quantiles were requested").iter().enumerate() {
            assert_eq!(
                (hex(&quantile["value"]), &quantile["exact"]),
                (expected["quantiles"][i].as_str().expect("hex"), &json!(true))
            );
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
        let (document, _, _) = run(&spec, None, &MemoryBlobs::default());
        let (mean, stderr) = (number(&document["mean"]["value"]), number(&document["stderr"]["value"]));
        let expected = number(&row["value"]);
        assert!(stderr > 0.0 && stderr < 0.01 * expected, "{spec}");
        assert!((mean - expected).abs() <= 4.0 * stderr, "{mean} ± {stderr} for {expected}: {spec}");
    }
}

#[test]
fn value_at_risk_and_expected_shortfall_match_the_normal_distribution() {
    let losses = &forms()["losses"];
    let samples = 200_000f64;
    let levels = losses["levels"].as_array().expect("levels");
    let quantiles: Vec<f64> = levels.iter().map(|level| number(&level["q"])).collect();
    let spec = json!({"model": "portfolio_var", "params": losses["params"], "samples": samples as u64, "seed": 7,
        "outputs": ["mean", "variance", "stderr", "quantiles"], "quantiles": quantiles, "exact_tail": true});
    let (document, summary, _) = run(&spec, None, &MemoryBlobs::default());
    let value = |field: &str| number(&document[field]["value"]);
    assert!((value("mean") - number(&losses["mean"])).abs() <= 4.0 * value("stderr"));
    // The sample variance of normal variates has a relative standard error of sqrt(2/n).
    let variance = number(&losses["variance"]);
    assert!((value("variance") / variance - 1.0).abs() <= 4.0 * (2.0 / samples).sqrt());
    let tail: Vec<f64> = summary.tail.expect("an exact tail was requested").iter().map(|kept| kept.value()).collect();
    for (level, found) in levels.iter().zip(document["quantiles"].as_array().expect("quantiles")) {
        let (at_risk, error) = (number(&level["value_at_risk"]), number(&level["error_of_one"]) / samples.sqrt());
        let found = number(&found["value"]["value"]);
        assert!((found - at_risk).abs() <= 4.0 * error, "{found} ± {error} for {at_risk}");
        // The error of the expected shortfall is at most the quantile's error plus that of the tail mean.
        let beyond: Vec<f64> = tail.iter().copied().filter(|loss| *loss > found).collect();
        let shortfall = beyond.iter().sum::<f64>() / beyond.len() as f64;
        let expected = number(&level["expected_shortfall"]);
        let error = error + (variance / beyond.len() as f64).sqrt();
        assert!((shortfall - expected).abs() <= 4.0 * error, "{shortfall} ± {error} for {expected}");
        assert!(shortfall > found && expected > at_risk);
    }
}

#[test]
fn bootstrap_means_have_the_theoretical_mean_and_variance() {
    let (forms, blobs) = (forms(), MemoryBlobs::default());
    let resampled = &forms["resampled"];
    let samples = 50_000f64;
    let mut spec = json!({"model": "bootstrap", "params": {"statistic": "mean"}, "samples": samples as u64, "seed": 3,
        "outputs": ["mean", "variance", "stderr"]});
    store_column(&mut spec, &doubles(&resampled["column"]), &blobs);
    let (document, _, _) = run(&spec, None, &blobs);
    let value = |field: &str| number(&document[field]["value"]);
    assert!((value("mean") - number(&resampled["mean"])).abs() <= 4.0 * value("stderr"));
    assert!((value("variance") / number(&resampled["variance"]) - 1.0).abs() <= 4.0 * (2.5 / samples).sqrt());
}
