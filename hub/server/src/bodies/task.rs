//! The tasks of `command` and `python` jobs.

use forge_api::discarded::DiscardedFiles;
use forge_api::remedy::{self, Suggestion};
use forge_api::task::{Cause, Task, TaskFailure};
use forge_event::Abandonment;
use forge_projections::explain::message;
use forge_projections::{EndedAttempt, RowOutcome, TaskRow};
use forge_tasks::command::{Log, TaskList, TaskResult, TaskValue};
use serde_json::Value;

/// Builds a task's response body from its [`TaskList::values`] and, if the task has finished, from the record of how it
/// ended (`row`). The caller sets `state`, `agent` and `attempt`, because for an unfinished task they come from the
/// scheduler.
pub fn task(tasks: &TaskList, number: u32, values: Vec<String>, row: Option<&TaskRow>) -> Task {
    let mut task = Task { task: number, finished_at: row.map(|row| row.at.to_string()), ..Task::default() };
    if let Some(row) = row
        && let Some(TaskFailure { cause, signal, detail, .. }) = task_failure(row)
    {
        task.suggestions = task_remedies(row, cause);
        task.cause = Some(cause);
        task.signal = signal;
        task.detail = Some(detail);
    }
    if let Some(row) = row
        && let Some(result) = task_result(row)
    {
        let written = |log: Option<Log>| Some(log.map_or(0, |log| log.written_bytes()));
        // The calls of a batch share one result, so each gets an equal part of its totals.
        let mean = |total: u64| total / row.batch.count();
        task.value_bytes = result.value.as_ref().map(TaskValue::bytes).map(mean);
        task.exit_code = result.exit_code();
        task.duration_ms = Some(mean(result.duration_ms));
        task.cpu_ms = Some(mean(result.cpu_ms));
        task.peak_memory_bytes = result.sampled_memory_bytes();
        task.memory_limit_bytes = Some(result.memory_limit_bytes).filter(|bytes| *bytes > 0);
        task.stdout_bytes = written(result.stdout);
        task.stdout_digest = result.stdout_digest().map(|digest| digest.to_string());
        task.stderr_bytes = written(result.stderr);
        task.output_count = result.outputs.count() as u32;
        task.discarded = DiscardedFiles::of(&result.discarded);
        task.deleted_count = result.deleted.names.len() as u64 + u64::from(result.deleted.unnamed_count);
        task.deleted = result.deleted.names;
    }
    if tasks.has_workdir() {
        task.folder = Some(tasks.folder(number, &values));
    }
    let names = tasks.parameters().iter().map(|parameter| parameter.name.clone());
    Task { params: names.zip(values.into_iter().map(Value::String)).collect(), ..task }
}

/// Returns the result of a task, or `None` if the task ended without one. If the task resumed from checkpoints, the
/// measurements include its earlier attempts.
pub fn task_result(row: &TaskRow) -> Option<TaskResult> {
    let RowOutcome::Result(bytes) = &row.outcome else { return None };
    let last_attempt = TaskResult::decode(bytes)?;
    Some(TaskResult {
        duration_ms: last_attempt.duration_ms.saturating_add(row.resumed.duration.0),
        cpu_ms: last_attempt.cpu_ms.saturating_add(row.resumed.cpu_time.0),
        peak_memory_bytes: last_attempt.peak_memory_bytes.max(row.resumed.peak_memory_bytes),
        ..last_attempt
    })
}

/// Returns why a task failed, or `None` if it has not failed.
pub fn task_failure(row: &TaskRow) -> Option<TaskFailure> {
    match &row.outcome {
        _ if row.has_succeeded => None,
        RowOutcome::Cancelled => None,
        RowOutcome::Abandoned(why) => {
            let cause = match why {
                Abandonment::Reported(_) => Cause::NotStarted,
                Abandonment::Lost { .. } | Abandonment::Crashed | Abandonment::InPlace(..) => Cause::Lost,
                Abandonment::Disputed => Cause::Disputed,
                Abandonment::Unconfirmed => Cause::Unconfirmed,
            };
            Some(TaskFailure::new(cause, &message::of_task(why)))
        }
        RowOutcome::Result(_) => task_result(row).map(TaskFailure::of_result),
    }
}

/// Returns how the program of an unsuccessful attempt failed, or `None` if the attempt has no result.
pub fn attempt_failure(ended: &EndedAttempt) -> Option<TaskFailure> {
    TaskResult::decode(ended.result.as_deref()?).map(TaskFailure::of_result)
}

/// Returns what to do about a task that has failed with this cause.
pub fn task_remedies(row: &TaskRow, cause: Cause) -> Vec<Suggestion> {
    match &row.outcome {
        RowOutcome::Abandoned(why) if !remedy::of_code(why.code()).is_empty() => remedy::of_code(why.code()),
        _ => remedy::of_cause(cause),
    }
}
