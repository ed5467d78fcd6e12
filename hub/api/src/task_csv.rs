//! The tasks of a job as CSV, which is the same from the CLI and from the dashboard.
//!
//! The columns are the task's number, its parameters, its outcome, its fields and its measurements. The built-in ones
//! have the names and units of the REST API.

use crate::csv;
use crate::task::{ColumnSource, Task, TaskColumn};
use serde_json::Value;
use std::collections::BTreeSet;

/// The heading of a built-in column, and how to get a task's value in it.
type BuiltIn = (&'static str, fn(&Task) -> Option<String>);

const NUMBER: BuiltIn = ("task", |task| number(Some(task.task)));
const OUTCOME: [BuiltIn; 4] = [
    ("state", |task| Some(task.state.name().into())),
    ("cause", |task| task.cause.map(|cause| cause.name().into())),
    ("exit_code", |task| number(task.exit_code)),
    ("signal", |task| number(task.signal)),
];
const MEASUREMENTS: [BuiltIn; 8] = [
    ("duration_ms", |task| number(task.duration_ms)),
    ("cpu_ms", |task| number(task.cpu_ms)),
    ("peak_memory_bytes", |task| number(task.peak_memory_bytes)),
    ("memory_limit_bytes", |task| number(task.memory_limit_bytes)),
    ("agent", |task| task.agent.clone()),
    ("attempt", |task| number(task.attempt)),
    ("outputs", |task| Some(task.outputs.iter().map(|output| &*output.saved_path).collect::<Vec<_>>().join(";"))),
    ("detail", |task| task.detail.clone()),
];

fn number(number: Option<impl ToString>) -> Option<String> {
    number.map(|number| number.to_string())
}

/// Returns the first line. A parameter or field whose name is taken is written `params.NAME` or `fields.NAME`.
pub fn heading(columns: &[TaskColumn]) -> String {
    let built_in = [NUMBER].into_iter().chain(OUTCOME).chain(MEASUREMENTS);
    let mut taken: BTreeSet<String> = built_in.map(|(name, _)| name.into()).collect();
    let own = |column: &TaskColumn| {
        let heading = if taken.contains(&column.name) { column.key() } else { column.name.clone() };
        taken.insert(heading.clone());
        heading
    };
    line(columns, |(name, _)| name.into(), own)
}

/// Returns a task's line, with numbers at full precision.
pub fn row(columns: &[TaskColumn], task: &Task) -> String {
    let own = |column: &TaskColumn| match column.of(task) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    line(columns, |(_, value)| value(task).unwrap_or_default(), own)
}

fn line(
    columns: &[TaskColumn],
    built_in: impl Fn(BuiltIn) -> String,
    mut own: impl FnMut(&TaskColumn) -> String,
) -> String {
    let of = |source: ColumnSource| columns.iter().filter(move |column| column.source == source);
    let mut cells = vec![built_in(NUMBER)];
    cells.extend(of(ColumnSource::Params).map(&mut own));
    cells.extend(OUTCOME.map(&built_in));
    cells.extend(of(ColumnSource::Fields).map(&mut own));
    cells.extend(MEASUREMENTS.map(&built_in));
    cells.iter().map(|cell| csv::cell(cell)).collect::<Vec<_>>().join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn headings_are_distinct_and_cells_are_quoted() {
        let column = |source, name: &str| TaskColumn { source, name: name.into(), numeric: false };
        let (params, fields) = (ColumnSource::Params, ColumnSource::Fields);
        let columns = [column(params, "state"), column(params, "n"), column(fields, "n"), column(fields, "note")];
        let object = |value: Value| value.as_object().cloned().unwrap_or_default();
        let task = Task {
            params: object(json!({"state": "NY, US", "n": "007"})),
            fields: object(json!({"n": 0.1, "note": "=a\nb"})),
            ..Task::default()
        };
        let (heading, row) = (heading(&columns), row(&columns, &task));
        assert!(heading.starts_with("task,params.state,n,state,cause,exit_code,signal,fields.n,note,"), "{heading}");
        assert_eq!(row, "0,\"NY, US\",007,queued,,,,0.1,\"'=a\nb\",,,,,,,,\n");
    }
}
