//! Ports for servers that start later.

use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// Below the ports that Linux, macOS and Windows give to outgoing connections: those could take the port of a server
/// that does not run at the moment.
const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;

/// Processes begin at different ports.
static NEXT: LazyLock<AtomicU16> =
    LazyLock::new(|| AtomicU16::new((std::process::id() * 64 % u32::from(COUNT)) as u16));

/// A port on which nothing listens with TCP or UDP; a process gets each port once. `None` if there is none,
/// or if `ip` is not an address of this machine.
pub fn free_port(ip: IpAddr) -> Option<u16> {
    let mut ports = (0..COUNT).map(|_| FIRST + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT);
    ports.find(|&port| TcpListener::bind((ip, port)).is_ok() && UdpSocket::bind((ip, port)).is_ok())
}
