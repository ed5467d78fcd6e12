//! QUIC over any channel of messages, for networks that block UDP. Each message is one datagram.
//!
//! The channel need not be encrypted or authenticated, because QUIC does both itself.

use bytes::Bytes;
use futures::{Sink, Stream, StreamExt, stream};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, UdpPoller};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::mpsc;

/// The placeholder address of the other end of every tunnel. It is in the discard prefix of RFC 6666, so no real peer
/// has it.
pub const PEER: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1)), 443);
/// Maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 2048;
/// A suitable buffer size for the channel that carries a tunnel. It is small, because a node may have thousands of
/// tunnels.
pub const BUFFER_BYTES: usize = 8 * MESSAGE_BYTES_MAX;
/// Maximum number of datagrams that wait in each direction.
const QUEUED_MAX: usize = 256;
/// How long an endpoint stays open after its tunnel has ended, so that it can handle the last datagrams. They may say
/// why the connection was closed.
const LINGER: Duration = Duration::from_millis(100);

/// Returns an endpoint whose only peer is [`PEER`], and a future that carries its datagrams until the channel ends, and
/// then closes it. The endpoint accepts connections if `server` is set. Must be called within a Tokio runtime.
pub fn endpoint(
    server: Option<ServerConfig>,
    sink: impl Sink<Bytes>,
    messages: impl Stream<Item = Bytes>,
) -> (Endpoint, impl Future<Output = ()>) {
    let (outbound, mut unsent) = mpsc::channel(QUEUED_MAX);
    let (arrived, inbound) = mpsc::channel(QUEUED_MAX);
    let socket = Arc::new(Socket { outbound, inbound: Mutex::new(inbound) });
    let endpoint =
        Endpoint::new_with_abstract_socket(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime))
            .expect("the socket has an address");
    let guard = CloseOnDrop(endpoint.clone());
    let carry = async move {
        let send = stream::poll_fn(|context| unsent.poll_recv(context)).map(Ok).forward(sink);
        let receive = async {
            let mut messages = pin!(messages);
            while let Some(message) = messages.next().await
                && arrived.send(message).await.is_ok()
            {}
        };
        // Run until either direction ends.
        drop(futures::future::select(pin!(receive), pin!(send)).await);
        // Give the endpoint time to process the last datagrams before the guard closes it.
        tokio::time::sleep(LINGER).await;
        drop(guard);
    };
    (endpoint, carry)
}

struct CloseOnDrop(Endpoint);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close(0u32.into(), b"");
    }
}

#[derive(Debug)]
struct Socket {
    outbound: mpsc::Sender<Bytes>,
    inbound: Mutex<mpsc::Receiver<Bytes>>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // Like a router, a full queue drops the datagram, and QUIC slows down.
        let _ = self.outbound.try_send(Bytes::copy_from_slice(transmit.contents));
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbound = self.inbound.lock().unwrap_or_else(PoisonError::into_inner);
        // Once the channel has ended, the socket stays silent until the endpoint is closed.
        let Some(datagram) = ready!(inbound.poll_recv(context)) else { return Poll::Pending };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta { addr: PEER, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(PEER)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
