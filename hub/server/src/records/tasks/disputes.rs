//! Describes a job's disputes for users. A dispute arises when agents return different results for the same task.

use super::differences;
use super::table::{Rows, TaskTable};
use crate::records::blobs::blob_problem;
use crate::records::unreadable;
use forge_api::Problem;
use forge_api::dispute::{DIFFERENCES_MAX, DisputedRun, Disputes, TaskDispute};
use forge_api::task::{LISTED_OUTPUTS_MAX, one_line};
use forge_event::{Abandonment, AttemptNumber, ShardIndex};
use forge_projections::jobs::{Dispute, DisputedResult};
use forge_projections::{RowOutcome, TaskRow};
use forge_tasks::command::TaskResult;
use std::sync::Arc;

/// One run of a task that has a result.
struct TaskRun {
    number: AttemptNumber,
    result: TaskResult,
}

/// Lists a job's tasks for which agents returned different results, and says what differed.
///
/// # Errors
/// If the task rows or the blobs that they refer to cannot be read.
pub fn list(rows: Rows<'_>) -> Result<Disputes, Problem> {
    let explained = disputes_of(rows.table).iter().map(|dispute| explain(rows, dispute, usize::MAX));
    Ok(Disputes { data: explained.collect::<Result<_, Problem>>()? })
}

/// Says what differed between the runs of a task that failed because agents disagreed about its result. Returns `None`
/// for any other task, or if the difference is not known.
pub(super) fn detail(rows: Rows<'_>, row: &TaskRow, outputs_max: usize) -> Option<String> {
    if row.outcome != RowOutcome::Abandoned(Abandonment::Disputed) {
        return None;
    }
    let dispute = disputes_of(rows.table).iter().rfind(|dispute| dispute.task == row.task)?;
    let explained = explain(rows, dispute, outputs_max.max(LISTED_OUTPUTS_MAX)).ok()?;
    Some(one_line(&format!("its result {}", explained.describe())))
}

fn disputes_of(table: &TaskTable) -> &[Arc<Dispute>] {
    match table.job.task_verification() {
        Some(verification) => &verification.disputes,
        None => &[],
    }
}

/// Returns the position of the first result that disagrees with the most frequent one.
fn first_dissent(dispute: &Dispute) -> usize {
    dispute.results.iter().position(|result| result.product != dispute.results[0].product).unwrap_or(0)
}

/// Describes the conflicting results of one task, and how they differ. The differences are left out if a run has more
/// than `outputs_max` output files.
fn explain(rows: Rows<'_>, dispute: &Dispute, outputs_max: usize) -> Result<TaskDispute, Problem> {
    let task = dispute.task;
    let mut explained = TaskDispute { task, results: Vec::new(), differences: Vec::new(), outcomes: None };
    let mut runs = Vec::new();
    for result in &dispute.results {
        let run = disputed_run(rows, task, result)?;
        explained.results.push(DisputedRun {
            agent: result.agent.to_string(),
            host: if result.host.is_empty() { None } else { Some(result.host.clone()) },
            cpu_class: if result.cpu_class.is_empty() { None } else { Some(result.cpu_class.clone()) },
            attempt: run.as_ref().map_or(result.attempt, |run| run.number),
            outvoted: result.is_outvoted && !result.is_blameless,
            agrees_with_first: result.product == dispute.results[0].product,
        });
        runs.push(run);
    }
    if let (Some(first), Some(second)) = (&runs[0], &runs[first_dissent(dispute)]) {
        explained.outcomes = differences::of_outcomes(&first.result, &second.result);
        if first.result.outputs.count().max(second.result.outputs.count()) > outputs_max {
            return Ok(explained);
        }
        explained.differences =
            differences::of_products(task, &first.result, &second.result, rows.blobs).map_err(blob_problem)?;
        explained.differences.truncate(DIFFERENCES_MAX);
    }
    Ok(explained)
}

/// Returns the run that has produced a disputed result, if the job has a record of it.
fn disputed_run(rows: Rows<'_>, task: ShardIndex, disputed: &DisputedResult) -> Result<Option<TaskRun>, Problem> {
    let ended = rows.reader.last_attempt(rows.table.id, task, |ended| ended.lease.attempt == disputed.attempt);
    let Some(ended) = ended.map_err(unreadable)? else { return Ok(None) };
    let result = ended.result.as_deref().and_then(TaskResult::decode);
    let is_stdout_a_log = rows.table.job.tasks().is_some_and(|tasks| tasks.policy.is_stdout_a_log);
    Ok(result.map(|result| TaskRun { number: ended.number, result: result.compared(is_stdout_a_log) }))
}
