//! Invalid input values fail the job with a useful message, and a client cannot lower a job's price.

use super::files::{GRID, SHORT, field, netcdf, npy, npy_f32, variable};
use super::{outcome, spec_of, staged};
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::stage::Stage;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use serde_json::json;

#[test]
fn clients_cannot_make_shards_that_mostly_move_their_results() {
    let blobs = MemoryBlobs::default();
    let spec = spec_of(&blobs, &[npy(&[20, 4000], &field(20, 1, 4000, 1))], json!({}));
    staged(&blobs, spec, Some(1)).run(&mut |computed| assert_eq!(Stage::decode(computed.plan).shards(), 1)).document();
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
