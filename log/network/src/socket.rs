//! QUIC endpoints with socket buffers large enough for many connections.

use quinn::{Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

/// Requested size of the kernel's socket buffers. With the default of 208 KiB, a hub with 1,000 busy agents drops 30%
/// of its packets and loses many connections. Linux caps the receive buffer at `net.core.rmem_max`.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Binds an endpoint, which also accepts connections if `server` is set. Must be called within a Tokio runtime.
///
/// # Errors
/// If the address cannot be bound.
pub fn bind_endpoint(
    address: SocketAddr,
    config: EndpointConfig,
    server: Option<ServerConfig>,
) -> io::Result<Endpoint> {
    let socket = UdpSocket::bind(address)?;
    let options = socket2::SockRef::from(&socket);
    // Systems reject or clamp sizes above their limit. Either way, only performance suffers.
    let _ = options.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = options.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    Endpoint::new(config, server, socket, Arc::new(TokioRuntime))
}
