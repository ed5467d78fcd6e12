//! The table of a job's tasks, as text, CSV or JSON.
//!
//! The names and values of fields come from the tasks, so they are escaped like all other output.

use super::has_outputs;
use super::rows::{self, JsonList, Pages};
use crate::jobs::command_output;
use crate::jobs::table::Printer;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format};
use forge_api::job::Job;
use forge_api::readable::{counted, grouped};
use forge_api::table::Table;
use forge_api::task::{ColumnSource, Task, TaskScope, TaskState};
use serde_json::value::RawValue;
use std::collections::BTreeSet;
use std::io::IsTerminal;

/// On a terminal, `-o table` shows only this many rows, and this many characters of each cell.
const TERMINAL_ROWS_MAX: usize = 40;
const TERMINAL_CELL_CHARS_MAX: usize = 40;

/// Prints all of a job's tasks, or those that have failed.
pub async fn print(session: &Session, job: &Job, scope: TaskScope) -> Result<(), Failure> {
    let client = &session.client;
    let format = session.global.format;
    let id = &job.id;
    let mut pages = Pages::new(id, if scope == TaskScope::FailedOnly { Some(TaskState::Failed) } else { None });
    if format.is_json() {
        let mut list = JsonList::new(format);
        while let Some(tasks) = pages.next::<Box<RawValue>>(client).await? {
            list.extend(tasks.iter().map(|task| task.get()));
        }
        list.finish(&format!(",\"next_page_token\":null,\"as_of_index\":{}", pages.as_of_index));
        return Ok(());
    }
    let summary = rows::summary(client, id).await?;
    let row_count = if scope == TaskScope::FailedOnly { summary.counts.failed } else { summary.counts.total };
    if row_count == 0 && format.is_table() {
        return Ok(());
    }
    let is_abbreviated = format == Format::Table && std::io::stdout().is_terminal();
    let table =
        Table::of_tasks(&summary).filter(|one| one.key != "outputs" || format == Format::Csv || has_outputs(job));
    let mut printer = Printer::new(format, table, if is_abbreviated { TERMINAL_CELL_CHARS_MAX } else { usize::MAX });
    let field_columns = summary.columns.iter().filter(|column| column.source == ColumnSource::Fields);
    let field_names: BTreeSet<&String> = field_columns.map(|column| &column.name).collect();
    let mut rows_left = if is_abbreviated { TERMINAL_ROWS_MAX } else { usize::MAX };
    let has_workdir = command_output::spec(job).is_some_and(|spec| spec.workdir);
    let mut has_stdout = false;
    let mut rows_with_unshown_fields = 0;
    while rows_left > 0
        && let Some(mut tasks) = pages.next::<Task>(client).await?
    {
        tasks.truncate(rows_left);
        rows_left -= tasks.len();
        has_stdout |= tasks.iter().any(|task| task.stdout_bytes.is_some_and(|bytes| bytes > 0));
        rows_with_unshown_fields +=
            tasks.iter().filter(|task| task.fields.keys().any(|name| !field_names.contains(name))).count();
        if has_workdir {
            // The files of a job with a working directory are saved at the paths at which they were written.
            for file in tasks.iter_mut().flat_map(|task| &mut task.outputs) {
                file.saved_path.clone_from(&file.entry.path);
            }
        }
        output::out(&printer.lines(&tasks));
    }
    if rows_left == 0 && row_count > TERMINAL_ROWS_MAX as u64 {
        let more = grouped(row_count - TERMINAL_ROWS_MAX as u64);
        let filter = if scope == TaskScope::FailedOnly { " --failed" } else { "" };
        output::out(&format!(
            " … and {more} more; see all with `forge job result {id}{filter} -o wide`, or `-o csv`\n"
        ));
    }
    if rows_with_unshown_fields > 0 && format != Format::Id {
        let rows = counted(rows_with_unshown_fields as u64, "row");
        output::warn(&format!("some fields of {rows} have no column; `forge job result {id} -o json` has them all"));
    }
    if has_stdout && job.kind == forge_tasks::python::KIND {
        output::hint(format, &format!("see what the function has printed with `forge logs {id}`"));
    } else if has_stdout && field_names.is_empty() {
        let columns = "to get columns in this table, make its last line a JSON object";
        output::hint(format, &format!("see the program's output with `forge logs {id}`; {columns}"));
    }
    Ok(())
}
