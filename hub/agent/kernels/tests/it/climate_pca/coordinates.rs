//! Ensembles in one file, and the coordinates that bear on the computation.

use super::files::{CHAR, DOUBLE, INT, Variable, field, latitudes, netcdf};
use super::oracle::{check, committed};
use super::{bench, netcdf_output, outcome, spec_of, waived};
use forge_conformance::MemoryBlobs;
use forge_event::FailureCode;
use serde_json::{Value, json};

const MEMBERS: usize = 3;
const STEPS: usize = 26;
const DIMENSIONS: [(&str, usize); 4] = [("member", MEMBERS), ("time", STEPS), ("lat", 4), ("lon", 6)];
const LABELS: [f64; MEMBERS] = [7.0, 3.0, 11.0];

/// Returns monthly times with a gap.
fn days() -> Vec<f64> {
    (0..STEPS).map(|step| (30 * (step + step / 20 * 5)) as f64).collect()
}

fn dated(dimensions: &[usize], days: Vec<f64>) -> Variable {
    let name = if dimensions.len() == 1 { "time" } else { "valid_time" };
    Variable::new(name, dimensions, DOUBLE, days).text("units", "days since 2000-01-16").text("calendar", "360_day")
}

fn north() -> Variable {
    Variable::new("lat", &[2], DOUBLE, latitudes(4))
}

fn values(member: usize) -> Vec<f64> {
    field(STEPS as u64, 4, 6, member as u64).into_iter().map(|value| value + member as f64).collect()
}

/// Returns a file with one member and these coordinates.
fn single(member: usize, mut variables: Vec<Variable>) -> Vec<u8> {
    variables.push(Variable::new("psl", &[1, 2, 3], DOUBLE, values(member)));
    netcdf(false, &DIMENSIONS, 0, &variables)
}

/// Returns a file with all members, whose dimensions are in this order. The first may be the record dimension.
fn ensemble(order: [usize; 4], has_records: bool, mut variables: Vec<Variable>) -> Vec<u8> {
    let all: Vec<f64> = (0..MEMBERS).flat_map(values).collect();
    let stored = |mut at: usize| {
        let mut index = 0;
        for axis in order.into_iter().rev() {
            index += at % DIMENSIONS[axis].1 * [STEPS * 24, 24, 6, 1][axis];
            at /= DIMENSIONS[axis].1;
        }
        all[index]
    };
    variables.push(Variable::new("psl", &order, DOUBLE, (0..all.len()).map(stored).collect()));
    let mut dimensions = DIMENSIONS;
    let records = if has_records { std::mem::take(&mut dimensions[order[0]].1) } else { 0 };
    netcdf(false, &dimensions, records, &variables)
}

/// Returns the error of a job.
fn refusal(files: &[Vec<u8>], more: Value) -> (FailureCode, String) {
    let blobs = MemoryBlobs::default();
    outcome(&blobs, spec_of(&blobs, files, more)).expect_err("the job is refused")
}

#[test]
fn an_ensemble_in_one_file_has_the_bits_of_one_file_per_member() {
    let blobs = MemoryBlobs::default();
    let coordinates = || vec![dated(&[1], days()), north()];
    let parts: Vec<_> = (0..MEMBERS).map(|member| single(member, coordinates())).collect();
    for mut more in [json!({}), json!({"center": "member", "detrend": true}), json!({"deseasonalize": "monthly"})] {
        more["outputs"] = json!(["eofs", "pcs", "reconstruction"]);
        let expected = outcome(&blobs, spec_of(&blobs, &parts, more.clone())).expect("the job succeeds");
        for order in [[0, 1, 2, 3], [1, 0, 2, 3], [1, 2, 0, 3], [1, 2, 3, 0], [2, 3, 0, 1], [0, 2, 3, 1]] {
            for has_records in [false, true] {
                let file = ensemble(order, has_records, coordinates());
                let found = outcome(&blobs, spec_of(&blobs, &[file], more.clone()));
                assert_eq!(found.as_ref(), Ok(&expected), "{order:?}, {more}");
            }
        }
    }
}

#[test]
fn an_ensemble_conforms_beside_a_single_member() {
    let blobs = MemoryBlobs::default();
    let coordinates = || vec![dated(&[1], days()), north()];
    let files = [ensemble([1, 2, 3, 0], false, coordinates()), single(5, coordinates())];
    let more = json!({"center": "member", "detrend": true, "modes": 2, "outputs": ["netcdf", "reconstruction"]});
    let document = bench(&blobs, spec_of(&blobs, &files, more), &[None, Some(7), Some(100)]).check();
    let document: Value = serde_json::from_slice(&document).expect("JSON");
    assert_eq!(document["reconstruction"].as_array().map(Vec::len), Some(MEMBERS + 1));
}

#[test]
fn members_may_have_their_own_times() {
    let blobs = MemoryBlobs::default();
    let lagged = |member: usize| Vec::from_iter(days().into_iter().map(|day| day + 60.0 * member as f64));
    let parts: Vec<_> = (0..MEMBERS).map(|member| single(member, vec![dated(&[1], lagged(member)), north()])).collect();
    let by_step = (0..STEPS * MEMBERS).map(|at| lagged(at % MEMBERS)[at / MEMBERS]).collect();
    let more = json!({"detrend": true, "deseasonalize": "monthly"});
    // Separate files that overlap in time could also be parts of one record.
    let expected = waived(&blobs, spec_of(&blobs, &parts, more.clone()), FailureCode::RepeatedSamples);
    for times in [dated(&[0, 1], (0..MEMBERS).flat_map(lagged).collect()), dated(&[1, 0], by_step)] {
        let spec = spec_of(&blobs, &[ensemble([0, 1, 2, 3], false, vec![times, north()])], more.clone());
        assert_eq!(outcome(&blobs, spec).expect("the job succeeds")["pcs"], expected["pcs"]);
    }
}

#[test]
fn samples_have_the_labels_of_their_members_or_none() {
    let labels = |files: &[Vec<u8>]| {
        let blobs = MemoryBlobs::default();
        let document = outcome(&blobs, spec_of(&blobs, files, json!({}))).expect("the job succeeds");
        let file = netcdf_output(&blobs, &document);
        let variable =
            file.variables().expect("variables").iter().find(|variable| variable.name.starts_with("member"))?;
        Some(Vec::from_iter(file.read_variable::<i32>(&variable.name).expect("its values").into_iter().map(f64::from)))
    };
    let labelled = ensemble([1, 2, 3, 0], false, vec![Variable::new("member", &[0], INT, LABELS.into())]);
    assert_eq!(labels(&[labelled]), Some(LABELS.map(|label| [label; STEPS]).concat()));
    assert_eq!(labels(&[ensemble([0, 1, 2, 3], false, Vec::new())]), None);
    assert_eq!(labels(&[single(0, Vec::new()), single(1, Vec::new())]), None);
}

#[test]
fn numeric_times_agree_with_least_squares() {
    // The oracle's record has a gap, and a trend that follows its times.
    let row = &committed()["detrended"][1];
    let months: Vec<f64> = (0..22).map(|at| f64::from(at + at / 20 * 5)).collect();
    let mut values = super::files::masked(field(22, 4, 6, 0), 4, 6, f64::NAN);
    (0..).zip(&mut values).for_each(|(at, value)| *value += 30.0 * months[at / 24] * (at % 24) as f64 / 1000.0);
    let years: Vec<f64> = months.iter().map(|month| 1950.0 + month / 12.0).collect();
    for (dimension, time) in [
        ("year", Variable::new("year", &[0], DOUBLE, years.clone())),
        ("record", Variable::new("year", &[0], DOUBLE, years)),
        ("time", Variable::new("lead", &[0], INT, months).text("axis", "T")),
    ] {
        let blobs = MemoryBlobs::default();
        let areas = Variable::new("cells", &[1, 2], DOUBLE, (0..24).map(|at| f64::from(1 + at * 7 % 11)).collect());
        let variables = [time, areas, Variable::new("sst", &[0, 1, 2], DOUBLE, values.clone())];
        let file = netcdf(false, &[(dimension, 22), ("y", 4), ("x", 6)], 0, &variables);
        let more =
            json!({"detrend": true, "area_var": "cells", "modes": 3, "outputs": ["eofs", "pcs", "reconstruction"]});
        let document = outcome(&blobs, spec_of(&blobs, &[file], more)).expect("the job succeeds");
        check(dimension, row, &document, &blobs, 1e-7);
    }
}

#[test]
fn times_that_cannot_reach_the_trend_are_refused() {
    let numbers = |name, values| Variable::new(name, &[1], DOUBLE, values);
    let mut incomplete = days();
    incomplete[3] = f64::NAN;
    let months = (0..STEPS).map(|step| (step % 12) as f64).collect();
    let text = Variable::new("Times", &[1, 0], CHAR, vec![48.0; STEPS * MEMBERS]);
    let with = |time| single(0, vec![time]);
    for (files, cause) in [
        (vec![with(numbers("time", incomplete.clone()))], "`time` cannot be read"),
        (vec![with(dated(&[1], incomplete))], "`time` cannot be read"),
        (vec![with(numbers("month", months))], "`month` cannot be read"),
        (vec![with(text)], "`Times` cannot be read"),
        (vec![with(dated(&[1], days())), single(1, Vec::new())], "file 1: one trend spans all files"),
        (["h", "d"].map(|units| with(numbers("time", days()).text("units", units))).into(), "file 1: one trend spans"),
    ] {
        let (code, detail) = refusal(&files, json!({"detrend": true}));
        assert!(code == FailureCode::NoTime && detail.contains(cause), "{cause}: {detail}");
        let blobs = MemoryBlobs::default();
        outcome(&blobs, spec_of(&blobs, &files, json!({}))).expect("without a trend, the times do not matter");
    }
}

#[test]
fn members_that_cannot_get_their_own_means_are_refused() {
    let stacked = single(0, vec![dated(&[1], days()[..STEPS / 2].repeat(2))]);
    let from = |start: f64| {
        let times = dated(&[1], days().into_iter().map(|day| start + day).collect());
        ensemble([0, 1, 2, 3], false, vec![times])
    };
    for (files, cause) in [(vec![stacked], "start again"), (vec![from(0.0), from(930.0)], "continues the members")] {
        let (code, detail) = refusal(&files, json!({"center": "member"}));
        assert!(code == FailureCode::Conflict && detail.contains(cause), "{detail}");
    }
}

#[test]
fn latitudes_may_repeat_between_samples_but_not_differ() {
    let blobs = MemoryBlobs::default();
    let of = |latitudes| ensemble([0, 1, 2, 3], false, vec![dated(&[1], days()), latitudes]);
    let eigenvalues =
        |file| outcome(&blobs, spec_of(&blobs, &[file], json!({}))).expect("it runs")["eigenvalues"].clone();
    for (dimensions, copies) in [(&[1, 2][..], STEPS), (&[0, 2], MEMBERS), (&[0, 1, 2], MEMBERS * STEPS)] {
        let mut repeated = latitudes(4).repeat(copies);
        assert_eq!(
            eigenvalues(of(Variable::new("XLAT", dimensions, DOUBLE, repeated.clone()))),
            eigenvalues(of(north()))
        );
        repeated[4 * copies - 1] += 1.0;
        let moving = [of(Variable::new("XLAT", dimensions, DOUBLE, repeated))];
        assert_eq!(refusal(&moving, json!({})).0, FailureCode::LatDiffers);
        let unweighted = waived(&blobs, spec_of(&blobs, &moving, json!({"weights": "none"})), FailureCode::MovingGrid);
        assert!(unweighted["warnings"].to_string().contains("`XLAT` differs between samples"), "{unweighted}");
    }
}
