//! Message framing: version, length, checksum and a postcard payload, as in `forge_event::codec`.

use crate::limits::FRAME_BYTES_MAX;
use alloc::vec::Vec;
use forge_event::codec::{DecodeError, FRAME_HEADER_BYTES, frame_in_place, unframe};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version byte of every frame. It never changes, because the [`crate::Greeting`] determines which version of the
/// messages the frames contain.
pub const FRAME_VERSION: u8 = 1;
const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - FRAME_HEADER_BYTES;

/// Why received bytes are not a valid message. The connection is then closed with [`crate::CloseCode::Protocol`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    #[error("stream ended in the middle of a frame")]
    Truncated,
    #[error("frame exceeds {FRAME_BYTES_MAX} bytes")]
    TooLong,
    #[error("frame checksum mismatch")]
    Checksum,
    #[error("unsupported frame version {0}; expected {FRAME_VERSION}")]
    Version(u8),
    /// The payload is not a message for this direction, or has trailing bytes.
    #[error("frame payload is not a valid message")]
    Malformed,
}

/// Appends `message` as a frame to `out`.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`], which the limits on message fields prevent.
pub fn append<T: Serialize>(message: &T, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    forge_event::codec::append(message, out);
    let length = out.len() - start;
    assert!(length <= FRAME_BYTES_MAX, "a message of {length} bytes exceeds the frame limit");
    frame_in_place(FRAME_VERSION, &mut out[start..]);
}

/// Encodes `message` as a frame.
///
/// # Panics
/// See [`append`].
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(96);
    append(message, &mut out);
    out
}

/// Decodes the first message in `bytes` and returns it with its encoded length, or `None` if it is incomplete.
///
/// # Errors
/// [`FrameError`]. An oversized length is rejected before anything is allocated.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<(T, usize)>, FrameError> {
    if let Some(version) = bytes.first().filter(|v| **v != FRAME_VERSION) {
        return Err(FrameError::Version(*version));
    }
    let (payload, rest) = match unframe(bytes, PAYLOAD_BYTES_MAX) {
        Ok((_, payload, rest)) => (payload, rest),
        Err(DecodeError::Truncated) => return Ok(None),
        Err(DecodeError::TooLong) => return Err(FrameError::TooLong),
        Err(_) => return Err(FrameError::Checksum),
    };
    match postcard::take_from_bytes(payload) {
        Ok((message, [])) => Ok(Some((message, bytes.len() - rest.len()))),
        _ => Err(FrameError::Malformed),
    }
}

/// Buffers a stream's bytes and decodes messages from them.
///
/// Invariant: holds at most one incomplete frame in addition to the most recently pushed bytes.
///
/// # Examples
///
/// ```
/// use forge_protocol::{AgentToHub, Assembler, frame};
///
/// let bytes = frame::encode(&AgentToHub::Draining);
/// let mut assembler = Assembler::new();
/// assembler.push(&bytes[..4]);
/// assert_eq!(assembler.next::<AgentToHub>(), Ok(None));
/// assembler.push(&bytes[4..]);
/// assert_eq!(assembler.next(), Ok(Some(AgentToHub::Draining)));
/// ```
#[derive(Debug, Default)]
pub struct Assembler {
    buffer: Vec<u8>,
    decoded_bytes: usize,
}

impl Assembler {
    /// Creates an assembler with an empty buffer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.decoded_bytes > 0 {
            self.buffer.drain(..self.decoded_bytes);
            self.decoded_bytes = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next message, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError`]; the stream cannot be used afterwards.
    #[allow(clippy::should_implement_trait, reason = "generic over the message type, so it cannot be an Iterator")]
    pub fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, FrameError> {
        let decoded = decode(&self.buffer[self.decoded_bytes..])?;
        Ok(decoded.map(|(message, length)| {
            self.decoded_bytes += length;
            message
        }))
    }

    /// Frees the buffer if it is empty.
    pub fn release_memory(&mut self) {
        if self.decoded_bytes == self.buffer.len() {
            *self = Assembler::new();
        }
    }

    /// Checks that the stream did not end in the middle of a frame.
    ///
    /// # Errors
    /// [`FrameError::Truncated`].
    pub fn finish(&self) -> Result<(), FrameError> {
        if self.decoded_bytes == self.buffer.len() { Ok(()) } else { Err(FrameError::Truncated) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{AgentToHub, HubToAgent};

    #[test]
    fn messages_can_arrive_in_pieces() {
        let mut bytes = encode(&AgentToHub::Draining);
        append(
            &AgentToHub::Report { load_permille: 7, shards: Vec::new(), attempts: Vec::new(), samples: Vec::new() },
            &mut bytes,
        );
        for cut in 0..=bytes.len() {
            let mut assembler = Assembler::new();
            let mut seen = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                assembler.push(part);
                while let Some(message) = assembler.next::<AgentToHub>().expect("valid frames") {
                    seen.push(message);
                }
            }
            assert_eq!(
                seen,
                [
                    AgentToHub::Draining,
                    AgentToHub::Report {
                        load_permille: 7,
                        shards: Vec::new(),
                        attempts: Vec::new(),
                        samples: Vec::new()
                    }
                ]
            );
            assert_eq!(assembler.finish(), Ok(()));
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let header = [FRAME_VERSION, 0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0];
        assert_eq!(decode::<HubToAgent>(&header), Err(FrameError::TooLong));
    }

    #[test]
    fn flipped_bit_is_rejected() {
        let good = encode(&HubToAgent::Drain);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode::<HubToAgent>(&bad), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn extra_bytes_in_a_payload_are_rejected() {
        let bytes = forge_event::codec::frame(FRAME_VERSION, &[3, 0]);
        assert_eq!(decode::<AgentToHub>(&bytes), Err(FrameError::Malformed));
    }
}
