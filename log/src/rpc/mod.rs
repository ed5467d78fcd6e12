//! Raft RPCs between nodes.

pub mod client;
pub mod server;
mod transfer;
pub mod wire;
