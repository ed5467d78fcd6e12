//! The result does not depend on the sharding or on how the input values are stored.

use super::files::{DOUBLE, FLOAT, INT, SHORT, Variable, field, latitudes, masked, netcdf, npy, npy_f32};
use super::{array, bench, outcome};
use forge_conformance::MemoryBlobs;
use serde_json::{Value, json};

const GROUPINGS: [Option<u64>; 3] = [None, Some(4), Some(24)];

fn document(blobs: &MemoryBlobs, spec: Value, groupings: &[Option<u64>]) -> Value {
    let document = bench(blobs, spec, groupings).check();
    serde_json::from_slice(&document).expect("a document is JSON")
}

/// Builds a spec for `.npy` members. `more` overrides fields.
fn spec(members: &[String], lat: &str, more: Value) -> Value {
    let mut spec = json!({"members": members, "layout": "npy", "lat": lat, "weights": "sqrt_cos_lat", "modes": 3,
        "mask": "nan", "outputs": ["eigenvalues", "eofs", "pcs", "reconstruction"]});
    for (key, value) in more.as_object().expect("fields") {
        spec[key] = value.clone();
    }
    spec
}

#[test]
fn conforms_with_fewer_samples_than_points() {
    let blobs = MemoryBlobs::default();
    let values = masked(field(13, 5, 6, 3), 5, 6, f64::NAN);
    let member = blobs.keep(&npy(&[13, 5, 6], &values)).to_string();
    let lat = blobs.keep(&npy(&[5], &latitudes(5))).to_string();
    let document = document(&blobs, spec(&[member], &lat, json!({})), &GROUPINGS);
    assert_eq!((&document["n"], &document["p"]), (&json!(13), &json!(30)));
    let (shape, eofs) = array(&blobs, &document["eofs"]);
    assert_eq!(shape, [3, 5, 6]);
    let valid = eofs.iter().filter(|x| !x.is_nan()).count() as u64;
    assert_eq!(document["p_valid"], valid / 3);
    for mode in eofs.as_chunks::<30>().0 {
        let square: f64 = mode.iter().filter(|x| !x.is_nan()).map(|x| x * x).sum();
        assert!((square - 1.0).abs() < 1e-12, "unit length");
        let largest = mode.iter().copied().filter(|x| !x.is_nan()).max_by(|a, b| a.abs().total_cmp(&b.abs()));
        assert!(largest.is_some_and(|x| x > 0.0), "the largest entry is positive");
    }
    assert_eq!(array(&blobs, &document["pcs"]).0, [13, 3]);
    assert_eq!(array(&blobs, &document["reconstruction"][0]).0, [13, 5, 6]);
}

#[test]
fn conforms_with_fewer_points_than_samples() {
    let blobs = MemoryBlobs::default();
    let values = masked(field(25, 3, 4, 3), 3, 4, f64::NAN);
    let members = [&values[..9 * 12], &values[9 * 12..]];
    let members = members.map(|m| blobs.keep(&npy_f32(&[m.len() as u64 / 12, 12], m)).to_string());
    let lat = blobs.keep(&npy(&[12], &[10.0, 20.0, -30.0].repeat(4))).to_string();
    for center in ["grand", "member"] {
        let spec = spec(&members, &lat, json!({"center": center, "weights": "cos_lat"}));
        let document = document(&blobs, spec, &GROUPINGS);
        assert_eq!(array(&blobs, &document["eofs"]).0, [3, 12]);
        assert_eq!(array(&blobs, &document["pcs"]).0, [25, 3]);
        assert_eq!(array(&blobs, &document["reconstruction"][1]).0, [16, 12]);
    }
}

#[test]
fn outputs_not_requested_are_null() {
    let blobs = MemoryBlobs::default();
    let member = blobs.keep(&npy(&[9, 4, 5], &field(9, 4, 5, 1))).to_string();
    let alone = json!({"outputs": ["eigenvalues"], "weights": "none", "lat": null});
    let text = bench(&blobs, spec(std::slice::from_ref(&member), "", alone), &[None]).check();
    let document: Value = serde_json::from_slice(&text).expect("a document is JSON");
    assert_eq!(document["eigenvalues"].as_array().map(Vec::len), Some(3));
    let text = String::from_utf8(text).expect("a document is UTF-8");
    assert!(text.starts_with(r#"{"kind":"climate_pca","format":1,"n":9,"p":20,"p_valid":20,"eigenvalues":[{"value":"#));
    assert!(text.ends_with(r#","eofs":null,"pcs":null,"netcdf":null,"reconstruction":null}"#));
    let order = ["eigenvalues", "variance_fraction", "north_error", "total_variance", "degenerate", "eofs"];
    assert!(order.map(|field| text.find(&format!("\"{field}\":"))).is_sorted(), "fields are in the documented order");
}

/// Covers integers, big-endian floats and Fortran order.
#[test]
fn the_result_does_not_depend_on_the_dtype() {
    let blobs = MemoryBlobs::default();
    let n = 9usize;
    let rows = 3usize;
    let columns = 4usize;
    let values: Vec<f64> = field(9, 3, 4, 2).into_iter().map(|x| (x * 100.0).round()).collect();
    let expected = blobs.keep(&npy(&[9, 3, 4], &values)).to_string();
    let lat = blobs.keep(&npy(&[3], &[90.00000001, 0.0, -45.0])).to_string();
    let expected = bench(&blobs, spec(&[expected], &lat, json!({})), &[None]).check();
    let file = |descr: &str, order: &str, entries: Vec<u8>| {
        let text = format!("{{'descr': '{descr}', 'fortran_order': {order}, 'shape': (9L, 3L, 4L), }}  \n");
        let start = [&b"\x93NUMPY\x01\x00"[..], &(text.len() as u16).to_le_bytes(), text.as_bytes()].concat();
        blobs.keep(&[start, entries].concat()).to_string()
    };
    let mut fortran = vec![0.0; values.len()];
    let count = n * rows;
    for (at, value) in values.iter().enumerate() {
        let sample = at / (rows * columns);
        let row = at / columns % rows;
        let column = at % columns;
        fortran[sample + row * n + column * count] = *value;
    }
    for member in [
        file("<i2", "False", values.iter().flat_map(|x| (*x as i16).to_le_bytes()).collect()),
        file(">i8", "False", values.iter().flat_map(|x| (*x as i64).to_be_bytes()).collect()),
        file(">f4", "False", values.iter().flat_map(|x| (*x as f32).to_be_bytes()).collect()),
        file("<f8", "True", fortran.iter().flat_map(|x| x.to_le_bytes()).collect()),
        file("<i4", "True", fortran.iter().flat_map(|x| (*x as i32).to_le_bytes()).collect()),
    ] {
        let found = bench(&blobs, spec(&[member], &lat, json!({})), &[None]).job(None, false).expect("it succeeds");
        assert_eq!(String::from_utf8(found), String::from_utf8(expected.clone()));
    }
}

#[test]
fn the_result_does_not_depend_on_the_file_format() {
    let blobs = MemoryBlobs::default();
    let n = 11;
    let rows = 4;
    let columns = 6;
    // Multiples of 1/8 are exact in all encodings below.
    let eighths: Vec<f64> = field(n, rows, columns, 2).into_iter().map(|x| (x * 8.0).round() / 8.0).collect();
    let lat = latitudes(rows);
    let lat_blob = blobs.keep(&npy(&[rows], &lat)).to_string();
    let plain = blobs.keep(&npy(&[n, rows, columns], &masked(eighths.clone(), rows, columns, f64::NAN))).to_string();
    // With the file's latitudes, sums run from south to north, which changes the last bits.
    let eigenvalues = |spec| {
        let document = outcome(&blobs, spec).expect("the job succeeds");
        [0, 1, 2].map(|mode| document["eigenvalues"][mode]["value"].as_f64().expect("a number"))
    };
    let expected = eigenvalues(spec(&[plain], &lat_blob, json!({})));
    let r = rows as usize;
    let c = columns as usize;
    let n = n as usize;
    let with = |missing: f64| masked(eighths.clone(), rows, columns, missing);
    let packed =
        |missing: f64| with(f64::NAN).into_iter().map(move |x| if x.is_nan() { missing } else { x * 8.0 - 4.0 });
    let latitude = |d: usize| Variable::new("lat", &[d], FLOAT, lat.clone()).text("units", "degrees_north");
    let time = || Variable::new("time", &[0], DOUBLE, (0..n).map(|t| t as f64).collect());
    let odd = || Variable::new("odd", &[0], SHORT, (0..n).map(|t| t as f64).collect());
    let records: &[(&str, usize)] = &[("time", 0), ("lat", r), ("lon", c), ("level", 1)];
    let fixed: &[(&str, usize)] = &[("time", n), ("lat", r), ("lon", c), ("level", 1)];
    let files = [
        netcdf(
            false,
            records,
            n,
            &[
                latitude(1),
                time(),
                odd(),
                Variable::new("t", &[0, 3, 1, 2], DOUBLE, with(1e20)).number("missing_value", DOUBLE, 1e20),
            ],
        ),
        netcdf(
            true,
            records,
            n,
            &[Variable::new("t", &[0, 1, 2], FLOAT, with(1e20)).number("missing_value", DOUBLE, 1e20), latitude(1)],
        ),
        netcdf(
            true,
            fixed,
            0,
            &[Variable::new("t", &[3, 0, 1, 2], FLOAT, with(-999.0)).number("_FillValue", FLOAT, -999.0), latitude(1)],
        ),
        // Missing data is marked only by the default fill value or by NaN.
        netcdf(false, fixed, 0, &[latitude(1), Variable::new("t", &[0, 1, 2], FLOAT, with(9.969209968386869e36))]),
        netcdf(false, fixed, 0, &[latitude(1), Variable::new("t", &[0, 1, 2], DOUBLE, with(f64::NAN))]),
        // This file stores each value x as the 16-bit integer 8x − 4, which `scale_factor` and `add_offset` undo.
        netcdf(
            false,
            records,
            n,
            &[
                latitude(1),
                odd(),
                Variable::new("t", &[0, 1, 2], SHORT, packed(-30000.0).collect())
                    .number("_FillValue", SHORT, -30000.0)
                    .number("scale_factor", DOUBLE, 0.125)
                    .number("add_offset", DOUBLE, 0.5),
            ],
        ),
        netcdf(
            false,
            records,
            n,
            &[
                latitude(1),
                Variable::new("t", &[0, 1, 2], INT, packed(-2147483647.0).collect())
                    .number("scale_factor", DOUBLE, 0.125)
                    .number("add_offset", FLOAT, 0.5),
            ],
        ),
    ];
    for (i, file) in files.iter().enumerate() {
        let member = blobs.keep(file).to_string();
        let how = json!({"layout": "netcdf", "var": "t", "mask": "fill"});
        // The file's own latitudes are rounded to f32, so they need a looser tolerance than the exact ones in
        // `lat_blob`.
        for (lat, tolerance) in [(lat_blob.as_str(), 1e-13), ("from_file", 1e-6)] {
            let found = eigenvalues(spec(std::slice::from_ref(&member), lat, how.clone()));
            assert!(found.iter().zip(expected).all(|(a, b)| (a / b - 1.0).abs() < tolerance), "file {i}: {found:?}");
        }
    }
}

#[test]
fn streaming_record_count_is_derived_from_the_file_size() {
    let blobs = MemoryBlobs::default();
    let values = field(10, 4, 4, 1);
    let file = |n: usize| {
        let t = Variable::new("t", &[0, 1, 2], DOUBLE, values[..n * 16].to_vec());
        netcdf(false, &[("time", 0), ("lat", 4), ("lon", 4)], n, &[t])
    };
    let mut streaming = file(10);
    streaming[4..8].copy_from_slice(&u32::MAX.to_be_bytes());
    let how = json!({"layout": "netcdf", "var": "t", "weights": "none", "lat": null});
    let run = |bytes: &[u8]| bench(&blobs, spec(&[blobs.keep(bytes).to_string()], "", how.clone()), &[None]).check();
    assert_eq!(run(&streaming), run(&file(10)));
}
