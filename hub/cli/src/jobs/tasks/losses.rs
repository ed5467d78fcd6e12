//! Warnings about work that a job has not kept, and where to find what it has.

use super::rows;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use crate::terminal::progress::Progress;
use forge_adapters::command;
use forge_api::job::Job;
use forge_api::remedy::Suggestion;
use forge_api::task::{Task, TaskSummary};
use std::time::Duration;

/// How often a job is checked until its first task has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the summary of a job, or an empty one if it can have neither failures nor discarded files.
pub async fn summary(session: &Session, job: &Job) -> Result<TaskSummary, Failure> {
    let tasks = job.tasks().unwrap_or_default();
    let has_failures = tasks.failed > 0 || job.provisional_failures.is_some() || !job.set_aside.is_empty();
    if has_failures || (tasks.succeeded > 0 && job.kind == command::KIND) {
        return rows::summary(&session.client, &job.id).await;
    }
    Ok(TaskSummary::default())
}

/// Names the files that tasks have discarded, and the option that keeps them.
pub(super) fn discarded(summary: &TaskSummary) -> Option<String> {
    let discarded = summary.discarded.as_ref()?;
    let steps = output::join(&discarded.suggestions, "; ", Suggestion::for_cli);
    Some(output::escaped_line(&format!("{}; {steps}", discarded.detail)))
}

/// Returns the warning that a retry could not resume from some checkpoints, if there is one.
pub(super) fn undelivered(job: &Job) -> Option<String> {
    job.resumed.as_ref()?.warning.clone()
}

/// Warns if any of a job's tasks has discarded files or lost a checkpoint.
pub async fn warn(session: &Session, job: &Job) -> Result<(), Failure> {
    for warning in undelivered(job).into_iter().chain(discarded(&summary(session, job).await?)) {
        output::warn(&warning);
    }
    Ok(())
}

/// Warns about discarded files as soon as the first tasks have ended, while cancelling the others is still worth it.
pub async fn warn_early(session: &Session, id: &str, progress: Progress) -> Result<(), Failure> {
    let mut had_failures = false;
    let mut has_warned_of_checkpoints = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let job = session.client.poll_job(id, Duration::ZERO).await?;
        if job.kind != command::KIND || job.state.is_final() {
            return Ok(());
        }
        if !has_warned_of_checkpoints && let Some(warning) = undelivered(&job) {
            progress.warn(&warning);
            has_warned_of_checkpoints = true;
        }
        let tasks = job.tasks().unwrap_or_default();
        // Look for discarded files after the first failed task, and again after the first successful one. The failed
        // task may have stopped before it wrote any, so only a success ends the search.
        let has_succeeded = tasks.succeeded > tasks.reused;
        if (has_succeeded || (tasks.failed > 0 && !had_failures))
            && let Some(warning) = discarded(&summary(session, &job).await?)
        {
            progress.warn(&warning);
            return Ok(());
        }
        if has_succeeded {
            return Ok(());
        }
        had_failures = tasks.failed > 0;
    }
}

/// Says how to get the files of a task that has failed, if it has kept any that it did not declare.
pub fn kept_files(id: &str, task: &Task) -> Option<String> {
    let (first, others) = task.undeclared_outputs.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let first = output::escaped_line(first);
    Some(format!("download `{first}`{more}, which task {} wrote: forge job result {id} --failed --save DIR", task.task))
}
