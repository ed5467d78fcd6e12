//! The conformance suite for `null` and `monte_carlo`.

use forge_adapters::Registry;
use forge_adapters::monte_carlo::MonteCarlo;
use forge_adapters::null::Payload;
use forge_conformance::{Kernel, MemoryBlobs, TestJob};
use forge_contract::adapter::Adapters;
use forge_kernels::host::{Host, Stop};
use forge_kernels::monte_carlo as kernel;
use serde_json::{Value, json};

fn null(payload: &[u8], _: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    Ok(vec![0; Payload::decode(payload).ok_or(Stop::BadPayload)?.result_bytes as usize])
}

fn check(kind: &str, spec: Value, groupings: &[Option<u64>]) -> String {
    let adapter = Registry.newest(kind).and_then(|adapter| adapter.reducer()).expect("the kind is known");
    let run: Kernel<'_> = if kind == "null" { &null } else { &kernel::run };
    let test_job = TestJob { adapter, spec, groupings: groupings.to_vec(), blobs: &MemoryBlobs::default(), run };
    String::from_utf8(test_job.check()).expect("UTF-8")
}

const ALL: [&str; 5] = ["mean", "variance", "stderr", "hist", "quantiles"];

#[test]
fn null_conforms() {
    let document = check("null", json!({"shards": 300, "payload_bytes": 5}), &[None]);
    assert_eq!(document, r#"{"kind":"null","format":1,"shards":300}"#);
    check("null", json!({"shards": 1}), &[None]);
}

#[test]
fn pi_conforms() {
    for antithetic in [false, true] {
        let spec = json!({"model": "pi", "samples": 5000, "seed": 1, "antithetic": antithetic, "outputs": ALL,
            "hist": {"edges": [0, 1, 2, 4]}, "quantiles": [0, 0.3, 0.9, 1], "exact_tail": true, "waive": ["antithetic_distribution"]});
        check("monte_carlo", spec, &[None, Some(7), Some(64), Some(4999)]);
    }
}

#[test]
fn options_conform() {
    let gbm = json!({"spot": 100, "strike": 105, "rate": 0.05, "dividend_yield": 0.01, "volatility": 0.3,
        "maturity": 0.75, "option": "call"});
    let with = |more: Value| {
        let mut params = gbm.clone();
        for (key, value) in more.as_object().expect("fields") {
            params[key] = value.clone();
        }
        params
    };
    let barrier = json!({"steps": 6, "barrier": 130, "direction": "up", "knock": "out"});
    let models = [
        ("european", with(json!({}))),
        ("european", with(json!({"option": "put"}))),
        ("asian", with(json!({"steps": 9, "averaging": "arithmetic"}))),
        ("asian", with(json!({"steps": 4, "averaging": "geometric"}))),
        ("barrier", with(barrier)),
    ];
    for (i, (model, params)) in models.into_iter().enumerate() {
        let spec = json!({"model": model, "params": params, "samples": 1500, "seed": "18446744073709551615", "stream": i,
            "antithetic": i % 2 == 1, "outputs": ALL, "hist": {"edges": [0.0, 5.5, 10.0, 50.0]},
            "quantiles": [0.01, 0.5, 0.99], "exact_tail": i < 3, "waive": ["antithetic_distribution"]});
        check("monte_carlo", spec, &[None, Some(1), Some(7), Some(64), Some(1024)]);
    }
}

#[test]
fn large_distributions_stay_out_of_the_log() {
    // Values of both signs and all magnitudes fill the sketch, and a tenth of them are in a tail.
    let wild = "if(u1 < 0.5, -1, 1) * exp((u0 - 0.5) * 1420)";
    let spec = json!({"model": "expr", "params": {"expression": wild}, "samples": 60_000, "outputs": ALL,
        "hist": {"edges": Vec::from_iter(0..=5000)}, "quantiles": [0.05, 0.5, 0.95], "exact_tail": true,
        "waive": ["variance_out_of_range"]});
    let blobs = &MemoryBlobs::default();
    let job = TestJob { adapter: &MonteCarlo, spec, groupings: Vec::new(), blobs, run: &kernel::run };
    assert_eq!(job.job(None, false).expect("the job succeeds"), job.job(Some(9_000), false).expect("the job succeeds"));
}

#[test]
fn non_finite_samples_are_counted_and_reported() {
    // exp overflows for most paths, and infinity times a payoff of zero is NaN.
    let params = json!({"spot": 1e300, "strike": 1, "rate": -800, "dividend_yield": -1e4, "volatility": 90, "maturity": 1,
        "option": "call"});
    let spec = json!({"model": "european", "params": params, "samples": 400, "seed": 3, "outputs": ALL,
        "hist": {"edges": [0, 1]}, "quantiles": [0.2, 0.9], "exact_tail": true, "waive": ["implausible_unit", "variance_out_of_range"]});
    let document = check("monte_carlo", spec, &[None, Some(3), Some(100)]);
    let read: Value = serde_json::from_str(&document).expect("a document is JSON");
    assert!(read["inf"].as_u64() > Some(0) || read["nan"].as_u64() > Some(0), "{document}");
    assert_eq!(read["mean"]["value"], Value::Null);
    assert_eq!(read["variance"]["bits"], "0x7ff8000000000000");
}

#[test]
fn barrier_breached_at_inception_counts_as_hit() {
    let of = |model: &str, more: Value| {
        let mut params =
            json!({"spot": 100, "strike": 95, "rate": 0.05, "volatility": 0.2, "maturity": 1, "option": "call"});
        for (name, value) in more.as_object().expect("fields") {
            params[name] = value.clone();
        }
        let spec = json!({"model": model, "params": params, "samples": 3000, "seed": 7, "waive": ["barrier_breached"]});
        let adapter = Registry.newest("monte_carlo").and_then(|adapter| adapter.reducer()).expect("the kind is known");
        let blobs = &MemoryBlobs::default();
        let test_job = TestJob { adapter, spec, groupings: Vec::new(), blobs, run: &kernel::run };
        let document = test_job.job(Some(700), false).expect("the job succeeds");
        serde_json::from_slice::<Value>(&document).expect("JSON")
    };
    let barrier = |barrier: f64, direction: &str, knock: &str| {
        of(
            "barrier",
            json!({"steps": 1, "barrier": barrier, "direction": direction, "knock": knock, "monitoring": "discrete"}),
        )
    };
    let plain = of("european", json!({}));
    assert_eq!(plain["warnings"], Value::Null);
    for (level, direction) in [(110.0, "down"), (100.0, "down"), (90.0, "up"), (100.0, "up")] {
        let out = barrier(level, direction, "out");
        let into = barrier(level, direction, "in");
        assert_eq!((&out["mean"]["value"], &out["stderr"]["value"]), (&json!(0.0), &json!(0.0)));
        assert_eq!(into["mean"], plain["mean"]);
        assert!(into["warnings"][0].as_str().expect("a text").contains("the option is knocked in"), "{into}");
    }
    assert_eq!(barrier(90.0, "down", "out")["warnings"], Value::Null);
}
