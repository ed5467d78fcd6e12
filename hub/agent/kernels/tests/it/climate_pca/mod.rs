//! Tests of `climate_pca`: conformance, agreement with reference implementations, and invalid inputs.

mod areas_and_trends;
mod attributes;
mod bad_input;
mod checks;
mod conformance;
mod coordinates;
mod errors;
#[path = "../../../../../../projections/adapters/tests/it/bad_input/files.rs"]
mod files;
mod golden;
mod metadata;
mod oracle;
mod reading;

use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use forge_kernels::blas::SimdGemm;
use forge_kernels::host::{Host, Stop};
use netcdf_reader::NcFile;
use serde_json::{Value, json};

/// Runs a shard as an agent does, but reads NetCDF files without a sandbox.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    forge_kernels::climate_pca::run_with(payload, host, &SimdGemm::default(), &mut |input, selection, first, host| {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), host.blobs().whole(&input.blob, input.bytes)?).expect("the file is writable");
        Ok(forge_agent::runner::netcdf::extract(file.path(), selection.var.as_deref(), first)?)
    })
}

/// Opens the NetCDF file that a result document refers to.
pub fn netcdf_output(blobs: &MemoryBlobs, document: &Value) -> NcFile {
    let blob = document["netcdf"]["digest"].as_str().and_then(|digest| digest.parse().ok()).expect("a digest");
    NcFile::from_bytes(&blobs.get(&blob).expect("the file is stored")).expect("a NetCDF file")
}

/// Returns a spec with these files as members, and the fields of `more`.
pub fn spec_of(blobs: &MemoryBlobs, files: &[Vec<u8>], mut more: Value) -> Value {
    more["members"] = json!(files.iter().map(|file| blobs.keep(file).to_string()).collect::<Vec<_>>());
    more
}

/// Runs a job once, and returns its result document or the code and detail of its error.
pub fn outcome(blobs: &MemoryBlobs, spec: Value) -> Result<Value, (FailureCode, String)> {
    bench(blobs, spec, &[None]).job(None, false).map(|document| serde_json::from_slice(&document).expect("JSON"))
}

/// Asserts that a job is refused with `code`, and returns its result document once it waives that code.
#[track_caller]
pub fn waived(blobs: &MemoryBlobs, mut spec: Value, code: FailureCode) -> Value {
    let checked = ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
    let (found, message) = match ClimatePca.check_inputs(&checked, blobs) {
        Ok(()) => outcome(blobs, spec.clone()).expect_err("the job fails"),
        Err(faults) => (faults[0].code, faults[0].fix.clone().unwrap_or_default()),
    };
    assert!(found == code && message.ends_with(&format!("add `waive={code}`")), "{found}: {message}");
    spec["waive"] = json!([code]);
    outcome(blobs, spec).expect("the job succeeds with the waiver")
}

/// Builds a test job that runs at several shard sizes.
pub fn bench<'a>(blobs: &'a MemoryBlobs, spec: Value, groupings: &[Option<u64>]) -> TestJob<'a> {
    TestJob { adapter: &ClimatePca, spec, groupings: groupings.to_vec(), blobs, run: &run }
}

/// Loads the shape and values of an array that a result document refers to.
pub fn array(blobs: &MemoryBlobs, reference: &Value) -> (Vec<u64>, Vec<f64>) {
    let digest = reference["digest"].as_str().expect("a reference has a digest").parse().expect("a digest");
    let bytes = blobs.get(&digest).expect("the array is stored");
    assert_eq!(reference["bytes"], bytes.len());
    let header = forge_adapters::npy::Header::of_slice(&bytes).expect("an array");
    let data = &bytes[header.data_start as usize..];
    let values = data.as_chunks().0.iter().copied().map(f64::from_le_bytes);
    (header.shape, values.collect())
}
