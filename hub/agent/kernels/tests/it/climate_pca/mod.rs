//! Tests of `climate_pca`: conformance, agreement with reference implementations, and invalid inputs.

mod areas_and_trends;
mod attributes;
mod audit;
mod bad_input;
mod checks;
mod conformance;
mod coordinates;
mod errors;
#[path = "../../../../../../projections/adapters/tests/it/bad_input/files.rs"]
mod files;
mod golden;
mod iteration;
mod metadata;
mod oracle;
mod reading;

use crate::stages::StagedJob;
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::members::job_fault;
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::Input;
use forge_adapters::climate_pca::storage::{Filter, Storage};
use forge_agent::runner::netcdf;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_contract::adapter::{Adapter, Fault, PlanHints};
use forge_event::FailureCode;
use forge_kernels::climate_pca::Netcdf;
use forge_kernels::host::{Host, Stop};
use netcdf_reader::{BytesStorage, NcFile};
use serde_json::{Value, json};
use std::sync::Arc;

/// Parses NetCDF files as an agent does, but without a sandbox.
struct Trusted;

impl Netcdf for Trusted {
    fn describe(&self, input: &Input, selection: &Selection, host: &mut dyn Host) -> Result<(Source, Storage), Stop> {
        let file = BytesStorage::new(host.blobs().whole(&input.blob, input.bytes)?);
        Ok(netcdf::describe(Arc::new(file), selection.var.as_deref())?)
    }

    fn unfilter(
        &self,
        filter: &Filter,
        chunk: &[u8],
        value_bytes: usize,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        netcdf::unfilter(filter, chunk, value_bytes, bytes_max, out).map_err(|fault| job_fault(fault.at("")))
    }
}

pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    forge_kernels::climate_pca::run(payload, host, &Trusted)
}

/// Builds a job that runs stage by stage.
pub fn staged(blobs: &MemoryBlobs, spec: Value, shard_cells: Option<u64>) -> StagedJob<'_> {
    StagedJob {
        adapter: &ClimatePca,
        spec,
        hints: PlanHints { shard_cells, cpus: 1, ..PlanHints::default() },
        blobs,
        run: &run,
    }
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

/// Returns a job's result document or the code and detail of its error. They must be the same whether one shard computes
/// everything or each block has its own.
pub fn outcome(blobs: &MemoryBlobs, spec: Value) -> Result<Value, (FailureCode, String)> {
    let job = bench(blobs, spec, &[None]);
    let [whole, spread] = [None, Some(1)].map(|cells| job.job(cells, false));
    assert_eq!(whole, spread);
    whole.map(|document| serde_json::from_slice(&document).expect("JSON"))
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
