//! The connection between an agent and a hub, abstracted so that simulations can replace QUIC.

use bytes::Bytes;
use quinn::{ConnectionError, VarInt};
use std::future::Future;
use std::io;
use std::time::Duration;

/// How a connection ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConnectionEnd {
    /// The peer closed it with this code and reason.
    Closed(u64, String),
    Lost(String),
}

impl From<ConnectionError> for ConnectionEnd {
    fn from(error: ConnectionError) -> ConnectionEnd {
        match error {
            ConnectionError::ApplicationClosed(close) => {
                let reason = String::from_utf8_lossy(&close.reason).into_owned();
                ConnectionEnd::Closed(close.error_code.into_inner(), reason)
            }
            other => ConnectionEnd::Lost(other.to_string()),
        }
    }
}

/// One end of a connection. All streams are bidirectional.
pub trait Connection: Clone + Send + Sync + 'static {
    type Sender: StreamSender;
    type Receiver: StreamReceiver;

    /// Opens a stream, waiting until the peer's stream limit allows it.
    ///
    /// # Errors
    /// If the connection has ended.
    fn open_stream(&self) -> impl Future<Output = io::Result<(Self::Sender, Self::Receiver)>> + Send;

    /// Accepts the next stream opened by the peer. Cancel safe.
    ///
    /// # Errors
    /// If the connection has ended.
    fn accept_stream(&self) -> impl Future<Output = io::Result<(Self::Sender, Self::Receiver)>> + Send;

    fn close(&self, code: u32, reason: &str);

    /// Returns how the connection ended, or `None` while it is open.
    fn end(&self) -> Option<ConnectionEnd>;

    /// The current estimate of the round-trip time.
    fn rtt(&self) -> Duration;

    /// Returns whether the connection runs through a [tunnel](crate::tunnel), which carries QUIC across networks that
    /// block UDP.
    fn is_tunnelled(&self) -> bool {
        false
    }
}

/// The sending half of a stream. Dropping it finishes the stream.
pub trait StreamSender: Send + Sync + 'static {
    /// Writes some of `bytes` and returns how many were written.
    ///
    /// # Errors
    /// If the peer stopped the stream or the connection has ended.
    fn write(&mut self, bytes: &[u8]) -> impl Future<Output = io::Result<usize>> + Send;

    /// Writes all bytes.
    ///
    /// # Errors
    /// See [`StreamSender::write`].
    fn write_all(&mut self, bytes: &[u8]) -> impl Future<Output = io::Result<()>> + Send {
        async move {
            let mut rest = bytes;
            while !rest.is_empty() {
                let count = self.write(rest).await?;
                rest = &rest[count..];
            }
            Ok(())
        }
    }

    /// Finishes the stream once all written data has been sent.
    fn finish(&mut self);

    /// Aborts the stream. The peer may not receive data that was already written.
    fn reset(&mut self, code: u32);
}

/// The receiving half of a stream.
pub trait StreamReceiver: Send + Sync + 'static {
    /// Reads the next chunk, or `None` at the end of the stream. Cancel safe.
    ///
    /// # Errors
    /// `NotConnected` if the connection has ended. Any other kind means that the peer reset the stream.
    fn read(&mut self) -> impl Future<Output = io::Result<Option<Bytes>>> + Send;
}

impl Connection for quinn::Connection {
    type Sender = quinn::SendStream;
    type Receiver = quinn::RecvStream;

    async fn open_stream(&self) -> io::Result<(quinn::SendStream, quinn::RecvStream)> {
        Ok(self.open_bi().await?)
    }

    async fn accept_stream(&self) -> io::Result<(quinn::SendStream, quinn::RecvStream)> {
        Ok(self.accept_bi().await?)
    }

    fn close(&self, code: u32, reason: &str) {
        self.close(VarInt::from_u32(code), reason.as_bytes());
    }

    fn end(&self) -> Option<ConnectionEnd> {
        self.close_reason().map(ConnectionEnd::from)
    }

    fn rtt(&self) -> Duration {
        self.rtt()
    }

    fn is_tunnelled(&self) -> bool {
        self.remote_address() == crate::tunnel::PEER
    }
}

impl StreamSender for quinn::SendStream {
    async fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.write(bytes).await?)
    }

    fn finish(&mut self) {
        // Fails only if the stream is already closed.
        let _ = self.finish();
    }

    fn reset(&mut self, code: u32) {
        // Fails only if the stream is already closed.
        let _ = self.reset(VarInt::from_u32(code));
    }
}

impl StreamReceiver for quinn::RecvStream {
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.read_chunk(usize::MAX, true).await?.map(|chunk| chunk.bytes))
    }
}
