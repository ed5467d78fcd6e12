//! Runs a hub cluster and its agents on the local machine, with one process per node and per agent.
//!
//! Used by `forge demo`, the benchmarks and the black-box tests.

mod cluster;
mod process;

pub use cluster::{AgentIdentity, AgentOptions, LocalCluster, LocalNode};
pub use process::{Executable, Process};

use anyhow::{Result, bail};
use forge_api::job::{Job, JobState};
use forge_client::{Client, Config, Timeouts};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for a process to start or a cluster to settle. Generous enough for a loaded two-CPU machine.
pub const WAIT: Duration = Duration::from_secs(180);
/// Duration of one long poll for a job.
const LONG_POLL: Duration = Duration::from_secs(20);
/// Timeout for one response. Exporting a large log can take minutes.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Polls `probe` until it returns a value. It backs off, so that a long wait leaves the CPU to what it waits for.
///
/// # Errors
/// Fails after [`WAIT`], with an error that names the condition `what`.
pub async fn wait_until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let started = Instant::now();
    let deadline = started + WAIT;
    loop {
        // Pause for 5% of the time waited so far.
        let pause = (started.elapsed() / 20).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        match tokio::time::timeout_at(deadline, probe()).await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) if Instant::now() < deadline => tokio::time::sleep(pause).await,
            _ => bail!("timed out after {} s waiting for: {what}", WAIT.as_secs()),
        }
    }
}

/// Returns a client for nodes on this machine. It never sends hedged requests, because if one node is slow, all of them
/// are.
///
/// # Errors
/// Fails if there is no node, or `ca_pem` is malformed. It may be empty for plain HTTP.
pub fn client(nodes: Vec<String>, ca_pem: &str, key: &str) -> Result<Client> {
    let timeouts = Timeouts { attempt: RESPONSE_TIMEOUT, hedge_after: RESPONSE_TIMEOUT, unreachable: WAIT };
    let ca_pem = if ca_pem.is_empty() { None } else { Some(ca_pem.into()) };
    let key = Some(key.into());
    Ok(Client::new(Config { nodes, ca_pem, key, timeouts, ..Config::default() })?)
}

/// Waits for a job to succeed.
///
/// # Errors
/// Fails if the job fails, is cancelled, or does not finish within `limit`.
pub async fn wait_for_success(client: &Client, job: &str, limit: Duration) -> Result<()> {
    let started = Instant::now();
    loop {
        let Job { state, error, .. } = client.poll_job(job, LONG_POLL).await?.into_inner();
        match state {
            JobState::Succeeded => return Ok(()),
            JobState::Failed | JobState::Cancelled => bail!("{job} {state}: {error:?}"),
            _ if started.elapsed() > limit => bail!("{job} is still {state} after {limit:?}"),
            _ => {}
        }
    }
}
