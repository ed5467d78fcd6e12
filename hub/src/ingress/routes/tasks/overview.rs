//! The overview of a job's tasks: their counts, their failures and their columns.

use super::table::{Entry, Rows};
use crate::bodies;
use forge_api::Problem;
use forge_api::task::{Cause, ColumnSource, FailureGroup, SCAN_TASKS_MAX, TaskColumn, TaskFailure, TaskSummary};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum total size of the results that are read.
const SCAN_BYTES_MAX: usize = 256 << 20;
/// Maximum number of distinct fields that become columns.
const FIELDS_MAX: usize = 256;
/// Maximum number of tasks that a group of failures lists.
const EXAMPLES_MAX: usize = 10;
/// Once there are this many groups, exceptions of all further types form a single one.
const EXCEPTION_GROUPS_MAX: usize = 64;

pub fn summarize(rows: Rows<'_>) -> Result<TaskSummary, Problem> {
    // The position of each field, and whether its values are numbers. That is unknown while all of them are null.
    let mut fields: BTreeMap<String, (usize, Option<bool>)> = BTreeMap::new();
    // Bounded, because exit codes and signals have 8 bits, and by `EXCEPTION_GROUPS_MAX`.
    let mut groups = BTreeMap::new();
    let mut complete = true;
    let mut bytes = 0;
    for (scanned, row) in (0..).zip(rows.finished()?) {
        if scanned == SCAN_TASKS_MAX || bytes > SCAN_BYTES_MAX {
            complete = false;
            break;
        }
        let row = row?;
        if let Some(failure @ TaskFailure { cause, exit_code, signal, .. }) = &bodies::task_failure(&row) {
            // The type of an exception precedes its message.
            let exception = failure.detail.split(':').next().filter(|_| *cause == Cause::Exception);
            let mut key = (*cause, *exit_code, *signal, exception.map(String::from));
            if groups.len() >= EXCEPTION_GROUPS_MAX && !groups.contains_key(&key) {
                key.3 = None;
            }
            let group = groups.entry(key).or_insert_with(|| FailureGroup {
                cause: *cause,
                exit_code: *exit_code,
                signal: *signal,
                count: 0,
                detail: failure.detail.clone(),
                suggestions: rows.table.applicable(bodies::task_remedies(&row, *cause)),
                tasks: Vec::new(),
            });
            group.count += 1;
            group.tasks.extend((group.tasks.len() < EXAMPLES_MAX).then_some(row.task));
        }
        let entry = Entry::from(row);
        bytes += entry.result_bytes().len();
        for (name, value) in entry.result().map(|result| result.parsed_fields()).unwrap_or_default() {
            let position = fields.len();
            if position == FIELDS_MAX && !fields.contains_key(&name) {
                complete = false;
                continue;
            }
            let (_, is_numeric) = fields.entry(name).or_insert((position, None));
            if value != Value::Null {
                *is_numeric = Some(*is_numeric != Some(false) && value.is_number());
            }
        }
    }
    let mut failures: Vec<FailureGroup> = groups.into_values().collect();
    failures.sort_by_key(|group| Reverse(group.count));
    let mut fields: Vec<_> = fields.into_iter().collect();
    fields.sort_by_key(|(_, (position, _))| *position);
    let column = |source, name, numeric| TaskColumn { source, name, numeric };
    let parameters =
        rows.table.parameters().iter().map(|known| column(ColumnSource::Params, known.name.clone(), known.is_numeric));
    let fields =
        fields.into_iter().map(|(name, (_, is_numeric))| column(ColumnSource::Fields, name, is_numeric == Some(true)));
    let counts = bodies::task_progress(&rows.table.job).unwrap_or_default();
    Ok(TaskSummary { counts, failures, columns: parameters.chain(fields).collect(), complete })
}
