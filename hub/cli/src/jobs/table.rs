//! Formats the table of a job's tasks or of a group's jobs, as its rows arrive.

use crate::terminal::output::{self, Format, NONE, join};
use forge_api::table::{Cell, Table};

/// Formats rows as text, as CSV or as their IDs.
pub struct Printer<R> {
    format: Format,
    table: Table<R>,
    needs_heading: bool,
    /// The width of each column so far. A later page can widen a column, but never narrow it.
    widths: Vec<usize>,
    cell_chars_max: usize,
}

impl<R> Printer<R> {
    /// Selects the columns that `format` shows. In text, cells are abbreviated to `cell_chars_max`.
    pub fn new(format: Format, table: Table<R>, cell_chars_max: usize) -> Printer<R> {
        let table = table.filter(|column| {
            format == Format::Csv || (column.heading.is_some() && (format == Format::Wide || !column.is_wide))
        });
        Printer { format, table, needs_heading: true, widths: Vec::new(), cell_chars_max }
    }

    /// Returns the lines of the next rows. The first call adds the heading.
    pub fn lines(&mut self, rows: &[R]) -> String {
        let table = &self.table;
        let needs_heading = std::mem::take(&mut self.needs_heading);
        let text = |cell| match cell {
            Some(Cell::State(state)) => output::state_with_symbol(state),
            Some(cell) => cell.readable(),
            None => NONE.into(),
        };
        match self.format {
            Format::Csv if needs_heading => return table.csv_heading() + &table.csv_rows(rows),
            Format::Csv => return table.csv_rows(rows),
            Format::Id => return join(rows, "", |row| text(table.cells(row).next().flatten()) + "\n"),
            _ => {}
        }
        let mut lines: Vec<Vec<String>> = Vec::new();
        if needs_heading {
            lines.push(table.columns().filter_map(|column| column.heading.clone()).collect());
        }
        lines.extend(rows.iter().map(|row| table.cells(row).map(text).collect()));
        for cell in lines.iter_mut().flatten() {
            output::abbreviate(cell, self.cell_chars_max);
        }
        join(output::align(lines.into_iter(), &mut self.widths), "", |line| line + "\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::task::{ColumnSource, Task, TaskColumn, TaskSummary};
    use serde_json::{Value, json};

    fn lines(format: Format) -> String {
        let column = |source, name: &str| TaskColumn { source, name: name.into(), numeric: false };
        let params = ColumnSource::Params;
        let fields = ColumnSource::Fields;
        let own = vec![column(params, "state"), column(params, "n"), column(fields, "n"), column(fields, "\u{1b}[2J")];
        let summary = TaskSummary { columns: own, ..TaskSummary::default() };
        let object = |value: Value| value.as_object().cloned().unwrap_or_default();
        let task = Task {
            params: object(json!({"state": "NY, US", "n": "007"})),
            fields: object(json!({"n": 0.1, "\u{1b}[2J": "=a\nb\u{7}"})),
            ..Task::default()
        };
        let mut table = Printer::new(format, Table::of_tasks(&summary), usize::MAX);
        table.lines(std::slice::from_ref(&task)) + &table.lines(&[task])
    }

    #[test]
    fn fields_cannot_break_a_row_or_control_the_terminal() {
        let text = lines(Format::Table);
        assert!(text.lines().count() == 3 && !text.contains(['\u{1b}', '\u{7}']), "{text}");
    }
}
