//! Tests that an OpenCL device gives the bits of the CPU.

use super::expression::random_text;
use super::{adapter, run};
use crate::opencl::OpenCl;
use forge_adapters::monte_carlo::spec::DOUBTS;
use forge_conformance::{Kernel, MemoryBlobs, TestJob};
use forge_kernels::monte_carlo as kernel;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

/// Expressions that take each slow path of the statistics, and each operation with its special values.
const AWKWARD: [&str; 8] = [
    // Values of every exponent, with infinities and subnormal numbers at the ends.
    "if(u0 < 0.5, 1, -1) * exp(400 * z0)",
    // NaN, infinities and zeros of both signs.
    "if(u0 < 0.2, ln(z0), if(u0 < 0.4, z0 / 0, if(u0 < 0.6, min(0 * z0, 0), sqrt(z1) / half)))",
    // Arguments that only the CPU's functions cover, in a few samples and in many.
    "sin(exp(6 * z0)) + cos(four * z1) + pow(u0, 9.5)",
    "pow(z0, if(u0 < 0.5, 2, half))",
    "max(z0, 0)^half + if(z1 > 0, z1^four, tanh(z1)^-3)",
    // Two values that are close together.
    "if(u0 <= 0.3 || z0 >= 1 && u0 != z0, 7, 7.25)",
    "if(abs(z0) == z0, 1 / u0, -u0 * 1e-9)",
    "z0",
];

struct Random(TestRunner);

impl Random {
    fn draw<S: Strategy>(&mut self, strategy: S) -> S::Value {
        strategy.new_tree(&mut self.0).expect("a value").current()
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.draw(0..values.len())].clone()
    }

    fn option(&mut self, right: &str) -> Value {
        json!({"spot": self.draw(50.0..150.0), "strike": self.draw(50.0..150.0), "rate": self.draw(-0.1..0.2),
            "dividend_yield": self.draw(-0.1..0.1), "maturity": self.draw(0.01..2.0), "option": right})
    }

    /// Returns a model and its parameters. Specs with the same `shape` and `text` mostly share a compiled program.
    fn model(&mut self, shape: usize, text: &str) -> (&'static str, Value) {
        let mut params = self.option(["call", "put"][shape % 2]);
        let mut with = |more: Value| {
            params.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
            params.clone()
        };
        let volatility = self.draw(0.01..2.0);
        let steps = self.draw(2..12);
        match shape {
            0 => ("pi", json!({})),
            1 => ("european", with(json!({"volatility": volatility}))),
            2 | 3 => {
                let averaging = ["arithmetic", "geometric"][shape - 2];
                ("asian", with(json!({"volatility": volatility, "steps": steps, "averaging": averaging})))
            }
            4 => {
                let level = self.draw(40.0..160.0);
                ("barrier", with(json!({"volatility": volatility, "barrier": level, "knock": "in", "steps": steps})))
            }
            5 => {
                ("barrier", with(json!({"volatility": volatility, "barrier": self.draw(40.0..160.0), "knock": "out"})))
            }
            6 | 7 => {
                let xi = self.draw(if shape == 6 { 0.01..0.2 } else { 0.8..1.5 });
                let variance = json!({"v0": self.draw(0.0..0.2), "kappa": self.draw(1.0..2.0), "theta": self.draw(0.03..0.1),
                    "xi": xi, "rho": self.draw(-1.0..0.2), "steps": steps});
                ("heston", with(variance))
            }
            8 => {
                let weights = [self.draw(-9.0..9.0), self.draw(-9.0..9.0)];
                let mean = [self.pick(&[1e-3, 1e6]), 0.0];
                ("portfolio_var", json!({"weights": weights, "mean": mean, "covariance": [[0.04, 0.01], [0.01, 0.09]]}))
            }
            9 => {
                let lower = [self.draw(-2.0..0.0), self.draw(-2.0..0.0)];
                (
                    "integral",
                    json!({"expression": "exp(-x0^2) / x1", "lower": lower, "upper": [0.5, self.draw(1.0..9.0)]}),
                )
            }
            _ => {
                // The scale makes values subnormal or huge, and the offset clusters them for the fine sketch.
                let scale = self.pick(&[1.25, -3.5, 1e-310, 1e-160, 1e300]);
                let offset = self.pick(&[-0.0, -0.0, 1e4]);
                let constants =
                    json!({"half": self.draw(0.1..0.9), "four": self.draw(1.1..1.9), "scale": scale, "offset": offset});
                ("expr", json!({"expression": format!("({text}) * scale + offset"), "constants": constants}))
            }
        }
    }

    fn spec(&mut self, shape: usize, text: &str) -> Value {
        let (model, params) = self.model(shape, text);
        let mut spec = json!({"model": model, "params": params, "samples": self.draw(1..3000), "seed": self.draw(1u64 << 40..1 << 50),
            "stream": self.draw(1u64 << 40..1 << 50), "antithetic": shape % 3 == 1, "waive": DOUBTS});
        if shape % 4 != 3 {
            spec["outputs"] = json!(["mean", "variance", "stderr", "hist", "quantiles"]);
            spec["quantiles"] = json!([self.draw(0.0..0.5), 0.5, self.draw(0.5..=1.0)]);
            spec["exact_tail"] = json!(true);
            spec["hist"] = json!({"edges": [-1e300, -1.0, 0.0, 1e-309, self.draw(0.1..3.9), 4.0]});
        }
        spec
    }
}

fn document(spec: &Value, shard_cells: u64, run: Kernel<'_>) -> String {
    let job =
        TestJob { adapter: adapter(), spec: spec.clone(), groupings: Vec::new(), blobs: &MemoryBlobs::default(), run };
    String::from_utf8(job.job(Some(shard_cells), false).unwrap_or_else(|fault| panic!("{fault:?}: {spec}")))
        .expect("JSON")
}

/// Asserts that each shard has the same result on the device and on the CPU, and the job as in a single shard.
#[track_caller]
fn assert_same_bits(device: OpenCl, spec: &Value, shard_cells: u64) {
    let on_both: Kernel<'_> = &|payload, host| {
        let result = device.run(payload, host);
        assert_eq!(result, kernel::run(payload, host), "{spec} in shards of {shard_cells}");
        result
    };
    let samples = spec["samples"].as_u64().expect("a number");
    assert_eq!(document(spec, shard_cells, on_both), document(spec, samples, &kernel::run), "{spec}");
}

#[test]
fn a_thousand_random_specs_have_the_bits_of_the_cpu() {
    let Some(device) = OpenCl::open() else { return };
    let mut random = Random(TestRunner::deterministic());
    // Compiling a program takes a second or two, so specs come in families that share one.
    let family_count: usize = if forge_test_support::is_full() { 200 } else { 25 };
    for shape in 0..family_count {
        let text = match shape.checked_sub(10).and_then(|index| AWKWARD.get(index)) {
            Some(text) => text.to_string(),
            None => format!("{} + z1", random.draw(random_text())),
        };
        for _ in 0..1000 / family_count {
            let spec = random.spec(shape, &text);
            let samples = spec["samples"].as_u64().expect("a number");
            assert_same_bits(device, &spec, random.draw(samples.div_ceil(4)..=samples));
        }
    }
}

#[test]
fn shards_with_many_launches_have_the_bits_of_the_cpu() {
    let Some(device) = OpenCl::open() else { return };
    let mut random = Random(TestRunner::deterministic());
    // These lists overflow or fill, and the widest histogram does not fit into a work-group's cache.
    for (shape, text) in (10..).zip(AWKWARD) {
        let mut spec = random.spec(shape, text);
        spec["samples"] = json!(400_001);
        if spec["hist"].is_object() {
            spec["hist"]["edges"] = json!(Vec::from_iter((-2400..2400).map(|edge| f64::from(edge) / 512.0)));
        }
        assert_same_bits(device, &spec, 300_001);
    }
}

#[test]
fn expression_with_many_variables_and_constants_has_the_bits_of_the_cpu() {
    let Some(device) = OpenCl::open() else { return };
    let terms = Vec::from_iter((0..150).map(|i| format!("sin(z{i}*{}.5)", i + 1)));
    let spec = json!({"model": "expr", "params": {"expression": terms.join("+")}, "samples": 999, "antithetic": true});
    assert_same_bits(device, &spec, 500);
}

#[test]
fn asian_option_of_the_guide_has_its_published_mean() {
    let Some(device) = OpenCl::open() else { return };
    let spec = json!({"model": "asian", "samples": 4_000_000, "seed": 42, "params": {"spot": 100, "strike": 100, "rate": 0.05,
        "volatility": 0.2, "maturity": 1, "option": "call", "steps": 12}});
    let found = document(&spec, 4_000_000, &|payload, host| device.run(payload, host));
    assert!(found.contains(r#""mean":{"value":6.160893270866766,"#), "{found}");
}

#[test]
fn work_items_sum_their_most_values_without_overflow() {
    let Some(device) = OpenCl::open() else { return };
    // This is just below the limit of the scale that a shard starts with, so every limb is as large as it can be.
    let expression = json!({"expression": "127.99999999999999 + 0 * u0"});
    let samples: u64 = if forge_test_support::is_full() { 1 << 30 } else { 1 << 24 };
    let spec = json!({"model": "expr", "params": expression, "samples": samples});
    let found = document(&spec, samples, &|payload, host| device.run(payload, host));
    assert!(
        found.contains(r#""mean":{"value":127.99999999999999,"#) && found.contains(r#""stderr":{"value":0.0,"#),
        "{found}"
    );
}

#[test]
fn hub_and_agent_agree_on_the_models_that_run_on_gpus() {
    let mut random = Random(TestRunner::deterministic());
    for spec in (0..=10).map(|shape| random.spec(shape, "z0")) {
        let (_, payload) = run(&spec, None, &MemoryBlobs::default());
        let canonical = adapter().check_spec(&spec, None).expect("a valid spec").spec;
        assert!(adapter().runs_on_gpus(&canonical) && payload.model.runs_on_gpus(), "{spec}");
    }
    let column = MemoryBlobs::default().keep(b"").to_string();
    let bootstrap =
        adapter().check_spec(&json!({"samples": 9, "model": "bootstrap", "params": {"column": column}}), None);
    assert!(!adapter().runs_on_gpus(&bootstrap.expect("a valid spec").spec));
}
