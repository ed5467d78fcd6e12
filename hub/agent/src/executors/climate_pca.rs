//! Executor for the `climate_pca` kind: runs the kernel, and parses NetCDF files for it in the sandbox.

use super::volume_files;
use crate::attempt::AgentHost;
use crate::blobs::ShardBlobs;
use crate::machine::disk;
use crate::runner::netcdf::{self, Answer, DESCRIPTION, unreadable};
use crate::runner::{self, Action, LOG, Limits, STDOUT, SandboxPolicy, Scratch};
use forge_adapters::climate_pca::FILE_FAULTS;
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::Input;
use forge_adapters::climate_pca::storage::{Filter, Storage};
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_kernels::climate_pca::Netcdf;
use forge_kernels::host::{Host, Stop};
use forge_spec::encoding::decode;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time limit for parsing a NetCDF file. It is extended by one second for every [`READ_RATE_MIN`] bytes of the file.
const PARSE_TIME: Duration = Duration::from_secs(120);
const READ_RATE_MIN: u64 = 1 << 20;
const MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// Runs a shard.
///
/// # Errors
/// Fails if the shard is cancelled, the payload is malformed or an input cannot be read.
pub fn run(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let netcdf = Sandboxed { blobs: host.shard_blobs().cloned(), policy: super::policy_of(host) };
    volume_files::run(payload, host, &|payload, host| forge_kernels::climate_pca::run(payload, host, &netcdf))
}

/// Parses each file in a sandbox of its own.
struct Sandboxed {
    blobs: Option<ShardBlobs>,
    policy: Arc<SandboxPolicy>,
}

impl Netcdf for Sandboxed {
    fn describe(&self, input: &Input, selection: &Selection, host: &mut dyn Host) -> Result<(Source, Storage), Stop> {
        let mut scratch = Scratch::with_blobs(self.blobs.as_ref(), host.resources())?;
        self.parse(input, selection, &mut scratch, host)?;
        check_answer(&scratch)?;
        let is_valid = |(source, storage): &(Source, Storage)| {
            source.grid.is_consistent()
                && source.contents.is_consistent()
                && source.annotations.is_consistent(&source.grid, source.contents.samples)
                && storage.is_consistent(&source.contents, &source.grid.canonical())
                && storage.fits(input.bytes)
        };
        let description = decode(&scratch.read(DESCRIPTION)?).filter(is_valid);
        Ok(description.ok_or_else(|| unreadable("the variable's metadata contradicts its data"))?)
    }

    fn unfilter(
        &self,
        filter: &Filter,
        chunk: &[u8],
        value_bytes: usize,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        netcdf::unfilter(filter, chunk, value_bytes, bytes_max, out).map_err(netcdf::to_job_fault)
    }
}

impl Sandboxed {
    /// Runs the reader in `scratch`. Another thread watches it, while this one answers its requests for bytes.
    fn parse(
        &self,
        input: &Input,
        selection: &Selection,
        scratch: &mut Scratch,
        host: &mut dyn Host,
    ) -> Result<(), Stop> {
        let limits = Limits::new(host.resources(), PARSE_TIME + Duration::from_secs(input.bytes / READ_RATE_MIN));
        let sandbox = runner::sandbox(scratch.base(), &self.policy)?;
        let action = Action::Netcdf { variable: selection.var.clone(), file_bytes: input.bytes };
        let unavailable =
            |error| Stop::failed(FailureCode::SandboxUnavailable, format!("cannot start the NetCDF reader: {error}"));
        let (ours, theirs) = UnixStream::pair().map_err(unavailable)?;
        let is_abandoned = &AtomicBool::new(false);
        let watch = move || {
            let mut tick = || if is_abandoned.load(Ordering::Relaxed) { Err(Stop::Cancelled) } else { Ok(()) };
            sandbox.run_with(action, Some(theirs.into()), scratch, limits, &mut tick)
        };
        std::thread::scope(|scope| {
            let watcher = std::thread::Builder::new().spawn_scoped(scope, watch).map_err(unavailable)?;
            let served = netcdf::serve(ours, &input.blob, host);
            is_abandoned.store(served.is_err(), Ordering::Relaxed);
            let ended = watcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            served.and(ended).map(drop)
        })
    }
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
