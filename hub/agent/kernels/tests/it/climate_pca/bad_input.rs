//! Errors at submission.

use super::files::{FLOAT, GRID, field, latitudes, netcdf, north, npy, variable};
use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, SpecFault};
use forge_event::FailureCode;
use serde_json::{Value, json};

fn good(blobs: &MemoryBlobs) -> Value {
    let member = blobs.keep(&npy(&[8, 4, 5], &field(8, 4, 5, 1))).to_string();
    let lat = blobs.keep(&npy(&[4], &latitudes(4))).to_string();
    json!({"members": [member], "layout": "npy", "lat": lat, "weights": "sqrt_cos_lat", "modes": 3, "mask": "nan",
        "outputs": ["eofs"]})
}

/// Validates a spec and then its inputs, returning the canonical spec.
fn faults(blobs: &MemoryBlobs, spec: &Value) -> Result<String, Vec<SpecFault>> {
    let checked = ClimatePca.check_spec(spec, None)?;
    ClimatePca.check_inputs(&checked.spec, blobs)?;
    Ok(String::from_utf8(checked.spec).expect("canonical JSON is UTF-8"))
}

fn first(blobs: &MemoryBlobs, spec: &Value) -> (String, FailureCode, String) {
    let faults = faults(blobs, spec).expect_err("the input is bad");
    (faults[0].pointer.clone(), faults[0].code, faults[0].fix.clone().unwrap_or_default())
}

/// Returns the first error after changing one field of a valid spec.
fn changed(field: &str, value: Value) -> (String, FailureCode, String) {
    let blobs = MemoryBlobs::default();
    let mut spec = good(&blobs);
    if value == "REMOVE" {
        spec.as_object_mut().expect("an object").remove(field);
    } else {
        spec[field] = value;
    }
    first(&blobs, &spec)
}

fn expect(found: (String, FailureCode, String), pointer: &str, code: FailureCode) -> String {
    assert_eq!((&*found.0, found.1), (pointer, code));
    found.2
}

/// Returns the first error for a member with these bytes. `more` overrides spec fields.
fn member(bytes: &[u8], more: Value) -> (String, FailureCode, String) {
    let blobs = MemoryBlobs::default();
    let mut spec = good(&blobs);
    spec["members"] = json!([blobs.keep(bytes).to_string()]);
    for (key, value) in more.as_object().expect("fields") {
        spec[key] = value.clone();
    }
    first(&blobs, &spec)
}

const NETCDF: &str = r#"{"layout":"netcdf","var":"t","lat":"from_file","mask":"fill"}"#;

fn netcdf_member(bytes: &[u8]) -> (String, FailureCode, String) {
    member(bytes, serde_json::from_str(NETCDF).expect("JSON"))
}

#[test]
fn valid_specs_are_accepted_and_canonical() {
    let blobs = MemoryBlobs::default();
    let spec = good(&blobs);
    let canonical = faults(&blobs, &spec).expect("valid spec");
    let member = spec["members"][0].as_str().expect("a string");
    let lat = spec["lat"].as_str().expect("a string");
    let expected = format!(
        "{{\"members\":[\"{member}\"],\"manifest\":null,\"layout\":\"npy\",\"var\":null,\"lat\":\"{lat}\",\
         \"weights\":\"sqrt_cos_lat\",\"area\":null,\"area_var\":null,\"center\":\"grand\",\
         \"deseasonalize\":\"none\",\"detrend\":false,\"ddof\":1,\"modes\":3,\
         \"mask\":\"nan\",\"outputs\":[\"eofs\"],\"strict\":false}}"
    );
    assert_eq!(canonical, expected);
    let inputs = ClimatePca.check_spec(&spec, None).expect("valid spec").inputs;
    assert_eq!(inputs.len(), 2);
    let mut spec: Value = serde_json::from_str(NETCDF).expect("JSON");
    for (key, value) in good(&blobs).as_object().expect("an object") {
        spec.as_object_mut().expect("an object").entry(key).or_insert(value.clone());
    }
    let file = netcdf(false, GRID, 0, &[north(), variable(&[0, 1, 2], FLOAT)]);
    spec["members"] = json!([blobs.keep(&file).to_string()]);
    assert!(faults(&blobs, &spec).is_ok());
}

#[test]
fn faults_come_with_advice() {
    assert_eq!(
        expect(changed("members", json!("REMOVE")), "/spec/members", FailureCode::MissingField),
        "add `members=@sst.nc`"
    );
    let near = expect(changed("weights", json!("cos_lap")), "/spec/weights", FailureCode::UnknownValue);
    assert_eq!(near, "did you mean `cos_lat`?");
    let fix = expect(netcdf_member(b"GRIB and so on"), "/spec/members/0", FailureCode::NotNetcdf);
    assert!(fix.contains("cdo -f nc4 copy"), "{fix}");
    let few = member(&npy(&[3, 4, 5], &field(3, 4, 5, 1)), json!({}));
    assert_eq!(expect(few, "/spec/modes", FailureCode::OutOfRange), "set `modes=2`");
}

#[test]
fn inputs_at_the_limits_are_accepted() {
    let blobs = MemoryBlobs::default();
    let mut spec = good(&blobs);
    spec["members"] = json!(vec![spec["members"][0].clone(); 512]);
    spec["modes"] = json!(256);
    assert!(ClimatePca.check_spec(&spec, None).is_ok(), "256 modes fit without a reconstruction");
    spec["outputs"] = json!(["reconstruction"]);
    spec["modes"] = json!(3);
    assert!(ClimatePca.check_spec(&spec, None).is_ok());
    // Mask all but three grid points. That is the fewest from which the spec's three modes can be computed, so the job
    // must still be accepted.
    let mut values = field(8, 4, 5, 1);
    values.as_chunks_mut::<20>().0.iter_mut().for_each(|sample| sample[3..].fill(f64::NAN));
    let mut spec = good(&blobs);
    spec["members"] = json!([blobs.keep(&npy(&[8, 4, 5], &values)).to_string()]);
    assert!(faults(&blobs, &spec).is_ok());
}
