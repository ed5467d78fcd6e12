//! Picks free ports for servers that will start later.

use std::net::{IpAddr, TcpListener, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// The first candidate port. The range is below the ephemeral ports of Linux, macOS and Windows, so that an outgoing
/// connection cannot take a port while its server is down.
const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;

/// The offset of the next port to try. Each process starts at a different one, to avoid collisions.
static NEXT: LazyLock<AtomicU16> =
    LazyLock::new(|| AtomicU16::new((std::process::id() * 64 % u32::from(COUNT)) as u16));

/// Returns a port that is free for both TCP and UDP, cycling through the range to avoid repeats. Returns `None` if
/// there is none or `ip` is not a local address.
pub fn free_port(ip: IpAddr) -> Option<u16> {
    let mut ports = (0..COUNT).map(|_| FIRST + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT);
    ports.find(|&port| TcpListener::bind((ip, port)).is_ok() && UdpSocket::bind((ip, port)).is_ok())
}
