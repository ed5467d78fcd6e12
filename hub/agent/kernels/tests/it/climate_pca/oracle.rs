//! Compares results with `eofs` and NumPy (`tests/oracles/climate_pca.py`).

use super::files::{DOUBLE, INT, Variable, field, latitudes, masked, netcdf, npy};
use super::{array, bench, outcome, spec_of};
use forge_adapters::climate_pca::calendar::Times;
use forge_adapters::npy::{Dtype, Header};
use forge_adapters::number::Number;
use forge_conformance::MemoryBlobs;
use forge_test_support::skip;
use serde_json::{Value, json};

pub fn committed() -> Value {
    serde_json::from_str(include_str!("../../../../../../tests/oracles/data/climate_pca.json"))
        .expect("the oracle writes JSON")
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

/// Eigenvalues must agree to 1e-9 relative to the largest, and arrays to `slack` relative to their own maximum.
pub fn check(name: &str, row: &Value, document: &Value, blobs: &MemoryBlobs, slack: f64) {
    let first = number(&row["eigenvalues"][0]);
    for field in ["eigenvalues", "variance_fraction", "north_error"] {
        let found = &document[field];
        let expected = row[field].as_array().expect("a list");
        assert_eq!(found.as_array().map(Vec::len), Some(expected.len()));
        for (k, expected) in expected.iter().enumerate() {
            let found = number(&found[k]["value"]);
            let scale = if field == "variance_fraction" { 1.0 } else { first };
            assert!((found - number(expected)).abs() <= 1e-9 * scale, "{name}: {field} {k}: {found} {expected}");
        }
    }
    assert_eq!(document["degenerate"], row["degenerate"], "{name}");
    let total = number(&row["total_variance"]);
    assert!((number(&document["total_variance"]["value"]) - total).abs() <= 1e-9 * total, "{name}: total variance");
    let members: Vec<f64> = match document["reconstruction"].as_array() {
        Some(members) => members.iter().flat_map(|m| array(blobs, m).1).collect(),
        None => Vec::new(),
    };
    let arrays = [
        ("eofs", array(blobs, &document["eofs"]).1),
        ("pcs", array(blobs, &document["pcs"]).1),
        ("reconstruction", members),
    ];
    for (field, values) in arrays {
        let entries = row[field].as_array().expect("entries");
        let size = entries.iter().filter_map(|e| e[1].as_f64()).fold(0.0, |most: f64, x| most.max(x.abs()));
        for entry in entries {
            let found = values[entry[0].as_u64().expect("an index") as usize];
            match entry[1].as_f64() {
                None => assert!(found.is_nan(), "{name}: {field} {entry}: {found}"),
                Some(expected) => {
                    assert!((found - expected).abs() <= slack * size, "{name}: {field} {entry}: {found}");
                }
            }
        }
    }
}

#[test]
fn results_agree_with_eofs_and_numpy() {
    for row in committed()["generated"].as_array().expect("rows") {
        let name = row["name"].as_str().expect("a name");
        let blobs = MemoryBlobs::default();
        let rows = row["shape"][0].as_u64().expect("rows");
        let columns = row["shape"][1].as_u64().expect("columns");
        let sizes = row["members"].as_array().expect("sizes");
        let members: Vec<String> = sizes
            .iter()
            .enumerate()
            .map(|(i, n)| {
                let i = i as u64;
                let n = n.as_u64().expect("a size");
                let seed = if sizes.len() == 1 { 3 } else { 10 * i };
                let offset = if sizes.len() == 1 { number(&row["offset"]) } else { 2.0 * i as f64 };
                let values: Vec<f64> = field(n, rows, columns, seed).into_iter().map(|x| x + offset).collect();
                let mut values = if row["mask"] == true { masked(values, rows, columns, f64::NAN) } else { values };
                if row["gaps"] == true {
                    let index = |at: u64| [at / (rows * columns), at / columns % rows, at % columns];
                    let gap = |[s, r, c]: [u64; 3]| (s * 7 + r * 13 + c * 29).is_multiple_of(97);
                    (0..).zip(&mut values).filter(|(at, _)| gap(index(*at))).for_each(|(_, x)| *x = f64::NAN);
                }
                blobs.keep(&npy(&[n, rows, columns], &values)).to_string()
            })
            .collect();
        let lat = blobs.keep(&npy(&[rows], &latitudes(rows))).to_string();
        let spec = json!({"members": members, "layout": "npy", "lat": lat, "weights": row["weights"], "modes": row["modes"],
            "center": row["center"], "mask": "nan", "outputs": ["eofs", "pcs", "reconstruction"]});
        let document = bench(&blobs, spec, &[None]).job(Some(100), false).expect("the job succeeds");
        let document = serde_json::from_slice(&document).expect("JSON");
        check(name, row, &document, &blobs, 1e-7);
    }
}

#[test]
fn the_seasonal_cycle_is_removed_as_with_cftime_and_eofs() {
    for row in committed()["seasonal"].as_array().expect("rows") {
        let blobs = MemoryBlobs::default();
        let n = row["samples"].as_u64().expect("a count");
        let text = |field: &str| &*row[field].as_str().expect("a string").to_owned().leak();
        let time = Variable::new("time", &[0], INT, (0..n).map(|at| at as f64 * number(&row["step"])).collect());
        let time = time.text("units", text("units")).text("calendar", text("calendar"));
        let t = Variable::new("sst", &[0, 1, 2], DOUBLE, masked(field(n, 4, 6, 3), 4, 6, f64::NAN));
        let lat = Variable::new("lat", &[1], DOUBLE, latitudes(4));
        let file = netcdf(false, &[("time", 0), ("lat", 4), ("lon", 6)], n as usize, &[time, lat, t]);
        let more = json!({"deseasonalize": row["deseasonalize"], "modes": 3, "strict": true,
            "outputs": ["eofs", "pcs", "reconstruction"]});
        let document = outcome(&blobs, spec_of(&blobs, &[file], more)).expect("the job succeeds");
        check(text("name"), row, &document, &blobs, 1e-7);
    }
}

#[test]
fn dates_agree_with_cftime() {
    for row in committed()["dates"].as_array().expect("rows") {
        let values: Vec<f64> = row["values"].as_array().expect("values").iter().map(number).collect();
        let [units, calendar] = ["units", "calendar"].map(|field| row[field].as_str().expect("a string"));
        let times = Times::decode(units, calendar, &values).expect("valid units");
        let dates: Vec<String> = times.seconds.iter().map(|time| times.calendar.format(*time)).collect();
        assert_eq!(json!(dates), row["dates"], "{row}");
    }
}

/// The sum of two products of orthogonal square waves, whose eigenvalues are amplitude² · samples · points / (n − 1).
#[test]
fn a_field_too_large_for_a_gram_matrix_has_the_known_eigenvalues() {
    const N: usize = 4100;
    let wave = |at: usize, period: usize| if at % period < period / 2 { 1i8 } else { -1 };
    let row = |time| (0..N).map(|at| (3 * wave(time, 2) * wave(at, 4) + wave(time, 4) * wave(at, 2)) as u8).collect();
    let header = Header { number: Number::BigI8, ..Header::c_order(Dtype::F64, &[N as u64; 2]) };
    let rows: Vec<Vec<u8>> = (0..4).map(row).collect();
    let blobs = MemoryBlobs::default();
    let file = [header.encode(), rows.concat().repeat(N / 4)].concat();
    let document = outcome(&blobs, spec_of(&blobs, &[file], json!({"modes": 2, "outputs": []}))).expect("it succeeds");
    for (mode, amplitude) in [3.0, 1.0].into_iter().enumerate() {
        let ratio = number(&document["eigenvalues"][mode]["value"]) * (N - 1) as f64 / (amplitude * N as f64).powi(2);
        assert!((ratio - 1.0).abs() < 1e-11, "{document}");
    }
}

/// Compares results on real climate data with the `eofs` package. The data's license does not allow committing it, so
/// the test is skipped unless `FORGE_EOFS_DATA` names its folder.
#[test]
#[ignore = "needs the data of the eofs package"]
fn real_fields_agree_with_eofs() {
    let Some(dir) = std::env::var_os("FORGE_EOFS_DATA") else {
        return skip("set FORGE_EOFS_DATA to the folder with hgt_djf.nc and sst_ndjfm_anom.nc (PyPI: eofs 2.0.0)");
    };
    for row in committed()["real"].as_array().expect("rows") {
        let name = row["name"].as_str().expect("a name");
        let blobs = MemoryBlobs::default();
        let bytes = std::fs::read(std::path::Path::new(&dir).join(name)).expect("the file exists");
        let spec = json!({"members": [blobs.keep(&bytes).to_string()], "layout": "netcdf", "var": row["var"],
            "lat": "from_file", "weights": row["weights"], "modes": row["modes"], "mask": "fill",
            "outputs": ["eofs", "pcs", "reconstruction"]});
        let document = bench(&blobs, spec, &[None, Some(50), Some(301), Some(10_000)]).check();
        let document: Value = serde_json::from_slice(&document).expect("JSON");
        for field in ["n", "p", "p_valid"] {
            assert_eq!(document[field], row[field], "{name}");
        }
        check(name, row, &document, &blobs, 1e-7);
        println!("{name}: agrees with eofs");
    }
}
