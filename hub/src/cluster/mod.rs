//! Cluster membership and node-to-node communication.

pub(crate) mod directory;
pub mod genesis;
pub mod health;
pub mod join;
pub mod peers;
pub(crate) mod removal;
pub mod upkeep;
pub(crate) mod voters;
