//! Writes and reads segment files.
//!
//! ```text
//! header     frame, version SEGMENT_VERSION: as in an export
//! blocks     frames, version 1: the chain head after the block, then the frames of its batches, compressed with DEFLATE
//! trailer    frame, version 255: as in an export
//! ```
//!
//! Blocks are compressed independently, so a reader skips the ones before its first event without inflating them.

use super::segment::SegmentFile;
use super::{corrupt, io_error};
use crate::encoding::{from_bytes, to_bytes};
use crate::files::{FileWriter, Files};
use crate::log::{ReadError, ReadFrame, SealedSegment};
use bytes::{Buf, Bytes, BytesMut};
use forge_event::archive::{HEADER_BYTES_MAX, Header, MAGIC, TRAILER_VERSION, Trailer, encode_trailer};
use forge_event::codec::{FRAME_HEADER_BYTES, frame, unframe};
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{Digest, EventIndex, Head};
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use std::io;
use std::sync::Arc;

const SEGMENT_VERSION: u8 = 7;
const BLOCK_VERSION: u8 = 1;
/// A block is closed once its uncompressed size reaches this many bytes.
const BLOCK_BYTES: usize = 64 * 1024;
/// Maximum size of a block, compressed or not.
const BLOCK_BYTES_MAX: usize = 2 * (BLOCK_BYTES + BATCH_BYTES_MAX);
/// The DEFLATE level. It is low because much of a batch is digests and random bytes, so higher levels gain little.
const COMPRESSION_LEVEL: u8 = 2;
/// Bytes per read call.
const READ_BYTES: usize = 256 * 1024;

/// Writes a segment one batch at a time.
pub struct SegmentWriter {
    file: Box<dyn FileWriter>,
    name: String,
    hasher: blake3::Hasher,
    sealed: SealedSegment,
    /// The frames that have not been written yet.
    block: Vec<u8>,
}

impl SegmentWriter {
    /// Creates the segment file `name` and writes its header. `before` is the log's head before the first batch.
    ///
    /// # Errors
    /// If the file cannot be created or written.
    pub fn create(files: &Arc<dyn Files>, name: String, cluster: Digest, before: Head) -> io::Result<Self> {
        let file = files.create(&name)?;
        let hasher = blake3::Hasher::new();
        let sealed =
            SealedSegment { cluster, before, head: before, raft_index: 0, digest: Digest::default(), bytes: 0 };
        let mut writer = SegmentWriter { file, name, hasher, sealed, block: Vec::new() };
        writer.write(&frame(SEGMENT_VERSION, &to_bytes(&Header { magic: MAGIC, cluster, before })))?;
        Ok(writer)
    }

    /// Appends the next batch.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn push(&mut self, read: &ReadFrame) -> io::Result<()> {
        assert_eq!(read.header.expected, self.sealed.head, "batches must be consecutive");
        self.sealed.head = read.head;
        self.block.extend_from_slice(&read.frame);
        if self.block.len() >= BLOCK_BYTES { self.write_block() } else { Ok(()) }
    }

    /// Compresses the buffered batches and writes them as one block, if there are any.
    fn write_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let payload = [to_bytes(&self.sealed.head), compress_to_vec(&self.block, COMPRESSION_LEVEL)].concat();
        self.block.clear();
        self.write(&frame(BLOCK_VERSION, &payload))
    }

    /// Finishes the segment file, then reads it back to verify it. The caller then writes the sidecar file with the
    /// segment's metadata.
    ///
    /// # Errors
    /// If the file cannot be written or read back, or fails verification.
    pub fn finish(mut self, files: &Arc<dyn Files>, raft_index: u64) -> Result<SegmentFile, ReadError> {
        let trailer = encode_trailer(&Trailer::between(&self.sealed.before, self.sealed.head));
        self.write_block().and_then(|()| self.write(&trailer)).map_err(|error| io_error(&self.name, error))?;
        let SegmentWriter { file, name, hasher, sealed, .. } = self;
        file.finish().map_err(|error| io_error(&name, error))?;
        let sealed = SealedSegment { raft_index, digest: Digest(*hasher.finalize().as_bytes()), ..sealed };
        let segment = SegmentFile { name, sealed };
        verify(files, &segment)?;
        Ok(segment)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.sealed.bytes += bytes.len() as u64;
        self.file.write(bytes)
    }
}

/// Fully verifies a segment: frames, hash chain, trailer and digest.
///
/// # Errors
/// If the file cannot be read, or any of the checks fails.
pub fn verify(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let mut reader = SegmentReader::open(files.clone(), segment)?;
    while reader.next()?.is_some() {}
    read_back(files, segment)
}

/// Verifies a segment's digest.
///
/// # Errors
/// If the file cannot be read, or its digest differs from the recorded one.
pub fn read_back(files: &Arc<dyn Files>, segment: &SegmentFile) -> Result<(), ReadError> {
    let found = digest_of(files, &segment.name, segment.sealed.bytes)?;
    if found == segment.sealed.digest { Ok(()) } else { Err(corrupt(&segment.name)) }
}

/// Hashes the first `bytes` bytes of a file.
///
/// # Errors
/// If the file cannot be read.
pub fn digest_of(files: &Arc<dyn Files>, name: &str, bytes: u64) -> Result<Digest, ReadError> {
    let mut hasher = blake3::Hasher::new();
    let mut offset = 0;
    while offset < bytes {
        let part = files.read_at(name, offset, READ_BYTES).map_err(|error| io_error(name, error))?;
        if part.is_empty() {
            break;
        }
        offset += part.len() as u64;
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
    /// The unread frames of the current block.
    block: Bytes,
    /// Blocks that end before this event are skipped.
    pub from: EventIndex,
    pub head: Head,
    /// The head of the hash chain that is expected after the last batch, or `None` if the segment's metadata file is
    /// missing.
    pub end: Option<Head>,
    done: bool,
}

impl SegmentReader {
    /// Opens a segment for reading from its first batch.
    ///
    /// # Errors
    /// If the file cannot be read, or its header has another version, cluster or starting point than expected.
    pub fn open(files: Arc<dyn Files>, file: &SegmentFile) -> Result<Self, ReadError> {
        let head = file.sealed.before;
        let buffer = BytesMut::new();
        let block = Bytes::new();
        let from = file.sealed.first();
        let end = Some(file.sealed.head);
        let mut reader =
            SegmentReader { files, file: file.clone(), offset: 0, buffer, block, from, head, end, done: false };
        let header = reader.next_frame()?.ok_or_else(|| reader.corrupt_error())?;
        let (version, payload, _) = unframe(&header, HEADER_BYTES_MAX).map_err(|_| reader.corrupt_error())?;
        let found: Header = from_bytes(payload, "a header").map_err(|_| reader.corrupt_error())?;
        let expected = Header { magic: MAGIC, cluster: file.sealed.cluster, before: file.sealed.before };
        if version != SEGMENT_VERSION || found != expected {
            return Err(reader.corrupt_error());
        }
        Ok(reader)
    }

    pub fn file(&self) -> &SegmentFile {
        &self.file
    }

    /// Returns the next batch, or `None` after a valid trailer.
    ///
    /// # Errors
    /// If the file cannot be read, is malformed, or breaks the hash chain.
    pub fn next(&mut self) -> Result<Option<ReadFrame>, ReadError> {
        while self.block.is_empty() {
            if self.done {
                return Ok(None);
            }
            self.next_block()?;
        }
        let read = ReadFrame::first_in(&self.block).map_err(|_| self.corrupt_error())?;
        if read.header.expected != self.head {
            return Err(self.corrupt_error());
        }
        self.block.advance(read.frame.len());
        self.head = read.head;
        Ok(Some(read))
    }

    /// Inflates or skips the next block, or checks the trailer.
    fn next_block(&mut self) -> Result<(), ReadError> {
        let frame = self.next_frame()?.ok_or_else(|| self.corrupt_error())?;
        let (version, payload, _) = unframe(&frame, BLOCK_BYTES_MAX).map_err(|_| self.corrupt_error())?;
        if version == TRAILER_VERSION {
            let trailer: Trailer = from_bytes(payload, "a trailer").map_err(|_| self.corrupt_error())?;
            let is_expected_trailer = trailer == Trailer::between(&self.file.sealed.before, self.head)
                && self.end.is_none_or(|end| end == self.head);
            self.done = is_expected_trailer && self.next_frame()?.is_none();
            return if self.done { Ok(()) } else { Err(self.corrupt_error()) };
        }

        let (head, compressed): (Head, _) = postcard::take_from_bytes(payload).map_err(|_| self.corrupt_error())?;
        if version != BLOCK_VERSION || head.events <= self.head.events || head.batches <= self.head.batches {
            return Err(self.corrupt_error());
        }
        // A block starts with the head after its last batch, so one that ends before `from` is not decompressed.
        if head.events < self.from.0 {
            self.head = head;
        } else {
            self.block =
                decompress_to_vec_with_limit(compressed, BLOCK_BYTES_MAX).map_err(|_| self.corrupt_error())?.into();
        }
        Ok(())
    }

    /// Returns the next frame, or `None` at the end of the file.
    fn next_frame(&mut self) -> Result<Option<Bytes>, ReadError> {
        if !self.fill(FRAME_HEADER_BYTES)? {
            return if self.buffer.is_empty() { Ok(None) } else { Err(self.corrupt_error()) };
        }
        // The payload's length follows the frame's version byte.
        let length = u32::from_le_bytes([self.buffer[1], self.buffer[2], self.buffer[3], self.buffer[4]]) as usize;
        if length > BLOCK_BYTES_MAX || !self.fill(FRAME_HEADER_BYTES + length)? {
            return Err(self.corrupt_error());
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

    fn corrupt_error(&self) -> ReadError {
        corrupt(&self.file.name)
    }
}
