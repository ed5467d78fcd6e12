//! The table of a job's tasks, as text, CSV or JSON.
//!
//! The names and values of fields come from the tasks, so they are escaped like all other output.

use super::has_outputs;
use super::rows::{self, JsonList, Pages};
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format, NONE, escaped_line, join, state_with_symbol};
use forge_api::job::Job;
use forge_api::readable::{binary_bytes, counted, grouped, span};
use forge_api::task::{Cause, ColumnSource, Task, TaskColumn, TaskState, TaskSummary};
use forge_api::task_csv;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use unicode_width::UnicodeWidthStr;

/// On a terminal, `-o table` shows only this many rows, and this many characters of each cell.
const TERMINAL_ROWS_MAX: usize = 40;
const TERMINAL_CELL_CHARS_MAX: usize = 40;
/// A longer cell does not widen its column.
const WIDTH_MAX: usize = 100;

type Cell = fn(&Task) -> Option<String>;

const OUTCOME: [(&str, Cell); 2] = [("STATE", |task| Some(state_with_symbol(task.state.name()))), ("CAUSE", cause)];
const MEASUREMENTS: [(&str, Cell); 7] = [
    ("DURATION", |task| task.duration_ms.map(span)),
    ("CPU", |task| task.cpu_ms.map(span)),
    ("MEMORY", |task| task.peak_memory_bytes.map(binary_bytes)),
    ("AGENT", |task| task.agent.clone()),
    ("OUTPUTS", outputs),
    ("ATTEMPT", |task| number(task.attempt)),
    ("DETAIL", |task| task.detail.clone()),
];

fn number(number: Option<impl ToString>) -> Option<String> {
    number.map(|number| number.to_string())
}

fn cause(task: &Task) -> Option<String> {
    Some(match (task.cause?, task.exit_code, task.signal) {
        (Cause::Exit, Some(code), _) => format!("exit {code}"),
        (Cause::Signal, _, Some(signal)) => format!("signal {signal}"),
        (cause, ..) => cause.name().into(),
    })
}

fn outputs(task: &Task) -> Option<String> {
    match &task.outputs[..] {
        [] => None,
        [only] => Some(only.saved_path.clone()),
        [first, rest @ ..] => Some(format!("{} and {} more", first.saved_path, rest.len())),
    }
}

enum Column {
    BuiltIn(Cell),
    Own(TaskColumn),
}

impl Column {
    fn cell(&self, task: &Task) -> Option<String> {
        match self {
            Column::BuiltIn(cell) => cell(task),
            Column::Own(column) => match column.of(task)? {
                Value::Null => None,
                Value::String(text) => Some(text.clone()),
                other => Some(other.to_string()),
            },
        }
    }
}

/// Returns the columns with their headings. A parameter or field whose name is taken is written `fields.NAME`.
fn columns(format: Format, summary: &TaskSummary, has_outputs: bool) -> Vec<(String, Column)> {
    let built_in = |columns: &[(&str, Cell)]| -> Vec<(String, Column)> {
        let shown = columns.iter().filter(|(heading, _)| match *heading {
            "CAUSE" => summary.counts.failed > 0,
            "OUTPUTS" => has_outputs,
            "ATTEMPT" | "DETAIL" => format == Format::Wide,
            _ => true,
        });
        shown.map(|(heading, cell)| ((*heading).into(), Column::BuiltIn(*cell))).collect()
    };
    let mut taken: BTreeSet<String> = OUTCOME.iter().chain(&MEASUREMENTS).map(|(name, _)| (*name).into()).collect();
    taken.insert("TASK".into());
    let mut own = |source: ColumnSource| -> Vec<(String, Column)> {
        let columns = summary.columns.iter().filter(|column| column.source == source).map(|column| {
            let heading = if taken.contains(&column.name) { column.key() } else { column.name.clone() };
            taken.insert(heading.clone());
            (heading, Column::Own(column.clone()))
        });
        columns.collect()
    };
    let task: Cell = |task| Some(task.task.to_string());
    let parts = [
        built_in(&[("TASK", task)]),
        own(ColumnSource::Params),
        built_in(&OUTCOME),
        own(ColumnSource::Fields),
        built_in(&MEASUREMENTS),
    ];
    parts.into_iter().flatten().collect()
}

/// Prints all of a job's tasks, or those that have failed.
pub async fn print(session: &Session, job: &Job, failed_only: bool) -> Result<(), Failure> {
    let (client, format, id) = (&session.client, session.global.output, &job.id);
    let mut pages = Pages::new(id, failed_only.then_some(TaskState::Failed));
    if format.is_json() {
        let mut list = JsonList::new(format);
        while let Some(tasks) = pages.next::<Box<RawValue>>(client).await? {
            list.extend(tasks.iter().map(|task| task.get()));
        }
        list.finish(&format!(",\"next_page_token\":null,\"as_of_index\":{}", pages.as_of_index));
        return Ok(());
    }
    let summary = rows::summary(client, id).await?;
    let row_count = if failed_only { summary.counts.failed } else { summary.counts.total };
    if row_count == 0 && format.is_table() {
        return Ok(());
    }
    let is_abbreviated = format == Format::Table && std::io::stdout().is_terminal();
    let mut table = Table::new(format, columns(format, &summary, has_outputs(job)), is_abbreviated);
    let fields = summary.columns.iter().filter(|column| column.source == ColumnSource::Fields);
    let fields: BTreeSet<&String> = fields.map(|column| &column.name).collect();
    let (mut rows_left, mut has_stdout) = (if is_abbreviated { TERMINAL_ROWS_MAX } else { usize::MAX }, false);
    let mut incomplete = 0;
    if format == Format::Csv {
        output::out(&task_csv::heading(&summary.columns));
    }
    while rows_left > 0
        && let Some(mut tasks) = pages.next::<Task>(client).await?
    {
        tasks.truncate(rows_left);
        rows_left -= tasks.len();
        has_stdout |= tasks.iter().any(|task| task.stdout_bytes.is_some_and(|bytes| bytes > 0));
        incomplete += tasks.iter().filter(|task| task.fields.keys().any(|name| !fields.contains(name))).count();
        output::out(&match format {
            Format::Csv => join(&tasks, "", |task| task_csv::row(&summary.columns, task)),
            _ => table.lines(&tasks),
        });
    }
    if rows_left == 0 && row_count > TERMINAL_ROWS_MAX as u64 {
        let (more, filter) =
            (grouped(row_count - TERMINAL_ROWS_MAX as u64), if failed_only { " --failed" } else { "" });
        output::out(&format!(
            " … and {more} more; see all with `forge job result {id}{filter} -o wide`, or `-o csv`\n"
        ));
    }
    if incomplete > 0 && format != Format::Id {
        let rows = counted(incomplete as u64, "row");
        output::warn(&format!("some fields of {rows} have no column; `forge job result {id} -o json` has them all"));
    }
    if has_stdout && job.kind == forge_adapters::python::KIND {
        output::hint(format, &format!("see what the function has printed with `forge job logs {id}`"));
    } else if has_stdout && fields.is_empty() {
        let columns = "to get columns, make its last line a JSON object";
        output::hint(format, &format!("see the program's output with `forge job logs {id}`; {columns}"));
    }
    Ok(())
}

/// Formats rows as they arrive.
struct Table {
    format: Format,
    columns: Vec<Column>,
    /// `None` once they have been written.
    headings: Option<Vec<String>>,
    /// In terminal cells, of which a CJK character takes two. A later page can only widen a column.
    widths: Vec<usize>,
    cell_chars_max: usize,
}

impl Table {
    fn new(format: Format, columns: Vec<(String, Column)>, is_abbreviated: bool) -> Table {
        let (headings, columns): (Vec<String>, Vec<Column>) = columns.into_iter().unzip();
        let cell_chars_max = if is_abbreviated { TERMINAL_CELL_CHARS_MAX } else { usize::MAX };
        Table { format, widths: vec![0; columns.len()], columns, headings: Some(headings), cell_chars_max }
    }

    fn lines(&mut self, tasks: &[Task]) -> String {
        if self.format == Format::Id {
            return join(tasks, "", |task| format!("{}\n", task.task));
        }
        let row = |task| self.columns.iter().map(|column| column.cell(task).unwrap_or_else(|| NONE.into())).collect();
        let mut rows: Vec<Vec<String>> = self.headings.take().into_iter().chain(tasks.iter().map(row)).collect();
        for (at, cell) in rows.iter_mut().flat_map(|row| row.iter_mut().enumerate()) {
            *cell = escaped_line(cell);
            output::abbreviate(cell, self.cell_chars_max);
            self.widths[at] = self.widths[at].max(cell.width().min(WIDTH_MAX));
        }
        let padded = |cell: &str, width: usize| format!(" {cell}{} ", " ".repeat(width.saturating_sub(cell.width())));
        let line = |row: &Vec<String>| join(row.iter().zip(&self.widths), "", |(cell, width)| padded(cell, *width));
        join(&rows, "", |row| format!("{}\n", line(row).trim_end()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn lines(format: Format) -> String {
        let column = |source, name: &str| TaskColumn { source, name: name.into(), numeric: false };
        let (params, fields) = (ColumnSource::Params, ColumnSource::Fields);
        let own = vec![column(params, "state"), column(params, "n"), column(fields, "n"), column(fields, "\u{1b}[2J")];
        let summary = TaskSummary { columns: own, ..TaskSummary::default() };
        let object = |value: Value| value.as_object().cloned().unwrap_or_default();
        let task = Task {
            params: object(json!({"state": "NY, US", "n": "007"})),
            fields: object(json!({"n": 0.1, "\u{1b}[2J": "=a\nb\u{7}"})),
            ..Task::default()
        };
        let mut table = Table::new(format, columns(format, &summary, false), false);
        table.lines(std::slice::from_ref(&task)) + &table.lines(&[task])
    }

    #[test]
    fn wide_characters_take_two_cells() {
        let cell: Cell = |task| Some(if task.task == 0 { "東京" } else { "Rio" }.into());
        let columns = ["A", "B"].map(|name| (name.to_owned(), Column::BuiltIn(cell)));
        let tasks = [0, 1].map(|task| Task { task, ..Task::default() });
        let text = Table::new(Format::Table, columns.into(), false).lines(&tasks);
        assert_eq!(text, " A     B\n 東京  東京\n Rio   Rio\n");
    }

    #[test]
    fn fields_cannot_break_a_row_or_control_the_terminal() {
        let text = lines(Format::Table);
        assert!(text.lines().count() == 3 && !text.contains(['\u{1b}', '\u{7}']), "{text}");
    }
}
