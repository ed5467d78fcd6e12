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
pub use forge_client::Frame;
pub use forge_test_support::{is_full, skip, tool};
pub use job::{Job, call_option_job, null_job};
pub use local_cluster::{LocalCluster, PROJECT};
pub use manual_agent::{Attempt, ManualAgent};
pub use s3::S3Server;
pub use sse::EventStream;
pub use until::{until, until_true, within};
