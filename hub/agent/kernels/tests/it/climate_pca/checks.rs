//! Blob checks detect wrong results, and invalid input values fail the job with a useful message.

use super::bench;
use super::files::*;
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::ensemble::{InvalidKind, InvalidValue};
use forge_adapters::climate_pca::stage::{FORMAT, SHARD_RESULT_BYTES_MAX, ShardResult};
use forge_adapters::encoding::encode;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_kernels::climate_pca as kernel;
use forge_projections::adapter::{Accumulator, Adapter, FinishedStage, JobProgress, Plan, PlanHints};
use serde_json::{Value, json};

/// A stage's plan, results and accumulator.
type Done = (Plan, Vec<Vec<u8>>, Box<dyn Accumulator>);

/// Runs a job and returns each stage's plan and results.
pub fn stages(blobs: &MemoryBlobs, spec: &[u8], cells: u64) -> Vec<(Plan, Vec<Vec<u8>>)> {
    let mut done: Vec<Done> = Vec::new();
    while done.last().is_none_or(|(plan, ..)| !plan.last) {
        let views: Vec<FinishedStage<'_>> = done
            .iter()
            .map(|(plan, results, accumulator)| FinishedStage {
                plan: &plan.body,
                shard_count: results.len() as u64,
                accumulator: accumulator.as_ref(),
            })
            .collect();
        let hints = PlanHints { shard_cells: Some(cells), slots: 1 };
        let plan = ClimatePca.plan(&JobProgress { spec, stages: &views }, hints, blobs).expect("valid job");
        drop(views);
        let mut accumulator = ClimatePca.new_accumulator(spec, &plan.body);
        let mut results = Vec::new();
        for shard in 0..plan.shard_count as u32 {
            let payload = ClimatePca.payload(spec, &plan.body, shard);
            let result = kernel::run(&payload, &mut MemoryHost::new(blobs)).expect("an honest agent");
            accumulator.fold(shard, &result);
            results.push(result);
        }
        done.push((plan, results, accumulator));
    }
    done.into_iter().map(|(plan, results, _)| (plan, results)).collect()
}

fn job(blobs: &MemoryBlobs, samples: u64, points: u64) -> Vec<u8> {
    let values = masked(field(samples, points / 5, 5, 3), points / 5, 5, f64::NAN);
    let member = blobs.keep(&npy(&[samples, points / 5, 5], &values)).to_string();
    let spec = json!({"members": [member], "layout": "npy", "weights": "none", "modes": 2, "mask": "nan",
        "outputs": ["eofs", "reconstruction"]});
    ClimatePca.check_spec(&spec, None).expect("valid spec").spec
}

fn numbers(blobs: &MemoryBlobs, result: &[u8]) -> Vec<f64> {
    let blob = ClimatePca.result_blobs(b"", b"", result)[0];
    let bytes = blobs.get(&blob).expect("the result blob");
    bytes.chunks_exact(8).map(|b| f64::from_le_bytes(b.try_into().expect("eight bytes"))).collect()
}

fn encode_result(blobs: &MemoryBlobs, invalid: Option<InvalidValue>, numbers: &[f64]) -> Vec<u8> {
    let bytes: Vec<u8> = numbers.iter().flat_map(|x| x.to_le_bytes()).collect();
    encode(&ShardResult { format: FORMAT, invalid, blob: blobs.keep(&bytes) })
}

#[test]
fn every_stage_detects_errors_in_the_last_bits() {
    for (samples, points) in [(9, 30), (40, 20)] {
        let blobs = MemoryBlobs::default();
        let spec = job(&blobs, samples, points);
        let stages = stages(&blobs, &spec, 6);
        assert_eq!(stages.len(), 4);
        let plans: Vec<&[u8]> = stages.iter().map(|(plan, _)| plan.body.as_slice()).collect();
        let known = |done: usize| Value::from(ClimatePca.metadata(&spec, &plans[..done]));
        let read = json!({"members": 1, "modes": 2, "samples": samples, "points": points, "stage": "mean"});
        assert_eq!(known(1), read, "the route depends on the mask");
        assert_eq!(known(4)["route"], if samples == 9 { "dual" } else { "primal" });
        for (i, (plan, results)) in stages.iter().enumerate() {
            for (shard, result) in results.iter().enumerate() {
                let check = |result: &[u8]| {
                    assert_eq!(ClimatePca.check_result(&spec, &plan.body, shard as u32, result), 0);
                    ClimatePca.check_blobs(&spec, &plan.body, shard as u32, result, &blobs).expect("blobs exist")
                };
                assert_eq!(check(result), 0, "an honest result passes");
                let honest = numbers(&blobs, result);
                // The eigenpairs are checked up to rounding error; the other stages are checked exactly.
                let off = if i == 2 { 1e-9 } else { 1e-15 };
                let all: Vec<f64> = honest.iter().map(|x| x * (1.0 + off) + 1e-300).collect();
                assert_ne!(check(&encode_result(&blobs, None, &all)), 0, "stage {i}, shard {shard}: all are off");
                let mut longer = honest.clone();
                longer.push(0.0);
                assert_ne!(check(&encode_result(&blobs, None, &longer)), 0, "too long");
                assert_ne!(check(&encode_result(&blobs, None, &honest[1..])), 0, "too short");
                let mut infinite = honest.clone();
                infinite[0] = f64::INFINITY;
                assert_ne!(check(&encode_result(&blobs, None, &infinite)), 0, "infinite");
                let mut nan = honest.clone();
                nan[0] = -f64::NAN;
                assert_ne!(check(&encode_result(&blobs, None, &nan)), 0, "non-canonical NaN");
            }
        }
        // Perturb each entry of each tile in turn.
        let (plan, results) = &stages[1];
        for (shard, result) in results.iter().enumerate() {
            let honest = numbers(&blobs, result);
            for at in 0..honest.len() {
                let mut tile = honest.clone();
                tile[at] += 1e-9;
                let result = encode_result(&blobs, None, &tile);
                let bits = ClimatePca.check_blobs(&spec, &plan.body, shard as u32, &result, &blobs);
                assert_ne!(bits, Ok(0), "entry {at} of tile {shard} is off");
            }
        }
        // Break the symmetry of a diagonal tile.
        let mut tile = numbers(&blobs, &results[0]);
        tile[1] += 1e-3;
        let bits = ClimatePca.check_blobs(&spec, &plan.body, 0, &encode_result(&blobs, None, &tile), &blobs);
        assert_ne!(bits, Ok(0), "not symmetric");
    }
}

#[test]
fn reported_invalid_values_are_verified() {
    let blobs = MemoryBlobs::default();
    let spec = job(&blobs, 9, 30);
    let plan = &stages(&blobs, &spec, 10)[0].0;
    let claim = |invalid: InvalidValue, value: f64| {
        let result = encode_result(&blobs, Some(invalid), &[value]);
        match ClimatePca.check_result(&spec, &plan.body, 1, &result) {
            0 => ClimatePca.check_blobs(&spec, &plan.body, 1, &result, &blobs).expect("blobs exist"),
            bits => bits,
        }
    };
    let invalid = InvalidValue { sample: 3, point: 12, kind: InvalidKind::Infinite };
    assert_ne!(claim(invalid, f64::INFINITY), 0, "it is not infinite");
    assert_ne!(
        claim(InvalidValue { kind: InvalidKind::MaskDiffers, ..invalid }, f64::NAN),
        0,
        "shards never report a varying mask"
    );
    assert_ne!(claim(InvalidValue { sample: 9, ..invalid }, 1.0), 0, "the sample is out of range");
    assert_ne!(claim(InvalidValue { point: 9, ..invalid }, 1.0), 0, "the point belongs to another shard");
}

/// Members too large to scan at submission: the mean stage reports the value, and planning the next stage fails.
#[test]
fn the_first_invalid_value_is_reported_for_any_shard_size() {
    let blobs = MemoryBlobs::default();
    let mut values = field(9, 6, 5, 3);
    (values[4 * 30 + 21], values[4 * 30 + 8], values[7 * 30 + 2]) = (f64::INFINITY, f64::NAN, 1e70);
    let member = blobs.keep(&npy(&[9, 30], &values)).to_string();
    let spec =
        json!({"members": [member], "layout": "npy", "weights": "none", "modes": 2, "mask": "nan", "outputs": []});
    let checked = ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
    let mut reported = Vec::new();
    for cells in [1, 4, 30] {
        let hints = PlanHints { shard_cells: Some(cells), slots: 1 };
        let plan = ClimatePca.plan(&JobProgress::new(&checked), hints, &blobs).expect("valid headers");
        let mut accumulator = ClimatePca.new_accumulator(&checked, &plan.body);
        for shard in 0..plan.shard_count as u32 {
            let payload = ClimatePca.payload(&checked, &plan.body, shard);
            let result = kernel::run(&payload, &mut MemoryHost::new(&blobs)).expect("an honest agent");
            assert!(result.len() as u64 <= SHARD_RESULT_BYTES_MAX);
            assert_eq!(ClimatePca.check_result(&checked, &plan.body, shard, &result), 0);
            assert_eq!(ClimatePca.check_blobs(&checked, &plan.body, shard, &result, &blobs), Ok(0));
            accumulator.fold(shard, &result);
        }
        let done =
            [FinishedStage { plan: &plan.body, shard_count: plan.shard_count, accumulator: accumulator.as_ref() }];
        let fault =
            ClimatePca.plan(&JobProgress { spec: &checked, stages: &done }, hints, &blobs).expect_err("a bad number");
        reported.push((fault.code, fault.detail));
    }
    assert_eq!(reported[0].0, "infinite-value");
    assert!(reported[0].1.starts_with("member 0, sample 4, grid point [21] "), "{}", reported[0].1);
    assert!(reported.iter().all(|fault| *fault == reported[0]));
}

/// Matches the behavior of the `eofs` package on centered data.
#[test]
fn partly_missing_points_are_masked_with_a_warning() {
    let blobs = MemoryBlobs::default();
    let mut values = field(9, 6, 5, 3);
    (values[4 * 30 + 21], values[8 * 30 + 21], values[7 * 30 + 2]) = (f64::NAN, f64::NAN, f64::NAN);
    let job = |values: &[f64], more: Value| {
        let mut spec = json!({"members": [blobs.keep(&npy(&[9, 6, 5], values)).to_string()], "layout": "npy",
            "weights": "none", "modes": 2, "mask": "nan", "outputs": ["eofs", "reconstruction"]});
        more.as_object().expect("fields").iter().for_each(|(key, value)| spec[key] = value.clone());
        spec
    };
    let reported = bench(&blobs, job(&values, json!({})), &[None, Some(1), Some(7)]).check();
    let warning = r#","warnings":["2 grid points with missing values in some samples: excluded (first in member 0, sample 7, grid point [0, 2])"]}"#;
    let reported = String::from_utf8(reported).expect("a document is UTF-8");
    values.chunks_exact_mut(30).for_each(|sample| (sample[21], sample[2]) = (f64::NAN, f64::NAN));
    let silent = bench(&blobs, job(&values, json!({})), &[None]).check();
    let silent = String::from_utf8(silent).expect("a document is UTF-8");
    assert_eq!(
        reported.strip_suffix(warning),
        silent.strip_suffix('}'),
        "as if they were missing in all samples: {reported}"
    );
    // A strict job is rejected at submission, or after the first stage if its members are large.
    values[5 * 30 + 9] = f64::NAN;
    let spec = ClimatePca.check_spec(&job(&values, json!({"strict": true})), None).expect("valid spec").spec;
    let fault = ClimatePca.check_inputs(&spec, &blobs).expect_err("a gap").remove(0);
    assert_eq!((&*fault.pointer, fault.code), ("/spec/members", "mask-differs"));
    assert!(fault.detail.starts_with("member 0, sample 5, grid point [1, 4] "), "{}", fault.detail);
    let hints = PlanHints { shard_cells: None, slots: 1 };
    let plan = ClimatePca.plan(&JobProgress::new(&spec), hints, &blobs).expect("valid headers");
    let mut accumulator = ClimatePca.new_accumulator(&spec, &plan.body);
    let result = kernel::run(&ClimatePca.payload(&spec, &plan.body, 0), &mut MemoryHost::new(&blobs));
    accumulator.fold(0, &result.expect("an honest agent"));
    let done = [FinishedStage { plan: &plan.body, shard_count: 1, accumulator: accumulator.as_ref() }];
    let later = ClimatePca.plan(&JobProgress { spec: &spec, stages: &done }, hints, &blobs).expect_err("a gap");
    assert_eq!((later.code, later.detail), (fault.code, fault.detail));
}

#[test]
fn modes_below_the_rounding_error_fail_the_job() {
    let blobs = MemoryBlobs::default();
    // Every sample is a multiple of one pattern, so the rank is 1.
    let pattern = field(1, 4, 5, 1);
    let values: Vec<f64> = (0..9).flat_map(|s| pattern.iter().map(move |x| x * f64::from(s))).collect();
    let spec = |modes: u64, values: &[f64], outputs: Value| {
        json!({"members": [blobs.keep(&npy(&[9, 20], values)).to_string()], "layout": "npy", "weights": "none",
            "modes": modes, "mask": "nan", "outputs": outputs})
    };
    for outputs in [json!(["eofs"]), json!(["eigenvalues"])] {
        let fault = bench(&blobs, spec(2, &values, outputs.clone()), &[None]).job(None, true).expect_err("one mode");
        assert_eq!(fault.0, "rank-deficient");
        assert!(fault.1.starts_with("the anomalies have numerical rank 1,"), "{}", fault.1);
        assert!(bench(&blobs, spec(1, &values, outputs.clone()), &[None]).job(None, true).is_ok());
        let constant = bench(&blobs, spec(1, &[2.5; 180], outputs), &[None]).job(None, true).expect_err("no variance");
        assert_eq!(constant.0, "rank-deficient");
    }
}
