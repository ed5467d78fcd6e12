//! Tests of `climate_pca`: conformance, agreement with reference implementations, and invalid inputs.

mod attributes;
mod bad_input;
mod checks;
mod conformance;
#[path = "../../../../../../projections/adapters/tests/bad_input/files.rs"]
mod files;
mod golden;
mod oracle;

use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_kernels::climate_pca as kernel;
use serde_json::Value;

/// Builds a test job that runs at several shard sizes.
pub fn bench<'a>(blobs: &'a MemoryBlobs, spec: Value, groupings: &[Option<u64>]) -> TestJob<'a> {
    TestJob { adapter: &ClimatePca, spec, groupings: groupings.to_vec(), blobs, run: &kernel::run }
}

/// Loads the shape and values of an array that a result document refers to.
pub fn array(blobs: &MemoryBlobs, reference: &Value) -> (Vec<u64>, Vec<f64>) {
    let digest = reference["digest"].as_str().expect("a reference has a digest").parse().expect("a digest");
    let bytes = blobs.get(&digest).expect("the array is stored");
    assert_eq!(reference["bytes"], bytes.len());
    let header = forge_adapters::npy::Header::of_slice(&bytes).expect("an array");
    let data = &bytes[header.data_start as usize..];
    let values = data.chunks_exact(8).map(|b| f64::from_le_bytes(b.try_into().expect("eight bytes")));
    (header.shape, values.collect())
}
