//! Tests of `climate_pca`: conformance, results of other programs, invalid inputs.

mod attributes;
mod bad_input;
mod conformance;
mod damage;
#[path = "../../../../../../projections/adapters/tests/bad_input/files.rs"]
mod files;
mod golden;
mod oracle;

use forge_adapters::climate_pca::ClimatePca;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_kernels::climate_pca as kernel;
use serde_json::Value;

/// A job of this family with several shard sizes.
pub fn bench<'a>(blobs: &'a MemoryBlobs, spec: Value, groupings: &[Option<u64>]) -> TestJob<'a> {
    TestJob { adapter: &ClimatePca, spec, groupings: groupings.to_vec(), blobs, run: &kernel::run }
}

/// Values and shape of an array that a document refers to.
pub fn array(blobs: &MemoryBlobs, reference: &Value) -> (Vec<u64>, Vec<f64>) {
    let digest = reference["digest"].as_str().expect("a reference has a digest").parse().expect("a digest");
    let bytes = blobs.get(&digest).expect("the array was kept");
    assert_eq!(reference["bytes"], bytes.len());
    let header = forge_adapters::npy::Header::of_slice(&bytes).expect("an array");
    let data = &bytes[header.data_start as usize..];
    let values = data.chunks_exact(8).map(|b| f64::from_le_bytes(b.try_into().expect("eight bytes")));
    (header.shape, values.collect())
}
