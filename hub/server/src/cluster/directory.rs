//! Looks up the keys and addresses of nodes in the committed state. Until the state has caught up, it falls back to the
//! *seeds*, the list of members that the node was started with.

use crate::handle::committed::CommittedWorld;
use forge_event::NodeId;
use forge_log::Log;
use forge_network::Directory;
use forge_projections::World;
use forge_projections::cluster::Node;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock, Weak};

/// The address and public key of a cluster member.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct SeedNode {
    pub node: NodeId,
    pub peers: String,
    pub public_key: [u8; 32],
}

impl SeedNode {
    /// Returns all current members.
    pub fn all(world: &World) -> Vec<SeedNode> {
        let members = world.cluster.members();
        members.map(|(node, n)| SeedNode { node, peers: n.addresses.peers.clone(), public_key: n.public_key }).collect()
    }
}

/// Keys and addresses of the cluster's nodes.
///
/// Invariant: a removed node still resolves while Raft counts it as a member, because the cluster may need its vote
/// or its files.
pub struct NodeDirectory {
    pub committed: Arc<CommittedWorld>,
    pub seeds: Vec<SeedNode>,
    /// Further peer addresses from the operator, any of which may belong to any node.
    hints: Vec<String>,
    /// The node's log, which is unset until it has been opened.
    log: OnceLock<Weak<dyn Log>>,
}

impl NodeDirectory {
    /// Returns a directory that reads the committed state, and falls back to the `seeds` and the operator's address
    /// `hints`.
    pub fn new(committed: Arc<CommittedWorld>, seeds: Vec<SeedNode>, hints: Vec<String>) -> NodeDirectory {
        NodeDirectory { committed, seeds, hints, log: OnceLock::new() }
    }

    /// Connects the directory to the log once that is open, so that it can see Raft's members.
    pub fn set_log(&self, log: &Arc<dyn Log>) {
        let _ = self.log.set(Arc::downgrade(log));
    }

    fn is_raft_member(&self, node: NodeId) -> bool {
        let log = self.log.get().and_then(Weak::upgrade);
        log.is_some_and(|log| log.status().members.iter().any(|m| m.node == node))
    }

    /// Reads a node's property from the state, or else from the seeds. Returns `None` if the node is in neither, or has
    /// been removed and has left the Raft group.
    fn find<R>(&self, node: NodeId, from_state: impl Fn(&Node) -> R, from_seed: impl Fn(&SeedNode) -> R) -> Option<R> {
        let state = self.committed.read(|world| world.cluster.node(node).map(|n| (n.removed, from_state(n))));
        match state {
            Some((is_removed, _)) if is_removed && !self.is_raft_member(node) => None,
            Some((_, value)) => Some(value),
            None => self.seeds.iter().find(|seed| seed.node == node).map(from_seed),
        }
    }
}

impl Directory for NodeDirectory {
    fn public_key(&self, node: NodeId) -> Option<[u8; 32]> {
        self.find(node, |n| n.public_key, |seed| seed.public_key)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.find(node, |n| n.addresses.peers.clone(), |seed| seed.peers.clone())
    }

    fn alternative_addresses(&self, node: NodeId) -> Vec<String> {
        let seeds = self.seeds.iter().filter(|seed| seed.node == node).map(|seed| &seed.peers);
        seeds.chain(&self.hints).cloned().collect()
    }

    /// Returns the node that has this key, according to the state or else the seeds.
    fn node_of(&self, public_key: &[u8; 32]) -> Option<NodeId> {
        let state = self.committed.read(|world| {
            let (id, node) = world.cluster.nodes().find(|(_, node)| node.public_key == *public_key)?;
            Some((id, node.removed))
        });
        if let Some((node, is_removed)) = state
            && (!is_removed || self.is_raft_member(node))
        {
            return Some(node);
        }
        let seed = self.seeds.iter().find(|seed| seed.public_key == *public_key)?;
        // A stale seed list must not readmit a node that has since been removed. For such a node, `public_key` is
        // `None`.
        if self.public_key(seed.node).is_some() { Some(seed.node) } else { None }
    }
}
