//! Invalid and unusual `climate_pca` specs and input files.

use super::files::{field, latitudes, masked, npy};
use super::{Cases, with};
use forge_event::Digest;
use serde_json::{Value, json};

const KIND: &str = "climate_pca";

fn kept(cases: &Cases, shape: &[u64], values: &[f64]) -> Value {
    cases.keep(&npy(shape, values))
}

pub fn add(cases: &mut Cases) {
    let member = kept(cases, &[8, 4, 5], &field(8, 4, 5, 1));
    let lat = kept(cases, &[4], &latitudes(4));
    let good = json!({"members": [member], "layout": "npy", "lat": lat, "weights": "sqrt_cos_lat", "modes": 3,
        "mask": "nan", "outputs": ["eofs"]});
    specs(cases, &good);
    arrays(cases, &good);
    numbers(cases, &good);
    signatures(cases, &with(&good, "/layout", json!("netcdf")));
}

fn specs(cases: &mut Cases, good: &Value) {
    let member = good["members"][0].clone();
    let mut of = cases.of(KIND, good);
    of.fields("missing fields", [("/members", json!(null), "", "missing_field")]);
    of.fields(
        "mistyped or unknown fields and values",
        [
            ("/weights", json!("cos_lap"), "", "unknown_value"),
            ("/layout", json!("zarr"), "", "unknown_value"),
            ("/center", json!("each"), "", "unknown_value"),
            ("/mask", json!("zero"), "", "unknown_value"),
            ("/manifest", member.clone(), "", "not_applicable"),
            ("/lat", json!("from_file"), "", "no_latitude"),
            ("/lat", json!(null), "", "no_latitude"),
            ("/deseasonalize", json!("monthly"), "", "no_time"),
            ("/lat", json!("blake3:12"), "", "bad_digest"),
            ("/members", json!([]), "", "out_of_range"),
            ("/members", json!(vec![member; 513]), "", "out_of_range"),
            ("/members", json!("blake3:12"), "", "wrong_type"),
            ("/members", json!(["sst.nc"]), "/0", "bad_digest"),
            ("/members", json!([7]), "/0", "wrong_type"),
            ("/modes", json!(0), "", "out_of_range"),
            ("/modes", json!(257), "", "out_of_range"),
            ("/modes", json!(1.5), "", "wrong_type"),
            ("/ddof", json!(-1), "", "out_of_range"),
            ("/outputs", json!(["eof"]), "/0", "unknown_value"),
            ("/outputs", json!(["eofs", "eofs"]), "/1", "duplicate"),
            ("/outputs", json!("eofs"), "", "wrong_type"),
            ("/strict", json!("yes"), "", "wrong_type"),
            ("/mode", json!(3), "", "unknown_field"),
        ],
    );
    of.shard_cells(0, "out_of_range");
    let netcdf = with(&with(good, "/layout", json!("netcdf")), "/lat", json!("from_file"));
    of.spec("empty variable name", with(&netcdf, "/var", json!("")), "/var", "out_of_range");
    for (text, at, code) in [
        ("sst.nc\n".into(), "/manifest", "bad_manifest"),
        ("\n".into(), "/manifest", "out_of_range"),
        (format!("{} sst.nc", Digest::of(b"not uploaded")), "/manifest", "blob_missing"),
    ] {
        let spec = json!({"manifest": of.keep(String::as_bytes(&text))});
        of.spec("invalid manifest", spec, at, code);
    }
}

fn arrays(cases: &mut Cases, good: &Value) {
    let missing = json!([format!("{}", Digest::of(b"not uploaded"))]);
    cases.of(KIND, good).fields("missing blob", [("/members", missing, "/0", "blob_missing")]);
    let whole = npy(&[8, 4, 5], &field(8, 4, 5, 1));
    let rows = [
        ("not an array", b"PK\x03\x04 and so on".to_vec(), "not_npy"),
        ("truncated array", whole[..900].to_vec(), "npy_length"),
        ("wrong rank", npy(&[160], &field(8, 4, 5, 1)), "wrong_rank"),
        ("wrong rank", npy(&[8, 2, 2, 1, 5], &field(8, 4, 5, 1)), "wrong_rank"),
        ("empty axis", npy(&[8, 0, 5], &[]), "wrong_rank"),
    ];
    for (what, bytes, code) in rows {
        let member = cases.keep(&bytes);
        cases.of(KIND, good).fields(what, [("/members", json!([member]), "/0", code)]);
    }
    let rows = [
        ("latitudes do not match the grid", npy(&[5], &latitudes(5)), "lat_length"),
        ("latitudes do not match the grid", npy(&[5, 4], &[0.0; 20]), "lat_length"),
        ("invalid latitudes", npy(&[4], &[0.0, 1.0, 90.01, 2.0]), "lat_out_of_range"),
        ("invalid latitudes", npy(&[4], &[0.0, f64::NAN, 1.0, 2.0]), "lat_out_of_range"),
        ("invalid latitudes", b"hello".to_vec(), "not_npy"),
    ];
    for (what, bytes, code) in rows {
        let lat = cases.keep(&bytes);
        cases.of(KIND, good).fields(what, [("/lat", lat, "", code)]);
    }
    let first = good["members"][0].clone();
    let hole = masked(field(8, 4, 5, 2), 4, 5, f64::NAN);
    let rows = [
        ("members with different shapes", npy(&[8, 4, 6], &field(8, 4, 6, 2)), "shape_differs"),
        ("members with different shapes", npy(&[8, 20], &field(8, 4, 5, 2)), "shape_differs"),
    ];
    for (what, bytes, code) in rows {
        let second = cases.keep(&bytes);
        cases.of(KIND, good).fields(what, [("/members", json!([first, second]), "/1", code)]);
    }
    let members = json!([first, cases.keep(&npy(&[8, 4, 5], &hole))]);
    cases.of(KIND, good).accepted("mask varies between members", "/members", members);
    let each = kept(cases, &[4, 5], &[10.0; 20]);
    cases.of(KIND, good).accepted("one latitude per point", "/lat", each);
}

fn numbers(cases: &mut Cases, good: &Value) {
    let what = "too many modes";
    let members = |cases: &Cases, count: u64| json!([kept(cases, &[count, 4, 5], &field(count, 4, 5, 1))]);
    let one = members(cases, 1);
    let three = members(cases, 3);
    let five = members(cases, 5);
    let mut of = cases.of(KIND, good);
    of.fields("one sample", [("/members", one, "", "too_few_samples")]);
    of.spec(what, with(good, "/members", three), "/modes", "out_of_range");
    let free = with(&with(good, "/members", five), "/ddof", json!(5));
    of.spec("no degrees of freedom", free, "/ddof", "out_of_range");
    let pair: Vec<Value> = [1, 2].map(|seed| kept(cases, &[2, 4, 5], &field(2, 4, 5, seed))).to_vec();
    let mut each = with(good, "/members", json!(pair));
    cases.of(KIND, &each).accepted("two-sample members with a grand mean", "/center", json!("grand"));
    each["center"] = json!("member");
    cases.of(KIND, good).spec(what, each, "/modes", "out_of_range");
}

fn signatures(cases: &mut Cases, good: &Value) {
    for bytes in [b"GRIB and so on".to_vec(), b"CD".to_vec(), npy(&[8, 4, 5], &field(8, 4, 5, 1))] {
        let member = cases.keep(&bytes);
        cases.of(KIND, good).fields("not NetCDF", [("/members", json!([member]), "/0", "not_netcdf")]);
    }
    let member = cases.keep(b"CDF\x05\0\0\0\0");
    cases.of(KIND, good).accepted("only agents parse NetCDF", "/members", json!([member]));
}
