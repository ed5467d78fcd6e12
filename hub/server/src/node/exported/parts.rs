//! Reads an exported log. An export has one *part* for each cluster format (version of the log), so an upgrade starts a
//! new part. A part is a snapshot, followed by an archive file with the events.
//!
//! Only the first part may lack the snapshot. The snapshot of a later part is the final state of the previous format.

use crate::handle::committed;
use forge_event::archive::{ArchiveError, Cursor, TRAILER_VERSION};
use forge_event::codec::FRAME_HEADER_BYTES;
use forge_event::limits::BATCH_BYTES_MAX;
use forge_log::SnapshotReader;
use forge_projections::World;
use forge_projections::replay::{Snapshot, Source, Verifier};
use std::io::{self, BufReader, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Passes every part of an exported log (a snapshot and the events that follow it) to `verifier`. Returns whether the
/// verifier can go on with a further export that continues this one.
///
/// # Errors
/// `InvalidData` if a snapshot is corrupt or something else follows a part, `Unsupported` if the container has an
/// unknown version, or the input's error. Other faults are in the verifier's report.
pub fn replay(verifier: &mut Verifier<'_>, export: impl Read) -> io::Result<bool> {
    let mut input = BufReader::new(export);
    let mut frame = read_frame(&mut input)?;
    loop {
        let mut snapshot = None;
        if forge_log::is_snapshot(&frame) {
            snapshot = Some(read_snapshot(frame.as_slice().chain(&mut input), verifier.format())?);
            frame = read_frame(&mut input)?;
        }
        if let Err(ArchiveError::Format(error)) = Cursor::open(&frame) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, error.to_string()));
        }

        let mut frames = Frames { input: &mut input, current: Ok(frame) };
        let continues = catch_unwind(AssertUnwindSafe(|| verifier.file(snapshot, &mut frames)));
        let continues = continues.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            verifier.record_panic(text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown cause"));
            false
        });
        // The verifier cannot tell a read error from the end of the file, so report any such error here.
        frames.current?;
        frame = read_frame(&mut input)?;
        if !continues || frame.is_empty() {
            return Ok(continues);
        }
        // Every part after the first must start with a snapshot.
        if !forge_log::is_snapshot(&frame) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, ArchiveError::TrailingBytes));
        }
    }
}

/// Removes the first part from a verified export, and returns its snapshot, which may be empty, and its archive file.
pub(super) fn split_off<'a>(export: &mut &'a [u8]) -> io::Result<(&'a [u8], &'a [u8])> {
    let part = *export;
    if forge_log::is_snapshot(part) {
        // Read the snapshot only to advance `export` past it. The number of bytes consumed is its length.
        SnapshotReader::open(&mut *export)?.section(|_| ())?;
    }
    let (snapshot, rest) = part.split_at(part.len() - export.len());
    // Skip the archive file's frames, up to and including its trailer.
    while read_frame(export)?.first().is_some_and(|version| *version != TRAILER_VERSION) {}
    Ok((snapshot, &rest[..rest.len() - export.len()]))
}

/// The frames of one archive file, starting with its header, which has been read already.
struct Frames<'a> {
    input: &'a mut dyn Read,
    current: io::Result<Vec<u8>>,
}

impl Source for Frames<'_> {
    fn bytes_from(&mut self, offset: usize) -> &[u8] {
        if offset > 0 {
            self.current = read_frame(self.input);
        }
        self.current.as_deref().unwrap_or_default()
    }
}

/// Reads the next frame without checking it. The result is incomplete if the input ends or the frame is too long.
fn read_frame(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut frame = Vec::new();
    Read::take(&mut *input, FRAME_HEADER_BYTES as u64).read_to_end(&mut frame)?;
    // The header starts with a version byte, followed by the body's length in four bytes.
    if let Some(length) = frame.get(1..).and_then(|after_version| after_version.first_chunk()) {
        let length = u64::from(u32::from_le_bytes(*length));
        Read::take(input, length.min(BATCH_BYTES_MAX as u64)).read_to_end(&mut frame)?;
    }
    Ok(frame)
}

/// Reads one snapshot of an export. A state that cannot be decoded is reported in the [`Snapshot`], not as an error.
fn read_snapshot(input: impl Read, own_format: u8) -> io::Result<Snapshot> {
    let mut reader = SnapshotReader::open(input)?;
    let format = reader.version().format;
    let format_check = reader.check_readable(own_format);
    let state = reader.section(|state| {
        format_check?;
        if format == own_format { decode_exactly(state) } else { committed::decode(state) }
    })?;
    Ok(Snapshot { format, head: reader.head(), state: state.map_err(|error| error.to_string()) })
}

/// Decodes a snapshot's state, and checks that the bytes are exactly what encoding that state produces. Someone who
/// forges an export could otherwise add a field that this release ignores when it verifies the state, but that the next
/// release would import.
fn decode_exactly(state: &mut dyn Read) -> io::Result<World> {
    let mut bytes = Vec::new();
    state.read_to_end(&mut bytes)?;
    let world = committed::decode(&mut bytes.as_slice())?;
    let mut encoded = blake3::Hasher::new();
    committed::encode(&world, &mut encoded)?;
    if encoded.finalize() != blake3::hash(&bytes) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the snapshot is not the exact encoding of its state, so it may contain data that cannot be verified",
        ));
    }
    Ok(world)
}
