//! Raft RPCs between nodes.

pub mod client;
pub mod server;
pub mod wire;
