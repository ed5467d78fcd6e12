//! Golden files for the `blas` encodings: plans, payloads, results, accumulators and documents.

use super::{SplitMix64, definite, npy};
use forge_adapters::Registry;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_contract::adapter::{Accumulator, Adapters, FinishedStage, JobProgress, Plan, PlanHints};
use forge_event::digest::hex;
use serde_json::{Value, json};

/// Returns each stage's plan, last payload, last result and accumulator in hex, followed by the result document.
fn stage_encodings(spec: Value, blobs: &MemoryBlobs) -> String {
    let adapter = Registry.newest("blas").and_then(|adapter| adapter.reducer()).expect("the kind is known");
    let spec = adapter.check_spec(&spec, None).expect("valid spec").spec;
    let mut done: Vec<(Plan, Box<dyn Accumulator>)> = Vec::new();
    let mut lines = Vec::new();
    loop {
        let stage = |(plan, accumulator): &(Plan, Box<dyn Accumulator>)| {
            (plan.body.clone(), plan.shard_count, accumulator.clone_box())
        };
        let stages: Vec<_> = done.iter().map(stage).collect();
        let stages: Vec<FinishedStage<'_>> = stages
            .iter()
            .map(|(plan, shard_count, accumulator)| FinishedStage {
                plan,
                shard_count: *shard_count,
                accumulator: accumulator.as_ref(),
            })
            .collect();
        let past = JobProgress { spec: &spec, stages: &stages };
        if done.last().is_some_and(|(plan, _)| plan.last) {
            let document = adapter.reduce(&past, blobs).expect("a document");
            let read: Value = serde_json::from_slice(&document).expect("a document is JSON");
            let plans: Vec<&[u8]> = done.iter().map(|(plan, _)| plan.body.as_slice()).collect();
            let known = adapter.metadata(&spec, &plans);
            assert!(["op", "dtype", "shape"].iter().all(|field| known[*field] == read[field]), "{known:?} of {read}");
            lines.push(String::from_utf8(document).expect("UTF-8"));
            return lines.join("\n") + "\n";
        }
        let plan = adapter
            .plan(&past, PlanHints { shard_cells: None, cpus: 1, ..PlanHints::default() }, blobs)
            .expect("a plan");
        let mut accumulator = adapter.new_accumulator(&spec, &plan.body);
        let mut last = Vec::new();
        for shard in 0..plan.shard_count as u32 {
            let payload = adapter.payload(&spec, &plan.body, shard);
            let result = forge_kernels::blas::run(&payload, &mut MemoryHost::new(blobs)).expect("a result");
            accumulator.fold(shard, &result);
            last = vec![hex(&payload), hex(&result)];
        }
        lines.push(hex(&plan.body));
        lines.extend(last);
        lines.push(hex(&accumulator.encode()));
        done.push((plan, accumulator));
    }
}

#[test]
fn encodings_match_golden_files() {
    let rng = &mut SplitMix64(77);
    let blobs = &MemoryBlobs::default();
    let gemm = json!({"op": "gemm", "dtype": "f32", "alpha": 0.5, "beta": -1, "transB": true, "tile": [2, 3],
        "A": npy(blobs, &[3, 4], &rng.matrix::<f32>(12)), "B": npy(blobs, &[5, 4], &rng.matrix::<f32>(20)),
        "C": npy(blobs, &[3, 5], &rng.matrix::<f32>(15))});
    let factor = json!({"op": "cholesky", "dtype": "f64", "tile": [2, 2],
        "A": npy(blobs, &[5, 5], &definite::<f64>(rng, 5))});
    for (name, spec) in [("gemm", gemm), ("cholesky", factor)] {
        let path = format!("{}/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let found = stage_encodings(spec, blobs);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &found).expect("the golden file is writable");
        }
        let golden = std::fs::read_to_string(path).expect("the golden file exists");
        assert_eq!(found, golden, "{name} changed; rerun with UPDATE_GOLDEN=1 and review the diff");
    }
}
