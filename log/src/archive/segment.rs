//! Writes and reads segment files. The format is specified in `log/event/README.md`.
//!
//! Each segment has a sidecar file (`.note`) that records its digest and position in the log. The sidecar is written
//! only after the segment has been verified, so a segment without one is not trusted until it is verified again.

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
const SIDECAR_VERSION: u8 = 2;
/// Maximum size of a sidecar file.
const SIDECAR_BYTES_MAX: usize = 4096;
/// Bytes per read call.
const READ_BYTES: usize = 256 * 1024;

/// A segment file and the metadata from its sidecar.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    pub name: String,
    pub sealed: SealedSegment,
}

impl SegmentFile {
    /// Writes the sidecar of a verified segment, which makes it visible to [`list`].
    pub fn write_sidecar(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        let mut note = files.create(&format!("{}.note", self.name))?;
        note.write(&frame(SIDECAR_VERSION, &to_bytes(&self.sealed)))?;
        note.finish()
    }

    /// Removes the sidecar, then the segment.
    pub fn discard(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        files.remove(&format!("{}.note", self.name))?;
        files.remove(&self.name)
    }
}

pub fn segment_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}.segment", first.0)
}

/// The file name of [`HeldSegments::partial`].
pub fn partial_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}{PARTIAL_SUFFIX}", first.0)
}

/// Lists the segments on disk. Missing or wrongly sized files are marked as damaged, and missing sidecars are rebuilt.
///
/// # Errors
/// `InvalidData` if a segment belongs to a different log, or `Unsupported` if it has a different format version.
pub fn list(files: &Arc<dyn Files>) -> io::Result<HeldSegments> {
    let (mut recorded, mut partials) = (BTreeMap::new(), Vec::new());
    for name in files.list(FOLDER)? {
        let Some(data) = name.strip_suffix(".note") else { continue };
        let path = format!("{FOLDER}/{name}");
        match read_sidecar(files, &path) {
            Ok(sealed) => {
                let file = SegmentFile { name: format!("{FOLDER}/{data}"), sealed };
                if data.ends_with(PARTIAL_SUFFIX) {
                    partials.push(file);
                } else {
                    recorded.insert(sealed.first(), file);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "quarantining a corrupt segment sidecar");
                files.quarantine(&path)?;
            }
            Err(error) => return Err(error),
        }
    }
    let mut held = HeldSegments::default();
    let (mut end, mut raft_index) = (Head::default(), 0);
    for segment in recorded.into_values() {
        // Fill in any preceding segments whose sidecars are missing.
        let SealedSegment { cluster, before, .. } = segment.sealed;
        while end.events < before.events {
            let found = rebuild_sidecar(files, end, cluster, raft_index);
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
            let text = format!("{} belongs to a different log: it does not extend the previous segment", segment.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if !has_expected_size(files, &segment)? {
            held.damaged.insert(segment.sealed.first());
        }
        (end, raft_index) = (segment.sealed.head, segment.sealed.raft_index);
        held.segments.push(segment);
    }
    for partial in partials.into_iter().filter(|partial| partial.sealed.before == end) {
        // A damaged partial segment is fetched again.
        held.partial = has_expected_size(files, &partial)?.then_some(partial);
    }
    Ok(held)
}

/// Whether the segment exists and has its recorded size. A file of the wrong size is quarantined.
fn has_expected_size(files: &Arc<dyn Files>, file: &SegmentFile) -> io::Result<bool> {
    match files.length(&file.name) {
        Ok(length) if length == file.sealed.bytes => Ok(true),
        Ok(length) => {
            tracing::error!(
                file = file.name,
                length,
                expected = file.sealed.bytes,
                "archive segment has the wrong size"
            );
            files.quarantine(&file.name).map(|()| false)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Verifies a segment that has no sidecar and rebuilds the sidecar. The segment's true Raft index is lost, so the
/// caller passes a lower bound, which at worst makes readers start too early in the Raft log.
fn rebuild_sidecar(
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
    file.write_sidecar(files).map_err(|error| io_error(&file.name, error))?;
    tracing::warn!(file = file.name, "rebuilt a missing segment sidecar");
    Ok(file)
}

fn read_sidecar(files: &Arc<dyn Files>, name: &str) -> io::Result<SealedSegment> {
    let bad = |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{name} is corrupt: {reason}"));
    let bytes = files.read_at(name, 0, SIDECAR_BYTES_MAX)?;
    let (version, payload, rest) = unframe(&bytes, SIDECAR_BYTES_MAX).map_err(|error| bad(error.to_string()))?;
    check_format(name, version, SIDECAR_VERSION)?;
    if !rest.is_empty() {
        return Err(bad("trailing bytes".into()));
    }
    from_bytes(payload, "a segment sidecar").map_err(|error| bad(error.to_string()))
}

/// Writes a segment one batch at a time.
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

    /// Appends the next batch.
    pub fn push(&mut self, read: &ReadBatch) -> io::Result<()> {
        assert_eq!(read.batch.expected, self.sealed.head, "batches must be consecutive");
        self.sealed.head = read.head;
        self.write(&read.frame)
    }

    /// Finishes the file, then reads it back to verify its digest. The caller writes the sidecar.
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

/// Fully verifies a segment received from a peer: frames, hash chain, trailer and digest.
pub fn verify(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let mut reader = SegmentReader::open(files.clone(), segment)?;
    while reader.next()?.is_some() {}
    read_back(files, segment)
}

/// Verifies a segment's digest.
pub fn read_back(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let found = digest_of(files, &segment.name, segment.sealed.bytes)?;
    if found == segment.sealed.digest { Ok(()) } else { Err(corrupt(&segment.name)) }
}

/// Hashes the first `bytes` bytes of a file.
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

/// Streams the batches of a segment with bounded memory.
pub struct SegmentReader {
    files: Arc<dyn Files>,
    file: SegmentFile,
    offset: u64,
    buffer: BytesMut,
    head: Head,
    /// The expected final head, or `None` if the sidecar is missing.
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

    /// Returns the next batch, or `None` after a valid trailer.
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

    /// Returns the next frame, or `None` at the end of the file.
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

    /// Buffers at least `length` bytes. Returns `false` if the file ends first.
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
