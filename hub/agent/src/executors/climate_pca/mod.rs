//! Executor for the `climate_pca` kind: runs the kernel, and converts NetCDF-4 files to classic ones, which happens
//! in the sandbox.

mod cdf5;
mod netcdf4;

use super::blas::SimdGemm;
use crate::disk;
use crate::runner::{self, LOG, Limits, STDOUT, Scratch, Task};
use forge_adapters::climate_pca::convert::{ConvertedMember, PERMANENT, PIECES_MAX};
use forge_adapters::climate_pca::stage::{Payload, Stage};
use forge_adapters::encoding::encode;
use forge_event::{Digest, ShardReportedFailed};
use forge_kernels::host::{Host, Stop};
use netcdf4::unreadable;
use std::io::Write;
use std::time::Duration;

/// The scratch files that the reader reads and writes.
const INPUT: &str = "in";
const PIECE: &str = "piece";
/// The reader gets this long for a piece, plus a second per [`READ_RATE_MIN`] bytes of the file.
const PIECE_TIME: Duration = Duration::from_secs(120);
const READ_RATE_MIN: u64 = 1 << 20;
const MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// What the reader prints, as JSON: the number of pieces, or the code and detail of a failure.
type Answer = Result<usize, (String, String)>;

/// Runs a shard.
///
/// # Errors
/// Fails if the shard is cancelled, the payload is malformed or an input cannot be read.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let Some(Payload { body, shard }) = Payload::decode(payload) else { return Err(Stop::BadPayload) };
    let Stage::Convert { var, files } = body.stage else {
        return forge_kernels::climate_pca::run_with(payload, host, &SimdGemm::default());
    };
    let (file, _) = files.get(shard as usize).ok_or(Stop::BadPayload)?;
    Ok(encode(&ConvertedMember::new(converted(file, &var, host)?)))
}

/// Converts a file and returns the `(blob, size)` pieces of the classic file.
///
/// Each piece is a task of its own, so that scratch space and time are bounded without knowing the variable's size.
fn converted(file: &Digest, variable: &str, host: &mut dyn Host) -> Result<Vec<(Digest, u64)>, Stop> {
    let scratch = Scratch::for_shard(host)?;
    let sandbox = runner::sandbox(scratch.base())?;
    scratch.add_blob(INPUT, file, host)?;
    let limits = Limits::new(host.resources(), PIECE_TIME + Duration::from_secs(scratch.bytes(INPUT)? / READ_RATE_MIN));
    let mut pieces = Vec::new();
    loop {
        let task = Task::Netcdf4 { variable: variable.into(), piece: pieces.len() };
        sandbox.run(task, &scratch, limits, &mut || host.progress(0, 1))?;
        let count = piece_count(&scratch)?;
        pieces.push(host.blobs().put(&mut scratch.parts(PIECE.into(), 0..scratch.bytes(PIECE)?))?);
        scratch.remove(PIECE);
        host.progress(pieces.len() as u64, count as u64)?;
        if pieces.len() >= count {
            return Ok(pieces);
        }
    }
}

/// Reads the [`Answer`] of a reader that has exited.
fn piece_count(scratch: &Scratch) -> Result<usize, Stop> {
    if disk::is_full(scratch.base()) {
        return Err(disk::full_fault("the NetCDF-4 reader could not write its output").into());
    }
    match serde_json::from_str::<Answer>(&scratch.head(STDOUT, MESSAGE_BYTES_MAX)) {
        Ok(Ok(count)) => Ok(count.min(PIECES_MAX)),
        Ok(Err((code, detail))) => {
            let mut known = PERMANENT.iter().map(|(known, _)| *known).chain([ShardReportedFailed::DISK_FULL]);
            Err(Stop::failed(known.find(|known| *known == code).unwrap_or("scratch-unwritable"), detail))
        }
        Err(_) => Err(unreadable(format!("the reader panicked: {}", scratch.head(LOG, MESSAGE_BYTES_MAX))).into()),
    }
}

/// The body of [`Task::Netcdf4`], which runs in the scratch directory. Returns the exit code.
pub(crate) fn convert_in_sandbox(variable: &str, piece: usize) -> i32 {
    let answer: Answer =
        netcdf4::convert(INPUT, variable, piece, PIECE).map_err(|fault| (fault.code.into(), fault.detail));
    let answer = serde_json::to_string(&answer).expect("an answer is JSON");
    i32::from(writeln!(std::io::stdout(), "{answer}").is_err())
}
