//! Raft RPCs between nodes.

pub mod client;
pub mod server;
#[cfg(test)]
mod tests;
mod transfer;
pub mod wire;
