//! A job's disputes as users see them.

use super::differences;
use super::table::{Rows, TaskTable};
use crate::records::blobs::blob_problem;
use crate::records::unreadable;
use forge_adapters::command::TaskResult;
use forge_api::Problem;
use forge_api::dispute::{DIFFERENCES_MAX, DisputedRun, Disputes, TaskDispute};
use forge_event::{AttemptNumber, ShardIndex};
use forge_projections::jobs::{Dispute, DisputedResult};
use std::sync::Arc;

/// One run of a task that has a result.
struct TaskRun {
    number: AttemptNumber,
    result: TaskResult,
}

/// Explains each of a job's disputes.
///
/// # Errors
/// If the task rows or the blobs that they refer to cannot be read.
pub fn list(rows: Rows<'_>) -> Result<Disputes, Problem> {
    let explained = disputes_of(rows.table).iter().map(|dispute| explain(rows, dispute));
    Ok(Disputes { data: explained.collect::<Result<_, Problem>>()? })
}

fn disputes_of(table: &TaskTable) -> &[Arc<Dispute>] {
    match table.job.task_verification() {
        Some(verification) => &verification.disputes,
        None => &[],
    }
}

/// Returns the position of the first result that disagrees with the one that was checked.
fn first_dissent(dispute: &Dispute) -> usize {
    dispute.results.iter().position(|result| result.product != dispute.results[0].product).unwrap_or(0)
}

fn explain(rows: Rows<'_>, dispute: &Dispute) -> Result<TaskDispute, Problem> {
    let task = dispute.task;
    let mut explained = TaskDispute { task, results: Vec::new(), differences: Vec::new(), outcomes: None };
    let mut runs = Vec::new();
    for result in &dispute.results {
        let run = disputed_run(rows, task, result)?;
        explained.results.push(DisputedRun {
            agent: result.agent.to_string(),
            host: if result.host.is_empty() { None } else { Some(result.host.clone()) },
            attempt: run.as_ref().map_or(result.attempt, |run| run.number),
            outvoted: result.is_outvoted,
            agrees_with_first: result.product == dispute.results[0].product,
        });
        runs.push(run);
    }
    if let (Some(first), Some(second)) = (&runs[0], &runs[first_dissent(dispute)]) {
        explained.outcomes = differences::of_outcomes(&first.result, &second.result);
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
