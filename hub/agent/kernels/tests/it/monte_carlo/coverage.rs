//! Every error and interval covers the true value as often as it claims, and is no wider than it has to be.

use super::run;
use forge_conformance::{MemoryBlobs, assert_coverage};
use serde_json::{Value, json};

const SAMPLES: f64 = 20_000.0;

/// Returns the documents of 200 seeds for the standard exponential distribution.
fn documents(exact_tail: bool) -> Vec<Value> {
    let document = |seed| {
        let spec = json!({"model": "expr", "params": {"expression": "-ln(u0)"}, "samples": SAMPLES, "seed": seed,
            "outputs": ["variance", "hist", "quantiles"], "hist": {"edges": [0, 1, 5, 6]},
            "quantiles": [0.05, 0.5, 0.99], "exact_tail": exact_tail});
        run(&spec, Some(7_000), &MemoryBlobs::default()).0
    };
    (0..200).map(document).collect()
}

fn number(document: &Value, pointer: &str) -> f64 {
    let found = document.pointer(pointer).expect("a field of the document");
    found.get("value").unwrap_or(found).as_f64().expect("a finite number")
}

#[test]
#[ignore = "estimates coverage from many seeds"]
fn intervals_cover_the_closed_forms() {
    for exact_tail in [false, true] {
        let documents = documents(exact_tail);
        let with_error = |value: &str, error: &str, truth: f64| {
            let intervals = documents.iter().map(|document| {
                let value = number(document, value);
                let margin = 1.96 * number(document, error);
                [value, value - margin, value + margin]
            });
            assert_coverage(&format!("{value}, exact_tail={exact_tail}"), truth, intervals);
        };
        with_error("/mean", "/stderr", 1.0);
        with_error("/variance", "/variance_stderr", 1.0);
        let survival = |x: f64| core_math::exp(-x);
        with_error("/hist/counts/0", "/hist/counts_stderr/0", SAMPLES * (1.0 - survival(1.0)));
        with_error("/hist/counts/2", "/hist/counts_stderr/2", SAMPLES * (survival(5.0) - survival(6.0)));
        for (i, q) in [0.05, 0.5, 0.99].into_iter().enumerate() {
            let field = |name: &str| format!("/quantiles/{i}/{name}");
            let quantile = -core_math::log(1.0 - q);
            let intervals = documents.iter().map(|d| ["value", "low", "high"].map(|name| number(d, &field(name))));
            assert_coverage(&format!("quantile {q}, exact_tail={exact_tail}"), quantile, intervals);
            let shortfall = if q > 0.5 { quantile + 1.0 } else { 1.0 - quantile * (1.0 - q) / q };
            with_error(&field("expected_shortfall"), &field("expected_shortfall_stderr"), shortfall);
        }
    }
}

#[test]
fn interval_is_open_where_no_sample_bounds_it() {
    let spec = json!({"model": "expr", "params": {"expression": "z0"}, "samples": 100, "quantiles": [0.999]});
    let (document, ..) = run(&spec, None, &MemoryBlobs::default());
    let quantile = &document["quantiles"][0];
    assert_eq!(quantile["high"]["bits"], "0x7ff0000000000000", "{quantile}");
    assert_eq!(quantile["expected_shortfall_stderr"]["value"], Value::Null, "{quantile}");
}

#[test]
fn quantile_beyond_the_samples_has_no_shortfall_error_and_few_digits() {
    // Two of 200 samples lie beyond p99, so none of them bounds it from above with a probability of 97.5%.
    let spec = json!({"model": "expr", "params": {"expression": "z0"}, "samples": 200, "quantiles": [0.99], "exact_tail": true});
    let (document, ..) = run(&spec, None, &MemoryBlobs::default());
    assert_eq!(document["quantiles"][0]["expected_shortfall_stderr"]["value"], Value::Null, "{document}");
    let format = forge_adapters::result_format("monte_carlo").expect("a built-in kind");
    let report = (format.report)(document.to_string().as_bytes(), &spec, &Default::default()).expect("a report");
    for label in ["p99", "ES at p99"] {
        let (_, text) = report.statistics.iter().find(|(name, _)| name == label).expect(label);
        let figure = text.split(' ').next().expect("a number");
        assert!(figure.len() <= "2.345".len() && !text.contains('±'), "{label}: {text}");
    }
}

#[test]
fn errors_include_the_rounding_of_the_sketch() {
    // The bucket of 33 is [33, 33.25), so more samples do not bring the sketch closer to it.
    let spec = json!({"model": "expr", "params": {"expression": "if(u0 < 0.9, 0, if(u0 < 0.9999, 33, 34))"},
        "samples": 200_000, "quantiles": [0.95]});
    let (document, ..) = run(&spec, None, &MemoryBlobs::default());
    let field = |name: &str| number(&document, &format!("/quantiles/0/{name}"));
    assert!(field("value") == 33.125 && field("low") <= 33.0, "{document}");
    assert!((field("expected_shortfall") - 33.002).abs() < 1.96 * field("expected_shortfall_stderr"), "{document}");
}
