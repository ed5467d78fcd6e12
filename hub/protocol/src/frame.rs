//! Messages as frames: version, length, checksum, and a postcard payload. The log uses the same format
//! (`forge_event::codec`).

use crate::limits::FRAME_BYTES_MAX;
use alloc::vec::Vec;
use forge_event::codec::{DecodeError, FRAME_HEADER_BYTES, frame_in_place, unframe};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Version byte of every frame.
pub const FRAME_VERSION: u8 = 1;
const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - FRAME_HEADER_BYTES;

/// Why received bytes are not a message. The connection is then closed with [`crate::CloseCode::Protocol`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the stream ended within a frame")]
    Truncated,
    #[error("a frame is longer than {FRAME_BYTES_MAX} bytes")]
    TooLong,
    #[error("a frame has a wrong checksum")]
    Checksum,
    #[error("frame version {0} is not supported")]
    Version(u8),
    /// It is not a message of this direction, or is too long.
    #[error("a frame's payload is not a valid message")]
    Malformed,
}

/// Appends `message` as a frame to `out`.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`]. The limits of the messages' parts prevent this.
pub fn append<T: Serialize>(message: &T, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    let mut bytes = postcard::to_extend(message, core::mem::take(out)).expect("postcard can encode every message");
    let length = bytes.len() - start;
    assert!(length <= FRAME_BYTES_MAX, "a message of {length} bytes passes the frame limit");
    frame_in_place(FRAME_VERSION, &mut bytes[start..]);
    *out = bytes;
}

/// Encodes `message` as a frame.
///
/// # Panics
/// As [`append`].
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(96);
    append(message, &mut out);
    out
}

/// Decodes the first message in `bytes`, and gives its length; `None` if bytes are missing.
///
/// # Errors
/// [`FrameError`]. A wrong length is refused before anything is allocated.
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

/// Collects the bytes of a stream and decodes messages from them.
///
/// Invariant: holds at most one incomplete frame besides the latest bytes.
#[derive(Debug, Default)]
pub struct Assembler {
    buffer: Vec<u8>,
    taken: usize,
}

impl Assembler {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.taken > 0 {
            self.buffer.drain(..self.taken);
            self.taken = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// The next message; `None` if bytes are missing.
    ///
    /// # Errors
    /// [`FrameError`]; the stream cannot be used afterwards.
    #[allow(
        clippy::should_implement_trait,
        reason = "an iterator has one type of item, a stream's start and end may differ"
    )]
    pub fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, FrameError> {
        let found = decode(&self.buffer[self.taken..])?;
        Ok(found.map(|(message, length)| {
            self.taken += length;
            message
        }))
    }

    /// Frees the buffer if it is empty.
    pub fn release_memory(&mut self) {
        if self.taken == self.buffer.len() {
            *self = Assembler::new();
        }
    }

    /// Checks at the end of a stream that no incomplete frame is left.
    ///
    /// # Errors
    /// [`FrameError::Truncated`].
    pub fn finish(&self) -> Result<(), FrameError> {
        if self.taken == self.buffer.len() { Ok(()) } else { Err(FrameError::Truncated) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{AgentToHub, HubToAgent};

    #[test]
    fn messages_can_arrive_in_pieces() {
        let mut bytes = encode(&AgentToHub::Draining);
        append(&AgentToHub::Report { load_permille: 7 }, &mut bytes);
        for cut in 0..=bytes.len() {
            let mut assembler = Assembler::new();
            let mut seen = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                assembler.push(part);
                while let Some(message) = assembler.next::<AgentToHub>().expect("whole frames") {
                    seen.push(message);
                }
            }
            assert_eq!(seen, [AgentToHub::Draining, AgentToHub::Report { load_permille: 7 }]);
            assert_eq!(assembler.finish(), Ok(()));
        }
    }

    #[test]
    fn a_frame_above_the_limit_is_refused_before_its_bytes_arrive() {
        let header = [FRAME_VERSION, 0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0];
        assert_eq!(decode::<HubToAgent>(&header), Err(FrameError::TooLong));
    }

    #[test]
    fn a_flipped_bit_is_refused() {
        let good = encode(&HubToAgent::Drain);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode::<HubToAgent>(&bad), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn extra_bytes_in_a_payload_are_refused() {
        let bytes = forge_event::codec::frame(FRAME_VERSION, &[3, 0]);
        assert_eq!(decode::<AgentToHub>(&bytes), Err(FrameError::Malformed));
    }
}
