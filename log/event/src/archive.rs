//! The format of archive files, which segments and exports share.
//!
//! ```text
//! header    frame, version 2: [`Header`]
//! turns     their frames as they were appended, one after another
//! trailer   frame, version 255: [`Trailer`]
//! ```
//!
//! A file without its trailer is a cut file and is refused.

use crate::batch::EventBatch;
use crate::chain::Head;
use crate::codec::{self, DecodeError, EventSpans, FRAME_HEADER_BYTES, UnsupportedFormat};
use crate::limits::BATCH_BYTES_MAX;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// First field of every archive file.
pub const MAGIC: [u8; 8] = *b"FORGELOG";
/// Versions of the frames. They tell a trailer from a turn.
pub const HEADER_VERSION: u8 = 2;
pub const TRAILER_VERSION: u8 = 255;
/// Longest payload of a header or trailer.
pub const HEADER_BYTES_MAX: usize = 256;

/// The start of the file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Header {
    pub magic: [u8; 8],
    /// Id of the cluster: BLAKE3 of the first turn's frame. Zeros while the log is empty.
    pub cluster: crate::digest::Digest,
    /// The head before the first turn.
    pub before: Head,
}

/// The end of the file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Trailer {
    /// Number of turns and events in this file.
    pub batches: u64,
    pub events: u64,
    /// The head after the last turn.
    pub head: Head,
}

impl Trailer {
    /// The trailer of a file whose turns lead from `before` to `head`.
    pub fn between(before: &Head, head: Head) -> Trailer {
        Trailer { batches: head.batches - before.batches, events: head.events - before.events, head }
    }
}

pub fn encode_header(header: &Header) -> Vec<u8> {
    codec::frame(HEADER_VERSION, &postcard::to_allocvec(header).expect("a header can be written"))
}

pub fn encode_trailer(trailer: &Trailer) -> Vec<u8> {
    codec::frame(TRAILER_VERSION, &postcard::to_allocvec(trailer).expect("a trailer can be written"))
}

/// An archive file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("{0}")]
    Frame(DecodeError),
    #[error("{0}")]
    Format(UnsupportedFormat),
    #[error("this is not a forge archive")]
    Header,
    /// A turn does not follow the one before, or the trailer does not match the turns.
    #[error("the hash chain breaks here")]
    Chain,
    #[error("the file has bytes after its trailer")]
    TrailingBytes,
}

/// A turn of an archive file.
#[derive(Debug)]
pub struct ArchivedBatch<'a> {
    pub batch: EventBatch,
    pub frame: &'a [u8],
    /// The position of each event in the frame.
    pub spans: EventSpans,
    /// The head of the hash chain after this turn.
    pub head: Head,
    /// Where the frame starts in the file. Units: bytes.
    pub offset: usize,
}

/// Reads an archive file in memory turn by turn, and verifies frames, hash chain and trailer.
pub struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
    head: Head,
    first: Head,
    pub header: Header,
    done: bool,
}

impl<'a> Reader<'a> {
    /// # Errors
    /// If the header cannot be read.
    pub fn new(bytes: &'a [u8]) -> Result<Self, ArchiveError> {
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
        Ok(Reader { bytes, offset, head: header.before, first: header.before, header, done: false })
    }

    /// The head after the last turn that was read.
    pub fn head(&self) -> Head {
        self.head
    }

    /// Length of what was read. Units: bytes.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// The next turn; `None` after a valid trailer.
    ///
    /// # Errors
    /// [`ArchiveError`]. [`Reader::offset`] is where the bad frame starts.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Option<Result<ArchivedBatch<'a>, ArchiveError>> {
        if self.done {
            return None;
        }
        let step = self.step();
        self.done = !matches!(step, Ok(Some(_)));
        step.transpose()
    }

    fn step(&mut self) -> Result<Option<ArchivedBatch<'a>>, ArchiveError> {
        let bytes = &self.bytes[self.offset..];
        let (version, payload, rest) = codec::unframe(bytes, BATCH_BYTES_MAX).map_err(ArchiveError::Frame)?;
        if version == TRAILER_VERSION {
            return self.trailer(payload, rest).map(|()| None);
        }
        let (batch, spans) = codec::decode_payload(version, payload).map_err(ArchiveError::Frame)?;
        if batch.expected != self.head {
            return Err(ArchiveError::Chain);
        }
        let length = bytes.len() - rest.len();
        let frame = &bytes[..length];
        let step =
            ArchivedBatch { head: self.head.after(frame, batch.len()), batch, frame, spans, offset: self.offset };
        self.head = step.head;
        self.offset += length;
        Ok(Some(step))
    }

    fn trailer(&mut self, payload: &[u8], rest: &[u8]) -> Result<(), ArchiveError> {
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
