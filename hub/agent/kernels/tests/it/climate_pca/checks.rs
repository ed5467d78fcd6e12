//! Blob checks detect wrong results, and invalid input values fail the job with a useful message.

use super::files::{GRID, SHORT, field, masked, netcdf, npy, npy_f32, variable};
use super::{outcome, run, spec_of};
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::source::Format;
use forge_adapters::climate_pca::stage::{Input, Payload, ShardResult, Stage, Step};
use forge_adapters::climate_pca::verify::CHECK_MODES;
use forge_conformance::{MemoryBlobs, MemoryHost, TestJob};
use forge_contract::adapter::{Accumulator, Adapter, FinishedStage, JobProgress, Plan, PlanHints, Reducer};
use forge_event::FailureCode;
use forge_kernels::host::Host;
use forge_spec::encoding::{decode, encode};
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
        let hints = PlanHints { shard_cells: Some(cells), cpus: 1, has_gpus: false };
        let plan = ClimatePca.plan(&JobProgress { spec, stages: &views }, hints, blobs).expect("valid job");
        drop(views);
        let mut accumulator = ClimatePca.new_accumulator(spec, &plan.body);
        let mut results = Vec::new();
        for shard in 0..plan.shard_count as u32 {
            let payload = ClimatePca.payload(spec, &plan.body, shard);
            let result = run(&payload, &mut MemoryHost::new(blobs)).expect("an honest agent");
            accumulator.fold(shard, &result);
            results.push(result);
        }
        done.push((plan, results, accumulator));
    }
    done.into_iter().map(|(plan, results, _)| (plan, results)).collect()
}

fn job(blobs: &MemoryBlobs, samples: u64, points: u64) -> Value {
    let values = masked(field(samples, points / 5, 5, 3), points / 5, 5, f64::NAN);
    spec_of(blobs, &[npy(&[samples, points / 5, 5], &values)], json!({"modes": 2, "outputs": ["reconstruction"]}))
}

fn numbers(blobs: &MemoryBlobs, result: &[u8]) -> Vec<f64> {
    let bytes = blobs.get(&ClimatePca.result_blobs(b"", b"", result)[0]).expect("the result blob");
    bytes.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
}

fn result_of(blobs: &MemoryBlobs, numbers: &[f64]) -> Vec<u8> {
    ShardResult(vec![blobs.keep(&numbers.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<u8>>())]).encode()
}

#[test]
fn every_stage_detects_wrong_results() {
    for (samples, points, route) in [(9, 30, "dual"), (40, 20, "primal")] {
        let blobs = MemoryBlobs::default();
        let spec = ClimatePca.check_spec(&job(&blobs, samples, points), None).expect("valid spec").spec;
        let stages = stages(&blobs, &spec, 16);
        let plans: Vec<&[u8]> = stages.iter().map(|(plan, _)| plan.body.as_slice()).collect();
        assert_eq!((plans.len() as u32, ClimatePca.stage_count(&spec, plans[0])), (5, 5));
        assert_eq!(ClimatePca.metadata(&spec, &plans)["route"], route);
        let check = |stage: usize, shard, result: &[u8]| {
            ClimatePca.check_blobs(&spec, plans[stage], shard, result, &blobs).expect("the blobs exist")
        };
        let ShardResult(converted) = ShardResult::decode(&stages[0].1[0]).expect("a result");
        for wrong in [[converted[1]; 2], [converted[0]; 2]] {
            assert_ne!(check(0, 0, &ShardResult(wrong.into()).encode()), 0, "not a listing and its piece");
        }
        for (stage, (_, results)) in stages.iter().enumerate().skip(1) {
            for (shard, result) in (0..).zip(results) {
                assert_eq!(check(stage, shard, result), 0, "an honest result passes");
                let honest = numbers(&blobs, result);
                let off = honest.iter().map(|x| x * (1.0 + 1e-7) + 1e-9).collect();
                let infinite = [&[f64::NEG_INFINITY], &honest[1..]].concat();
                for wrong in [off, infinite, [&honest[..], &[0.0]].concat(), honest[1..].to_vec()] {
                    assert_ne!(check(stage, shard, &result_of(&blobs, &wrong)), 0, "stage {stage}: {wrong:?}");
                }
            }
        }
        let solution = numbers(&blobs, &stages[3].1[0]);
        let first = &solution[1..][..(2 + samples + points) as usize];
        let second = &solution[1 + first.len()..];
        for (what, modes) in [("repeated", [second, second]), ("swapped", [second, first]), ("too few", [first, &[]])] {
            assert_ne!(check(3, 0, &result_of(&blobs, &[&solution[..1], &modes.concat()].concat())), 0, "{what}");
        }
    }
}

#[test]
fn modes_that_are_not_the_leading_ones_are_rejected() {
    let blobs = MemoryBlobs::default();
    let solve = |modes: u64| {
        let spec = spec_of(&blobs, &[npy(&[9, 30], &field(9, 6, 5, 3))], json!({"modes": modes}));
        let spec = ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
        (stages(&blobs, &spec, 1000).remove(3), spec)
    };
    let all = numbers(&blobs, &solve(8).0.1[0]);
    let ((plan, _), spec) = solve(1);
    let modes: Vec<&[f64]> = all[1..].chunks(2 + 9 + 30).collect();
    let check = |total: f64, mode: &[f64]| {
        ClimatePca.check_blobs(&spec, &plan.body, 0, &result_of(&blobs, &[&[total], mode].concat()), &blobs)
    };
    let last = modes[modes.len() - 1];
    assert_eq!(check(all[0], modes[0]), Ok(0));
    assert_eq!(check(all[0], last), Ok(CHECK_MODES));
    assert_eq!(check(last[0], last), Ok(CHECK_MODES), "the total is understated to match");
}

#[test]
fn prices_cover_decompression_and_clients_cannot_make_shards_mostly_read() {
    let blobs = MemoryBlobs::default();
    let samples = 20;
    let points = 4000;
    let hints = PlanHints { shard_cells: Some(1), cpus: 1, has_gpus: false };
    let spec = spec_of(&blobs, &[npy(&[samples, points], &vec![0.0; (samples * points) as usize])], json!({}));
    let spec = &ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
    let first = ClimatePca.plan(&JobProgress::new(spec), hints, &blobs).expect("a plan");
    let mut accumulator = ClimatePca.new_accumulator(spec, &first.body);
    let result = run(&ClimatePca.payload(spec, &first.body, 0), &mut MemoryHost::new(&blobs));
    accumulator.fold(0, &result.expect("an honest agent"));
    // Returns what the job's first two stages would cost if its input were a NetCDF-4 file of `bytes` bytes with the
    // same values.
    let cost_ns = |bytes: u64| {
        let Stage::Convert(mut conversion) = Stage::decode(&first.body) else { panic!("not a conversion") };
        conversion.runs[0].1[0] = Input { bytes, format: Format::Hdf5, ..conversion.runs[0].1[0] };
        let first = Plan { body: encode(&Stage::Convert(conversion)), ..first.clone() };
        let stages = &[FinishedStage { plan: &first.body, shard_count: 1, accumulator: accumulator.as_ref() }];
        let second = ClimatePca.plan(&JobProgress { spec, stages }, hints, &blobs).expect("a plan");
        assert_eq!(second.shard_count, 2, "`shard_cells` has a lower limit");
        ClimatePca.shard_costs(spec, &first).total() + ClimatePca.shard_costs(spec, &second).total()
    };
    assert_eq!(cost_ns(points), cost_ns(2 * samples * points), "compression does not lower the price");
}

/// Runs a job, but passes its Gram matrix through `change` before the solve stage. If that returns `None`, the stage
/// has to work without one.
fn with_gram(
    blobs: &MemoryBlobs,
    spec: Value,
    change: &dyn Fn(Vec<f64>) -> Option<Vec<f64>>,
) -> Result<Value, FailureCode> {
    let kernel = |payload: &[u8], host: &mut dyn Host| {
        let mut payload: Payload = decode(payload).expect("a payload");
        if let Stage::Compute(_, Step::Solve { gram, .. }) = &mut payload.stage {
            let (edge, tiles) = gram.take().expect("a small problem");
            let tile = change(numbers(blobs, &ShardResult(tiles).encode()));
            *gram = tile.map(|tile| (edge, ClimatePca.result_blobs(b"", b"", &result_of(blobs, &tile))));
            let result = run(&encode(&payload), &mut MemoryHost::new(blobs))?;
            host.put(&blobs.get(&ClimatePca.result_blobs(b"", b"", &result)[0]).expect("the solution"))?;
            return Ok(result);
        }
        run(&encode(&payload), host)
    };
    let job = TestJob { adapter: &ClimatePca, spec, groupings: Vec::new(), blobs, run: &kernel };
    job.job(None, false).map(|document| serde_json::from_slice(&document).expect("JSON")).map_err(|(code, _)| code)
}

#[test]
fn iterating_on_the_data_agrees_with_the_gram_matrix() {
    for (samples, points) in [(90, 100), (100, 90)] {
        let blobs = MemoryBlobs::default();
        let spec = job(&blobs, samples, points);
        let found = with_gram(&blobs, spec.clone(), &|_| None);
        let expected = outcome(&blobs, spec);
        let [found, expected] = [found.ok(), expected.ok()].map(|document| document.expect("the job succeeds"));
        for mode in 0..2 {
            let value = |document: &Value, field: &str| document[field][mode]["value"].as_f64().expect("a number");
            assert!((value(&found, "eigenvalues") / value(&expected, "eigenvalues") - 1.0).abs() < 1e-12, "{found}");
            assert!(value(&found, "residual") < 1e-7 && value(&expected, "residual") < 1e-11, "{found} {expected}");
        }
    }
}

#[test]
fn a_wrong_gram_matrix_shows_in_the_residuals() {
    let blobs = MemoryBlobs::default();
    let off = |factor: f64| move |tile: Vec<f64>| Some([&[tile[0] * factor], &tile[1..]].concat());
    let document = with_gram(&blobs, job(&blobs, 9, 30), &off(1.001)).expect("a small error");
    assert!(
        document["warnings"][0].as_str().is_some_and(|text| text.starts_with("mode 1 did not converge")),
        "{document}"
    );
    assert_eq!(with_gram(&blobs, job(&blobs, 9, 30), &off(3.0)), Err(FailureCode::NotConverged));
}

#[test]
fn invalid_values_are_located() {
    let blobs = MemoryBlobs::default();
    for (value, code) in [(f64::INFINITY, FailureCode::InfiniteValue), (-1e70, FailureCode::ValueTooLarge)] {
        let mut values = field(9, 6, 5, 3);
        values[4 * 30 + 21] = value;
        values[4 * 30 + 8] = f64::NAN;
        let files = [npy(&[9, 6, 5], &field(9, 6, 5, 1)), npy(&[9, 6, 5], &values)];
        let (found, detail) = outcome(&blobs, spec_of(&blobs, &files, json!({}))).expect_err("an invalid value");
        assert!(found == code && ClimatePca.is_permanent(code), "{found}");
        assert!(detail.starts_with("file 1: sample 4, grid point [4, 1] "), "{detail}");
    }
    let filled = [netcdf(false, GRID, 0, &[variable(&[0, 1, 2], SHORT).number("_FillValue", SHORT, 0.0)])];
    let fault = outcome(&blobs, spec_of(&blobs, &filled, json!({"mask": "nan"}))).expect_err("a fill value");
    assert!(fault.0 == FailureCode::InfiniteValue && fault.1.ends_with("is infinite or a fill value"), "{fault:?}");
}

/// Matches the behavior of the `eofs` package on centered data.
#[test]
fn partly_missing_points_are_masked_with_a_warning() {
    let blobs = MemoryBlobs::default();
    let job = |values: &[f64], strict: bool| {
        outcome(&blobs, spec_of(&blobs, &[npy(&[9, 6, 5], values)], json!({"modes": 2, "strict": strict})))
    };
    let mut values = field(9, 6, 5, 3);
    values[4 * 30 + 21] = f64::NAN;
    values[8 * 30 + 21] = f64::NAN;
    values[7 * 30 + 2] = f64::NAN;
    let mut reported = job(&values, false).expect("the job succeeds");
    let warning = "excluded 2 grid points with missing values in some samples, such as [0, 2] in sample 7 of file 0";
    assert_eq!(reported.as_object_mut().and_then(|fields| fields.remove("warnings")), Some(json!([warning])));
    assert_eq!(job(&values, true).expect_err("a gap").0, FailureCode::MaskDiffers);
    values.as_chunks_mut::<30>().0.iter_mut().for_each(|sample| (sample[21], sample[2]) = (f64::NAN, f64::NAN));
    assert_eq!(job(&values, true), Ok(reported), "as if they were missing in all samples");
    values[..30].fill(f64::NAN);
    assert_eq!(job(&values, false).expect_err("an empty sample").0, FailureCode::AllMasked);
}

#[test]
fn modes_that_are_rounding_error_are_dropped_or_flagged() {
    let blobs = MemoryBlobs::default();
    let job = |file: Vec<u8>| outcome(&blobs, spec_of(&blobs, &[file], json!({"modes": 2})));
    // Every sample is a multiple of one pattern, so the rank is 1.
    let pattern = field(1, 4, 5, 1);
    let values: Vec<f64> = (0..9).flat_map(|s| pattern.iter().map(move |x| 288.0 + x * f64::from(s) / 9.0)).collect();
    let double = job(npy(&[9, 20], &values)).expect("one mode");
    assert_eq!(double["eigenvalues"].as_array().map(Vec::len), Some(1));
    assert_eq!(double["warnings"], json!(["2 modes were requested, but the anomalies have numerical rank 1"]));
    let single = job(npy_f32(&[9, 20], &values)).expect("two modes");
    assert!(single["warnings"][0].as_str().is_some_and(|text| text.starts_with("from mode 2 on")), "{single}");
    assert_eq!(job(npy(&[9, 20], &[0.1; 180])).expect_err("no variance").0, FailureCode::RankDeficient);
}
