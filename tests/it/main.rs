//! Integration tests against running hubs and agents. They mostly wait, so they share one binary.

mod agent_vectors;
mod attempts;
mod cluster;
mod determinism;
mod durability;
mod forgeries;
mod long_shards;
mod mixed_agents;
mod outages;
mod pruning;
mod quic;
mod recover;
mod rest;
mod retention;
mod upgraded_history;
mod verify_log;
