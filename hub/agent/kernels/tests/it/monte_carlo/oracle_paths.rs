//! Compares option prices with Python, sample by sample, and with closed forms.

use super::{assert_matches, double, doubles, evaluated, hex, is_close, rows, run};
use forge_conformance::MemoryBlobs;
use forge_kernels::monte_carlo::evaluator::LANES;
use serde_json::json;

#[test]
fn every_sample_matches_an_independent_recomputation() {
    for row in rows(include_str!("../../../../../../tests/oracles/data/paths.json")) {
        let mut spec = row["spec"].clone();
        spec["waive"] = json!(["antithetic_distribution"]);
        let spec = &spec;
        let expected = &row["expected"];
        let blobs = MemoryBlobs::default();
        let (document, payload) = run(spec, Some(50), &blobs);
        let (whole, whole_payload) = run(spec, Some(331), &blobs);
        assert_eq!(document, whole, "the sharding does not matter");
        assert_ne!(payload, whole_payload);

        let values = evaluated(&payload, &[], &[3, LANES, 1, 331 - 4 - LANES]);
        assert_matches(&values, &document, expected, spec);
        let hist = &document["hist"];
        for field in ["counts", "under", "over"] {
            assert_eq!(hist[field], expected[field], "{field} of {spec}");
        }
        let quantiles = document["quantiles"].as_array().expect("quantiles were requested");
        assert_eq!(quantiles.len(), 7);
        for (i, found) in quantiles.iter().enumerate() {
            let q = found["q"]["value"].as_f64().expect("a number");
            assert_eq!(found["exact"], q != 0.5, "both tails are exact");
            let allowed = found["relative_error"]["value"].as_f64().expect("a number");
            assert!(allowed <= 1.0 / 256.0 && (allowed == 0.0) == (q != 0.5));
            for (field, list) in [("value", "quantiles"), ("expected_shortfall", "shortfalls")] {
                let value = double(hex(&found[field]));
                let wanted = doubles(&expected[list][i])[0];
                let is_within_bound = (value - wanted).abs() <= allowed * wanted.abs();
                assert!(is_within_bound || is_close(value, wanted), "{field} at {q}: {value} for {wanted} in {spec}");
            }
        }
    }
}

#[test]
fn prices_are_within_four_standard_errors_of_closed_forms() {
    let full = forge_test_support::is_full();
    for row in rows(include_str!("../../../../../../tests/oracles/data/closed_forms.json")) {
        let price = row["price"].as_f64().expect("a price");
        let mut samples = 100_000u64;
        loop {
            let spec = json!({"model": row["model"], "params": row["params"], "samples": samples, "seed": 20261123});
            let (document, ..) = run(&spec, None, &MemoryBlobs::default());
            let value = |field: &str| document[field]["value"].as_f64().expect("a finite number");
            let mean = value("mean");
            let stderr = value("stderr");
            assert!((mean - price).abs() <= 4.0 * stderr, "{mean} ± {stderr} for {price}: {}", row["model"]);
            if !full || stderr <= 0.0005 * price {
                break;
            }
            // The standard error is still above 0.05% of the price. It falls with the square root of the number of
            // samples, so repeat with enough samples to reach that target, plus 5%.
            let ratio = stderr / (0.0005 * price);
            samples = (samples as f64 * ratio * ratio * 1.05) as u64;
        }
    }
}
