//! Commands that run nodes and agents on this machine, including the dev cluster and the demo.

pub mod agent;
pub mod demo;
pub mod dev;
pub mod hub;
pub mod ready;
pub mod signal;
