//! Frames, and the encoding of turns. `README.md` describes both.

use crate::batch::{EventBatch, Fact};
use crate::digest::Digest;
use crate::event::{Category, Event};
use crate::limits::BATCH_BYTES_MAX;
use crate::read::Reading;
use alloc::vec::Vec;
use core::ops::Range;

/// Version of the turn's encoding.
pub const BATCH_VERSION: u8 = 2;
/// Bytes before the payload.
pub const FRAME_HEADER_BYTES: usize = 9;
/// Events that room is made for before they are decoded: the count is not to be trusted.
const EVENTS_AHEAD: usize = 128;

/// The data is intact, but was written in a format version that this build does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "unsupported format version {found} (this build supports version {supported}); open it with the build that wrote it"
)]
pub struct UnsupportedFormat {
    pub found: u8,
    pub supported: u8,
}

impl UnsupportedFormat {
    /// # Errors
    /// If the two versions differ.
    pub fn check(found: u8, supported: u8) -> Result<(), UnsupportedFormat> {
        if found == supported { Ok(()) } else { Err(UnsupportedFormat { found, supported }) }
    }
}

/// The bytes are not a valid frame or turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the frame is cut short")]
    Truncated,
    #[error("the frame is longer than its format allows")]
    TooLong,
    #[error("the frame's checksum does not fit its bytes")]
    Checksum,
    #[error("{0}")]
    Format(UnsupportedFormat),
    /// Also if bytes are left over.
    #[error("the payload holds an unknown event or a malformed field")]
    Malformed,
    #[error("a decision is among the facts or a fact among the decisions")]
    WrongList,
    /// Equal values must have equal bytes.
    #[error("the bytes are not the canonical encoding of their value")]
    NotCanonical,
}

/// Wraps a payload in a frame.
///
/// # Panics
/// If `payload` passes 4 GiB.
pub fn frame(version: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + payload.len());
    bytes.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    bytes.extend_from_slice(payload);
    frame_in_place(version, &mut bytes);
    bytes
}

/// Fills in the header of a frame: the first [`FRAME_HEADER_BYTES`] of `bytes`. The rest is the payload.
///
/// # Panics
/// If `bytes` are shorter than a header, or the payload passes 4 GiB.
pub fn frame_in_place(version: u8, bytes: &mut [u8]) {
    let (head, payload) = bytes.split_at_mut(FRAME_HEADER_BYTES);
    head[0] = version;
    head[1..5].copy_from_slice(&u32::try_from(payload.len()).expect("a frame is below 4 GiB").to_le_bytes());
    let crc = checksum(&head[..5], payload);
    head[5..].copy_from_slice(&crc.to_le_bytes());
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    crc.update(payload);
    crc.finalize()
}

/// Splits the first frame off `bytes`: `(version, payload, rest)`.
///
/// # Errors
/// [`DecodeError::Truncated`], [`DecodeError::TooLong`] (before anything is read or allocated), [`DecodeError::Checksum`].
pub fn unframe(bytes: &[u8], payload_bytes_max: usize) -> Result<(u8, &[u8], &[u8]), DecodeError> {
    let (head, rest) = bytes.split_at_checked(FRAME_HEADER_BYTES).ok_or(DecodeError::Truncated)?;
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    if length > payload_bytes_max {
        return Err(DecodeError::TooLong);
    }
    let (payload, rest) = rest.split_at_checked(length).ok_or(DecodeError::Truncated)?;
    if checksum(&head[..5], payload).to_le_bytes() != head[5..9] {
        return Err(DecodeError::Checksum);
    }
    Ok((head[0], payload, rest))
}

/// Encodes a turn as a frame.
///
/// # Panics
/// If a fact is among the decisions or a decision among the facts.
pub fn encode_batch(batch: &EventBatch) -> Vec<u8> {
    assert!(lists_fit(batch), "a turn has facts and decisions in separate lists");
    let payload = postcard::to_allocvec(batch).expect("a turn has no value that postcard cannot write");
    frame(BATCH_VERSION, &payload)
}

/// As [`encode_batch`], but from events that are encoded already, in order.
///
/// # Panics
/// As [`encode_batch`], or if `events` are too few.
pub fn assemble_batch<'a>(batch: &EventBatch, mut events: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    assert!(lists_fit(batch), "a turn has facts and decisions in separate lists");
    let mut event = || events.next().expect("each event of the turn was written");
    let mut payload = Vec::new();
    append(&(batch.expected, batch.at, batch.salt, batch.rules_version, batch.facts.len()), &mut payload);
    for fact in &batch.facts {
        append(&fact.origin, &mut payload);
        payload.extend_from_slice(event());
    }
    append(&batch.decisions.len(), &mut payload);
    for _ in &batch.decisions {
        payload.extend_from_slice(event());
    }
    frame(BATCH_VERSION, &payload)
}

/// The position of each event's bytes in the frame of a turn, facts first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventSpans(pub(crate) Vec<Range<usize>>);

impl EventSpans {
    /// The bytes of each event. `frame` must be the one that was decoded.
    pub fn events<'a>(&'a self, frame: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let payload = &frame[FRAME_HEADER_BYTES..];
        self.0.iter().map(|span| &payload[span.clone()])
    }
}

/// Decodes the first turn of `bytes`; gives the turn and the length of its frame.
///
/// # Errors
/// [`DecodeError`]
pub fn decode_batch(bytes: &[u8]) -> Result<(EventBatch, usize), DecodeError> {
    decode_with_spans(bytes).map(|(batch, _, length)| (batch, length))
}

/// As [`decode_batch`], with the positions of the events.
///
/// # Errors
/// As [`decode_batch`].
pub fn decode_with_spans(bytes: &[u8]) -> Result<(EventBatch, EventSpans, usize), DecodeError> {
    let (version, payload, rest) = unframe(bytes, BATCH_BYTES_MAX)?;
    let (batch, spans) = decode_payload(version, payload)?;
    Ok((batch, spans, bytes.len() - rest.len()))
}

/// Decodes the payload of a turn's frame.
pub(crate) fn decode_payload(version: u8, payload: &[u8]) -> Result<(EventBatch, EventSpans), DecodeError> {
    UnsupportedFormat::check(version, BATCH_VERSION).map_err(DecodeError::Format)?;
    let mut reading = Reading::new(payload);
    let (expected, at, Digest(salt), rules_version) = reading.value()?;
    let mut spans = Vec::with_capacity(EVENTS_AHEAD);
    let mut event = |reading: &mut Reading<'_>, category: Category| {
        let start = payload.len() - reading.left();
        let event: Event = reading.value()?;
        spans.push(start..payload.len() - reading.left());
        match event.category() == category {
            true if event.is_canonical() => Ok(event),
            true => Err(DecodeError::NotCanonical),
            false => Err(DecodeError::WrongList),
        }
    };
    let count = reading.count()?;
    let mut facts = Vec::with_capacity(count.min(EVENTS_AHEAD));
    for _ in 0..count {
        let origin = reading.value()?;
        facts.push(Fact { origin, event: event(&mut reading, Category::Fact)? });
    }
    let count = reading.count()?;
    let mut decisions = Vec::with_capacity(count.min(EVENTS_AHEAD));
    for _ in 0..count {
        decisions.push(event(&mut reading, Category::Decision)?);
    }
    match reading.left() {
        0 => Ok((EventBatch { expected, at, salt, rules_version, facts, decisions }, EventSpans(spans))),
        _ => Err(DecodeError::Malformed),
    }
}

fn lists_fit(batch: &EventBatch) -> bool {
    let facts = batch.facts.iter().all(|f| f.event.category() == Category::Fact);
    facts && batch.decisions.iter().all(|e| e.category() == Category::Decision)
}

/// Length of a value in a turn. Units: bytes.
pub fn encoded_len<T: serde::Serialize>(value: &T) -> usize {
    postcard::experimental::serialized_size(value).expect("an event has no value that postcard cannot write")
}

/// Appends the encoding of a value.
pub fn append<T: serde::Serialize>(value: &T, bytes: &mut Vec<u8>) {
    let appended = postcard::serialize_with_flavor(value, Appending(bytes));
    appended.expect("an event has no value that postcard cannot write");
}

/// Longest encoding of a 64-bit integer.
const VARINT_BYTES_MAX: usize = 10;

/// Lets postcard append to a vector. Its own way is slower for small integers, which events mostly consist of.
struct Appending<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Appending<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if bytes.len() > VARINT_BYTES_MAX {
            self.0.extend_from_slice(bytes);
        } else {
            bytes.iter().for_each(|byte| self.0.push(*byte));
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
