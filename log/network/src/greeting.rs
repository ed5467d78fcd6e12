//! The greeting with which two nodes tell each other their versions. Its encoding must never change.
//!
//! It is exchanged on the first stream of every connection: the cluster format as one byte, then the major, minor and
//! patch number of the release as little-endian `u16`. Further bytes are ignored.

use forge_event::{NodeId, Release, Version};
use quinn::{Connection, RecvStream, SendStream};
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// This node's version, and those that its peers last announced.
pub(crate) struct Versions {
    pub own: Version,
    /// The version that each peer last announced. All nodes that are not members share the key `None`.
    peers: Mutex<HashMap<Option<NodeId>, Announced>>,
}

/// A peer's latest version, and the connections on which it announced that version.
struct Announced {
    version: Version,
    connections: Vec<Weak<Connection>>,
}

fn is_open(connection: &Weak<Connection>) -> bool {
    connection.upgrade().is_some_and(|connection| connection.close_reason().is_none())
}

impl Versions {
    pub fn new(own: Version) -> Versions {
        Versions { own, peers: Mutex::default() }
    }

    /// Returns the version of a member, as long as it is connected.
    pub fn of(&self, node: NodeId) -> Option<Version> {
        let peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.get(&Some(node)).filter(|peer| peer.connections.iter().any(is_open)).map(|peer| peer.version)
    }

    /// Returns the connections that have exchanged greetings, and are still in use.
    pub fn connections(&self) -> Vec<Arc<Connection>> {
        let peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.values().flat_map(|peer| &peer.connections).filter_map(Weak::upgrade).collect()
    }

    /// Exchanges greetings on a new connection to or from `node`, and returns the peer's version.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn greet(&self, connection: &Arc<Connection>, node: Option<NodeId>) -> io::Result<Version> {
        let streams =
            if connection.side().is_client() { connection.open_bi().await } else { connection.accept_bi().await };
        let (send, recv) = streams?;
        let peer = exchange(self.own, send, recv).await?;

        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        let same_as_before = peers.remove(&node).filter(|earlier| earlier.version == peer);
        // Warn once for each version that a node announces, not on every reconnection.
        if peer.format != self.own.format && same_as_before.is_none() {
            let name = node.map_or_else(|| connection.remote_address().to_string(), |node| node.to_string());
            tracing::warn!(peer = name, "{}", self.own.advice(peer));
        }
        let mut connections = same_as_before.map(|earlier| earlier.connections).unwrap_or_default();
        connections.retain(is_open);
        connections.push(Arc::downgrade(connection));
        peers.insert(node, Announced { version: peer, connections });
        Ok(peer)
    }
}

/// Sends this node's version, and returns the peer's.
async fn exchange(own: Version, mut send: SendStream, mut recv: RecvStream) -> io::Result<Version> {
    send.write_all(&encode(own)).await?;
    let mut bytes = [0; 7];
    recv.read_exact(&mut bytes).await.map_err(io::Error::other)?;
    Ok(decode(bytes))
}

fn encode(version: Version) -> Vec<u8> {
    let Release { major, minor, patch } = version.release;
    let mut bytes = vec![version.format];
    bytes.extend([major, minor, patch].into_iter().flat_map(u16::to_le_bytes));
    bytes
}

fn decode(bytes: [u8; 7]) -> Version {
    let u16_at = |offset: usize| u16::from_le_bytes([bytes[offset], bytes[offset + 1]]);
    Version { format: bytes[0], release: Release { major: u16_at(1), minor: u16_at(3), patch: u16_at(5) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_frozen() {
        let version = Version { format: 9, release: Release { major: 1, minor: 258, patch: 3 } };
        let bytes = [9, 1, 0, 2, 1, 3, 0];
        assert_eq!(encode(version), bytes);
        assert_eq!(decode(bytes), version);
    }
}
