//! Executor for the `climate_pca` kind: runs the kernel, and reads NetCDF files for it in the sandbox.

use crate::attempt::AgentHost;
use crate::machine::disk;
use crate::runner::netcdf::{Answer, INPUT, SLAB, SOURCE, unreadable};
use crate::runner::{self, Action, LOG, Limits, STDOUT, SandboxPolicy, Scratch};
use forge_adapters::climate_pca::FILE_FAULTS;
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::Input;
use forge_event::{Digest, FailureCode};
use forge_kernels::blas::SimdGemm;
use forge_kernels::host::{Host, Stop};
use forge_spec::encoding::decode;
use std::time::Duration;

/// The time limit for reading one range of samples from a NetCDF file. It is extended by one second for every
/// [`READ_RATE_MIN`] bytes of the file.
const SLAB_TIME: Duration = Duration::from_secs(120);
const READ_RATE_MIN: u64 = 1 << 20;
const MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// Runs a shard.
///
/// # Errors
/// Fails if the shard is cancelled, the payload is malformed or an input cannot be read.
pub fn run(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let blobs = host.shard_blobs().cloned();
    let policy = super::policy_of(host);
    // The last input stays in its scratch directory, because its slabs are read one after another.
    let mut open: Option<(Digest, Scratch)> = None;
    let mut read = |input: &Input, selection: &Selection, first: u64, host: &mut dyn Host| {
        open.take_if(|(blob, _)| *blob != input.blob);
        let (_, scratch) = match &mut open {
            Some(open) => open,
            closed => {
                let scratch = Scratch::with_blobs(blobs.as_ref(), host.resources())?;
                scratch.add_blob(INPUT, &input.blob, host)?;
                closed.insert((input.blob, scratch))
            }
        };
        read_slab(scratch, Action::Netcdf { variable: selection.var.clone(), first }, input.bytes, &policy, host)
    };
    forge_kernels::climate_pca::run_with(payload, host, &SimdGemm::default(), &mut read)
}

/// Extracts one slab (a range of samples) of a NetCDF variable. Each slab is a separate run in the sandbox, so that
/// scratch space and time are bounded without knowing the variable's size.
fn read_slab(
    scratch: &Scratch,
    action: Action,
    file_bytes: u64,
    policy: &SandboxPolicy,
    host: &mut dyn Host,
) -> Result<(Source, Vec<u8>), Stop> {
    let limits = Limits::new(host.resources(), SLAB_TIME + Duration::from_secs(file_bytes / READ_RATE_MIN));
    let sandbox = runner::sandbox(scratch.base(), policy)?;
    sandbox.run(action, scratch, limits, &mut || host.progress(0, 1))?;
    check_answer(scratch)?;
    let source = decode::<Source>(&scratch.read(SOURCE)?);
    let slab = scratch.read(SLAB)?;
    for name in [SOURCE, SLAB] {
        scratch.remove(name);
    }
    let is_valid = |source: &Source| {
        source.grid.is_consistent()
            && source.contents.is_consistent()
            && source.annotations.is_consistent(&source.grid, source.contents.samples)
            && source.sample_values().is_multiple_of(source.runs)
            && source.version_stride.is_none_or(|stride| source.grid.points().is_multiple_of(stride))
            && !slab.is_empty()
            && (slab.len() as u64).is_multiple_of(source.sample_bytes())
    };
    Ok((source.filter(is_valid).ok_or_else(|| unreadable("the variable's metadata contradicts its data"))?, slab))
}

/// Reads the [`Answer`] that the sandboxed NetCDF reader printed before it exited, and returns any failure that it
/// reports.
fn check_answer(scratch: &Scratch) -> Result<(), Stop> {
    if disk::is_full(scratch.base()) {
        return Err(disk::full_fault("the NetCDF reader could not write its output").into());
    }
    match serde_json::from_str::<Answer>(&scratch.head(STDOUT, MESSAGE_BYTES_MAX)) {
        Ok(Ok(())) => Ok(()),
        Ok(Err((code, detail))) => {
            // The reader has parsed a client's file, so only the codes that it should report are passed on.
            Err(Stop::failed(
                FILE_FAULTS.into_iter().find(|allowed| *allowed == code).unwrap_or(FailureCode::ScratchUnwritable),
                detail,
            ))
        }
        Err(_) => Err(unreadable(format!("the reader panicked: {}", scratch.head(LOG, MESSAGE_BYTES_MAX))).into()),
    }
}
