//! Files of the archive, written once and read turn by turn. Their format is in `log/event/README.md`.
//!
//! Beside each file lies a small note (`.note`) with its digest and its place in the log, written after the file was
//! verified. A file without note is not trusted until it was read again.

use super::{HeldSegments, corrupt, io_error};
use crate::encoding::{check_format, from_bytes, to_bytes};
use crate::files::{FileWriter, Files};
use crate::log::{ReadBatch, ReadError, SealedSegment};
use bytes::{Buf, Bytes, BytesMut};
use forge_event::archive::{
    HEADER_BYTES_MAX, HEADER_VERSION, Header, MAGIC, TRAILER_VERSION, Trailer, encode_header, encode_trailer,
};
use forge_event::codec::{FRAME_HEADER_BYTES, decode_with_spans, frame, unframe};
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{Digest, EventIndex, Head};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub const FOLDER: &str = "archive";
const PARTIAL_SUFFIX: &str = ".stub";
const NOTE_VERSION: u8 = 2;
/// Longest `.note` file. Units: bytes.
const NOTE_BYTES_MAX: usize = 4096;
/// Bytes per read of a file.
const READ_BYTES: usize = 256 * 1024;

/// An archive file and what its note says of it.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    pub name: String,
    pub sealed: SealedSegment,
}

impl SegmentFile {
    /// Writes the note of a verified file. From now on [`list`] finds the file.
    pub fn write_note(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        let mut note = files.create(&format!("{}.note", self.name))?;
        note.write(&frame(NOTE_VERSION, &to_bytes(&self.sealed)))?;
        note.finish()
    }

    /// Removes the file after its note.
    pub fn discard(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        files.remove(&format!("{}.note", self.name))?;
        files.remove(&self.name)
    }
}

pub fn segment_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}.segment", first.0)
}

/// The name of [`HeldSegments::partial`].
pub fn partial_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}{PARTIAL_SUFFIX}", first.0)
}

/// Lists the archive files on disk. A file that is missing or has the wrong length counts as damaged. A missing note is
/// written again.
///
/// # Errors
/// `InvalidData` if a file belongs to another log.
pub fn list(files: &Arc<dyn Files>) -> io::Result<HeldSegments> {
    let (mut noted, mut partials) = (BTreeMap::new(), Vec::new());
    for name in files.list(FOLDER)? {
        let Some(data) = name.strip_suffix(".note") else { continue };
        let path = format!("{FOLDER}/{name}");
        match read_note(files, &path) {
            Ok(sealed) => {
                let file = SegmentFile { name: format!("{FOLDER}/{data}"), sealed };
                if data.ends_with(PARTIAL_SUFFIX) {
                    partials.push(file);
                } else {
                    noted.insert(sealed.first(), file);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "a damaged note of a segment is moved to quarantine");
                files.quarantine(&path)?;
            }
            Err(error) => return Err(error),
        }
    }
    let mut held = HeldSegments::default();
    let (mut end, mut raft_index) = (Head::default(), 0);
    for segment in noted.into_values() {
        // One or more notes before this one are missing.
        let SealedSegment { cluster, before, .. } = segment.sealed;
        while end.events < before.events {
            let found = restore_note(files, end, cluster, raft_index);
            let found = found.ok().filter(|found| found.sealed.head.events <= before.events);
            let file = found.unwrap_or_else(|| {
                let lost = SegmentFile::lost(end, before, cluster, raft_index);
                held.damaged.insert(lost.sealed.first());
                lost
            });
            end = file.sealed.head;
            held.segments.push(file);
        }
        if before != end {
            let text = format!("{} is of another log: it does not continue the segment before it", segment.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if !is_there(files, &segment)? {
            held.damaged.insert(segment.sealed.first());
        }
        (end, raft_index) = (segment.sealed.head, segment.sealed.raft_index);
        held.segments.push(segment);
    }
    for partial in partials.into_iter().filter(|partial| partial.sealed.before == end) {
        // A damaged one is fetched again.
        held.partial = is_there(files, &partial)?.then_some(partial);
    }
    Ok(held)
}

/// Whether the file exists with the length that its note says. A file of another length is quarantined.
fn is_there(files: &Arc<dyn Files>, file: &SegmentFile) -> io::Result<bool> {
    match files.length(&file.name) {
        Ok(length) if length == file.sealed.bytes => Ok(true),
        Ok(length) => {
            tracing::error!(
                file = file.name,
                length,
                noted = file.sealed.bytes,
                "a file of the archive has another length than its note says"
            );
            files.quarantine(&file.name).map(|()| false)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Verifies a segment without note, and writes its note again. The Raft index of its last turn is lost: `raft_index` is an
/// earlier one, which only makes readers of the Raft log start too early.
fn restore_note(
    files: &Arc<dyn Files>,
    before: Head,
    cluster: Digest,
    raft_index: u64,
) -> Result<SegmentFile, ReadError> {
    let name = segment_name(EventIndex(before.events + 1));
    let bytes = files.length(&name).map_err(|error| io_error(&name, error))?;
    let sealed = SealedSegment { cluster, before, head: before, raft_index, digest: Digest::default(), bytes };
    let mut file = SegmentFile { name, sealed };
    let mut reader = SegmentReader::open(files.clone(), &file)?;
    reader.end = None;
    while reader.next()?.is_some() {}
    file.sealed.head = reader.head;
    file.sealed.digest = digest_of(files, &file.name, bytes)?;
    file.write_note(files).map_err(|error| io_error(&file.name, error))?;
    tracing::warn!(file = file.name, "a segment had lost its note; it was verified, and its note written again");
    Ok(file)
}

fn read_note(files: &Arc<dyn Files>, name: &str) -> io::Result<SealedSegment> {
    let bad = |why: String| io::Error::new(io::ErrorKind::InvalidData, format!("{name} does not verify: {why}"));
    let bytes = files.read_at(name, 0, NOTE_BYTES_MAX)?;
    let (version, payload, rest) = unframe(&bytes, NOTE_BYTES_MAX).map_err(|error| bad(error.to_string()))?;
    check_format(name, version, NOTE_VERSION)?;
    if !rest.is_empty() {
        return Err(bad("trailing bytes".into()));
    }
    from_bytes(payload, "a segment's note").map_err(|error| bad(error.to_string()))
}

/// Writes an archive file, turn by turn.
pub struct SegmentWriter {
    file: Box<dyn FileWriter>,
    name: String,
    hasher: blake3::Hasher,
    sealed: SealedSegment,
}

impl SegmentWriter {
    pub fn create(files: &Arc<dyn Files>, name: String, cluster: Digest, before: Head) -> io::Result<Self> {
        let file = files.create(&name)?;
        let hasher = blake3::Hasher::new();
        let sealed =
            SealedSegment { cluster, before, head: before, raft_index: 0, digest: Digest::default(), bytes: 0 };
        let mut writer = SegmentWriter { file, name, hasher, sealed };
        writer.write(&encode_header(&Header { magic: MAGIC, cluster, before }))?;
        Ok(writer)
    }

    /// Adds the next turn.
    pub fn push(&mut self, read: &ReadBatch) -> io::Result<()> {
        assert_eq!(read.batch.expected, self.sealed.head, "the turns of a segment follow each other");
        self.sealed.head = read.head;
        self.write(&read.frame)
    }

    /// Completes the file, then reads it back and compares its digest. The caller writes the note.
    pub fn finish(mut self, files: &Arc<dyn Files>, raft_index: u64) -> Result<SegmentFile, ReadError> {
        let trailer = encode_trailer(&Trailer::between(&self.sealed.before, self.sealed.head));
        self.write(&trailer).map_err(|error| io_error(&self.name, error))?;
        let SegmentWriter { file, name, hasher, sealed } = self;
        file.finish().map_err(|error| io_error(&name, error))?;
        let sealed = SealedSegment { raft_index, digest: Digest(*hasher.finalize().as_bytes()), ..sealed };
        let segment = SegmentFile { name, sealed };
        read_back(files, &segment)?;
        Ok(segment)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.sealed.bytes += bytes.len() as u64;
        self.file.write(bytes)
    }
}

/// Verifies a file that came from elsewhere: frames, hash chain, trailer and digest.
pub fn verify(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let mut reader = SegmentReader::open(files.clone(), segment)?;
    while reader.next()?.is_some() {}
    read_back(files, segment)
}

/// Verifies the digest of a file.
pub fn read_back(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let found = digest_of(files, &segment.name, segment.sealed.bytes)?;
    if found == segment.sealed.digest { Ok(()) } else { Err(corrupt(&segment.name)) }
}

/// BLAKE3 of a file's first `bytes`.
fn digest_of(files: &Arc<dyn Files>, name: &str, bytes: u64) -> Result<Digest, ReadError> {
    let mut hasher = blake3::Hasher::new();
    let mut at = 0;
    while at < bytes {
        let part = files.read_at(name, at, READ_BYTES).map_err(|error| io_error(name, error))?;
        if part.is_empty() {
            break;
        }
        at += part.len() as u64;
        hasher.update(&part);
    }
    Ok(Digest(*hasher.finalize().as_bytes()))
}

/// Reads an archive file turn by turn, with little memory.
pub struct SegmentReader {
    files: Arc<dyn Files>,
    file: SegmentFile,
    offset: u64,
    buffer: BytesMut,
    head: Head,
    /// The end that the note says; `None` if the note is lost.
    end: Option<Head>,
    done: bool,
}

impl SegmentReader {
    pub fn open(files: Arc<dyn Files>, file: &SegmentFile) -> Result<Self, ReadError> {
        let head = file.sealed.before;
        let buffer = BytesMut::new();
        let end = Some(file.sealed.head);
        let mut reader = SegmentReader { files, file: file.clone(), offset: 0, buffer, head, end, done: false };
        let header = reader.frame()?.ok_or_else(|| reader.bad())?;
        let (version, payload, _) = unframe(&header, HEADER_BYTES_MAX).map_err(|_| reader.bad())?;
        let read: Header = from_bytes(payload, "a header").map_err(|_| reader.bad())?;
        let expected = Header { magic: MAGIC, cluster: file.sealed.cluster, before: file.sealed.before };
        if version != HEADER_VERSION || read != expected {
            return Err(reader.bad());
        }
        Ok(reader)
    }

    pub fn file(&self) -> &SegmentFile {
        &self.file
    }

    /// The next turn; `None` after a valid trailer.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<ReadBatch>, ReadError> {
        if self.done {
            return Ok(None);
        }
        let frame = self.frame()?.ok_or_else(|| self.bad())?;
        if frame.first() == Some(&TRAILER_VERSION) {
            let (_, payload, _) = unframe(&frame, HEADER_BYTES_MAX).map_err(|_| self.bad())?;
            let read: Trailer = from_bytes(payload, "a trailer").map_err(|_| self.bad())?;
            let last = read == Trailer::between(&self.file.sealed.before, self.head)
                && self.end.is_none_or(|end| end == self.head);
            if !last || self.frame()?.is_some() {
                return Err(self.bad());
            }
            self.done = true;
            return Ok(None);
        }
        let (batch, spans, _) = decode_with_spans(&frame).map_err(|_| self.bad())?;
        if batch.expected != self.head {
            return Err(self.bad());
        }
        self.head = self.head.after(&frame, batch.len());
        Ok(Some(ReadBatch { batch, frame, spans, head: self.head }))
    }

    /// The next frame; `None` at the end of the file.
    fn frame(&mut self) -> Result<Option<Bytes>, ReadError> {
        if !self.fill(FRAME_HEADER_BYTES)? {
            return if self.buffer.is_empty() { Ok(None) } else { Err(self.bad()) };
        }
        let length = u32::from_le_bytes([self.buffer[1], self.buffer[2], self.buffer[3], self.buffer[4]]) as usize;
        if length > BATCH_BYTES_MAX || !self.fill(FRAME_HEADER_BYTES + length)? {
            return Err(self.bad());
        }
        Ok(Some(self.buffer.split_to(FRAME_HEADER_BYTES + length).freeze()))
    }

    /// Reads until the buffer holds `length` bytes; false if the file ends before.
    fn fill(&mut self, length: usize) -> Result<bool, ReadError> {
        while self.buffer.remaining() < length {
            let part = self.files.read_at(&self.file.name, self.offset, READ_BYTES);
            let part = part.map_err(|error| io_error(&self.file.name, error))?;
            if part.is_empty() {
                return Ok(false);
            }
            self.offset += part.len() as u64;
            self.buffer.extend_from_slice(&part);
        }
        Ok(true)
    }

    fn bad(&self) -> ReadError {
        corrupt(&self.file.name)
    }
}
