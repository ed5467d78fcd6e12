//! How far a task's result can be trusted, and access to the results of its individual attempts.

use super::table::{Entry, Rows, TaskTable};
use crate::records::unreadable;
use forge_api::Problem;
use forge_api::task_verification::Assurance;
use forge_event::{Abandonment, AttemptNumber, RequeueReason, ShardIndex};
use forge_projections::{EndedAttempt, RowOutcome, TaskRow};
use forge_tasks::command::TaskResult;

/// Returns how far a task's result can be trusted: whether it is unchecked, confirmed by another agent, disputed or
/// recalled. Returns `None` if the task was cancelled.
pub(super) fn of(table: &TaskTable, row: &TaskRow) -> Option<Assurance> {
    Some(match row.outcome {
        RowOutcome::Cancelled => return None,
        RowOutcome::Abandoned(Abandonment::Disputed) => Assurance::Disputed,
        _ if table.world().verification.is_marked(table.job.project(), row) => Assurance::Recalled,
        _ if row.confirmed_by.is_empty() => Assurance::Unchecked,
        _ => Assurance::Confirmed,
    })
}

/// Returns whether a failed task of a verified job has outputs that are kept from the user, because an attempt produced
/// them but they were not confirmed. See [`forge_api::task::Task::outputs_withheld`].
pub(super) fn withholds_outputs(rows: Rows<'_>, row: &TaskRow) -> Result<bool, Problem> {
    if row.has_succeeded || row.outcome == RowOutcome::Cancelled || rows.table.job.task_verification().is_none() {
        return Ok(false);
    }
    let has_output = |ended: &EndedAttempt| {
        let result = ended.result.as_deref().and_then(TaskResult::decode).unwrap_or_default();
        result.outputs.count() > 0 || (ended.reason == RequeueReason::Compared && result.stdout_digest().is_some())
    };
    Ok(rows.reader.last_attempt(row.job, row.task, has_output).map_err(unreadable)?.is_some())
}

/// Looks up a task. If `attempt` is given, the entry has that attempt's unverified result in place of the task's final
/// result.
///
/// # Errors
/// 404 if that attempt has no result, or if the task has no final result that users may see yet.
pub fn entry(rows: Rows<'_>, task: ShardIndex, attempt: Option<AttemptNumber>) -> Result<Entry, Problem> {
    let entry = rows.entry(task)?;
    let Some(number) = attempt else { return Ok(entry) };
    let missing = || Problem::not_found(format!("result of attempt {}.{task}.{number}", rows.table.id));
    let row = entry.row.ok_or_else(missing)?;
    let (source, source_task) = row.ran_as();
    match rows.reader.last_attempt(source, source_task, |ended| ended.number == number).map_err(unreadable)? {
        Some(EndedAttempt { lease, agent, start, ended_at, reason, result: Some(result), .. }) => {
            Ok(Entry::from(TaskRow {
                at: ended_at,
                agent,
                attempt: lease.attempt,
                number,
                start,
                has_succeeded: reason == RequeueReason::Compared,
                outcome: RowOutcome::Result(result),
                confirmed_by: Vec::new(),
                ..row
            }))
        }
        None if row.number == number => Ok(Entry::from(row)),
        _ => Err(missing()),
    }
}
