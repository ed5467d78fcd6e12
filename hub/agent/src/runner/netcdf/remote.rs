//! Lets the sandboxed NetCDF reader read any range of its input file, through a socket to the agent.
//!
//! The reader needs only a file's metadata, which may be scattered all over it. The agent thus fetches and verifies just
//! those bytes, whether the file is a blob or on a volume. A request is an offset and a length, as two little-endian
//! numbers of 8 bytes. The reply is the bytes.

use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use hdf5_reader::RangeRequestStorage;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The most bytes that one request asks for.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// How often the agent checks for cancellation while it waits for the reader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the reader's view of a file of this size.
pub fn storage(channel: UnixStream, file_bytes: u64) -> RangeRequestStorage {
    let channel = Mutex::new(channel);
    RangeRequestStorage::new(file_bytes, move |first, count| {
        let mut channel = channel.lock().unwrap_or_else(PoisonError::into_inner);
        let mut bytes = vec![0; count];
        for (first, part) in (first..).step_by(REQUEST_BYTES_MAX).zip(bytes.chunks_mut(REQUEST_BYTES_MAX)) {
            channel.write_all([first, part.len() as u64].map(u64::to_le_bytes).as_flattened())?;
            channel.read_exact(part)?;
        }
        Ok(bytes)
    })
}

/// Answers the reader's requests for parts of `blob`, until it closes its socket or asks for something impossible.
///
/// # Errors
/// If the shard is cancelled, or the blob cannot be read.
pub fn serve(mut channel: UnixStream, blob: &Digest, host: &mut dyn Host) -> Result<(), Stop> {
    let file_bytes = host.blobs().bytes(blob)?;
    if channel.set_read_timeout(Some(POLL_INTERVAL)).and(channel.set_write_timeout(Some(POLL_INTERVAL))).is_err() {
        return Ok(());
    }
    let mut request = [[0; 8]; 2];
    while transfer(16, host, |done| channel.read(&mut request.as_flattened_mut()[done..]))? {
        let [first, count] = request.map(u64::from_le_bytes);
        if count > REQUEST_BYTES_MAX as u64 || first.saturating_add(count) > file_bytes {
            break;
        }
        let mut bytes = vec![0; count as usize];
        host.read(blob, first, &mut bytes)?;
        transfer(bytes.len(), host, |done| channel.write(&bytes[done..]))?;
    }
    Ok(())
}

/// Calls `step` with the number of bytes so far, until it has moved all of them. Returns `false` if the reader has gone.
fn transfer(bytes: usize, host: &mut dyn Host, mut step: impl FnMut(usize) -> io::Result<usize>) -> Result<bool, Stop> {
    let mut done = 0;
    while done < bytes {
        host.progress(0, 1)?;
        match step(done) {
            Ok(count @ 1..) => done += count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}
