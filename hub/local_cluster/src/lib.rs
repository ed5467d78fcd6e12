//! Runs a hub cluster and its agents on the local machine, with one process per node and per agent.
//!
//! Used by `forge demo`, the benchmarks and the black-box tests.

mod client;
mod cluster;
mod lossy_proxy;
mod process;

pub use client::{Client, Response};
pub use cluster::{AgentOptions, LocalCluster, LocalNode};
pub use lossy_proxy::{Counts, LossyProxy};
pub use process::{Process, Program};

use anyhow::{Result, bail};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for a process to start or a cluster to settle. Generous enough for a loaded two-core machine.
pub const WAIT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `probe` until it returns a value.
///
/// # Errors
/// Fails after [`WAIT`], with an error that names the condition `what`.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT;
    loop {
        match tokio::time::timeout_at(deadline, probe()).await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            _ => bail!("timed out after {} s waiting for: {what}", WAIT.as_secs()),
        }
    }
}
