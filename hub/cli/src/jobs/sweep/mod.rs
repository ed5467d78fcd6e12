//! Sweeps: the verbs of `forge job` when they are given a sweep's ID.

pub mod table;

use super::save;
use crate::session::{Session, ids};
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, INTERRUPTED, JOB_CANCELLED, JOB_FAILED, TIMED_OUT};
use crate::terminal::output;
use crate::terminal::progress::Progress;
use crate::terminal::prompt::confirm;
use forge_api::job::JobState;
use forge_api::readable::{counted, span};
use forge_api::requests::ReasonRequest;
use forge_api::sweep::{Sweep, SweepRow};
use forge_client::{Body, Client, Request};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of concurrent requests about the jobs of a sweep.
pub const REQUESTS_MAX: usize = 4;
/// Maximum time between two updates of the progress line.
const POLL: Duration = Duration::from_secs(2);

pub async fn get(client: &Client, id: &str) -> Result<Body<Sweep>, Failure> {
    let sweep: Body<Sweep> = client.json(Request::get(format!("/v1/sweeps/{id}"))).await?;
    client.select_project(&sweep.project);
    Ok(sweep)
}

/// Says how many of its jobs a sweep has, unless it has all of them.
pub fn shortfall(sweep: &Sweep) -> Option<String> {
    let count = sweep.rows.len() as u64;
    (count < sweep.size).then(|| format!("it has {count} of its {}", counted(sweep.size, "job")))
}

/// Prints a sweep's table or, with `save_to`, saves it along with the results so far and lists the files.
pub async fn show(session: &Session, id: &str, save_to: Option<&Path>) -> CommandResult {
    let sweep = get(&session.client, id).await?;
    let Some(directory) = save_to else {
        table::print(session.global.output, &sweep, &sweep);
        return Ok(0);
    };
    for file in save::results::sweep(session, &sweep, directory).await? {
        output::out(&format!("{}\n", file.display()));
    }
    Ok(0)
}

/// Waits until all jobs have finished or the command times out, then prints the table. In the exit code, a failed job
/// takes precedence over a cancelled one.
pub async fn wait(session: &Session, id: &str, save_to: Option<&Path>) -> CommandResult {
    let format = session.global.output;
    let mut progress = Progress::new(format);
    let sweep = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => None,
        sweep = until_finished(session, id, &mut progress) => Some(sweep),
    };
    progress.clear();
    let Some(sweep) = sweep.transpose()? else {
        if !format.is_json() {
            output::err(&format!(
                "detached from {id}; reattach with `forge job wait {id}`, or cancel it with `forge job cancel {id}`"
            ));
        }
        return Err(Failure::silent(INTERRUPTED));
    };
    table::print(format, &sweep, &sweep);
    if let active @ 1.. = sweep.active_count() {
        let detail = format!("timed out with {active} of {} still active", counted(sweep.rows.len() as u64, "job"));
        return Err(Failure::new(TIMED_OUT, "wait-timed-out", detail));
    }
    if let Some(directory) = save_to {
        let count = save::results::sweep(session, &sweep, directory).await?.len() as u64;
        output::hint(format, &format!("saved {} in {}", counted(count, "file"), directory.display()));
    }
    let codes = [(JobState::Failed, JOB_FAILED), (JobState::Cancelled, JOB_CANCELLED)];
    let Some((_, code)) = codes.into_iter().find(|(state, _)| sweep.by_state.contains_key(state)) else { return Ok(0) };
    output::hint(format, &format!("run the unsuccessful jobs again with `forge job retry {id}`"));
    Ok(code)
}

async fn until_finished(session: &Session, id: &str, progress: &mut Progress) -> Result<Body<Sweep>, Failure> {
    let started = Instant::now();
    let deadline = session.client.deadline();
    loop {
        let wait = deadline.map_or(POLL, |deadline| deadline.saturating_duration_since(Instant::now())).min(POLL);
        let request = Request { wait, ..Request::get(format!("/v1/sweeps/{id}?wait={}ms", wait.as_millis())) };
        let sweep: Body<Sweep> = session.client.json(request).await?;
        let total = sweep.rows.len() as u64;
        let active = sweep.active_count();
        if active == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(sweep);
        }
        let done = total - active;
        let elapsed = span(started.elapsed().as_secs() * 1000);
        progress.show_line(100 * done / total, id, &format!("{done}/{total} jobs finished, elapsed {elapsed}"));
    }
}

/// Applies `action`, which is `cancel`, `pause` or `resume`, to the active jobs.
pub async fn transition(session: &Session, id: &str, action: &str, reason: Option<String>) -> CommandResult {
    let sweep = get(&session.client, id).await?;
    if action == "cancel" && sweep.active_count() > 0 {
        confirm(session.global.yes, &format!("Cancel {} of sweep {id}", counted(sweep.active_count(), "active job")))?;
    }
    let body = ReasonRequest { reason };
    let apply = async |row: &SweepRow| match post(session, row, action, &body).await {
        // The job has finished in the meantime.
        Err(failure) if failure.exit == CONFLICT => Ok(()),
        done => done,
    };
    let active = futures::stream::iter(sweep.rows.iter().filter(|row| !row.state.is_final()));
    active.map(apply).buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
    show(session, id, None).await
}

async fn post(session: &Session, row: &SweepRow, action: &str, body: &impl Serialize) -> Result<(), Failure> {
    let sent = session.client.send(Request::post(format!("/v1/jobs/{}/{action}", row.job), body)).await;
    sent.map(drop).map_err(|error| Failure::from(error).with_context(&format!("failed to {action} {}", row.job)))
}

/// Retries the jobs that failed, were cancelled or have been recalled. Each retry takes over its job's row.
pub async fn retry(session: &Session, id: &str, body: &impl Serialize, should_wait: bool) -> CommandResult {
    let sweep = get(&session.client, id).await?;
    let due: Vec<&SweepRow> = sweep.rows.iter().filter(|row| row.can_be_retried()).collect();
    if due.is_empty() {
        let detail = format!("sweep {id} has no failed, cancelled or recalled jobs");
        return Err(Failure::new(CONFLICT, forge_api::Code::InvalidTransition.name(), detail));
    }
    for row in &due {
        post(session, row, "retry", body).await?;
    }
    output::hint(session.global.output, &format!("retrying {}", counted(due.len() as u64, "job")));
    if should_wait { wait(session, id, None).await } else { show(session, id, None).await }
}

/// Replaces each sweep among `names` with the IDs of its jobs.
pub async fn expand(client: &Client, names: &[String]) -> Result<Vec<String>, Failure> {
    let mut jobs = Vec::new();
    for name in names {
        match ids::is_sweep(name) {
            true => jobs.extend(get(client, name).await?.into_inner().rows.into_iter().map(|row| row.job)),
            false => jobs.push(name.clone()),
        }
    }
    Ok(jobs)
}
