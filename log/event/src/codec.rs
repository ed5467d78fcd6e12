//! Framing and batch encoding. The byte layout is specified in `README.md`.

use crate::batch::{EventBatch, Fact};
use crate::earlier::Reader;
use crate::event::{Category, Event};
use crate::limits::BATCH_BYTES_MAX;
use crate::{CLUSTER_FORMAT, Head, RulesVersion, Timestamp, Version};
use alloc::vec::Vec;
use core::convert::Infallible;
use core::ops::Range;

/// Size of the frame header that precedes the payload.
pub const FRAME_HEADER_BYTES: usize = 9;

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
    /// Checks that stored data has the format version that this build supports.
    ///
    /// # Errors
    /// If the two versions differ.
    pub fn check(found: u8, supported: u8) -> Result<(), UnsupportedFormat> {
        if found == supported { Ok(()) } else { Err(UnsupportedFormat { found, supported }) }
    }
}

/// Why a frame or batch cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("frame is truncated")]
    Truncated,
    #[error("frame exceeds the maximum size")]
    TooLong,
    #[error("frame checksum mismatch")]
    Checksum,
    #[error("{0}")]
    Format(UnsupportedFormat),
    #[error("payload contains an unknown event, a malformed field or trailing bytes")]
    Malformed,
    #[error("batch lists a decision as a fact, or a fact as a decision")]
    WrongList,
    /// Every value has exactly one valid encoding.
    #[error("encoding is not canonical: encoding the decoded batch again gives different bytes")]
    NotCanonical,
}

/// Wraps a payload in a frame.
///
/// # Panics
/// If `payload` exceeds 4 GiB.
pub fn frame(version: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + payload.len());
    bytes.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    bytes.extend_from_slice(payload);
    frame_in_place(version, &mut bytes);
    bytes
}

/// Writes a frame header into the first [`FRAME_HEADER_BYTES`] of `bytes`, treating the rest as the payload.
///
/// # Panics
/// If `bytes` is shorter than a header, or the payload exceeds 4 GiB.
pub fn frame_in_place(version: u8, bytes: &mut [u8]) {
    let (head, payload) = bytes.split_at_mut(FRAME_HEADER_BYTES);
    // The header is the version (1 byte), the payload's length (4) and a checksum of both and the payload (4).
    head[0] = version;
    head[1..5].copy_from_slice(&u32::try_from(payload.len()).expect("frame exceeds 4 GiB").to_le_bytes());
    let crc = checksum(&head[..5], payload);
    head[5..].copy_from_slice(&crc.to_le_bytes());
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    crc.update(payload);
    crc.finalize()
}

/// Splits the first frame off `bytes`, returning `(version, payload, rest)`.
///
/// # Errors
/// [`DecodeError::Truncated`], [`DecodeError::TooLong`] or [`DecodeError::Checksum`].
pub fn unframe(bytes: &[u8], payload_bytes_max: usize) -> Result<(u8, &[u8], &[u8]), DecodeError> {
    let (head, rest) = bytes.split_at_checked(FRAME_HEADER_BYTES).ok_or(DecodeError::Truncated)?;
    // The header is the version (1 byte), the payload's length (4) and the checksum (4).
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

/// Encodes a batch as a frame.
///
/// # Panics
/// If the batch lists a fact as a decision, or vice versa.
pub fn encode_batch(batch: &EventBatch) -> Vec<u8> {
    assert!(lists_are_separate(batch), "facts and decisions must be in separate lists");
    let payload = write_payload(batch, Vec::new(), append);
    frame(batch.version.format, &payload)
}

/// Like [`encode_batch`], but reuses the already encoded `events`, which must be in batch order.
///
/// # Panics
/// Like [`encode_batch`], or if `events` ends early.
pub fn assemble_batch<'a>(batch: &EventBatch, mut events: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    assert!(lists_are_separate(batch), "facts and decisions must be in separate lists");
    let copy = |_: &Event, bytes: &mut Vec<u8>| bytes.extend_from_slice(events.next().expect("one encoding per event"));
    frame(batch.version.format, &write_payload(batch, Vec::new(), copy))
}

/// Appends a batch to `payload`, leaving its events to `write_event`.
fn write_payload(
    batch: &EventBatch,
    mut payload: Vec<u8>,
    mut write_event: impl FnMut(&Event, &mut Vec<u8>),
) -> Vec<u8> {
    let BatchHeader { version, expected, at, rules_version, len } = batch.header();
    append(&(version.release, expected, at, rules_version, len), &mut payload);
    append(&(batch.elapsed, batch.salt, batch.facts.len()), &mut payload);
    for fact in &batch.facts {
        append(&fact.origin, &mut payload);
        write_event(&fact.event, &mut payload);
    }
    append(&batch.decisions.len(), &mut payload);
    for decision in &batch.decisions {
        write_event(decision, &mut payload);
    }
    payload
}

/// The byte range of each event in a batch's payload, facts first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventSpans(pub(crate) Vec<Range<usize>>);

impl EventSpans {
    /// Returns each event's bytes. `frame` must be the frame that these spans were decoded from.
    pub fn events<'a>(&'a self, frame: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let payload = &frame[FRAME_HEADER_BYTES..];
        self.0.iter().map(|span| &payload[span.clone()])
    }
}

/// Decodes the first batch in `bytes`, returning it with the length of its frame.
///
/// # Errors
/// [`DecodeError`]
pub fn decode_batch(bytes: &[u8]) -> Result<(EventBatch, usize), DecodeError> {
    decode_with_spans(bytes).map(|(batch, _, length)| (batch, length))
}

/// Like [`decode_batch`], but also returns the byte range of each event.
///
/// # Errors
/// [`DecodeError`]
pub fn decode_with_spans(bytes: &[u8]) -> Result<(EventBatch, EventSpans, usize), DecodeError> {
    decode_as(CLUSTER_FORMAT, bytes)
}

/// Like [`decode_with_spans`], for a node that runs the cluster format `format`.
///
/// # Errors
/// [`DecodeError`]
pub fn decode_as(format: u8, bytes: &[u8]) -> Result<(EventBatch, EventSpans, usize), DecodeError> {
    let (found, payload, rest) = unframe(bytes, BATCH_BYTES_MAX)?;
    UnsupportedFormat::check(found, format).map_err(DecodeError::Format)?;
    let (batch, spans) = decode_payload(format, payload)?;
    Ok((batch, spans, bytes.len() - rest.len()))
}

/// Like [`decode_as`], but also accepts a batch of any earlier format, whose events it [converts](crate::earlier).
///
/// # Errors
/// [`DecodeError`]
pub fn decode_up_to(format: u8, bytes: &[u8]) -> Result<(EventBatch, EventSpans, usize), DecodeError> {
    let (found, payload, rest) = unframe(bytes, BATCH_BYTES_MAX)?;
    if found >= format {
        return decode_as(format, bytes);
    }
    let (header, body) = split_header(found, payload)?;
    let mut reader = Reader::new(found, body);
    let converted = convert_body(header, payload.len(), &mut reader).ok();
    let is_whole = |(batch, _): &(EventBatch, _)| reader.remaining() == 0 && batch.len() == header.len;
    let (batch, spans) = converted.filter(is_whole).ok_or(DecodeError::Malformed)?;
    Ok((batch, spans, bytes.len() - rest.len()))
}

/// Reads the rest of a batch of an earlier format, whose payload has `length` bytes.
fn convert_body(
    BatchHeader { version, expected, at, rules_version, .. }: BatchHeader,
    length: usize,
    reader: &mut Reader<'_>,
) -> Result<(EventBatch, EventSpans), serde::de::value::Error> {
    let mut spans = Vec::new();
    let mut read_event = |reader: &mut Reader<'_>| {
        let start = length - reader.remaining();
        reader.converted::<Event>().inspect(|_| spans.push(start..length - reader.remaining()))
    };
    let (elapsed, salt, fact_count): (_, _, usize) = reader.unchanged()?;
    let mut facts = Vec::new();
    for _ in 0..fact_count {
        facts.push(Fact { origin: reader.unchanged()?, event: read_event(reader)? });
    }
    let decision_count: usize = reader.unchanged()?;
    let decisions = (0..decision_count).map(|_| read_event(reader)).collect::<Result<_, _>>()?;
    Ok((EventBatch { version, expected, at, elapsed, salt, rules_version, facts, decisions }, EventSpans(spans)))
}

/// The fields at the start of an encoded batch. Their encoding never changes, so any release can verify the hash chain,
/// even across batches whose events it cannot decode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// The build that wrote the batch.
    pub version: Version,
    /// The chain head that the batch extends.
    pub expected: Head,
    pub at: Timestamp,
    pub rules_version: RulesVersion,
    /// The number of event indices that the batch occupies.
    pub len: u64,
}

/// Decodes the header of the first batch in `bytes`, whatever its format, and returns it with the length of the frame.
///
/// # Errors
/// If the frame or the header is invalid.
pub fn decode_header(bytes: &[u8]) -> Result<(BatchHeader, usize), DecodeError> {
    let (format, payload, rest) = unframe(bytes, BATCH_BYTES_MAX)?;
    let (header, _) = split_header(format, payload)?;
    Ok((header, bytes.len() - rest.len()))
}

/// Splits the payload of a batch's frame into the header and the body.
pub(crate) fn split_header(format: u8, payload: &[u8]) -> Result<(BatchHeader, &[u8]), DecodeError> {
    let (fields, body) = postcard::take_from_bytes(payload).map_err(|_| DecodeError::Malformed)?;
    let (release, expected, at, rules_version, len) = fields;
    Ok((BatchHeader { version: Version { format, release }, expected, at, rules_version, len }, body))
}

/// Decodes a batch and finds each event's bytes. Accepts only the canonical encoding.
fn decode_payload(format: u8, payload: &[u8]) -> Result<(EventBatch, EventSpans), DecodeError> {
    let (BatchHeader { version, expected, at, rules_version, .. }, body) = split_header(format, payload)?;
    let Ok(((elapsed, salt, facts, decisions), [])) = postcard::take_from_bytes(body) else {
        return Err(DecodeError::Malformed);
    };
    let batch = EventBatch { version, expected, at, elapsed, salt, rules_version, facts, decisions };
    if !lists_are_separate(&batch) {
        return Err(DecodeError::WrongList);
    }
    // postcard accepts overlong integers, so the only way to check that these bytes are the canonical encoding is to
    // encode the batch again. This also checks the number of events in the header.
    let mut spans = Vec::with_capacity(batch.facts.len() + batch.decisions.len());
    let mut is_canonical = true;
    let encoded = write_payload(&batch, Vec::with_capacity(payload.len()), |event, bytes| {
        is_canonical &= event.is_canonical();
        let start = bytes.len();
        append(event, bytes);
        spans.push(start..bytes.len());
    });
    if is_canonical && encoded == payload { Ok((batch, EventSpans(spans))) } else { Err(DecodeError::NotCanonical) }
}

/// Returns whether a batch lists only facts as facts, and only decisions as decisions.
fn lists_are_separate(batch: &EventBatch) -> bool {
    let are_all_facts = batch.facts.iter().all(|fact| fact.event.category() == Category::Fact);
    are_all_facts && batch.decisions.iter().all(|e| e.category() == Category::Decision)
}

/// Returns the encoded size of a value in bytes.
pub fn encoded_len<T: serde::Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).expect("events are serializable")
}

/// Appends the encoding of `value` to `bytes`.
pub fn append<T: serde::Serialize>(value: &T, bytes: &mut Vec<u8>) {
    let appended = postcard::serialize_with_flavor(value, AppendFlavor(bytes));
    appended.expect("events are serializable");
}

/// Maximum encoded size of a 64-bit integer.
const VARINT_BYTES_MAX: usize = 10;

/// A postcard flavor that appends to a vector. It is faster than the built-in one for small integers, which make
/// up most of an event.
struct AppendFlavor<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for AppendFlavor<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // For a few bytes, such as a varint, pushing them one by one avoids the cost of a call to `memcpy`.
        if bytes.len() > VARINT_BYTES_MAX {
            self.0.extend_from_slice(bytes);
        } else {
            bytes.iter().for_each(|byte| self.0.push(*byte));
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
