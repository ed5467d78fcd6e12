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

/// A link has stalled once its peer has accepted none of the waiting data for this long. A dead peer closes the link's
/// parent sooner.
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

    /// Returns the peers with which TCP is being avoided.
    pub fn peers(&self) -> Vec<PublicKey> {
        self.recent().keys().copied().collect()
    }

    /// Returns whether TCP is being avoided with the peer of `parent`.
    pub fn contains(&self, parent: &Connection) -> bool {
        peer_key(parent).is_some_and(|key| self.recent().contains_key(&key))
    }

    /// Records that a link of `parent` has stalled.
    pub fn insert(&self, parent: &Connection) {
        let Some(key) = peer_key(parent) else { return };
        if self.recent().insert(key, Instant::now()).is_none() {
            tracing::warn!(peer = %parent.remote_address(), "a transfer over TCP has stalled; large blobs use UDP meanwhile");
        }
    }
}
