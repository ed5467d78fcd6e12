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
    ports.find(|&port| claim(port) && TcpListener::bind((ip, port)).is_ok() && UdpSocket::bind((ip, port)).is_ok())
}

/// Keeps other processes from picking a port before its server has started, and returns whether none has picked it.
///
/// A claim is a name in the abstract namespace of Unix sockets, so it ends with its process.
#[cfg(target_os = "linux")]
fn claim(port: u16) -> bool {
    use std::collections::VecDeque;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    use std::sync::{Mutex, PoisonError};

    /// Only the latest claims are kept, because each takes a file descriptor.
    const CLAIMS_MAX: usize = 64;
    static CLAIMS: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());

    match SocketAddr::from_abstract_name(format!("forge-port-{port}")).and_then(|name| UnixDatagram::bind_addr(&name)) {
        Ok(socket) => {
            let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
            claims.push_front(socket);
            claims.truncate(CLAIMS_MAX);
            true
        }
        Err(error) => error.kind() != std::io::ErrorKind::AddrInUse,
    }
}

#[cfg(not(target_os = "linux"))]
fn claim(_port: u16) -> bool {
    true
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn picked_port_cannot_be_claimed_again() {
        let port = free_port([127, 0, 0, 1].into()).expect("a free port");
        assert!(!claim(port));
    }
}
