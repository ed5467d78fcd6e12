//! The overview of a job's tasks: their counts, their failures and their columns.

use super::disputes;
use super::table::Rows;
use super::tally::{Discards, FIELDS_MAX, Field, Group, GroupKey, Tally, group_key};
use crate::bodies;
use crate::records::attempts::tasks::agent_failure;
use crate::records::unreadable;
use forge_api::Problem;
use forge_api::discarded::{DiscardedFiles, DiscardedSummary};
use forge_api::set_aside::AgentFailure;
use forge_api::task::{ColumnSource, FailureGroup, TaskColumn, TaskFailure, TaskSummary};
use forge_projections::EndedAttempt;
use forge_tasks::command::TaskResult;
use forge_tasks::command::number;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How many of a job's first Python calls are read to find out which argument columns its table of tasks has.
const CALLS_MAX: u64 = 4096;
/// Maximum number of provisional failures in a summary. A failure is provisional while it is not known whether the task
/// or its agent is at fault.
const PROVISIONAL_MAX: usize = 8;

/// Summarises the states, failures and result fields of a job's tasks.
///
/// # Errors
/// If the task rows or the blobs that they refer to cannot be read.
pub fn summarize(rows: Rows<'_>) -> Result<TaskSummary, Problem> {
    let tally = Tally::of(rows)?;
    let mut failures = Vec::new();
    for group in tally.groups.values() {
        failures.extend(failure_group(rows, group)?);
    }
    failures.sort_by_key(|group| Reverse(group.count));
    let counts = bodies::task_progress(&rows.table.job).unwrap_or_default();
    Ok(TaskSummary {
        counts,
        by_assurance: tally.by_assurance,
        failures,
        provisional_failures: provisional_failures(rows, tally.groups.into_keys().collect()),
        set_aside: set_aside(rows)?,
        discarded: discarded(rows, &tally.discards, counts.succeeded)?,
        columns: columns(rows, tally.fields)?,
        complete: !tally.is_partial && !tally.has_more_fields,
    })
}

/// Describes a group of tasks that failed in the same way, using the first of them as the example.
fn failure_group(rows: Rows<'_>, group: &Group) -> Result<Option<FailureGroup>, Problem> {
    let Some(first) = group.examples.first() else { return Ok(None) };
    let Some(row) = rows.entry(*first)?.row else { return Ok(None) };
    Ok(bodies::task_failure(&row).map(|TaskFailure { cause, exit_code, signal, detail, .. }| FailureGroup {
        cause,
        exit_code,
        signal,
        count: group.count,
        detail: disputes::detail(rows, &row, usize::MAX)
            .or_else(|| rows.exception(bodies::task_result(&row)))
            .unwrap_or(detail),
        suggestions: bodies::task_remedies(&row, cause),
        tasks: group.examples.iter().copied().collect(),
    }))
}

/// Returns examples of failures that are not final yet, because the agent rather than the task may be at fault. There
/// is one for each kind of failure that is not in `shown`.
fn provisional_failures(rows: Rows<'_>, mut shown: BTreeSet<GroupKey>) -> Vec<AgentFailure> {
    let mut examples = Vec::new();
    for ended in &rows.table.provisional {
        if examples.len() < PROVISIONAL_MAX
            && let Some(failure) = bodies::attempt_failure(ended)
            && shown.insert(group_key(&failure))
        {
            examples.push(failure_on(rows, ended, rows.table.host(ended.agent).unwrap_or_default()));
        }
    }
    examples
}

/// Returns an example failure for each agent that gets no more of the job's tasks for a while, because too many of them
/// failed there.
fn set_aside(rows: Rows<'_>) -> Result<Vec<AgentFailure>, Problem> {
    let mut failures = Vec::new();
    for excluded in rows.table.job.excluded_agents() {
        let found =
            rows.reader.last_attempt(rows.table.id, excluded.task, |ended| ended.lease.attempt == excluded.attempt);
        if let Some(ended) = found.map_err(unreadable)? {
            failures.push(failure_on(rows, &ended, excluded.host.clone()));
        }
    }
    Ok(failures)
}

/// Describes a failed attempt on the machine `host`, with the message of its exception.
fn failure_on(rows: Rows<'_>, ended: &EndedAttempt, host: String) -> AgentFailure {
    let failure = agent_failure(ended, host);
    let detail = rows.exception(ended.result.as_deref().and_then(TaskResult::decode)).unwrap_or(failure.detail);
    AgentFailure { detail, ..failure }
}

/// Returns the columns of a job's table: its parameters, and then its result fields in order of appearance.
fn columns(rows: Rows<'_>, fields: BTreeMap<String, Field>) -> Result<Vec<TaskColumn>, Problem> {
    let mut fields: Vec<_> = fields.into_iter().collect();
    fields.sort_by_key(|(_, field)| field.first_use);
    let column = |source, name, numeric| TaskColumn { source, name, numeric };
    let parameters = rows
        .table
        .parameters()
        .iter()
        .map(|parameter| column(ColumnSource::Params, parameter.name.clone(), parameter.is_numeric));
    let fields =
        fields.into_iter().map(|(name, field)| column(ColumnSource::Fields, name, field.is_numeric == Some(true)));
    // Arguments replace the parameter `item`, which only repeats the task's number.
    let mut columns = argument_columns(rows)?;
    if columns.is_empty() {
        columns.extend(parameters);
    }
    columns.extend(fields);
    Ok(columns)
}

/// Returns a column for each argument of a job's first Python calls, in order of appearance.
fn argument_columns(rows: Rows<'_>) -> Result<Vec<TaskColumn>, Problem> {
    let mut columns: Vec<TaskColumn> = Vec::new();
    if !rows.table.has_calls() {
        return Ok(columns);
    }
    for entry in rows.entries(0..rows.table.count().min(CALLS_MAX), false)? {
        for (name, value) in rows.arguments(&entry?) {
            let numeric = value.as_str().and_then(number).is_some();
            if let Some(column) = columns.iter_mut().find(|column| column.name == name) {
                column.numeric &= numeric;
            } else if columns.len() < FIELDS_MAX {
                columns.push(TaskColumn { source: ColumnSource::Params, name, numeric });
            }
        }
    }
    Ok(columns)
}

/// Summarises the files that tasks wrote but that were not kept as outputs, with one task as an example. The example
/// counts as typical if every successful task lists the same number of such files. Returns `None` if no task discarded
/// any.
fn discarded(rows: Rows<'_>, discards: &Discards, succeeded_count: u64) -> Result<Option<DiscardedSummary>, Problem> {
    let Some((_, task)) = discards.example else { return Ok(None) };
    let discarded = rows.entry(task)?.result().unwrap_or_default().discarded;
    let Some(files) = DiscardedFiles::of(&discarded) else { return Ok(None) };
    let is_typical = discards.successes_by_length.get(&discarded.names.len()) == Some(&succeeded_count);
    Ok(Some(DiscardedSummary::new(discards.task_count, task, files, &rows.values(task)?, is_typical)))
}
