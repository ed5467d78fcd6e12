//! Groups: the verbs of `forge job` when they are given a group's ID.

pub mod table;

use super::{delivery, job_output, save};
use crate::session::{Session, ids};
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, INTERRUPTED, JOB_CANCELLED, JOB_FAILED, TIMED_OUT};
use crate::terminal::output;
use crate::terminal::progress::Progress;
use crate::terminal::prompt::confirm;
use forge_api::delivery::Wanted;
use forge_api::group::{Group, GroupChange, GroupRow};
use forge_api::job::{Job, JobState};
use forge_api::page::Page;
use forge_api::readable::{counted, span};
use forge_api::requests::ReasonRequest;
use forge_client::{Body, Client, Request};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of concurrent requests about the jobs of a group.
pub const REQUESTS_MAX: usize = 4;
/// Maximum time between two updates of the progress line.
const POLL: Duration = Duration::from_secs(2);

pub async fn get(client: &Client, id: &str) -> Result<Body<Group>, Failure> {
    let group: Body<Group> = client.json(Request::get(format!("/v1/groups/{id}"))).await?;
    client.select_project(&group.project);
    Ok(group)
}

/// Returns a note if a group has fewer jobs than were meant to be submitted to it.
pub fn shortfall(group: &Group) -> Option<String> {
    let count = group.rows.len() as u64;
    if count >= group.size {
        return None;
    }
    Some(format!("it has {count} of its {}", counted(group.size, "job")))
}

/// Prints a group's table as its status, whichever state its jobs are in.
pub async fn show(session: &Session, id: &str) -> CommandResult {
    result(session, id, None, Wanted::Anything).await
}

/// Prints a group's table or, with `save_to`, saves it along with the results so far and lists the files. Then fails if
/// that was less than is `wanted`.
pub async fn result(session: &Session, id: &str, save_to: Option<&Path>, wanted: Wanted) -> CommandResult {
    let group = get(&session.client, id).await?;
    let Some(directory) = save_to else {
        table::print(session.global.format, &group, &group);
        return delivery::check_group(&group, wanted);
    };
    table::print_warnings(&group);
    for file in save::results::group(session, &group, directory).await? {
        output::out(&format!("{}\n", file.display()));
    }
    delivery::check_group(&group, wanted)
}

/// Waits until all jobs have finished or the command times out, then prints the table. In the exit code, a failed job
/// takes precedence over a cancelled one, and that over a recalled one.
pub async fn wait(session: &Session, id: &str, save_to: Option<&Path>) -> CommandResult {
    wait_for(session, id, save_to, Wanted::Whole).await
}

/// Like [`wait`]. If only a part is `wanted`, the group may lack some of its jobs.
async fn wait_for(session: &Session, id: &str, save_to: Option<&Path>, wanted: Wanted) -> CommandResult {
    let format = session.global.format;
    let mut progress = Progress::new(format);
    let group = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => None,
        group = until_finished(session, id, &mut progress) => Some(group),
    };
    progress.clear();
    let Some(group) = group.transpose()? else {
        if !format.is_json() {
            output::err(&format!(
                "detached from {id}; reattach with `forge job wait {id}`, or cancel it with `forge cancel {id}`"
            ));
        }
        return Err(Failure::silent(INTERRUPTED));
    };
    table::print(format, &group, &group);
    let active = group.active_count();
    if active > 0 {
        let detail = format!("timed out with {active} of {} still active", counted(group.rows.len() as u64, "job"));
        return Err(Failure::new(TIMED_OUT, "wait_timed_out", detail));
    }
    if let Some(directory) = save_to {
        let count = save::results::group(session, &group, directory).await?.len() as u64;
        output::hint(format, &format!("saved {} in {}", counted(count, "file"), directory.display()));
    }
    let exit_codes_by_precedence = [(JobState::Failed, JOB_FAILED), (JobState::Cancelled, JOB_CANCELLED)];
    let Some((_, code)) = exit_codes_by_precedence.into_iter().find(|(state, _)| group.by_state.contains_key(state))
    else {
        return delivery::check_group(&group, wanted);
    };
    output::hint(format, &format!("run the unsuccessful jobs again with `forge job retry {id}`"));
    Ok(code)
}

/// Polls a group and shows its progress, until no job is active or the command's deadline has passed.
async fn until_finished(session: &Session, id: &str, progress: &mut Progress) -> Result<Body<Group>, Failure> {
    let started = Instant::now();
    let deadline = session.client.deadline();
    loop {
        let wait = deadline.map_or(POLL, |deadline| deadline.saturating_duration_since(Instant::now())).min(POLL);
        let request = Request { wait, ..Request::get(format!("/v1/groups/{id}?wait={}ms", wait.as_millis())) };
        let group: Body<Group> = session.client.json(request).await?;
        let total = group.rows.len() as u64;
        let active = group.active_count();
        if active == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(group);
        }
        let done = total - active;
        let elapsed = span(started.elapsed().as_secs() * 1000);
        progress.show_line(100 * done / total, id, &format!("{done}/{total} jobs finished, elapsed {elapsed}"));
    }
}

/// Fetches a job list whose only row summarises the group. Unlike the group's full table, this works for a group of any
/// size.
pub async fn row(client: &Client, id: &str) -> Result<Page<Body<Job>>, Failure> {
    let page = client.list(&format!("/v1/jobs?collapse=true&group={id}"), 1).await?;
    if page.data.is_empty() { Err(Failure::not_found(format!("group {id} not found"))) } else { Ok(page) }
}

/// Names a group in a prompt, with the states of its jobs.
pub fn describe(row: &Job) -> String {
    output::join(row.collapsed(), "", |(group, summary)| format!("group {} \"{}\" ({summary})", group.id, group.name))
}

/// Repeats a request that changes a group's jobs until the hub reports that it is complete, because one request covers
/// only a limited number of jobs.
pub async fn change(client: &Client, request: impl Fn() -> Request) -> Result<(), Failure> {
    while !client.json::<GroupChange>(request()).await?.complete {}
    Ok(())
}

/// Cancels a group's jobs after confirmation, and prints the group.
pub async fn cancel(session: &Session, id: &str, reason: Option<String>) -> CommandResult {
    let client = &session.client;
    confirm(session.global.yes, &format!("Cancel {}", describe(&row(client, id).await?.data[0])))?;
    let body = ReasonRequest { reason };
    change(client, || Request::post(format!("/v1/groups/{id}/cancel"), &body)).await?;
    if !session.global.format.is_table() {
        return show(session, id).await;
    }
    job_output::print_list(session, &row(client, id).await?);
    Ok(0)
}

/// Applies `action`, which is `pause` or `resume`, to the active jobs.
pub async fn transition(session: &Session, id: &str, action: &str, reason: Option<String>) -> CommandResult {
    let group = get(&session.client, id).await?;
    let body = ReasonRequest { reason };
    let apply = async |row: &GroupRow| match post(session, &row.job, action, &body).await {
        // The job has finished in the meantime.
        Err(failure) if failure.exit == CONFLICT => Ok(()),
        done => done.map(drop),
    };
    let active = futures::stream::iter(group.rows.iter().filter(|row| !row.state.is_final()));
    active.map(apply).buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
    show(session, id).await
}

async fn post(session: &Session, job: &str, action: &str, body: &impl Serialize) -> Result<Job, Failure> {
    let sent = session.client.json(Request::post(format!("/v1/jobs/{job}/{action}"), body)).await;
    sent.map_err(|error| Failure::from(error).with_context(&format!("failed to {action} {job}")))
}

/// Retries the jobs of a group that failed, were cancelled, or whose results were recalled. Each new job replaces the
/// old one in the group's table.
pub async fn retry(session: &Session, id: &str, body: &Value, should_wait: bool) -> CommandResult {
    let group = get(&session.client, id).await?;
    let retryable = group.retries(body);
    if retryable.is_empty() {
        let detail = format!("group {id} has no failed, cancelled or recalled jobs");
        return Err(Failure::new(CONFLICT, forge_api::Code::InvalidTransition.name(), detail));
    }
    // A group has a single owner, so retries of a colleague's jobs go into a group of the caller's, which is then the
    // one to follow. All retries go into the same group, so the last response is enough.
    let mut group_of_retries = None;
    for (job, body) in &retryable {
        group_of_retries = post(session, job, "retry", body).await?.group;
    }
    let id = group_of_retries.as_ref().map_or(id, |group| &group.id);
    output::hint(session.global.format, &format!("retrying {}", counted(retryable.len() as u64, "job")));
    if should_wait { wait_for(session, id, None, Wanted::Part).await } else { show(session, id).await }
}

/// Replaces each group among `names` with the IDs of its jobs.
pub async fn expand(client: &Client, names: &[String]) -> Result<Vec<String>, Failure> {
    let mut jobs = Vec::new();
    for name in names {
        if ids::is_group(name) {
            jobs.extend(get(client, name).await?.into_inner().rows.into_iter().map(|row| row.job));
        } else {
            jobs.push(name.clone());
        }
    }
    Ok(jobs)
}
