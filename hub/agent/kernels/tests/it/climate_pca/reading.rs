//! Unusual and invalid input files, as the conversion reads them.

use super::files::{CHAR, DOUBLE, FLOAT, GRID, SHORT, Variable, field, latitudes, netcdf, north, variable};
use super::{netcdf_output, outcome, spec_of};
use forge_adapters::climate_pca::array;
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::MemoryBlobs;
use forge_event::FailureCode;
use serde_json::{Value, json};

const RECORDS: &[(&str, usize)] = &[("time", 0), ("lat", 4), ("lon", 5), ("width", 3)];

fn job(files: &[Vec<u8>], more: Value) -> Result<Value, (FailureCode, String)> {
    let blobs = MemoryBlobs::default();
    outcome(&blobs, spec_of(&blobs, files, more))
}

fn file(variables: &[Variable]) -> Vec<u8> {
    netcdf(false, GRID, 0, variables)
}

fn plain() -> Variable {
    variable(&[0, 1, 2], FLOAT)
}

#[test]
fn unusable_variables_fail_the_job() {
    let packed = || variable(&[0, 1, 2], SHORT);
    let beyond = Variable::new("lat", &[1], FLOAT, vec![0.0, 30.0, 60.0, 95.0]).text("units", "degrees_north");
    for (variables, expected) in [
        (vec![north(), Variable { name: "tt", ..plain() }], FailureCode::UnknownVariable),
        (vec![north(), variable(&[0, 3], FLOAT)], FailureCode::WrongRank),
        (vec![north(), variable(&[], FLOAT)], FailureCode::WrongRank),
        (vec![north(), variable(&[1, 2], FLOAT)], FailureCode::TooFewSamples),
        (vec![north(), variable(&[0, 1, 2, 1, 2], FLOAT)], FailureCode::WrongRank),
        (vec![north(), variable(&[0, 1, 2], CHAR)], FailureCode::NotNumeric),
        (vec![plain()], FailureCode::NoLatitude),
        (vec![north(), packed().text("scale_factor", "0.01")], FailureCode::BadPacking),
        (vec![north(), packed().number("scale_factor", DOUBLE, f64::INFINITY)], FailureCode::BadPacking),
        (vec![north(), packed().number("valid_min", DOUBLE, -0.5)], FailureCode::StrictWarning),
        (vec![beyond, plain()], FailureCode::LatOutOfRange),
    ] {
        let more = json!({"var": "t", "lat": "from_file", "strict": true});
        let (code, detail) = job(&[file(&variables)], more).expect_err(expected.name());
        assert_eq!(code, expected, "{detail}");
    }
}

#[test]
fn ambiguous_files_fail_the_job() {
    let code = |file| job(&[file], json!({})).expect_err("the file is ambiguous").0;
    assert_eq!(code(file(&[plain(), Variable { name: "ice", ..plain() }])), FailureCode::UnknownVariable);
    assert_eq!(code(netcdf(false, &[("time", 8), ("date", 4), ("x", 5)], 0, &[plain()])), FailureCode::WrongRank);
    assert_eq!(code(netcdf(false, RECORDS, 4, &[variable(&[1, 0, 2], FLOAT)])), FailureCode::NetcdfUnreadable);
}

#[test]
fn coordinates_may_differ_only_in_precision() {
    let east = |west: f64| Variable::new("lon", &[2], DOUBLE, (0..5).map(|step| west + f64::from(step)).collect());
    let code = |latitudes: Vec<f64>, west: f64| {
        let second = file(&[Variable::new("latitude", &[1], DOUBLE, latitudes), east(west), plain()]);
        job(&[file(&[north(), east(0.0), plain()]), second], json!({"modes": 1})).err().map(|(code, _)| code)
    };
    assert_eq!(code(latitudes(4), 0.0), None);
    assert_eq!(code(latitudes(4), -180.0), Some(FailureCode::LonDiffers));
    assert_eq!(code(vec![-60.0, -20.0, 20.0, 60.0], 0.0), Some(FailureCode::LatDiffers));
}

#[test]
fn truncated_files_fail_the_job() {
    for (dimensions, records) in [(GRID, 0), (RECORDS, 8)] {
        let whole = netcdf(records > 0, dimensions, records, &[north(), plain()]);
        for cut in (8..whole.len()).step_by(7) {
            let (code, detail) = job(&[whole[..cut].to_vec()], json!({})).expect_err("the file is truncated");
            assert!(matches!(code, FailureCode::NetcdfTruncated | FailureCode::NetcdfUnreadable), "{cut}: {detail}");
            assert!(detail.contains("complete"), "{cut}: {detail}");
        }
    }
}

#[test]
fn a_header_may_be_long() {
    let eigenvalues = |field| job(&[file(&[field])], json!({})).expect("the job succeeds")["eigenvalues"].clone();
    assert_eq!(eigenvalues(plain().text("history", "ncks ".repeat(40_000).leak())), eigenvalues(plain()));
}

#[test]
fn labels_in_latin_1_keep_their_characters() {
    for (dimension, count) in [(0, 8), (2, 5)] {
        let blobs = MemoryBlobs::default();
        let bytes = (0..count).flat_map(|index| [0xf6, b'0' + index, 0]).map(f64::from).collect();
        let file = netcdf(false, RECORDS, 8, &[plain(), Variable::new("site", &[dimension, 3], CHAR, bytes)]);
        let document = outcome(&blobs, spec_of(&blobs, &[file], json!({}))).expect("the job succeeds");
        let labels = netcdf_output(&blobs, &document).read_variable_as_strings("site").expect("the labels");
        assert_eq!(labels, Vec::from_iter((0..count).map(|index| format!("ö{index}"))));
    }
}

#[test]
fn a_slab_in_fortran_order_has_a_run_of_each_time_series() {
    for (samples, points) in [(500, 70), (600, 3)] {
        let blobs = MemoryBlobs::default();
        let header = Header { fortran: true, ..Header::c_order(Dtype::F64, &[samples, points]) };
        let values: Vec<u8> = field(points, 1, samples, 1).into_iter().flat_map(f64::to_le_bytes).collect();
        let blob = blobs.keep(&[header.encode(), values.clone()].concat());
        let (header, _) = array::open(&blobs, &blob).expect("a field");
        let runs = Vec::from_iter(values.chunks(8 * samples as usize).map(|series| &series[8 * 3..8 * 5]));
        assert_eq!(array::read(&blobs, &blob, &header, 3..5), Ok(runs.concat()));
    }
}
