//! A job's disputes as users see them, and the report of a recheck, which follows from its disputes.

use super::differences;
use super::table::{Rows, TaskTable};
use crate::records::blobs::blob_problem;
use crate::records::{JobSnapshot, unreadable};
use crate::requester::Requester;
use forge_adapters::command::{Command, TaskResult};
use forge_api::recheck::{
    DIFFERENCES_MAX, DisputedRun, Disputes, RecheckReport, RecheckVerdict, RecheckedTask, TaskDispute,
};
use forge_api::task::TaskFailure;
use forge_api::{Code, Problem};
use forge_event::{AgentId, AttemptNumber, JobId, Recheck, RequeueReason, ShardIndex};
use forge_projections::adapter::TaskAdapter;
use forge_projections::jobs::{Dispute, DisputedResult};
use forge_projections::{EndedAttempt, RowOutcome};
use std::sync::Arc;

/// One run of a task that has a result.
struct TaskRun {
    agent: AgentId,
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

/// Returns the run that has produced a disputed result, unless its job has been deleted.
fn disputed_run(rows: Rows<'_>, task: ShardIndex, disputed: &DisputedResult) -> Result<Option<TaskRun>, Problem> {
    if let Some(recheck) = &rows.table.job.submitted.recheck
        && disputed.attempt == 0
    {
        return run_in_row(rows, recheck.job, task);
    }
    let ended = rows.reader.last_attempt(rows.table.id, task, |ended| ended.lease.attempt == disputed.attempt);
    let Some(ended) = ended.map_err(unreadable)? else { return Ok(None) };
    let result = ended.result.as_deref().and_then(TaskResult::decode);
    Ok(result.map(|result| TaskRun { agent: ended.agent, number: ended.number, result }))
}

fn run_in_row(rows: Rows<'_>, job: JobId, task: ShardIndex) -> Result<Option<TaskRun>, Problem> {
    let row = rows.reader.row(job, task).map_err(unreadable)?;
    let Some(row) = row.filter(|row| matches!(row.outcome, RowOutcome::Result(_))) else { return Ok(None) };
    let result = differences::lone_result(&row, rows.blobs).map_err(blob_problem)?;
    Ok(Some(TaskRun { agent: row.agent, number: row.number, result }))
}

/// Says what a recheck has found out about each task of its sample.
///
/// # Errors
/// 404 if the job is not a recheck, or if the original has been deleted.
pub async fn report(requester: &Requester, job: &JobSnapshot) -> Result<RecheckReport, Problem> {
    let table = TaskTable::of(job)?;
    let Some(recheck) = table.job.submitted.recheck.clone() else {
        return Err(Problem::new(Code::NotFound, format!("job {} is not a recheck", table.id)));
    };
    let original = job.other(recheck.job)?.ok_or_else(|| Problem::not_found(format!("job {}", recheck.job)))?;
    let task_count = original.get().record.shard_count;
    let describe_all = move |rows: Rows<'_>| {
        let tasks = (0..recheck.tasks.len()).map(|position| rechecked_task(rows, &recheck, position));
        let tasks = tasks.collect::<Result<_, Problem>>()?;
        Ok(RecheckReport { job: rows.table.id.to_string(), recheck_of: recheck.job.to_string(), task_count, tasks })
    };
    table.query(requester, describe_all).await
}

/// Describes the task at a `position` in the sample.
fn rechecked_task(rows: Rows<'_>, recheck: &Recheck, position: usize) -> Result<RecheckedTask, Problem> {
    let (task, first_agent) = recheck.tasks[position];
    let dispute = disputes_of(rows.table).iter().rfind(|dispute| dispute.task == task);
    let outvoted = dispute.iter().flat_map(|dispute| &dispute.results).filter(|result| result.is_outvoted);
    let mut found = RecheckedTask {
        task,
        verdict: RecheckVerdict::NotCompared,
        detail: Some("its check has not reached a verdict".into()),
        first_agent: first_agent.to_string(),
        second_agent: None,
        outvoted: outvoted.map(|result| result.agent.to_string()).collect(),
        differences: Vec::new(),
        difference_count: 0,
    };
    let second = match (dispute, recheck.results.get(position)) {
        (Some(dispute), _) => disputed_run(rows, task, &dispute.results[first_dissent(dispute)])?,
        (None, Some(checked)) => {
            // The job counts its confirmations, but does not list them.
            let confirms = |copy: &EndedAttempt| {
                copy.reason == RequeueReason::Compared
                    && !rows.table.job.has_outvoted(copy.agent)
                    && copy.result.as_ref().is_some_and(|result| Command.product(task, result) == checked.product)
            };
            if let Some(copy) = rows.reader.last_attempt(rows.table.id, task, confirms).map_err(unreadable)? {
                found.verdict = RecheckVerdict::Identical;
                found.detail = None;
                found.second_agent = Some(copy.agent.to_string());
            }
            return Ok(found);
        }
        // A recheck from cluster format 1 has only its rows.
        (None, None) => run_in_row(rows, rows.table.id, task)?,
    };
    let Some((first, second)) = run_in_row(rows, recheck.job, task)?.zip(second) else { return Ok(found) };
    found.second_agent = Some(second.agent.to_string());
    found.differences =
        differences::of_products(task, &first.result, &second.result, rows.blobs).map_err(blob_problem)?;
    found.difference_count = found.differences.len() as u64;
    found.differences.truncate(DIFFERENCES_MAX);
    let (verdict, detail) = if !second.result.outcome.is_success() {
        (RecheckVerdict::Failed, Some(TaskFailure::of_result(second.result).detail))
    } else if found.difference_count > 0 {
        (RecheckVerdict::Different, None)
    } else if dispute.is_some() {
        (RecheckVerdict::Different, Some("the stored bytes do not match their digests".into()))
    } else {
        (RecheckVerdict::Identical, None)
    };
    Ok(RecheckedTask { verdict, detail, ..found })
}
