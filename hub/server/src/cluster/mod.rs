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
mod storage_faults;
pub mod topology;
pub mod upgrade;
pub(crate) mod voters;
pub mod worker_groups;
