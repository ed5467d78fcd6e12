//! Reads a busy socket in large pieces. rustls asks for 4 KiB at a time, which would take 250,000 system calls per GB.

use bytes::{Buf, Bytes};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 256 << 10;
/// Reads of at least this size bypass the buffer, because the extra copy would cost more than it saves.
const DIRECT_BYTES_MIN: usize = 32 << 10;

/// A read buffer that, unlike a `BufReader`, takes no memory while its connection is idle.
#[derive(Default)]
pub struct ReadAhead {
    unread: Bytes,
    /// Whether the last read got all that it asked for, so that more is probably waiting.
    expects_more: bool,
}

impl ReadAhead {
    /// Reads from `socket` into `out`, through the buffer if more data is probably waiting.
    pub fn poll_read(
        &mut self,
        mut socket: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() && self.expects_more && out.remaining() < DIRECT_BYTES_MIN {
            let mut buffer = Vec::<u8>::with_capacity(BUFFER_BYTES);
            ready!(poll_read_buf(socket.as_mut(), context, &mut buffer))?;
            self.unread = buffer.into();
        }
        if self.unread.is_empty() {
            ready!(socket.poll_read(context, out))?;
        } else if self.unread.len() <= out.remaining() {
            out.put_slice(&std::mem::take(&mut self.unread));
        } else {
            let count = out.remaining();
            out.put_slice(&self.unread[..count]);
            self.unread.advance(count);
        }
        // A read that has filled `out` has probably left more data behind.
        self.expects_more = out.remaining() == 0;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn small_reads_get_every_byte_from_a_few_large_ones() {
        let sent = Vec::from_iter((0..2 * BUFFER_BYTES).map(|n| (n % 251) as u8));
        let mut socket = &sent[..];
        let mut ahead = ReadAhead::default();
        let mut received = Vec::new();
        let mut left_in_socket = Vec::new();
        while received.len() < sent.len() {
            let mut buffer = [0; 4096];
            let mut out = ReadBuf::new(&mut buffer);
            let polled = ahead.poll_read(Pin::new(&mut socket), &mut Context::from_waker(Waker::noop()), &mut out);
            assert!(matches!(polled, Poll::Ready(Ok(()))) && !out.filled().is_empty(), "{polled:?}");
            received.extend_from_slice(out.filled());
            left_in_socket.push(socket.len());
        }
        left_in_socket.dedup();
        assert_eq!(left_in_socket.len(), 3);
        assert!(received == sent);
    }
}
