//! The format of archive files, in which batches of the log are exported.
//!
//! ```text
//! header    frame, version HEADER_VERSION: [`Header`]
//! batches   one frame each, exactly as appended
//! trailer   frame, version 255: [`Trailer`]
//! ```
//!
//! A file without a trailer is truncated and is rejected.

use crate::batch::EventBatch;
use crate::chain::Head;
use crate::codec::{self, BatchHeader, DecodeError, EventSpans, FRAME_HEADER_BYTES, UnsupportedFormat};
use crate::limits::BATCH_BYTES_MAX;
use crate::version::CLUSTER_FORMAT;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The first field of every archive header.
pub const MAGIC: [u8; 8] = *b"FORGELOG";
/// The archive format version, stored as the version byte of the header frame.
pub const HEADER_VERSION: u8 = 18;
/// The version byte that distinguishes the trailer from a batch.
pub const TRAILER_VERSION: u8 = 255;
/// Maximum payload size of a header or trailer.
pub const HEADER_BYTES_MAX: usize = 256;

/// The first frame of an archive file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Header {
    pub magic: [u8; 8],
    /// The cluster ID: BLAKE3 of the log's first frame, or all zeros if the log is empty.
    pub cluster: crate::digest::Digest,
    /// The head of the log's hash chain before the file's first batch.
    pub before: Head,
}

/// The last frame of an archive file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Trailer {
    /// Number of batches in this file.
    pub batches: u64,
    pub events: u64,
    /// The head of the log's hash chain after the file's last batch.
    pub head: Head,
}

impl Trailer {
    /// Builds the trailer for a file that advances the chain from `before` to `head`.
    pub fn between(before: &Head, head: Head) -> Trailer {
        Trailer { batches: head.batches - before.batches, events: head.events - before.events, head }
    }
}

/// Encodes the first frame of an archive file.
pub fn encode_header(header: &Header) -> Vec<u8> {
    codec::frame(HEADER_VERSION, &postcard::to_vec(header).expect("headers are serializable"))
}

/// Encodes the last frame of an archive file.
pub fn encode_trailer(trailer: &Trailer) -> Vec<u8> {
    codec::frame(TRAILER_VERSION, &postcard::to_vec(trailer).expect("trailers are serializable"))
}

/// Why an archive file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("{0}")]
    Frame(DecodeError),
    #[error("{0}")]
    Format(UnsupportedFormat),
    #[error("not a Forge log archive")]
    Header,
    /// A batch does not extend its predecessor, or the trailer does not match the batches.
    #[error("hash chain mismatch: the archive's batches are missing, reordered or altered")]
    Chain,
    #[error("unexpected data after the trailer that ends the archive")]
    TrailingBytes,
}

/// A batch read from an archive file.
#[derive(Debug)]
pub struct ArchivedBatch<'a> {
    pub batch: EventBatch,
    pub frame: &'a [u8],
    /// The position of each event in the frame.
    pub spans: EventSpans,
    /// The chain head after this batch.
    pub head: Head,
    /// Byte offset of the frame in the file.
    pub offset: usize,
}

/// A batch in an archive file whose events have not been decoded. It can therefore be read whichever version of the
/// event encoding (cluster format) it uses.
#[derive(Debug)]
pub struct OpaqueBatch<'a> {
    pub header: BatchHeader,
    pub frame: &'a [u8],
    /// The chain head after this batch.
    pub head: Head,
    /// Byte offset of the frame in the file.
    pub offset: usize,
}

/// Iterates over the batches of an in-memory archive file, verifying checksums, the hash chain and the trailer.
pub struct Reader<'a> {
    bytes: &'a [u8],
    cursor: Cursor,
    pub header: Header,
    done: bool,
}

impl<'a> Reader<'a> {
    /// Opens an archive file and reads its header.
    ///
    /// # Errors
    /// If the header is invalid or the format version is unsupported.
    pub fn new(bytes: &'a [u8]) -> Result<Self, ArchiveError> {
        let (cursor, header) = Cursor::open(bytes)?;
        Ok(Reader { bytes, cursor, header, done: false })
    }

    /// The chain head after the most recently read batch.
    pub fn head(&self) -> Head {
        self.cursor.head
    }

    /// Number of bytes consumed so far. After an error, this is the start of the invalid frame.
    pub fn offset(&self) -> usize {
        self.cursor.offset
    }

    /// Returns the next batch, or `None` after a valid trailer or the first error.
    #[allow(clippy::should_implement_trait, reason = "callers read `offset` and `head` between batches")]
    pub fn next(&mut self) -> Option<Result<ArchivedBatch<'a>, ArchiveError>> {
        if self.done {
            return None;
        }
        let step = self.cursor.step(&self.bytes[self.cursor.offset..]);
        self.done = !matches!(step, Ok(Some(_)));
        step.transpose()
    }
}

/// A position in an archive file. The caller supplies the bytes, so the file need not fit in memory.
#[derive(Clone, Copy)]
pub struct Cursor {
    /// The cluster format that [`Cursor::step`] decodes. Only tests and simulations change it.
    pub format: u8,
    offset: usize,
    head: Head,
    first: Head,
}

impl Cursor {
    /// Reads the header from the start of a file.
    ///
    /// # Errors
    /// If the header is invalid or the format version is unsupported.
    pub fn open(bytes: &[u8]) -> Result<(Cursor, Header), ArchiveError> {
        let (version, payload, rest) = codec::unframe(bytes, HEADER_BYTES_MAX).map_err(|e| match e {
            DecodeError::TooLong => ArchiveError::Header,
            other => ArchiveError::Frame(other),
        })?;
        if !payload.starts_with(&MAGIC) {
            return Err(ArchiveError::Header);
        }
        UnsupportedFormat::check(version, HEADER_VERSION).map_err(ArchiveError::Format)?;
        let Ok((header, [])) = postcard::take_from_bytes::<Header>(payload) else { return Err(ArchiveError::Header) };
        let offset = bytes.len() - rest.len();
        Ok((Cursor { format: CLUSTER_FORMAT, offset, head: header.before, first: header.before }, header))
    }

    /// Number of bytes consumed so far.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the next batch, or `None` after a valid trailer. `bytes` starts at [`Cursor::offset`], and is either the
    /// rest of the file or longer than the largest frame.
    ///
    /// # Errors
    /// If the frame is invalid or does not extend the hash chain.
    pub fn step<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<ArchivedBatch<'a>>, ArchiveError> {
        // Advance a copy, so that the cursor stays where it is if the batch cannot be decoded.
        let mut next = *self;
        let Some(OpaqueBatch { frame, head, offset, .. }) = next.skip(bytes)? else {
            *self = next;
            return Ok(None);
        };
        let (batch, spans, _) = codec::decode_as(self.format, frame).map_err(ArchiveError::Frame)?;
        *self = next;
        Ok(Some(ArchivedBatch { batch, frame, spans, head, offset }))
    }

    /// Like [`Cursor::step`], but decodes only the batch's header, so it works for any cluster format.
    ///
    /// # Errors
    /// If the frame is invalid or does not extend the hash chain.
    pub fn skip<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<OpaqueBatch<'a>>, ArchiveError> {
        let (version, payload, rest) = codec::unframe(bytes, BATCH_BYTES_MAX).map_err(ArchiveError::Frame)?;
        if version == TRAILER_VERSION {
            return self.read_trailer(payload, rest).map(|()| None);
        }
        let (header, _) = codec::split_header(version, payload).map_err(ArchiveError::Frame)?;
        if header.expected != self.head {
            return Err(ArchiveError::Chain);
        }
        let frame = &bytes[..bytes.len() - rest.len()];
        let batch = OpaqueBatch { header, frame, head: self.head.after(frame, header.len), offset: self.offset };
        self.head = batch.head;
        self.offset += frame.len();
        Ok(Some(batch))
    }

    /// Reads the trailer, and checks that it matches the batches before it and ends the file.
    fn read_trailer(&mut self, payload: &[u8], rest: &[u8]) -> Result<(), ArchiveError> {
        let trailer: Trailer = match postcard::take_from_bytes(payload) {
            Ok((trailer, [])) => trailer,
            _ => return Err(ArchiveError::Frame(DecodeError::Malformed)),
        };
        if trailer != Trailer::between(&self.first, self.head) {
            return Err(ArchiveError::Chain);
        }
        if !rest.is_empty() {
            return Err(ArchiveError::TrailingBytes);
        }
        self.offset += FRAME_HEADER_BYTES + payload.len();
        Ok(())
    }
}
