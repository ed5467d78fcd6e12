//! What runs on this machine: nodes, agents, pools, the dev cluster, the demo, and the replay of an exported log.

mod address;
pub mod agent;
pub mod dashboard;
pub mod declared;
pub mod demo;
pub mod dev;
mod earlier_releases;
mod export_file;
pub mod hub;
pub mod installed;
mod json_export;
pub mod offline;
pub mod pool;
pub mod private_host;
pub mod ready;
pub mod serve;
pub mod service;
pub mod signal;
pub mod team;
