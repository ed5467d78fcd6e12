//! Keeps a node running when the OS runs short of file descriptors, threads or room for new connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio_util::sync::CancellationToken;

/// Stands in for an unlimited descriptor limit. More than a node will ever need.
const UNLIMITED: u64 = 1 << 20;
/// How often the blocking pool is given work. It is shorter than Tokio's 10 s keep-alive for idle blocking threads.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of connections that wait to be accepted. With a much longer backlog, an overloaded node would spend
/// its time on handshakes with clients that have already timed out.
const BACKLOG_MAX: u32 = 512;

/// Raises the open file limit to the hard limit and returns the resulting value.
pub fn raise_descriptor_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok() {
        return maximum.unwrap_or(UNLIMITED);
    }
    current.unwrap_or(UNLIMITED)
}

/// Keeps one blocking thread alive until `stop` is cancelled.
///
/// Tokio panics if its blocking pool is empty and the OS refuses to spawn a thread. With one thread alive, work queues
/// up instead.
pub(super) async fn keep_blocking_thread(stop: CancellationToken) {
    let mut due = tokio::time::interval(KEEP_ALIVE_INTERVAL);
    while stop.run_until_cancelled(due.tick()).await.is_some() {
        let _ = tokio::task::spawn_blocking(|| ()).await;
    }
}

/// Returns a non-blocking listener whose backlog can hold a burst of connections. The standard library's backlog is
/// only 128.
pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG_MAX)?.into_std()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn burst_of_connections_waits_to_be_accepted() {
        let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).expect("listen");
        let address = listener.local_addr().expect("a bound address");
        for _ in 0..500 {
            std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10)).expect("the queue has room");
        }
    }
}
