//! The hub's own nodes, their invites, the leader, and the prices.

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// A hub node.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Node {
    pub admitted: EventIndex,
    pub addresses: Addresses,
    pub public_key: [u8; 32],
    pub removed: bool,
    /// The last `node.lost`. Cleared when an agent joins at the node or the node leads.
    pub lost: Option<EventIndex>,
    /// The node has archived and verified all events up to this one.
    pub archived_upto: EventIndex,
}

/// A one-time token for a node.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Invite {
    pub index: EventIndex,
    pub expires_at: Timestamp,
    pub spent: Option<NodeId>,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Cluster {
    pub nodes: CowMap<NodeId, Node>,
    /// By token digest.
    pub invites: CowMap<Digest, Invite>,
    /// Node, term and position of the last `leader.started`.
    pub leader: Option<(NodeId, Term, EventIndex)>,
    /// Sum of all deadline extensions. Each new leader extends every deadline by the time that the hub was away.
    ///
    /// Deadlines are stored without the extensions before them (fields named `…_base`), so that extending a million
    /// leases is one addition here. Units: ms.
    pub extension_ms: u64,
    /// The last event that a `state.rooted` covers.
    pub rooted_upto: EventIndex,
    /// Each `prices.changed` by its version: it sets all prices. A job keeps the version it was admitted under.
    pub price_tables: CowMap<u32, PricesChanged>,
}

impl Cluster {
    /// The current prices.
    pub fn prices(&self) -> Option<&PricesChanged> {
        self.price_tables.last().map(|(_, p)| p)
    }

    /// The number of the next admitted node.
    pub fn next_node(&self) -> NodeId {
        NodeId(self.nodes.last().map_or(0, |(n, _)| n.0) + 1)
    }

    /// Nodes that were not removed.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes.iter().filter(|(_, n)| !n.removed).map(|(id, n)| (*id, n))
    }

    /// The last event that a majority of `voters` has archived.
    pub fn archived_by_majority(&self, voters: &[NodeId]) -> EventIndex {
        let archived = |node| self.nodes.get(node).map_or(EventIndex(0), |n| n.archived_upto);
        let mut upto: Vec<EventIndex> = voters.iter().map(archived).collect();
        upto.sort_unstable_by(|a, b| b.cmp(a));
        upto.get(upto.len() / 2).copied().unwrap_or_default()
    }

    /// The stored form of a deadline.
    pub(crate) fn base_of(&self, deadline: Timestamp) -> Timestamp {
        Timestamp(deadline.0.saturating_sub(self.extension_ms))
    }

    /// The deadline that a stored one stands for now.
    pub(crate) fn deadline_of(&self, base: Timestamp) -> Timestamp {
        Timestamp(base.0.saturating_add(self.extension_ms))
    }

    pub(crate) fn root(&mut self) -> Digest {
        let parts = [self.nodes.root(), self.invites.root(), self.price_tables.root()];
        digest_of(&(parts, &self.leader, self.extension_ms, self.rooted_upto))
    }
}
