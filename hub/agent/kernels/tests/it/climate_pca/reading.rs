//! Unusual and invalid input files.

use super::files::{BYTE, CHAR, DOUBLE, FLOAT, GRID, SHORT, Variable, field, latitudes, netcdf, north, npy, variable};
use super::{netcdf_output, outcome, spec_of, waived};
use forge_adapters::blas::gemm::transposed;
use forge_adapters::npy::{Dtype, Header, bytes_of};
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
fn default_fill_value_is_missing_in_unsigned_shorts_and_data_in_bytes() {
    let counts: Vec<f64> = (0..160).map(|at| f64::from(at * at % 23)).collect();
    let with = |fill: f64, at: std::ops::Range<usize>| {
        let mut values = counts.clone();
        values[at].fill(fill);
        values
    };
    let stored = |kind, values| Variable::new("t", &[0, 1, 2], kind, values);
    let eigenvalues = |field| job(&[file(&[north(), field])], json!({})).map(|found| found["eigenvalues"].clone());
    let expected = eigenvalues(stored(DOUBLE, with(-127.0, 3..4))).expect("the job succeeds");
    assert_eq!(eigenvalues(stored(BYTE, with(-127.0, 3..4))), Ok(expected));

    // The last time step was never written.
    let shorts = stored(SHORT, with(-32767.0, 140..160)).text("_Unsigned", "true");
    assert_eq!(eigenvalues(shorts).expect_err("an empty sample").0, FailureCode::AllMasked);
    let blobs = MemoryBlobs::default();
    let spec = spec_of(&blobs, &[file(&[north(), stored(BYTE, with(-127.0, 140..160))])], json!({}));
    let document = waived(&blobs, spec, FailureCode::UndeclaredFillValue);
    assert!(document["warnings"].to_string().contains("sample 7 has only"), "{document}");
}

#[test]
fn files_that_may_give_wrong_modes_are_refused() {
    let east = Variable::new("lon", &[2], DOUBLE, vec![0.0, 90.0, 180.0, 270.0, 360.0]);
    let at =
        |level: f64| file(&[north(), Variable::new("plev", &[3], DOUBLE, vec![level]), variable(&[0, 3, 1, 2], FLOAT)]);
    let runs = Variable::new("t", &[0, 1, 2, 3], DOUBLE, field(8, 4, 5, 1));
    for (files, code) in [
        (vec![file(&[north(), east, plain()])], FailureCode::RepeatedMeridian),
        (vec![file(&[north(), plain().text("missing_value", "-999")])], FailureCode::UndeclaredFillValue),
        (vec![file(&[plain()]), file(&[Variable { name: "u", ..plain() }])], FailureCode::VariableDiffers),
        (vec![at(500.0), at(850.0)], FailureCode::LevelDiffers),
        (
            vec![netcdf(false, &[("time", 8), ("run", 2), ("y", 2), ("x", 5)], 0, &[runs])],
            FailureCode::UnknownDimension,
        ),
    ] {
        let blobs = MemoryBlobs::default();
        waived(&blobs, spec_of(&blobs, &files, json!({"modes": 1})), code);
    }
    job(&[file(&[north(), plain().text("missing_value", "none")])], json!({})).expect("the attribute names no value");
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

/// The series are longer than what the reader decodes or fetches at a time, or much shorter.
#[test]
fn fortran_order_gives_the_same_result() {
    for (samples, points) in [(500, 70), (70_000, 3), (3, 9000)] {
        let values = field(samples, 1, points, 1);
        let header = Header { fortran: true, ..Header::c_order(Dtype::F64, &[samples, points]) };
        let fortran = [header.encode(), bytes_of(&transposed(&values, points as usize))].concat();
        let expected = job(&[npy(&[samples, points], &values)], json!({"modes": 2})).expect("the job succeeds");
        assert_eq!(job(&[fortran], json!({"modes": 2})), Ok(expected));
    }
}
