//! Configurable limits of a node.

use crate::budget::WorkMemory;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;

/// Default connection limit, provided the process has enough file descriptors.
const CONNECTIONS_MAX: u32 = 16_384;
const KEY_REQUESTS_MAX: NonZeroU32 = NonZeroU32::new(1000).expect("nonzero");
const PROJECT_REQUESTS_MAX: NonZeroU32 = NonZeroU32::new(2000).expect("nonzero");

/// The `[limits]` table of `node.toml`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct LimitsConfig {
    /// Concurrent connections. Defaults to half the available file descriptors, up to 16,384.
    pub connections: Option<NonZeroU32>,
    /// Concurrent connections per client address. Defaults to half of `connections`.
    pub connections_per_address: Option<NonZeroU32>,
    /// Requests per second per API key. Defaults to 1,000.
    pub requests_per_key: Option<NonZeroU32>,
    /// Requests per second per project. Defaults to 2,000.
    pub requests_per_project: Option<NonZeroU32>,
    /// Memory for validation, planning, result checks, reduction and past states. Defaults to 1 GiB.
    pub work_memory_bytes: Option<WorkMemory>,
}

/// The effective limits, with defaults applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestLimits {
    pub connections: usize,
    /// Concurrent connections per IPv4 address or IPv6 /64.
    pub connections_per_address: usize,
    /// Requests per second for each API key.
    pub requests_per_key: NonZeroU32,
    /// Requests per second, across all of a project's keys.
    pub requests_per_project: NonZeroU32,
}

impl RestLimits {
    /// Fills in the limits that `config` omits. By default, connections use at most half the file descriptors, leaving
    /// the rest for the log, blobs and peer links.
    pub fn of(config: &LimitsConfig, descriptors: u64) -> RestLimits {
        let default = u32::try_from(descriptors / 2).unwrap_or(u32::MAX).clamp(1, CONNECTIONS_MAX);
        let connections = config.connections.map_or(default, NonZeroU32::get);
        let per_address = config.connections_per_address.map_or(connections.div_ceil(2), NonZeroU32::get);
        RestLimits {
            connections: connections as usize,
            connections_per_address: per_address as usize,
            requests_per_key: config.requests_per_key.unwrap_or(KEY_REQUESTS_MAX),
            requests_per_project: config.requests_per_project.unwrap_or(PROJECT_REQUESTS_MAX),
        }
    }
}
