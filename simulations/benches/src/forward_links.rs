//! Sends commands to the leader over the links that followers use to forward them.
//!
//! The client authenticates with a node's key. Measurements include TLS and the network, but not REST or JSON.

use crate::cluster::BenchCluster;
use anyhow::{Context, Result, anyhow};
use forge_event::{CreditIssued, Credits, Digest, Fact, KeyId, NodeId, ProjectId, RequestOrigin, codec};
use forge_hub::cluster::peers::forwarder;
use forge_hub::handle::Forwarder;
use forge_hub::node::data_dir::IDENTITY_FILE;
use forge_log::{Role, RoleState};
use forge_network::Transport;
use forge_network::{Directory, QuicTransport};
use forge_network::{Identity, PublicKey};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::sync::watch;

/// Address and key of each node.
struct Nodes(BTreeMap<NodeId, (String, PublicKey)>);

impl Directory for Nodes {
    fn public_key(&self, node: NodeId) -> Option<PublicKey> {
        self.0.get(&node).map(|(_, key)| *key)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.0.get(&node).map(|(address, _)| address.clone())
    }

    fn node_of(&self, _: &PublicKey) -> Option<NodeId> {
        None
    }
}

/// Links to every node.
pub struct ForwardLinks {
    transport: Arc<QuicTransport>,
    links: BTreeMap<NodeId, Vec<Forwarder>>,
}

impl ForwardLinks {
    /// Creates `count` links to each node. Each connects on first use.
    ///
    /// # Errors
    /// Fails if a node's key cannot be read.
    pub fn new(cluster: &BenchCluster, count: usize) -> Result<ForwardLinks> {
        let mut nodes = BTreeMap::new();
        let mut own = None;
        for (node, settings) in cluster.settings()? {
            let dir = &cluster.nodes.node(&node.to_string())?.directory;
            let identity = Identity::load(&dir.join(IDENTITY_FILE)).context("reading a node's key")?;
            nodes.insert(node, (settings.listen.peers.to_string(), identity.public_key()));
            own = Some(identity);
        }
        let own = own.ok_or_else(|| anyhow!("the cluster has no nodes"))?;
        let ids: Vec<NodeId> = nodes.keys().copied().collect();
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        // No node connects to this client, so its inbox stays empty.
        let (transport, _) = QuicTransport::bind(Arc::new(own), listen, Arc::new(Nodes(nodes)))?;
        let connect = |node: &NodeId| {
            let one = |_| {
                // Pin the link to this node, regardless of which node is the leader.
                let role = watch::Sender::new(Role { term: 0, leader: Some(*node), state: RoleState::Follower });
                let (forwarder, running) = forwarder(transport.clone() as Arc<dyn Transport>, role.subscribe());
                tokio::spawn(async move {
                    running.await;
                    drop(role);
                });
                forwarder
            };
            (0..count).map(one).collect()
        };
        let links = ids.iter().map(|node| (*node, connect(node))).collect();
        Ok(ForwardLinks { transport, links })
    }

    /// Returns one of the links to `node`, selected by `number` modulo the link count.
    pub fn link(&self, node: NodeId, number: usize) -> Option<&Forwarder> {
        let links = self.links.get(&node)?;
        links.get(number % links.len())
    }
}

impl Drop for ForwardLinks {
    fn drop(&mut self) {
        self.transport.close();
    }
}

/// Generates fixed-size facts: credit issues with a zero-padded sequence number as their reference.
#[derive(Clone, Copy, Debug)]
pub struct CreditFacts {
    project: ProjectId,
    key: KeyId,
    idempotent: bool,
    /// Length of the reference in bytes.
    width: usize,
}

impl CreditFacts {
    /// # Panics
    /// Panics if `bytes` is less than the minimum size of a fact.
    pub fn new(project: ProjectId, key: KeyId, bytes: usize, idempotent: bool) -> CreditFacts {
        // From 128 bytes on, the length prefix takes two bytes, so further padding adds exactly its own size.
        let short = CreditFacts { project, key, idempotent, width: 128 };
        let missing = bytes.checked_sub(codec::encoded_len(&short.fact(0)));
        CreditFacts { width: short.width + missing.expect("requested size is at least the minimum"), ..short }
    }

    /// Returns the fact with sequence number `number`.
    pub fn fact(&self, number: u64) -> Fact {
        let CreditFacts { project, key, idempotent, width } = *self;
        let idempotency = idempotent.then(|| Digest::of(&number.to_le_bytes()));
        Fact {
            origin: Some(RequestOrigin { key: Some(key), idempotency, request: idempotency }),
            event: CreditIssued { project, amount: Credits(1), reference: padded(number, width) }.into(),
        }
    }
}

/// Pads `number` with leading zeros. Faster than `format!`.
fn padded(number: u64, width: usize) -> String {
    let digits = number.to_string();
    let mut text = "0".repeat(width.saturating_sub(digits.len()));
    text.push_str(&digits);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_fact_encodes_to_256_bytes() {
        for (number, key) in [(0, 5), (u64::MAX, 5), (77, 300)] {
            let fact = CreditFacts::new(ProjectId(4), KeyId(key), 256, false).fact(number);
            assert_eq!(codec::encoded_len(&fact), 256);
        }
    }
}
