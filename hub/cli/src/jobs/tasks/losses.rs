//! The work that a job has not kept, and where to find what it has.

use super::rows;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format};
use forge_api::job::Job;
use forge_api::remedy::Suggestion;
use forge_api::task::{Task, TaskSummary};

/// Returns the summary of a job, or an empty one if it can have neither failures nor discarded files.
pub async fn summary(session: &Session, job: &Job) -> Result<TaskSummary, Failure> {
    let tasks = job.tasks().unwrap_or_default();
    let has_failures = tasks.failed > 0 || job.provisional_failures.is_some() || !job.set_aside.is_empty();
    if has_failures || tasks.succeeded > 0 {
        return rows::summary(&session.client, &job.id).await;
    }
    Ok(TaskSummary::default())
}

/// Names the files that tasks have discarded, and the option that keeps them.
pub fn discarded(summary: &TaskSummary) -> Option<String> {
    let discarded = summary.discarded.as_ref()?;
    let steps = output::join(&discarded.suggestions, "; ", Suggestion::for_cli);
    Some(output::escaped_line(&format!("{}; {steps}", discarded.detail)))
}

/// Returns the warning that a retry could not resume from some checkpoints, if there is one.
pub(super) fn undelivered(job: &Job) -> Option<String> {
    job.resumed.as_ref()?.warning.clone()
}

/// Warns if any of a job's tasks has lost a checkpoint.
pub fn warn(job: &Job) {
    if let Some(warning) = undelivered(job) {
        output::warn(&warning);
    }
}

/// Prints the line about [`discarded`] files if they may be more than scratch files: after a failure, or on a terminal
/// if the job keeps no files at all.
pub fn note_discarded(format: Format, job: &Job, line: &str) {
    if job.progress.failed > 0 {
        output::note(format, line);
    } else if !super::has_outputs(job) {
        output::hint(format, line);
    }
}

/// Says how to get the files of a task that has failed, if they are withheld or were not declared.
pub fn kept_files(id: &str, task: &Task) -> Option<String> {
    if task.outputs_withheld {
        let command = format!("forge job result {id} --copies {} --save DIR", task.task);
        return Some(format!("unverified output is not delivered; save each machine's copy: {command}"));
    }
    let (first, others) = task.undeclared_outputs.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let first = output::escaped_line(first);
    Some(format!("download `{first}`{more}, which task {} wrote: forge job result {id} --failed --save DIR", task.task))
}
