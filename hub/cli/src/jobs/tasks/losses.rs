//! Warnings about what a job has not delivered: files that were discarded, checkpoints that were lost, and unverified
//! outputs that are withheld.

use super::rows;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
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

/// Returns a hint on how to download a failed task's files, if the hub withholds them because they are unverified.
pub fn withheld_files(id: &str, task: &Task) -> Option<String> {
    if !task.outputs_withheld {
        return None;
    }
    let command = format!("forge job result {id} --copies {} --save DIR", task.task);
    Some(format!("unverified output is not delivered; save each machine's copy: {command}"))
}
