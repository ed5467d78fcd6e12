//! The demo's checks, and the waits for the jobs that they look at.

use anyhow::{Result, bail};
use forge_api::job::{Job, JobState};
use forge_client::Client;
use std::time::{Duration, Instant};

/// What the demo's projects may spend.
pub const CREDITS: &str = "1000.000000";
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// A failed check. The demo reports it, and exits with code 9.
#[derive(Debug, thiserror::Error)]
#[error("{check}: {detail}")]
pub struct Failed {
    /// A name that scripts can match on.
    pub check: &'static str,
    /// What is wrong, as a sentence.
    pub detail: String,
}

/// Returns a [`Failed`] error with the name `check` and this `detail`, unless the condition `holds`.
pub fn expect(holds: bool, check: &'static str, detail: String) -> Result<(), Failed> {
    if holds { Ok(()) } else { Err(Failed { check, detail }) }
}

/// Waits for a job to finish, and fails the check `job` unless it succeeded.
pub async fn succeeded(client: &Client, id: &str) -> Result<Job> {
    let job = wait_for(client, id, |_| false).await?;
    let cause = job.error.as_ref().map_or("", |error| &error.detail);
    expect(job.state == JobState::Succeeded, "job", format!("{id} {}: {cause}", job.state))?;
    Ok(job)
}

/// Polls a job until it satisfies `condition` or finishes.
pub async fn wait_for(client: &Client, id: &str, condition: impl Fn(&Job) -> bool) -> Result<Job> {
    let deadline = Instant::now() + JOB_TIMEOUT;
    loop {
        let job: Job = client.get(&format!("/v1/jobs/{id}")).await?;
        if condition(&job) || job.state.is_final() {
            return Ok(job);
        }
        if Instant::now() > deadline {
            bail!("{id} is still {} at {}% after {JOB_TIMEOUT:?}", job.state, job.progress.percent);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
