//! The metadata of input files is either applied or reported. All files hold the oracle's first field.

use super::files::{DOUBLE, FLOAT, GRID, Variable, field, latitudes, masked, netcdf, north, npy, variable};
use super::oracle::{check, committed};
use super::{netcdf_output, outcome, spec_of, waived};
use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use netcdf_reader::NcAttrValue;
use serde_json::{Value, json};
use std::ops::Range;

const NAMES: [&str; 3] = ["time", "lat", "lon"];

/// A part of the 24 × 6 × 9 field, and how it is stored.
#[derive(Clone)]
struct Part {
    /// The indices along time, latitude and longitude, and the order of these axes.
    indices: [Vec<usize>; 3],
    axes: [usize; 3],
    west: f64,
    units: (&'static str, f64),
    calendar: &'static str,
    is_curvilinear: bool,
}

fn part(days: Range<usize>) -> Part {
    let indices = [days.collect(), (0..6).collect(), (0..9).collect()];
    Part { indices, axes: [0, 1, 2], west: 0.0, units: ("K", 0.0), calendar: "standard", is_curvilinear: false }
}

impl Part {
    fn file(&self) -> Vec<u8> {
        let all = masked(field(24, 6, 9, 3), 6, 9, f64::NAN);
        let lengths = self.indices.each_ref().map(Vec::len);
        let value = |mut at: usize| {
            let mut index = 0;
            for axis in self.axes.into_iter().rev() {
                index += self.indices[axis][at % lengths[axis]] * [54, 9, 1][axis];
                at /= lengths[axis];
            }
            all[index] + self.units.1
        };
        let values = (0..lengths.iter().product()).map(value).collect();
        let along =
            |axis: usize, at: &dyn Fn(usize) -> f64| self.indices[axis].iter().map(|i| at(*i)).collect::<Vec<_>>();
        let north = along(1, &|row| latitudes(6)[row]);
        let east = along(2, &|column| (column as f64 * 40.0 - self.west) % 360.0 + self.west);
        let time = Variable::new("time", &[0], DOUBLE, along(0, &|day| day as f64));
        let mut variables = vec![
            time.text("units", "days since 2000-01-01").text("calendar", self.calendar),
            Variable::new("sst", &self.axes, DOUBLE, values).text("units", self.units.0),
        ];
        let names = if self.is_curvilinear { ["time", "j", "i"] } else { NAMES };
        variables.extend(if self.is_curvilinear {
            [
                Variable::new("phi", &[2, 1], DOUBLE, north.repeat(9)).text("standard_name", "latitude"),
                Variable::new("lambda", &[1, 2], DOUBLE, east.repeat(6)).text("units", "degrees_east"),
            ]
        } else {
            [Variable::new("lat", &[1], DOUBLE, north), Variable::new("lon", &[2], FLOAT, east)]
        });
        netcdf(false, &[0, 1, 2].map(|axis| (names[axis], lengths[axis])), 0, &variables)
    }
}

fn warnings(document: &Value) -> Vec<String> {
    serde_json::from_value(document["warnings"].clone()).unwrap_or_default()
}

fn warnings_of(parts: &[Part]) -> Vec<String> {
    let blobs = MemoryBlobs::default();
    let files = parts.iter().map(Part::file).collect::<Vec<_>>();
    warnings(&outcome(&blobs, spec_of(&blobs, &files, json!({"modes": 1}))).expect("the job succeeds"))
}

/// Asserts that a job is refused with `code`, and returns its warnings once it waives that code.
fn warnings_with_waiver(parts: &[Part], code: FailureCode) -> Vec<String> {
    let blobs = MemoryBlobs::default();
    let files = parts.iter().map(Part::file).collect::<Vec<_>>();
    warnings(&waived(&blobs, spec_of(&blobs, &files, json!({"modes": 1})), code))
}

/// Asserts that the result is the oracle's, and returns the warnings.
fn agrees(parts: &[Part]) -> Vec<String> {
    let blobs = MemoryBlobs::default();
    let files = parts.iter().map(Part::file).collect::<Vec<_>>();
    let more = json!({"modes": 4, "weights": "sqrt_cos_lat", "outputs": ["eofs", "pcs", "reconstruction"]});
    let document = outcome(&blobs, spec_of(&blobs, &files, more)).expect("the job succeeds");
    check("the parts", &committed()["generated"][0], &document, &blobs, 1e-7);
    warnings(&document)
}

#[test]
fn files_may_have_one_time_step_and_any_order_of_axes() {
    let orders = [[0, 1, 2], [0, 2, 1], [2, 1, 0], [1, 0, 2]];
    let days: Vec<Part> = (0..24).map(|day| Part { axes: orders[day % 4], ..part(day..day + 1) }).collect();
    assert_eq!(agrees(&days), [""; 0]);
    let quarters = [0, 1, 2, 3].map(|at| Part { axes: orders[at], ..part(6 * at..6 * at + 6) });
    assert_eq!(agrees(&quarters), [""; 0]);
}

#[test]
fn directions_longitudes_and_units_are_aligned_with_the_first_file() {
    let mut other = Part { west: -180.0, units: ("degrees_Celsius", -273.15), ..part(8..16) };
    other.indices[1].reverse();
    other.indices[2].rotate_left(5);
    let parts = [part(0..8), other, Part { units: ("kelvin", 0.0), ..part(16..24) }];
    assert_eq!(agrees(&parts), ["file 1: converted from the units `degrees_Celsius` to `K`"]);
    let found =
        warnings_with_waiver(&[part(0..8), Part { units: ("psu", 0.0), ..part(8..16) }], FailureCode::UnitsDiffer);
    assert!(found[0].ends_with("were not converted"), "{found:?}");
}

#[test]
fn irregular_grids_are_weighted_point_by_point_only_on_request() {
    let found = agrees(&[Part { is_curvilinear: true, ..part(0..24) }]);
    assert!(found.len() == 1 && found[0].contains("irregular"), "{found:?}");
    let mut stretched = part(0..9);
    let mut split = part(0..9);
    stretched.indices[1] = vec![0, 2, 3, 5];
    split.indices[2] = vec![0, 1, 7, 8];
    assert_eq!(
        warnings_with_waiver(&[stretched], FailureCode::IrregularGrid),
        [format!("{}, or choose `weights`", found[0])]
    );
    assert_eq!(warnings_of(&[split]), [""; 0]);
}

#[test]
fn irregular_time_axes_are_reported() {
    let member = |days| Part { units: ("K", 1.0), ..part(days) };
    for (parts, expected) in [
        ([part(9..12), part(0..9)], "the time axis has 1 backward step (the first at 2000-01-01 in file 1)"),
        ([part(0..9), part(10..12)], "the time axis has 1 gap (the first at 2000-01-11 in file 1)"),
        ([part(0..9), Part { calendar: "noleap", ..part(9..12) }], "file 1 has no times in the `standard` calendar"),
    ] {
        let found = warnings_of(&parts);
        assert!(found.first().is_some_and(|first| first.starts_with(expected)), "{found:?}");
    }
    for (parts, expected) in [
        ([part(0..9), part(7..12)], "the time axis has 2 repeated times (the first at 2000-01-08 in file 1)"),
        ([part(0..9), part(0..9)], "file 1: an identical file is listed earlier"),
    ] {
        let found = warnings_with_waiver(&parts, FailureCode::RepeatedSamples);
        assert!(found.first().is_some_and(|first| first.starts_with(expected)), "{found:?}");
    }
    assert_eq!(warnings_of(&[part(0..4), part(4..9), member(0..9)]), [""; 0], "an ensemble repeats its times");
}

#[test]
fn levels_sentinels_and_missing_latitudes_are_reported() {
    let blobs = MemoryBlobs::default();
    let mut values = field(8, 4, 5, 1);
    values[7] = -999.0;
    let t = Variable::new("t", &[0, 1, 2, 3], DOUBLE, values);
    let file = netcdf(false, &[("time", 8), ("plev", 2), ("y", 2), ("x", 5)], 0, &[t]);
    let found = warnings(&waived(&blobs, spec_of(&blobs, &[file], json!({})), FailureCode::UndeclaredFillValue));
    let expected = ["all 2 levels of `plev`", "the value -999.0 counts as data", "no area weighting"];
    assert!(found.len() == 3 && found.iter().zip(expected).all(|(found, words)| found.contains(words)), "{found:?}");
}

#[test]
fn a_manifest_lists_more_files_than_fit_into_one_stage() {
    let blobs = MemoryBlobs::default();
    let values = field(1100, 1, 3, 1);
    let line =
        |(day, row): (usize, &[f64])| format!("{} day {day}.npy\r\n", blobs.keep(&npy(&[1, row.len() as u64], row)));
    let lines: String = values.chunks(3).enumerate().map(line).collect();
    let listed = |lines: &str| json!({"manifest": blobs.keep(lines.as_bytes()).to_string()});
    let found = outcome(&blobs, listed(&lines)).expect("the job succeeds");
    let whole = outcome(&blobs, spec_of(&blobs, &[npy(&[1100, 3], &values)], json!({}))).expect("the job succeeds");
    assert_eq!((&found["eigenvalues"], &found["pcs"]), (&whole["eigenvalues"], &whole["pcs"]));

    let two = line((0, &[1.0, 2.0])) + &line((1, &[1.0, f64::INFINITY]));
    assert!(outcome(&blobs, listed(&two)).expect_err("an invalid value").1.starts_with("`day 1.npy`: sample 0"));
    let spec = ClimatePca.check_spec(&listed(&(two + &line((2, &[1.0])))), None).expect("valid spec").spec;
    let fault = ClimatePca.check_inputs(&spec, &blobs).expect_err("another grid").remove(0);
    assert!(fault.pointer == "/spec/manifest" && fault.detail.starts_with("`day 2.npy`: "), "{fault:?}");
}

#[test]
fn the_netcdf_output_has_the_arrays_and_the_coordinates() {
    let blobs = MemoryBlobs::default();
    let file = Part { axes: [0, 2, 1], ..part(3..24) }.file();
    let document = outcome(&blobs, spec_of(&blobs, &[file], json!({}))).expect("the defaults suffice");
    let output = netcdf_output(&blobs, &document);
    let read = |name: &str| {
        let variable = output.variable(name).expect(name);
        let values = Vec::from_iter(output.read_variable::<f64>(name).expect("its values"));
        let units = match variable.attribute("units").map(|units| &units.value) {
            Some(NcAttrValue::Chars(units)) => Some(units.as_str()),
            _ => None,
        };
        ((variable.shape(), values), units)
    };
    assert_eq!(format!("{:?}", read("eof").0), format!("{:?}", super::array(&blobs, &document["eofs"])));
    assert_eq!((read("eof").0.0, read("pc")), (vec![10, 9, 6], (super::array(&blobs, &document["pcs"]), Some("K"))));
    assert_eq!(read("lat"), ((vec![6], latitudes(6)), Some("degrees_north")));
    assert_eq!((read("time").0.1[0], read("time").1), (3.0 * 86_400.0, Some("seconds since 2000-01-01 00:00:00")));
}

#[test]
fn poles_are_reconstructed_although_their_weight_vanishes() {
    // All three latitudes have the same values, so four modes describe them exactly.
    let values: Vec<f64> = field(60, 1, 4, 3).chunks(4).flat_map(|sample| sample.repeat(3)).collect();
    let blobs = MemoryBlobs::default();
    let lat = blobs.keep(&npy(&[3], &[90.0, 0.0, -90.0])).to_string();
    let more = json!({"lat": lat, "weights": "cos_lat", "modes": 4, "outputs": ["reconstruction"]});
    let document = outcome(&blobs, spec_of(&blobs, &[npy(&[60, 3, 4], &values)], more)).expect("the job succeeds");
    let (_, restored) = super::array(&blobs, &document["reconstruction"][0]);
    let error = restored.iter().zip(&values).map(|(found, value)| (found - value).abs()).fold(0.0, f64::max);
    assert!(error < 1e-9 && restored.iter().all(|value| value.is_finite()), "{error}");
}

#[test]
fn era5_versions_are_merged() {
    let blobs = MemoryBlobs::default();
    let values = masked(field(8, 4, 5, 1), 4, 5, f64::NAN);
    let result = |dimensions: &[usize], values: Vec<f64>| {
        let variables = [north(), Variable::new("t2m", dimensions, DOUBLE, values)];
        let file = netcdf(false, &[("time", 8), ("lat", 4), ("lon", 5), ("expver", 2)], 0, &variables);
        outcome(&blobs, spec_of(&blobs, &[file], json!({"strict": true}))).expect("the job succeeds")
    };
    let expected = result(&[0, 1, 2], values.clone());
    for (dimensions, stride) in [([0, 3, 1, 2], 20), ([3, 0, 1, 2], 160), ([0, 1, 2, 3], 1)] {
        // ERA5 files keep final and preliminary data at different indices of the `expver` dimension, with NaN at the
        // other index. Here the last three of the eight time steps (values from 100 on) are preliminary.
        let stored = |at: usize| {
            let index = at / (2 * stride) * stride + at % stride;
            if (at / stride % 2 == 1) == (index >= 100) { values[index] } else { f64::NAN }
        };
        assert_eq!(result(&dimensions, (0..320).map(stored).collect()), expected, "{dimensions:?}");
    }
}

#[test]
fn absolute_time_axes_are_decoded() {
    let blobs = MemoryBlobs::default();
    let result = |units: &'static str, times: [f64; 8]| {
        let time = Variable::new("time", &[0], DOUBLE, times.into()).text("units", units);
        let file = netcdf(false, GRID, 0, &[time, north(), variable(&[0, 1, 2], DOUBLE)]);
        outcome(&blobs, spec_of(&blobs, &[file], json!({"deseasonalize": "monthly"})))
    };
    let days = [0.0, 31.0, 60.0, 91.0, 366.0, 397.0, 425.0, 456.0];
    let months = [200_001.0, 200_002.0, 200_003.0, 200_004.0, 200_101.0, 200_102.0, 200_103.0, 200_104.0];
    let dates = months.map(|month| month * 100.0 + 1.75);
    let relative = |units| Ok(result(units, days).expect("the job succeeds"));
    assert_eq!(result("day as %Y%m%d.%f", dates), relative("days since 2000-01-01 18:00"));
    assert_eq!(result("month as %Y%m.%f", months), relative("days since 2000-01-01"));
}

#[test]
fn a_guess_between_fields_is_refused() {
    let blobs = MemoryBlobs::default();
    let with = |name: &'static str, dimensions: &[usize], values: Vec<f64>| {
        let variables = [north(), variable(&[0, 3, 1, 2], DOUBLE), Variable::new(name, dimensions, DOUBLE, values)];
        spec_of(&blobs, &[netcdf(false, GRID, 0, &variables)], json!({}))
    };
    let expected = "file 0: analysed `t`, not `sp`, because it has the most dimensions; choose one, as in `var=t`";
    assert_eq!(
        warnings(&waived(&blobs, with("sp", &[0, 1, 2], field(8, 4, 5, 2)), FailureCode::AmbiguousVariable)),
        [expected]
    );
    assert_eq!(warnings(&outcome(&blobs, with("lsm", &[1, 2], vec![1.0; 20])).expect("the job succeeds")), [""; 0]);
}
