//! Golden encodings of a small job.

use super::{Job, base_spec};
use forge_adapters::Registry;
use forge_conformance::MemoryHost;
use forge_contract::adapter::{Accumulator, Adapters, FinishedStage, JobProgress, PlanHints};
use forge_event::digest::hex;
use forge_kernels::cat_model as kernel;
use serde_json::json;

const TRACKS: &str = "track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm\n\
    a,0,0,24.5,-78,130,930,1010,\na,1,6,25.4,-80.5,145,922,1010,9\nb,0,0,26,-79,60,985,1010,\nb,1,3,26.5,-80,65,980,1010,\n";
const EXPOSURE: &str = "lat,lon,value,deductible\n25.7,-80.2,1000000,5000\n26.1,-80.1,250000.5\n27,-80.5,1\n";

/// Renders each stage's plan and its first shard's payload, result and accumulator, then the result document.
fn encodings() -> String {
    let mut spec = base_spec();
    spec["years_simulated"] = json!(25);
    spec["dt_h"] = json!(null);
    spec["wind"] = json!("H10");
    let job = Job::new(TRACKS, EXPOSURE, spec);
    let adapter = Registry.newest("cat_model").and_then(|adapter| adapter.reducer()).expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, Some(5)).expect("valid spec").spec;
    let hints = PlanHints { shard_cells: Some(5), cpus: 1, ..PlanHints::default() };
    let mut text = String::from_utf8(spec.clone()).expect("canonical JSON is UTF-8") + "\n";
    let mut done: Vec<(Vec<u8>, u64, Box<dyn Accumulator>)> = Vec::new();
    for last in [false, true] {
        let stages: Vec<FinishedStage<'_>> = shown(&done);
        let plan = adapter.plan(&JobProgress { spec: &spec, stages: &stages }, hints, &job.blobs).expect("a plan");
        assert_eq!(plan.last, last);
        let mut accumulator = adapter.new_accumulator(&spec, &plan.body);
        text += &(hex(&plan.body) + "\n");
        for shard in 0..plan.shard_count as u32 {
            let payload = adapter.payload(&spec, &plan.body, shard);
            let result = kernel::run(&payload, &mut MemoryHost::new(&job.blobs)).expect("an honest agent");
            accumulator.fold(shard, &result);
            if shard == 0 {
                text += &[&payload, &result, &accumulator.encode()].map(|bytes| hex(bytes) + "\n").concat();
            }
        }
        done.push((plan.body, plan.shard_count, accumulator));
    }
    let document = adapter.reduce(&JobProgress { spec: &spec, stages: &shown(&done) }, &job.blobs).expect("a document");
    text + &String::from_utf8(document).expect("a document is UTF-8") + "\n"
}

fn shown(done: &[(Vec<u8>, u64, Box<dyn Accumulator>)]) -> Vec<FinishedStage<'_>> {
    done.iter()
        .map(|(plan, count, accumulator)| FinishedStage {
            plan,
            shard_count: *count,
            accumulator: accumulator.as_ref(),
        })
        .collect()
}

#[test]
fn encodings_match_the_golden_file() {
    let found = encodings();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/cat_model.txt");
        return std::fs::write(path, found).expect("the golden file is writable");
    }
    assert_eq!(found, include_str!("../../golden/cat_model.txt"), "golden file mismatch; got:\n{found}");
}

#[test]
fn finished_job_of_the_first_release_stays_readable() {
    let lines: Vec<&str> = include_str!("../../golden/cat_model-0.1.txt").lines().collect();
    let unhex = |line: &str| -> Vec<u8> {
        (0..line.len()).step_by(2).map(|at| u8::from_str_radix(&line[at..at + 2], 16).expect("hex")).collect()
    };
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let metadata = adapter.metadata(lines[0].as_bytes(), &[&unhex(lines[1]), &unhex(lines[5])]);
    let expected = json!({"wind": "H10", "events_per_track": 4, "tracks": 2, "points": 3, "total_value": 1_250_001.5,
        "cells": 8, "shard_cells": 5, "events_with_loss": 6, "years_simulated": 25, "shard_years": 5});
    assert_eq!(json!(metadata), expected);
    let format = forge_adapters::result_format("cat_model").expect("a built-in kind");
    let report = (format.report)(lines[9].as_bytes(), &json!({}), &metadata).expect("a readable document");
    assert_eq!((report.summary.to_string().as_str(), report.sections.len()), ("4,800 ± 4,600 per year", 2));
}
