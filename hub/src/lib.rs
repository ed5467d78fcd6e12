//! Forge Hub: the server around the replicated log. It orders commands, starts effects and serves clients; it never
//! runs workloads.

pub mod clock;
pub mod cluster;
pub mod dispatcher;
pub mod handle;
pub mod ingress;
pub mod node;
pub mod planner;
pub mod sequencer;
pub mod storage;
pub mod telemetry;

pub use clock::Clock;
pub use handle::Hub;
pub use node::{Node, NodeError};
pub use telemetry::metrics::Metrics;
