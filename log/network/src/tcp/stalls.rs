//! Detects TCP links that stall, as they do in a tunnel that drops large packets, and remembers their peers.

use crate::identity::PublicKey;
use crate::tls::peer_key;
use quinn::Connection;
use socket2::{SockRef, TcpKeepalive};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// A TCP link counts as stalled once its peer has accepted none of the waiting data for this long. If the peer is dead,
/// its QUIC connection closes sooner, and that breaks the link first.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a silent link is probed, which tells a receiver that the sender has given up.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long all links to and from a peer use QUIC after a stall.
const AVOIDANCE: Duration = Duration::from_mins(10);

/// Has the kernel break a connection with `TimedOut` if it stalls. A connection that has nothing to send is left alone.
pub(super) fn break_on_stall(socket: &TcpStream) -> io::Result<()> {
    let options = SockRef::from(socket);
    #[cfg(target_os = "linux")]
    options.set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
    options.set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL))
}

/// The time of the latest stall with each peer.
#[derive(Default)]
pub(crate) struct Stalls(Mutex<BTreeMap<PublicKey, Instant>>);

impl Stalls {
    fn recent(&self) -> MutexGuard<'_, BTreeMap<PublicKey, Instant>> {
        let mut stalls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        stalls.retain(|_, at| at.elapsed() < AVOIDANCE);
        stalls
    }

    /// Returns the peers with which a TCP transfer has stalled recently, so that QUIC is used instead.
    pub fn peers(&self) -> Vec<PublicKey> {
        self.recent().keys().copied().collect()
    }

    /// Returns whether a TCP transfer has stalled recently with the peer of the QUIC connection `parent`, so that TCP
    /// should be avoided.
    pub fn contains(&self, parent: &Connection) -> bool {
        peer_key(parent).is_some_and(|key| self.recent().contains_key(&key))
    }

    /// Records that a TCP transfer has stalled with the peer of the QUIC connection `parent`.
    pub fn insert(&self, parent: &Connection) {
        let Some(key) = peer_key(parent) else { return };
        if self.recent().insert(key, Instant::now()).is_none() {
            tracing::warn!(peer = %parent.remote_address(), "a transfer over TCP has stalled; large blobs to and from \
                this peer use UDP for 10 minutes");
        }
    }
}
