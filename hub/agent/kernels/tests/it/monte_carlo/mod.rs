//! Tests of `monte_carlo` and their shared fixtures: a job runner and parsers for the oracle data.

mod checks;
mod coverage;
mod expression;
mod gpu_bits;
mod gpu_setbacks;
mod models;
mod oracle_models;
mod oracle_numbers;
mod oracle_paths;
mod properties;
mod warnings;

use forge_adapters::Registry;
use forge_adapters::monte_carlo::payload::Payload;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_contract::adapter::{Adapters, JobProgress, PlanHints, Reducer};
use forge_kernels::math::Simd;
use forge_kernels::monte_carlo as kernel;
use forge_kernels::monte_carlo::draws::Draws;
use forge_kernels::monte_carlo::evaluator::Evaluator;
use serde_json::Value;

fn adapter() -> &'static dyn Reducer {
    static REGISTRY: Registry = Registry;
    REGISTRY.newest("monte_carlo").and_then(|adapter| adapter.reducer()).expect("built-in kind")
}

/// Runs a job and returns its result document and its first shard's payload.
fn run(spec: &Value, shard_cells: Option<u64>, blobs: &MemoryBlobs) -> (Value, Payload) {
    let adapter = adapter();
    let job = TestJob { adapter, spec: spec.clone(), groupings: Vec::new(), blobs, run: &kernel::run };
    let document = job.job(shard_cells, false).expect("the job succeeds");
    let spec = adapter.check_spec(spec, shard_cells).expect("valid spec").spec;
    let plan = adapter
        .plan(&JobProgress::new(&spec), PlanHints { shard_cells, cpus: 4, ..PlanHints::default() }, blobs)
        .expect("a plan");
    let payload = Payload::decode(&adapter.payload(&spec, &plan.body, 0)).expect("valid payload");
    (serde_json::from_slice(&document).expect("a document is JSON"), payload)
}

/// Evaluates a payload's first samples in batches of the given sizes, and asserts that SIMD does not change a bit.
fn evaluated(payload: &Payload, column: &[f64], batches: &[usize]) -> Vec<f64> {
    let [baseline, detected] = [Simd::BASELINE, Simd::detect()].map(|simd| {
        let draws = Draws::new(payload.seed, payload.stream, simd);
        let mut evaluator = Evaluator::new(column.to_vec(), &payload.model, draws, payload.antithetic);
        let mut values = vec![0.0; batches.iter().sum()];
        let mut first = 0;
        for count in batches {
            evaluator.evaluate(first as u64, &mut values[first..first + count]);
            first += count;
        }
        values
    });
    assert!(baseline.iter().zip(&detected).all(|(a, b)| a.to_bits() == b.to_bits()), "{payload:?}");
    detected
}

/// Asserts that samples and their statistics match an oracle, whose elementary functions round differently.
fn assert_matches(values: &[f64], document: &Value, expected: &Value, spec: &Value) {
    let wanted = doubles(&expected["values"]);
    assert_eq!(values.len(), wanted.len());
    for (i, (value, wanted)) in values.iter().zip(wanted).enumerate() {
        assert!(is_close(*value, wanted), "sample {i} is {value}, not {wanted}: {spec}");
    }
    for field in ["mean", "variance", "stderr", "min", "max"] {
        let found = double(hex(&document[field]));
        let wanted = doubles(&expected[field])[0];
        assert!(is_close(found, wanted), "{field} is {found}, not {wanted}: {spec}");
    }
}

fn is_close(found: f64, expected: f64) -> bool {
    (found - expected).abs() <= 1e-12 * expected.abs().max(1.0)
}

fn doubles(text: &Value) -> Vec<f64> {
    text.as_str().expect("the oracle writes hex").split(' ').map(double).collect()
}

/// Returns the bit pattern of a float in a result document, in hex.
fn hex(number: &Value) -> &str {
    let bits = number["bits"].as_str().and_then(|bits| bits.strip_prefix("0x")).expect("a number has its bits");
    if let Some(value) = number["value"].as_f64() {
        assert_eq!(format!("{:016x}", value.to_bits()), bits, "value and bits are the same number");
    }
    bits
}

fn bits(text: &str) -> u64 {
    u64::from_str_radix(text, 16).expect("the oracle writes hex")
}

fn double(text: &str) -> f64 {
    f64::from_bits(bits(text))
}

/// Parses an oracle's JSON file.
fn rows(text: &str) -> Vec<Value> {
    serde_json::from_str(text).expect("the oracle writes JSON")
}
