//! Clusters, clients and agents for black-box tests.
//!
//! Tests interact with a hub as users do, through REST, QUIC and files, and never access a node's internals.

mod blob;
mod client;
mod job;
mod local_cluster;
mod manual_agent;
pub mod pause;
mod s3;
mod sse;
mod until;

pub use blob::{npy_matrix, put_blob};
pub use client::{Client, Response};
pub use job::{Job, call_option_job, null_job};
pub use local_cluster::{LocalCluster, PROJECT};
pub use manual_agent::{Attempt, ManualAgent};
pub use s3::S3Server;
pub use sse::{EventStream, Frame};
pub use until::{until, within};

/// Returns whether `FORGE_FULL=1` enables the longer test variants.
pub fn is_full() -> bool {
    std::env::var_os("FORGE_FULL").is_some_and(|v| v == "1")
}
