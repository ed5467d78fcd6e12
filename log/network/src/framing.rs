//! Length-prefixed frames, and their transfer on a QUIC stream. The prefix is a little-endian `u32`.

use crate::link::{FRAME_BYTES_MAX, FrameReceiver, FrameSender};
use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, WriteError};
use std::io;
use tokio::sync::oneshot;

const LENGTH_BYTES: usize = 4;
/// Maximum number of bytes read or reserved at a time.
const READ_BYTES: usize = 256 * 1024;

pub(crate) struct QuicSender(pub SendStream);

pub(crate) struct QuicReceiver {
    stream: RecvStream,
    buffer: BytesMut,
    /// A frame that was already read while the link was being accepted. `recv` returns it first.
    pub first: Option<Bytes>,
    /// Dropped with the link, which signals to the acceptor that the link has closed.
    pub closed: Option<oneshot::Sender<()>>,
}

impl FrameSender for QuicSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let mut parts = [length_prefix(&frame)?, frame];
            self.0.write_all_chunks(&mut parts).await.map_err(write_error)
        })
    }
}

impl QuicReceiver {
    pub fn new(stream: RecvStream) -> QuicReceiver {
        QuicReceiver { stream, buffer: BytesMut::new(), first: None, closed: None }
    }
}

impl FrameReceiver for QuicReceiver {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            if let Some(frame) = self.first.take() {
                return Ok(Some(frame));
            }
            loop {
                if let Some(frame) = take_frame(&mut self.buffer)? {
                    return Ok(Some(frame));
                }
                let in_order = true;
                match self.stream.read_chunk(READ_BYTES, in_order).await.map_err(read_error)? {
                    Some(chunk) => self.buffer.extend_from_slice(&chunk.bytes),
                    None if self.buffer.is_empty() => return Ok(None),
                    None => return Err(io::ErrorKind::UnexpectedEof.into()),
                }
            }
        })
    }
}

/// Returns the bytes that precede `frame`, or an error if it is too long.
pub(crate) fn length_prefix(frame: &[u8]) -> io::Result<Bytes> {
    if frame.len() > FRAME_BYTES_MAX {
        return Err(too_long(io::ErrorKind::InvalidInput));
    }
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    Ok(Bytes::copy_from_slice(&length.to_le_bytes()))
}

/// Removes the first frame from the buffer, if it is complete.
pub(crate) fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(too_long(io::ErrorKind::InvalidData));
    }
    let missing = (LENGTH_BYTES + length).saturating_sub(buffer.len());
    if missing > 0 {
        // Bounded, so that a peer cannot force large allocations by announcing large frames.
        buffer.reserve(missing.min(READ_BYTES));
        return Ok(None);
    }
    buffer.advance(LENGTH_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

fn too_long(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, format!("frame exceeds {FRAME_BYTES_MAX} bytes"))
}

/// Preserves the cause of a lost connection, which quinn's own conversion reduces to "connection lost".
pub(crate) fn connection_lost(reason: ConnectionError) -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, reason)
}

pub(crate) fn write_error(error: WriteError) -> io::Error {
    match error {
        WriteError::ConnectionLost(reason) => connection_lost(reason),
        other => other.into(),
    }
}

fn read_error(error: ReadError) -> io::Error {
    match error {
        ReadError::ConnectionLost(reason) => connection_lost(reason),
        other => other.into(),
    }
}
