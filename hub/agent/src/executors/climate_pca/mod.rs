//! Executor for the `climate_pca` kind: runs the kernel, and converts NetCDF-4 files to classic ones, which needs
//! `std`.

mod cdf5;
mod netcdf4;
#[cfg(test)]
mod tests;

use super::blas::SimdGemm;
use forge_adapters::climate_pca::convert::ConvertedMember;
use forge_adapters::climate_pca::stage::{Payload, Stage};
use forge_adapters::encoding::encode;
use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::Fault;
use netcdf4::unreadable;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// Give up on a file if the reader thread is silent for this long.
const IDLE_MAX: Duration = Duration::from_secs(120);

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
    Ok(encode(&ConvertedMember::new(converted(file, var, host)?)))
}

/// A request from the reader thread.
enum ReaderMessage {
    Read {
        first: u64,
        count: usize,
        reply: SyncSender<Vec<u8>>,
    },
    /// Stores the next piece of the classic file.
    Keep(Vec<u8>),
    Done(Result<(), Fault>),
}

/// Converts a file and returns the `(blob, size)` pieces of the classic file.
///
/// The reader runs on its own thread, because the library needs a `'static` source and so that a panic on a corrupt
/// file takes down only that thread.
fn converted(file: &Digest, var: String, host: &mut dyn Host) -> Result<Vec<(Digest, u64)>, Stop> {
    let bytes = host.blobs().bytes(file)?;
    let (sender, requests) = sync_channel(0);
    let reader = move || {
        let source = sender.clone();
        let read = move |first, count| {
            let (reply, response) = sync_channel(1);
            source.send(ReaderMessage::Read { first, count, reply }).ok()?;
            response.recv().ok()
        };
        let mut keep = |piece| sender.send(ReaderMessage::Keep(piece)).is_ok();
        let done = netcdf4::convert(bytes, Arc::new(read), &var, &mut keep);
        // The receiver is gone if the shard was cancelled.
        let _ = sender.send(ReaderMessage::Done(done));
    };
    let thread = thread::Builder::new().name("netcdf4".into()).spawn(reader);
    thread.map_err(|error| Stop::failed("agent-threads", error.to_string()))?;
    serve(file, &requests, host)
}

/// Serves the reader's requests until it finishes.
fn serve(file: &Digest, requests: &Receiver<ReaderMessage>, host: &mut dyn Host) -> Result<Vec<(Digest, u64)>, Stop> {
    let mut pieces = Vec::new();
    let mut last_message = Instant::now();
    loop {
        host.progress(0)?;
        let message = match requests.recv_timeout(PROGRESS_INTERVAL) {
            Ok(message) => message,
            Err(RecvTimeoutError::Timeout) if last_message.elapsed() < IDLE_MAX => continue,
            Err(RecvTimeoutError::Timeout) => return Err(unreadable("the reader timed out").into()),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(unreadable("the reader crashed; the file may be corrupt").into());
            }
        };
        match message {
            ReaderMessage::Read { first, count, reply } => {
                let mut buffer = vec![0; count];
                host.read(file, first, &mut buffer)?;
                // If the reader has given up, its next message has_cf_metadata why.
                let _ = reply.send(buffer);
            }
            ReaderMessage::Keep(piece) => pieces.push((host.put(&piece)?, piece.len() as u64)),
            ReaderMessage::Done(Ok(())) => return Ok(pieces),
            ReaderMessage::Done(Err(fault)) => return Err(fault.into()),
        }
        last_message = Instant::now();
    }
}
