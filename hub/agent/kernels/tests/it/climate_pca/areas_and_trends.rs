//! The user's own cell areas, and detrending, against `tests/oracles/climate_pca.py`.

use super::files::{DOUBLE, FLOAT, Variable, field, latitudes, masked, netcdf, npy};
use super::oracle::{check, committed};
use super::{bench, outcome, spec_of, waived};
use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use serde_json::{Value, json};

fn areas() -> Vec<f64> {
    (0..24).map(|at| f64::from(1 + at * 7 % 11) * 1e9).collect()
}

fn longitudes() -> Vec<f64> {
    (0..6).map(|column| f64::from(column) * 60.0).collect()
}

/// Returns a member with a gap in its times, a trend of its own, and the areas as a second variable.
fn member(index: u64, samples: u64) -> Vec<u8> {
    let days: Vec<f64> = (0..samples).map(|at| (30 * (at + at / 20 * 5)) as f64).collect();
    let mut values = masked(field(samples, 4, 6, index), 4, 6, f64::NAN);
    (0..).zip(&mut values).for_each(|(at, value)| *value += days[at / 24] * (at % 24 + index as usize) as f64 / 1000.0);
    let variables = [
        Variable::new("time", &[0], DOUBLE, days).text("units", "days since 2000-01-16").text("calendar", "360_day"),
        Variable::new("lat", &[1], DOUBLE, latitudes(4)),
        Variable::new("lon", &[2], DOUBLE, longitudes()),
        Variable::new("sst", &[0, 1, 2], DOUBLE, values),
        Variable::new("cells", &[1, 2], DOUBLE, areas()),
    ];
    netcdf(false, &[("time", samples as usize), ("lat", 4), ("lon", 6)], 0, &variables)
}

/// Returns the areas transposed, from south to north, with other names and with longitudes that start at `west`.
fn rearranged(west: f64) -> Vec<u8> {
    let values = (0..24).map(|at| areas()[(3 - at % 4) * 6 + (at / 4 + 3) % 6]).collect();
    let variables = [
        Variable::new("longitude", &[0], FLOAT, longitudes().iter().map(|east| east + west).collect()),
        Variable::new("latitude", &[1], FLOAT, latitudes(4).into_iter().rev().collect()),
        Variable::new("areacella", &[0, 1], DOUBLE, values),
    ];
    netcdf(false, &[("longitude", 6), ("latitude", 4)], 0, &variables)
}

fn with_areas(blobs: &MemoryBlobs, file: &[u8]) -> Value {
    spec_of(blobs, &[member(0, 12)], json!({"area": blobs.keep(file).to_string(), "modes": 2}))
}

#[test]
fn results_agree_with_least_squares_at_any_shard_size() {
    for row in committed()["detrended"].as_array().expect("rows") {
        let blobs = MemoryBlobs::default();
        let mut more = row["spec"].clone();
        let sizes = row["members"].as_array().expect("sizes").iter().filter_map(Value::as_u64);
        let files: Vec<_> = (0..).zip(sizes).map(|(index, samples)| member(index, samples)).collect();
        more["area_var"] = json!("cells");
        more["outputs"] = json!(["eofs", "pcs", "reconstruction"]);
        let document = bench(&blobs, spec_of(&blobs, &files, more), &[None, Some(7), Some(100)]).check();
        check(&row["name"].to_string(), row, &serde_json::from_slice(&document).expect("JSON"), &blobs, 1e-7);
    }
}

#[test]
fn areas_are_matched_by_their_coordinates() {
    let blobs = MemoryBlobs::default();
    let of = |file: &[u8]| outcome(&blobs, with_areas(&blobs, file)).expect("the job succeeds");
    let expected = outcome(&blobs, spec_of(&blobs, &[member(0, 12)], json!({"area_var": "cells", "modes": 2})));
    assert_eq!(Ok(of(&npy(&[4, 6], &areas()))), expected);
    assert_eq!(Ok(of(&rearranged(-180.0))), expected);
    let north = Variable::new("lat", &[0], DOUBLE, latitudes(4).into_iter().rev().collect());
    let rows = netcdf(false, &[("lat", 4)], 0, &[north, Variable::new("gw", &[0], DOUBLE, vec![4.0, 3.0, 2.0, 1.0])]);
    let mut spec = with_areas(&blobs, &rows);
    spec["area_var"] = json!("gw");
    assert_eq!(outcome(&blobs, spec), Ok(of(&npy(&[4], &[1.0, 2.0, 3.0, 4.0]))));
}

#[test]
fn unusable_areas_and_trends_are_rejected() {
    let blobs = MemoryBlobs::default();
    let with = |more: Value| spec_of(&blobs, &[member(0, 12), member(1, 1)], more);
    for (spec, cause) in [
        (with_areas(&blobs, &rearranged(-150.0)), "coordinates of `areacella` do not match"),
        (with_areas(&blobs, &npy(&[6, 4], &areas())), "areas of shape [6, 4]"),
        (with_areas(&blobs, &npy(&[4], &[1.0, -1.0, 1.0, 1.0])), "cell area is -1.0"),
        (with_areas(&blobs, &npy(&[4], &[1.0, 1e20, 1.0, 1.0])), "cell area is 1e20"),
        (with_areas(&blobs, &npy(&[4], &[0.0; 4])), "all areas are zero"),
        (with(json!({"area_var": "sst"})), "an axis of length 12"),
        (with(json!({"area_var": "cell"})), "did you mean `area_var=cells`"),
        (with(json!({"area_var": "cells", "weights": "none"})), "cannot be combined"),
        (with(json!({"detrend": true, "center": "member"})), "file 1: a trend requires"),
        (spec_of(&blobs, &[member(0, 2)], json!({"detrend": true})), "leave no anomalies"),
    ] {
        let detail = match ClimatePca.check_spec(&spec, None) {
            Ok(_) => outcome(&blobs, spec).expect_err(cause).1,
            Err(faults) => faults[0].detail.clone(),
        };
        assert!(detail.contains(cause), "{cause}: {detail}");
    }
}

#[test]
fn missing_areas_cause_a_warning() {
    let blobs = MemoryBlobs::default();
    let spec = with_areas(&blobs, &npy(&[4], &[1.0, f64::NAN, 1.0, 1.0]));
    let warnings = outcome(&blobs, spec).expect("the job succeeds")["warnings"].to_string();
    assert!(warnings.contains("which has no area"), "{warnings}");
}

#[test]
fn one_trend_through_several_files_without_times_is_refused() {
    let blobs = MemoryBlobs::default();
    let arrays = [1, 2].map(|seed| npy(&[8, 4, 6], &field(8, 4, 6, seed)));
    let document = waived(&blobs, spec_of(&blobs, &arrays, json!({"detrend": true})), FailureCode::AssumedTimes);
    assert!(document["warnings"].to_string().contains("consecutive and equally spaced"), "{document}");
}
