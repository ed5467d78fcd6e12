//! Limits of a node's REST server: those of `node.toml`, or else defaults.

use crate::node::config::Limits;
use std::num::NonZeroU32;

/// Default limit of connections if the process may open enough files.
const CONNECTIONS_MAX: u32 = 16_384;
const KEY_REQUESTS_MAX: NonZeroU32 = NonZeroU32::new(1000).expect("it is not 0");
const PROJECT_REQUESTS_MAX: NonZeroU32 = NonZeroU32::new(2000).expect("it is not 0");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestLimits {
    pub connections: usize,
    /// From one IPv4 address or IPv6 /64.
    pub connections_per_address: usize,
    /// Per second.
    pub requests_per_key: NonZeroU32,
    /// Per second, for all keys of the project together.
    pub requests_per_project: NonZeroU32,
}

impl RestLimits {
    /// By default connections take at most half of the file descriptors; the log, blobs and links between nodes use the others.
    pub fn of(set: &Limits, descriptors: u64) -> RestLimits {
        let own = u32::try_from(descriptors / 2).unwrap_or(u32::MAX).clamp(1, CONNECTIONS_MAX);
        let connections = set.connections.map_or(own, NonZeroU32::get);
        let per_address = set.connections_per_address.map_or(connections.div_ceil(2), NonZeroU32::get);
        RestLimits {
            connections: connections as usize,
            connections_per_address: per_address as usize,
            requests_per_key: set.requests_per_key.unwrap_or(KEY_REQUESTS_MAX),
            requests_per_project: set.requests_per_project.unwrap_or(PROJECT_REQUESTS_MAX),
        }
    }
}
