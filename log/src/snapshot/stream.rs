//! The snapshot format, which is written and read as a stream.
//!
//! ```text
//! header     frame, version 4: SnapshotHead
//! section    data frames of up to 256 KiB, then an end frame: BLAKE3 of the header's frame and the section's data
//! ```
//!
//! The first section is the in-memory state. In a snapshot that is sent to another node, a second section holds the
//! state machine's on-disk data (the projection).

use crate::encoding::{check_format, from_bytes, to_bytes};
use crate::handover::Handover;
use crate::types::{LogId, StoredMembership};
use forge_event::codec::{FRAME_HEADER_BYTES, frame, unframe};
use forge_event::{Head, Version};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};

pub(super) const VERSION: u8 = 4;
pub(super) const MAGIC: [u8; 8] = *b"FORGESNP";
/// The version bytes of a section's frames.
const DATA: u8 = 1;
const END: u8 = 255;
/// Maximum payload size of a frame.
const CHUNK_BYTES: usize = 256 * 1024;

/// The header of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    magic: [u8; 8],
    /// The build that wrote the state.
    pub version: Version,
    /// The chain head after the last applied batch.
    pub head: Head,
    /// The last entry that was applied to the state.
    #[serde(with = "crate::encoding::frozen")]
    pub log_id: Option<LogId>,
    #[serde(with = "crate::encoding::frozen")]
    pub members: StoredMembership,
    /// The points at which upgrades ended earlier cluster formats, oldest first. Empty if the snapshot belongs to no
    /// Raft log.
    pub handovers: Vec<Handover>,
}

impl SnapshotHead {
    pub fn new(version: Version, head: Head, log_id: Option<LogId>, members: StoredMembership) -> Self {
        SnapshotHead { magic: MAGIC, version, head, log_id, members, handovers: Vec::new() }
    }

    pub fn with_handovers(self, handovers: Vec<Handover>) -> Self {
        SnapshotHead { handovers, ..self }
    }
}

/// Returns whether a file that starts with these bytes is a snapshot. 17 bytes suffice.
pub fn is_snapshot(start: &[u8]) -> bool {
    start.get(FRAME_HEADER_BYTES..).is_some_and(|payload| payload.starts_with(&MAGIC))
}

/// Writes a snapshot, buffering at most 256 KiB.
pub struct SnapshotWriter<W> {
    out: W,
    /// A hasher that has consumed the header. Each section's digest starts from a copy of it.
    hasher: blake3::Hasher,
}

impl<W: Write> SnapshotWriter<W> {
    /// Starts a standalone snapshot of the state at `head`. It has no Raft position or membership, so it belongs to no
    /// Raft log.
    ///
    /// # Errors
    /// If `out` fails.
    pub fn new(out: W, version: Version, head: Head) -> io::Result<Self> {
        SnapshotWriter::with_head(out, &SnapshotHead::new(version, head, None, StoredMembership::default()))
    }

    pub(crate) fn with_head(mut out: W, head: &SnapshotHead) -> io::Result<Self> {
        let header = frame(VERSION, &to_bytes(head));
        out.write_all(&header)?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&header);
        Ok(SnapshotWriter { out, hasher })
    }

    /// Appends whatever `write` writes as the next section.
    ///
    /// # Errors
    /// The output's error, even if `write` replaced it with its own, or else the error from `write`.
    pub fn section(&mut self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut section =
            SectionWriter { out: &mut self.out, hasher: self.hasher.clone(), chunk: Vec::new(), failure: None };
        let written = write(&mut section);
        if let Some(output_error) = section.failure.take() {
            return Err(output_error);
        }
        written?;
        section.write_chunk()?;
        section.out.write_all(&frame(END, section.hasher.finalize().as_bytes()))
    }

    /// Appends the next section of another snapshot.
    pub(crate) fn copy_section(&mut self, from: &mut SnapshotReader<impl Read>) -> io::Result<()> {
        self.section(|out| from.section(|data| io::copy(data, out))?.map(drop))
    }
}

struct SectionWriter<'a> {
    out: &'a mut dyn Write,
    hasher: blake3::Hasher,
    chunk: Vec<u8>,
    /// The output's error, kept because serializers discard the cause of a failed write.
    failure: Option<io::Error>,
}

impl SectionWriter<'_> {
    fn write_chunk(&mut self) -> io::Result<()> {
        if !self.chunk.is_empty() {
            self.hasher.update(&self.chunk);
            self.out.write_all(&frame(DATA, &self.chunk))?;
            self.chunk.clear();
        }
        Ok(())
    }
}

impl Write for SectionWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.failure.is_none() && self.chunk.len() == CHUNK_BYTES {
            self.failure = self.write_chunk().err();
        }
        if let Some(failure) = &self.failure {
            return Err(copy_of(failure));
        }
        let accepted_bytes = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..accepted_bytes]);
        Ok(accepted_bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads and verifies a snapshot, buffering at most 512 KiB. It never reads past the section that was asked for, so
/// other data may follow a snapshot in the same stream.
///
/// # Examples
///
/// ```
/// use forge_event::{Head, Version};
/// use forge_log::{SnapshotReader, SnapshotWriter};
///
/// let mut bytes = Vec::new();
/// SnapshotWriter::new(&mut bytes, Version::CURRENT, Head::default())?.section(|out| out.write_all(b"state"))?;
///
/// let mut reader = SnapshotReader::open(bytes.as_slice())?;
/// assert_eq!(reader.section(|state| std::io::read_to_string(state))??, "state");
/// # std::io::Result::Ok(())
/// ```
pub struct SnapshotReader<R> {
    input: R,
    pub(crate) header: SnapshotHead,
    /// A hasher that has consumed the header. Each section's digest starts from a copy of it.
    hasher: blake3::Hasher,
}

impl<R: Read> SnapshotReader<R> {
    /// Reads the header of a snapshot of any cluster format.
    ///
    /// # Errors
    /// `InvalidData` if it is corrupt, or `Unsupported` if the stream has an unknown layout.
    pub fn open(mut input: R) -> io::Result<Self> {
        let (version, payload) = read_frame(&mut input)?;
        if !payload.starts_with(&MAGIC) {
            return Err(corrupt("invalid magic number"));
        }
        check_format("the snapshot", version, VERSION)?;
        let header = from_bytes(&payload, "the header").map_err(corrupt)?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&frame(version, &payload));
        Ok(SnapshotReader { input, header, hasher })
    }

    /// The build that wrote the state.
    pub fn version(&self) -> Version {
        self.header.version
    }

    /// Checks that a build with the cluster format `format` can read or import the state.
    ///
    /// # Errors
    /// `Unsupported` unless the snapshot has that format, or one that such a build imports.
    pub fn check_readable(&self, format: u8) -> io::Result<()> {
        let found = self.version();
        if found.format == format || forge_event::imports_format(format, found.format) {
            return Ok(());
        }
        let own = Version::with_format(format);
        let text =
            format!("the snapshot was written by release {found}, but this build is {own}; use {}", found.release);
        Err(io::Error::new(io::ErrorKind::Unsupported, text))
    }

    /// The chain head after the last batch that the state reflects.
    pub fn head(&self) -> Head {
        self.header.head
    }

    /// Passes the next section to `read`, and skips whatever it leaves unread. `read` gets the last bytes of a section
    /// only once the whole section has been verified.
    ///
    /// # Errors
    /// `InvalidData` if the section is corrupt or missing, or the input's error.
    pub fn section<T>(&mut self, read: impl FnOnce(&mut dyn Read) -> T) -> io::Result<T> {
        let input = &mut self.input;
        let hasher = self.hasher.clone();
        let mut section = SectionReader { input, hasher, chunk: io::Cursor::default(), next: None, failure: None };
        section.next = section.read_chunk()?;
        let value = read(&mut section);
        let skipped = io::copy(&mut section, &mut io::sink());
        if let Some(input_error) = section.failure {
            return Err(input_error);
        }
        skipped.map(|_| value)
    }

    /// Checks that the input ends here.
    ///
    /// # Errors
    /// `InvalidData` if it does not, or the input's error.
    pub fn finish(self) -> io::Result<()> {
        match io::copy(&mut self.input.take(1), &mut io::sink())? {
            0 => Ok(()),
            _ => Err(corrupt("trailing bytes")),
        }
    }
}

struct SectionReader<'a> {
    input: &'a mut dyn Read,
    hasher: blake3::Hasher,
    chunk: io::Cursor<Vec<u8>>,
    /// The following chunk, or `None` once the end frame has been verified.
    next: Option<Vec<u8>>,
    /// The error that ended the read, kept because deserializers discard the cause of a failed read.
    failure: Option<io::Error>,
}

impl SectionReader<'_> {
    /// Returns the next chunk of data, or `None` after an end frame with the right digest.
    fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        match read_frame(self.input)? {
            (DATA, chunk) if !chunk.is_empty() => {
                self.hasher.update(&chunk);
                Ok(Some(chunk))
            }
            (END, digest) if self.hasher.finalize() == digest[..] => Ok(None),
            _ => Err(corrupt("checksum mismatch")),
        }
    }
}

impl Read for SectionReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Stay one frame ahead, so that the last chunk is handed out only after the digest has been verified.
        let is_chunk_consumed = self.chunk.position() == self.chunk.get_ref().len() as u64;
        if is_chunk_consumed && let Some(chunk) = self.next.take() {
            match self.read_chunk() {
                Ok(next) => (self.chunk, self.next) = (io::Cursor::new(chunk), next),
                Err(error) => self.failure = Some(error),
            }
        }
        match &self.failure {
            Some(failure) => Err(copy_of(failure)),
            None => self.chunk.read(buffer),
        }
    }
}

/// Returns the version and payload of the next frame.
fn read_frame(input: &mut dyn Read) -> io::Result<(u8, Vec<u8>)> {
    let mut fill = |buffer: &mut [u8]| match input.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(corrupt("it is truncated")),
        read => read,
    };
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    fill(&mut bytes)?;
    // The payload's length follows the frame's version byte.
    let length = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]) as usize;
    if length > CHUNK_BYTES {
        return Err(corrupt("invalid frame length"));
    }
    bytes.resize(FRAME_HEADER_BYTES + length, 0);
    fill(&mut bytes[FRAME_HEADER_BYTES..])?;
    let (version, ..) = unframe(&bytes, CHUNK_BYTES).map_err(corrupt)?;
    Ok((version, bytes.split_off(FRAME_HEADER_BYTES)))
}

fn corrupt(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is corrupt: {reason}"))
}

fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
