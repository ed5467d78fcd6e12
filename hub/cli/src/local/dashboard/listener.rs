//! A loopback listener that is closed to the machine's other users.
//!
//! The secret link alone is not enough, because other users can read it in the browser's command line.

use crate::terminal::output;
use axum::serve::Listener;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::{TcpListener, TcpStream};

/// How many times the kernel's socket table is read. One read can miss a row while other sockets come and go.
const READS_MAX: usize = 3;
const ROOT: u32 = 0;

pub struct OwnConnections {
    listener: TcpListener,
    pub address: SocketAddr,
    has_warned: bool,
}

impl OwnConnections {
    pub async fn bind(port: u16) -> io::Result<OwnConnections> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        Ok(OwnConnections { address: listener.local_addr()?, listener, has_warned: false })
    }

    /// Returns whether a connection is from this user, or from root, who could read the key anyway.
    fn is_own(&self, peer: SocketAddr) -> bool {
        let mut tables = (0..READS_MAX).filter_map(|_| std::fs::read_to_string("/proc/net/tcp").ok());
        let owner = tables.find_map(|table| socket_owner(&table, peer, self.address));
        !cfg!(target_os = "linux") || owner.is_some_and(|uid| uid == ROOT || uid == rustix::process::geteuid().as_raw())
    }
}

impl Listener for OwnConnections {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            let (stream, peer) = Listener::accept(&mut self.listener).await;
            if self.is_own(peer) {
                return (stream, peer);
            }
            if !self.has_warned {
                self.has_warned = true;
                output::warn(
                    "the dashboard refused a connection that could not be traced to your account on this machine",
                );
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// Returns the ID of the user whose socket at `local` is connected to `remote`. `table` is the text of `/proc/net/tcp`;
/// see proc_net(5).
fn socket_owner(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    // Match only established connections. The kernel lists a closed socket as owned by root, and the caller trusts
    // root, so any user could otherwise pass as root by sending a request and closing the socket at once.
    const ESTABLISHED: &str = "01";
    const UID_COLUMN: usize = 7;
    let to_hex = |address| match address {
        SocketAddr::V4(address) => {
            Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()))
        }
        SocketAddr::V6(_) => None,
    };
    let wanted = format!(" {} {} {ESTABLISHED} ", to_hex(local)?, to_hex(remote)?);
    table.lines().find(|row| row.contains(&wanted))?.split_whitespace().nth(UID_COLUMN)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_that_of_the_connecting_socket_while_it_is_open() {
        let table = "0: 0100007F:1D38 0100007F:9C40 01 00000000:00000000 00:00000000 00000000  1000 0 71
                     1: 0100007F:9C40 0100007F:1D38 01 00000000:00000000 00:00000000 00000000  1001 0 72
                     2: 0100007F:9C41 0100007F:1D38 05 00000000:00000000 03:00001770 00000000     0 0 0";
        let address = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let owners = [40_000, 40_001, 40_002].map(|port| socket_owner(table, address(port), address(7480)));
        assert_eq!(owners, [Some(1001), None, None]);
    }
}
