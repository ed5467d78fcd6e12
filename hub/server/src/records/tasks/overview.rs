//! The overview of a job's tasks: their counts, their failures and their columns.

use super::table::{Entry, Rows};
use super::{assurance, disputes};
use crate::bodies;
use crate::records::attempts::tasks::agent_failure;
use crate::records::unreadable;
use forge_adapters::command::number;
use forge_adapters::command::undeclared::Discarded;
use forge_api::Problem;
use forge_api::discarded::{DiscardedFiles, DiscardedSummary};
use forge_api::set_aside::AgentFailure;
use forge_api::task::{Cause, ColumnSource, FailureGroup, SCAN_TASKS_MAX, TaskColumn, TaskFailure, TaskSummary};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum total size of the results that are read.
const SCAN_BYTES_MAX: usize = 256 << 20;
/// Maximum number of distinct fields that become columns.
const FIELDS_MAX: usize = 256;
/// The arguments of this many Python calls determine the columns.
const CALLS_MAX: u64 = 4096;
/// Maximum number of tasks that a group of failures lists.
const EXAMPLES_MAX: usize = 10;
/// Once there are this many groups of failures, all further exception types share one group.
const EXCEPTION_GROUPS_MAX: usize = 64;
/// Maximum number of provisional failures that are listed.
const PROVISIONAL_MAX: usize = 8;

/// The cause, exit code, signal and exception type that a group of failures shares.
type GroupKey = (Cause, Option<u8>, Option<u8>, Option<String>);

/// Each result field's position, and whether its values are numbers, which is unknown while all of them are null.
type Fields = BTreeMap<String, (usize, Option<bool>)>;

/// Scans a job's finished tasks, and summarises their states, failures and result fields.
///
/// # Errors
/// If the task rows or the blobs that they refer to cannot be read.
pub fn summarize(rows: Rows<'_>) -> Result<TaskSummary, Problem> {
    let mut fields = Fields::new();
    // Failures are grouped by cause, exit code, signal and exception type. This is bounded, because codes and signals
    // have 8 bits, and new exception types are no longer told apart after `EXCEPTION_GROUPS_MAX` groups.
    let mut groups = BTreeMap::new();
    let mut by_assurance = BTreeMap::new();
    let mut discards = Discards::default();
    let mut complete = true;
    let mut bytes = 0;
    for (scanned, row) in (0..).zip(rows.finished()?) {
        if scanned == SCAN_TASKS_MAX || bytes > SCAN_BYTES_MAX {
            complete = false;
            break;
        }
        let row = row?;
        if let Some(assurance) = assurance::of(rows.table, &row) {
            *by_assurance.entry(assurance).or_insert(0) += 1;
        }
        if let Some(failure @ TaskFailure { cause, exit_code, signal, .. }) = &bodies::task_failure(&row) {
            let mut key = group_key(failure);
            if groups.len() >= EXCEPTION_GROUPS_MAX && !groups.contains_key(&key) {
                key = (*cause, *exit_code, *signal, None);
            }
            let group = groups.entry(key).or_insert_with(|| FailureGroup {
                cause: *cause,
                exit_code: *exit_code,
                signal: *signal,
                count: 0,
                detail: disputes::detail(rows, &row, usize::MAX).unwrap_or_else(|| failure.detail.clone()),
                suggestions: bodies::task_remedies(&row, *cause),
                tasks: Vec::new(),
            });
            group.count += 1;
            if group.tasks.len() < EXAMPLES_MAX {
                group.tasks.push(row.task);
            }
        }

        let has_succeeded = row.has_succeeded;
        let entry = Entry::from(row);
        bytes += entry.result_bytes().len();
        let result = entry.result().unwrap_or_default();
        discards.add(entry.task, has_succeeded, &result.discarded);
        for (name, value) in rows.fields(&entry) {
            bytes += name.len() + value.as_str().map_or(0, str::len);
            let position = fields.len();
            if position == FIELDS_MAX && !fields.contains_key(&name) {
                complete = false;
                continue;
            }
            // A field is numeric if all of its non-null values are. `None` means that it has had no such value yet.
            let (_, is_numeric) = fields.entry(name).or_insert((position, None));
            if value != Value::Null {
                *is_numeric = Some(*is_numeric != Some(false) && value.is_number());
            }
        }
    }

    let provisional_failures = provisional_failures(rows, groups.keys().cloned().collect());
    let set_aside = set_aside(rows)?;
    let mut failures: Vec<FailureGroup> = groups.into_values().collect();
    failures.sort_by_key(|group| Reverse(group.count));
    let counts = bodies::task_progress(&rows.table.job).unwrap_or_default();
    let discarded = discards.summarize(rows, counts.succeeded)?;
    Ok(TaskSummary {
        counts,
        by_assurance,
        failures,
        provisional_failures,
        set_aside,
        discarded,
        columns: columns(rows, fields)?,
        complete,
    })
}

fn group_key(failure: &TaskFailure) -> GroupKey {
    // The detail of a Python exception has the form `Type: message`.
    let exception = if failure.cause == Cause::Exception { failure.detail.split(':').next() } else { None };
    (failure.cause, failure.exit_code, failure.signal, exception.map(String::from))
}

/// Returns one provisional failure of each group that is not `shown` yet.
fn provisional_failures(rows: Rows<'_>, mut shown: BTreeSet<GroupKey>) -> Vec<AgentFailure> {
    let mut examples = Vec::new();
    for ended in &rows.table.provisional {
        if examples.len() < PROVISIONAL_MAX
            && let Some(failure) = bodies::attempt_failure(ended)
            && shown.insert(group_key(&failure))
        {
            examples.push(agent_failure(ended, rows.table.host(ended.agent).unwrap_or_default()));
        }
    }
    examples
}

/// Returns the error of each agent that the job has set aside.
fn set_aside(rows: Rows<'_>) -> Result<Vec<AgentFailure>, Problem> {
    let mut failures = Vec::new();
    for excluded in rows.table.job.excluded_agents() {
        let found =
            rows.reader.last_attempt(rows.table.id, excluded.task, |ended| ended.lease.attempt == excluded.attempt);
        if let Some(ended) = found.map_err(unreadable)? {
            failures.push(agent_failure(&ended, excluded.host.clone()));
        }
    }
    Ok(failures)
}

/// Returns the columns of a job's table: its parameters, and then its result fields in order of appearance.
fn columns(rows: Rows<'_>, fields: Fields) -> Result<Vec<TaskColumn>, Problem> {
    let mut fields: Vec<_> = fields.into_iter().collect();
    fields.sort_by_key(|(_, (position, _))| *position);
    let column = |source, name, numeric| TaskColumn { source, name, numeric };
    let parameters = rows
        .table
        .parameters()
        .iter()
        .map(|parameter| column(ColumnSource::Params, parameter.name.clone(), parameter.is_numeric));
    let fields =
        fields.into_iter().map(|(name, (_, is_numeric))| column(ColumnSource::Fields, name, is_numeric == Some(true)));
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

/// The tasks that have discarded files.
#[derive(Default)]
struct Discards {
    task_count: u64,
    example: Option<(u32, DiscardedFiles)>,
    /// The number of successful tasks whose list of discarded files is as long as that of `example`. A successful task
    /// is preferred as the example.
    alike_count: u64,
}

impl Discards {
    /// Counts a task's discarded files, and keeps the first successful task, or else the first, as the example.
    fn add(&mut self, task: u32, has_succeeded: bool, discarded: &Discarded) {
        if discarded.is_empty() {
            return;
        }
        self.task_count += 1;
        // `alike_count` counts the successful tasks that name as many discarded files as the example does, so it is
        // zero until the first success.
        if self.example.is_none() || (has_succeeded && self.alike_count == 0) {
            self.example = DiscardedFiles::of(discarded).map(|files| (task, files));
        }
        let is_alike = self.example.as_ref().is_some_and(|(_, files)| files.names.len() == discarded.names.len());
        if has_succeeded && is_alike {
            self.alike_count += 1;
        }
    }

    /// Summarises the files that tasks have discarded. The example is typical if every successful task resembles it.
    fn summarize(self, rows: Rows<'_>, succeeded_count: u64) -> Result<Option<DiscardedSummary>, Problem> {
        // A job can have reused results before it is planned, and they cannot be described without the plan.
        if rows.table.count() == 0 {
            return Ok(None);
        }
        let Some((task, files)) = self.example else { return Ok(None) };
        let is_typical = self.alike_count > 0 && self.alike_count == succeeded_count;
        Ok(Some(DiscardedSummary::new(self.task_count, task, files, &rows.values(task)?, is_typical)))
    }
}
