//! Cluster membership and node-to-node communication.

pub mod declared;
pub(crate) mod directory;
pub(crate) mod fitness;
pub mod genesis;
pub mod health;
mod idle_jobs;
mod installed;
pub mod join;
pub mod maintenance;
pub mod peers;
pub(crate) mod rebalance;
pub(crate) mod removal;
pub mod secret;
pub(crate) mod split;
mod storage_faults;
pub mod topology;
pub mod upgrade;
pub(crate) mod voters;
pub mod worker_groups;

use serde::de::DeserializeOwned;
use std::io;

/// Decodes a frame that another node has sent.
fn decode_frame<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    // postcard's own messages, such as "Pop", would mean nothing to an operator.
    postcard::from_bytes(frame)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the node sent a malformed message"))
}
