//! The table of a parameter study, and its plot. A row is a task of a command job or a job of a group.
//!
//! The URL holds the whole [`View`], so every control is a link or a `GET` form, and a view can be shared.

pub mod plot;

use crate::api::with_query;
use crate::components::{MISSING, label, link, status};
use crate::links::{link_to, with_links};
use forge_api::readable::{self, grouped};
use forge_api::table::{self, Column, Role};
use forge_api::text;
use forge_tasks::command::number;
use maud::{Html, html};
use serde::Deserialize;

/// Rows per page.
pub const PAGE_SIZE: usize = 25;
/// Maximum number of columns of each [`Role`] in the table.
const COLUMNS_MAX: usize = 20;
/// Maximum length of the text in a table cell. Longer text is cut off with an ellipsis.
const CELL_BYTES_MAX: usize = 256;

/// The filter, order and page of the table, and the axes of the plot. An empty string selects the default.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct View {
    /// The URL path of the page that shows this table.
    #[serde(skip)]
    pub path: String,
    /// The project of a group, if the API key can see several.
    pub project: String,
    pub state: String,
    pub cause: String,
    pub sort: String,
    pub order: String,
    pub page: String,
    x: String,
    y: String,
    series: String,
    scale: String,
}

impl View {
    fn parameters(&self) -> [(&'static str, &str); 9] {
        [
            ("project", &self.project),
            ("state", &self.state),
            ("cause", &self.cause),
            ("sort", &self.sort),
            ("order", &self.order),
            ("x", &self.x),
            ("y", &self.y),
            ("series", &self.series),
            ("scale", &self.scale),
        ]
    }

    /// Returns the URL of the table with some parameters changed. It shows the first page, unless `page` is one of them.
    pub fn url(&self, changes: &[(&str, &str)]) -> String {
        let mut parameters: Vec<(&str, &str)> = self.parameters().into();
        parameters.retain(|(name, _)| changes.iter().all(|(changed, _)| changed != name));
        parameters.extend(changes);
        with_query(&self.path, parameters) + "#table"
    }

    pub fn is_descending(&self) -> bool {
        self.order == "desc"
    }
}

/// The columns that follow the ID and the state of each row.
pub struct Columns<R> {
    table: table::Table<R>,
    pub all: Vec<Column>,
}

impl<R> Columns<R> {
    pub fn new(table: table::Table<R>) -> Columns<R> {
        let table = table.filter(|column| column.role != Role::Status);
        let all = table.columns().map(|column| Column { label: Cell::text(&column.label).text, ..column.clone() });
        Columns { all: all.collect(), table }
    }

    pub fn cells(&self, row: &R) -> Vec<Cell> {
        let cell_of = |(column, cell): (&Column, Option<table::Cell>)| {
            let id = cell.clone().filter(|_| column.key == "agent").map(table::Cell::exact);
            Cell { id, ..cell.map(Cell::of).unwrap_or_default() }
        };
        self.all.iter().zip(self.table.cells(row)).map(cell_of).collect()
    }
}

/// One cell of a table of results. The default cell has empty text, which means that the value is missing.
#[derive(Clone, Default, Debug)]
pub struct Cell {
    pub text: String,
    /// The value as a finite number, if it is numeric.
    pub number: Option<f64>,
    /// The ID of what the cell names, which it links to.
    pub id: Option<String>,
}

impl Cell {
    /// Returns the cell for text that a user or a program wrote. It is shown as it is, even if it is a number.
    pub fn text(written: &str) -> Cell {
        let ellipsis = if written.len() > CELL_BYTES_MAX { "…" } else { "" };
        Cell { text: text::clean(written, CELL_BYTES_MAX) + ellipsis, number: number(written), id: None }
    }

    /// Formats a value and extracts the number to plot: durations in seconds, and sizes in MiB.
    fn of(cell: table::Cell) -> Cell {
        let number = match &cell {
            table::Cell::Result(number) | table::Cell::Estimate(number, _) => Some(*number),
            table::Cell::DurationMs(ms) => Some(*ms as f64 / 1000.0),
            table::Cell::Bytes(bytes) => Some(*bytes as f64 / f64::from(1 << 20)),
            table::Cell::Credits(amount) => amount.parse().ok(),
            _ => return Cell::text(&cell.readable()),
        };
        Cell { text: cell.readable(), number, ..Cell::default() }
    }
}

#[derive(Default)]
pub struct Row {
    /// The number of the task or the ID of the job.
    pub id: String,
    pub url: String,
    pub state: &'static str,
    /// Why the task or job is in this state, such as its error message.
    pub note: Option<String>,
    /// The row's values, in the order of the table's columns.
    pub cells: Vec<Cell>,
}

/// Renders a tab for each state that has rows, which filters the table by it.
pub fn state_tabs(view: &View, counts: &[(&str, u64)]) -> Html {
    let tab = |name: &str, state: &str, count: u64| {
        let is_current = state == view.state && view.cause.is_empty();
        html! {
            a href=(view.url(&[("state", state), ("cause", "")])) aria-current=[is_current.then_some("true")] {
                (name) " " span { (grouped(count)) }
            }
        }
    };
    html! {
        nav class="tabs small" aria-label="States" {
            (tab("All", "", counts.iter().map(|(_, count)| count).sum()))
            @for (state, count) in counts.iter().filter(|(state, count)| *count > 0 || *state == view.state) {
                (tab(&label(state), state, *count))
            }
            @if !view.cause.is_empty() { a href=(view.url(&[])) aria-current="true" { "Cause: " (label(&view.cause)) } }
        }
    }
}

/// One page of a table of tasks or jobs, with their parameters and results.
pub struct Table<'t> {
    /// What a row is: `task` or `job`. It is also the sort key of the first column, and the default order.
    pub noun: &'static str,
    pub columns: &'t [Column],
    pub rows: &'t [Row],
    /// Whether it can be sorted by other columns than the first.
    pub is_sortable: bool,
    /// The number of rows that pass the filter, if it is known.
    pub total: Option<u64>,
    pub next_page: Option<String>,
}

impl Table<'_> {
    /// Renders the table, with notes on what it leaves out and links to the first and next pages.
    pub fn render(&self, view: &View) -> Html {
        // Show only the first few columns of each role. A column's rank is its position among those of its role.
        let rank =
            |index: usize| self.columns[..index].iter().filter(|other| other.role == self.columns[index].role).count();
        let shown: Vec<usize> = (0..self.columns.len()).filter(|index| rank(*index) < COLUMNS_MAX).collect();
        let class = |index: usize| if self.columns[index].is_numeric { "num" } else { "text" };
        let table = html! {
            thead {
                tr {
                    (self.heading(view, self.noun, &label(self.noun), ""))
                    (self.heading(view, "state", "State", ""))
                    @for &index in &shown {
                        (self.heading(view, &self.columns[index].key, &self.columns[index].label, class(index)))
                    }
                }
            }
            tbody {
                @for row in self.rows {
                    tr id={ "row-" (row.id) } {
                        th scope="row" { (link(&row.url, &row.id)) }
                        td {
                            (status(row.state))
                            @if let Some(note) = &row.note { small class="note" title=(note) { (with_links(note, None, |_| false)) } }
                        }
                        @for &index in &shown { (cell(&row.cells[index], class(index))) }
                    }
                }
            }
        };
        html! {
            @if self.rows.is_empty() {
                p class="muted intro" { "No matching " (self.noun) "s" @if self.next_page.is_some() { " so far" } "." }
            } @else {
                (scrollable(&format!("Table of {}s", self.noun), table))
            }
            div class="row between" {
                p class="muted" {
                    @if let Some(total) = self.total.filter(|total| *total > self.rows.len() as u64) {
                        "Showing " (self.rows.len()) " of " (readable::counted(total, self.noun)) ". "
                    }
                    @if shown.len() < self.columns.len() {
                        "Showing " (shown.len()) " of " (self.columns.len()) " columns; the CSV file has all of them. "
                    }
                    @if !self.is_sortable { "There are too many " (self.noun) "s to sort by other columns." }
                }
                div class="row" {
                    @if !view.page.is_empty() { a #first-page class="btn" href=(view.url(&[])) { "First page" } }
                    @if let Some(page) = &self.next_page {
                        a #next-page class="btn" href=(view.url(&[("page", page)])) { "Next page" }
                    }
                }
            }
        }
    }

    /// Renders a heading that sorts by its column, or reverses the order if the table is already sorted by it.
    fn heading(&self, view: &View, key: &str, name: &str, class: &str) -> Html {
        let sort_key = if view.sort.is_empty() { self.noun } else { view.sort.as_str() };
        let is_sorted = key == sort_key;
        let direction = if view.is_descending() { "descending" } else { "ascending" };
        let order_on_click = if is_sorted && !view.is_descending() { "desc" } else { "" };
        html! {
            th scope="col" class=(class) aria-sort=[is_sorted.then_some(direction)] {
                @let name = if name.trim().is_empty() { "(unnamed)" } else { name };
                @if self.is_sortable || key == self.noun {
                    (link(&view.url(&[("sort", key), ("order", order_on_click)]), name))
                } @else {
                    (name)
                }
            }
        }
    }
}

/// Renders a cell. A text cell repeats its content as a tooltip.
fn cell(Cell { text, id, .. }: &Cell, class: &str) -> Html {
    html! {
        @if text.is_empty() {
            td class={ (class) " muted" } { (MISSING) }
        } @else {
            td class=(class) title=[(class == "text").then_some(text)] {
                @if let Some(id) = id { (link_to(id, text)) } @else { (text) }
            }
        }
    }
}

/// Renders a table in a region that scrolls sideways, also with the keyboard. A table with a column for each of the
/// user's parameters may be wider than the page.
fn scrollable(name: &str, content: Html) -> Html {
    html! { div class="scroll results" role="region" aria-label=(name) tabindex="0" { table { (content) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heading_reverses_the_order_and_keeps_the_filter_but_not_the_page() {
        let [path, state, sort, page] = ["/jobs/j1", "failed", "params.a", "ff"].map(String::from);
        let view = View { path, state, sort, page, ..View::default() };
        let columns = ["a", "<b>"].map(|name| Column::new(Role::Parameter, format!("params.{name}"), name, false));
        let rows = [Row { cells: vec![Cell::text("<i>\u{202e}"), Cell::default()], ..Row::default() }];
        let table =
            Table { noun: "task", columns: &columns, rows: &rows, is_sortable: true, total: None, next_page: None };
        let html = table.render(&view).into_string();
        for expected in [
            r#"aria-sort="ascending"><a href="/jobs/j1?state=failed&amp;sort=params.a&amp;order=desc#table">a<"#,
            r#"<a href="/jobs/j1?state=failed&amp;sort=params.%3Cb%3E#table">&lt;b&gt;<"#,
            ">&lt;i&gt;</td>",
        ] {
            assert!(html.contains(expected), "{expected} not found in {html}");
        }
    }
}
