//! Golden files for the `null` and `monte_carlo` encodings: plans, payloads, results, accumulators and documents.

use crate::opencl::OpenCl;
use forge_adapters::Registry;
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::{Kernel, MemoryBlobs, MemoryHost, finished_stages};
use forge_contract::adapter::{Adapters, JobProgress, PlanHints};
use forge_event::digest::hex;
use forge_kernels::monte_carlo as kernel;
use serde_json::{Value, json};

/// Returns the plan and the first shard's payload, result and accumulator in hex, followed by the result document.
fn encodings(kind: &str, spec: Value, shard_cells: Option<u64>, run: Kernel<'_>) -> [String; 5] {
    encodings_on(&MemoryBlobs::default(), kind, spec, shard_cells, run)
}

/// Like [`encodings`], for a job with inputs.
fn encodings_on(
    blobs: &MemoryBlobs,
    kind: &str,
    spec: Value,
    shard_cells: Option<u64>,
    run: Kernel<'_>,
) -> [String; 5] {
    let adapter = Registry.newest(kind).and_then(|adapter| adapter.reducer()).expect("the kind is known");
    let spec = adapter.check_spec(&spec, shard_cells).expect("valid spec").spec;
    let plan = adapter
        .plan(&JobProgress::new(&spec), PlanHints { shard_cells, cpus: 1, ..PlanHints::default() }, blobs)
        .expect("the inputs exist");
    let mut accumulator = adapter.new_accumulator(&spec, &plan.body);
    let mut first = None;
    for shard in 0..plan.shard_count as u32 {
        let payload = adapter.payload(&spec, &plan.body, shard);
        let result = run(&payload, &mut MemoryHost::new(blobs)).expect("valid payload");
        accumulator.fold(shard, &result);
        first.get_or_insert_with(|| [hex(&payload), hex(&result), hex(&accumulator.encode())]);
    }
    let [payload, result, state] = first.expect("a job has a shard");
    let body = hex(&plan.body);
    let done = [(plan, accumulator)];
    let document = adapter.reduce(&JobProgress { spec: &spec, stages: &finished_stages(&done) }, blobs);
    [body, payload, result, state, String::from_utf8(document.expect("a result document")).expect("UTF-8")]
}

/// Compares encodings with a golden file, which `UPDATE_GOLDEN=1` regenerates.
fn check(name: &str, found: [String; 5]) {
    let found = found.join("\n") + "\n";
    let path = format!("{}/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &found).expect("write the golden file");
    }
    let golden = std::fs::read_to_string(&path).expect("read the golden file");
    assert_eq!(found, golden, "{name}: output differs from the golden file; regenerate it with UPDATE_GOLDEN=1");
}

#[test]
fn null_matches_golden_file() {
    let found =
        encodings("null", json!({"shards": 3, "sleep_us": 7, "payload_bytes": 2}), None, &|_, _| Ok(vec![0, 0]));
    check("null", found);
}

#[test]
fn models_match_golden_files() {
    check_pi_and_barrier(&kernel::run);
    check_other_models(&kernel::run);
}

#[test]
fn models_match_golden_files_on_a_gpu() {
    let Some(device) = OpenCl::open() else { return };
    check_pi_and_barrier(&|payload, host| device.run(payload, host));
    check_other_models(&|payload, host| device.run(payload, host));
}

fn check_pi_and_barrier(run: Kernel<'_>) {
    let pi = json!({"model": "pi", "samples": 10, "seed": 1});
    check("pi", encodings("monte_carlo", pi, Some(4), run));
    let barrier = json!({"model": "barrier", "samples": 40, "seed": 2, "stream": 3, "antithetic": true,
        "params": {"spot": 100, "strike": 95, "rate": 0.03, "dividend_yield": 0.01, "volatility": 0.25, "maturity": 0.5,
            "option": "call", "steps": 3, "barrier": 90, "direction": "down", "knock": "out"},
        "outputs": ["mean", "variance", "stderr", "hist", "quantiles"], "hist": {"edges": [0, 5, 10]},
        "quantiles": [0.25, 0.9], "exact_tail": true, "waive": ["antithetic_distribution"]});
    check("barrier", encodings("monte_carlo", barrier, Some(16), run));
}

fn check_other_models(run: Kernel<'_>) {
    for (model, params) in [
        ("integral", json!({"expression": "if(x0 < x1, 1, x1^2)", "lower": [0, -1], "upper": [1, 1.5]})),
        ("expr", json!({"expression": "tanh(a*z0) + u1^b", "constants": {"b": 3, "a": 0.5}})),
        (
            "heston",
            json!({"spot": 100, "strike": 95, "rate": 0.03, "dividend_yield": 0.01, "maturity": 0.5, "option": "put", "steps": 3,
                "v0": 0.04, "kappa": 1.5, "theta": 0.06, "xi": 0.9, "rho": -0.6}),
        ),
        ("portfolio_var", json!({"weights": [10, -4], "mean": [0.01, 0], "covariance": [[0.04, 0.01], [0.01, 0.09]]})),
    ] {
        let spec = json!({"model": model, "samples": 12, "seed": 2, "stream": 3, "antithetic": model != "portfolio_var", "params": params,
            "outputs": ["mean", "variance", "stderr", "quantiles"], "quantiles": [0.25, 0.9], "exact_tail": true,
            "waive": ["antithetic_distribution"]});
        check(model, encodings("monte_carlo", spec, Some(5), run));
    }
}

#[test]
fn bootstrap_matches_golden_file() {
    let blobs = MemoryBlobs::default();
    let mut file = Header::c_order(Dtype::F64, &[3]).encode();
    [1.5f64, -2.0, 0.25].iter().for_each(|value| file.extend(value.to_le_bytes()));
    let spec = json!({"model": "bootstrap", "samples": 12, "seed": 2, "stream": 3,
        "params": {"column": blobs.keep(&file).to_string(), "statistic": "median"}});
    let found = encodings_on(&blobs, "monte_carlo", spec, Some(5), &kernel::run);
    check("bootstrap", found);
}
