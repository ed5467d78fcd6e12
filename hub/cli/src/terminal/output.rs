//! All terminal output: results go to stdout as tables or JSON; hints and errors go to stderr.
//!
//! Job names, agent metadata and tool output are untrusted and may contain terminal control sequences, so
//! everything but the output that `forge run` [relays](relay) passes through [`escaped`].

use super::diagnostics::{self, Kind};
use super::{credentials, stdio};
use forge_api::csv;
use forge_api::task_log::LogStream;
use forge_api::text::is_control;
use owo_colors::{OwoColorize, Style};
use serde::Serialize;
use serde_json::Value;
use std::borrow::{Borrow, Cow};
use std::collections::BTreeSet;
use std::io::{ErrorKind, IsTerminal};
use std::os::fd::AsFd;
use tracing::Level;
use unicode_width::UnicodeWidthStr;

pub use forge_api::readable::shell_word;

/// Maximum width to which a column is padded. A longer cell does not widen it.
const COLUMN_WIDTH_MAX: usize = 100;

/// The output format selected with `-o`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable table
    #[default]
    Table,
    /// Table with additional columns
    Wide,
    /// A single JSON document, as returned by the REST API
    Json,
    /// Newline-delimited JSON
    Ndjson,
    /// IDs only, one per line
    Id,
    /// Comma-separated values
    Csv,
}

impl Format {
    pub fn is_json(self) -> bool {
        matches!(self, Format::Json | Format::Ndjson)
    }

    pub fn is_table(self) -> bool {
        matches!(self, Format::Table | Format::Wide)
    }
}

/// The value of `--color`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Color {
    #[default]
    Auto,
    Always,
    Never,
}

/// Configures color for stdout and stderr. `auto` respects `NO_COLOR` and `CLICOLOR_FORCE`.
pub fn set_color(color: Color) {
    match color {
        Color::Auto => anstream::ColorChoice::Auto.write_global(),
        Color::Always => anstream::ColorChoice::Always.write_global(),
        Color::Never => anstream::ColorChoice::Never.write_global(),
    }
}

/// Escapes control characters as `\u001b` and so on. Escaped JSON is still equivalent JSON.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return text.into();
    }
    let shown = |c: char| if is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() };
    text.chars().map(shown).collect::<String>().into()
}

/// Escapes `text` and flattens it to one line, for a table cell.
pub fn escaped_line(text: &str) -> String {
    escaped(text).replace(['\n', '\t'], " ")
}

/// Replaces whatever follows the first `chars_max` characters with an ellipsis.
pub fn abbreviate(text: &mut String, chars_max: usize) {
    if let Some((end, _)) = text.char_indices().nth(chars_max) {
        text.replace_range(end.., "…");
    }
}

/// Prints to stdout. Exits quietly if stdout is a closed pipe.
pub fn out(text: &str) {
    protect_credentials(std::io::stdout(), text);
    bytes(escaped(text).as_bytes());
}

/// Converts one of our own types to JSON.
pub fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("API types serialize to JSON")
}

/// Prints `value` to stdout as one line of JSON.
pub fn json(value: &impl Serialize) {
    out(&format!("{}\n", to_json(value)));
}

/// Prints bytes unchanged to a file or pipe, or as escaped text to a terminal.
pub fn raw(content: &[u8]) {
    if std::io::stdout().is_terminal() {
        out(&String::from_utf8_lossy(content));
    } else {
        bytes(content);
    }
}

/// Like [`raw`], for stderr.
pub fn raw_err(content: &[u8]) {
    if std::io::stderr().is_terminal() {
        stdio::stderr(escaped(&String::from_utf8_lossy(content)).as_bytes());
    } else {
        stdio::stderr(content);
    }
}

/// Forwards output of the user's own program to this process's stdout or stderr, whichever the program wrote to.
/// Control characters are not escaped, even on a terminal.
pub fn relay(stream: LogStream, content: &[u8]) -> std::io::Result<()> {
    match stream {
        LogStream::Stdout => stdio::stdout(content)?,
        LogStream::Stderr => stdio::stderr(content),
    }
    Ok(())
}

fn bytes(content: &[u8]) {
    exit_if_closed(stdio::stdout(content));
}

/// Prints a line to stderr.
pub fn err(text: &str) {
    styled(Style::new(), "", text);
}

/// Prints a line to stderr with a styled prefix.
pub fn styled(style: Style, prefix: &str, text: &str) {
    styled_at(Level::INFO, style, prefix, text);
}

/// Like [`styled`], for a line that the journal records at `level`.
pub fn styled_at(level: Level, style: Style, prefix: &str, text: &str) {
    protect_credentials(std::io::stderr(), text);
    let style = if stderr_has_color() { style } else { Style::new() };
    stdio::log(level, format!("{}{}\n", escaped(prefix).style(style), escaped(text)).as_bytes());
}

fn protect_credentials(stream: impl AsFd, text: &str) {
    if let Err(error) = credentials::protect(stream, text) {
        warn(&format!("this output contains a credential, and its file could not be made private: {error}"));
    }
}

/// Exits if a write to stdout has failed: quietly if its reader has gone, and otherwise with an error.
fn exit_if_closed(written: std::io::Result<()>) {
    match written {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            err(&format!("error[output]: failed to write to stdout: {error}"));
            std::process::exit(1);
        }
        Ok(()) => {}
    }
}

/// Prints a hint to stderr, if it is a terminal and the output is human-readable.
pub fn hint(format: Format, text: &str) {
    if format.is_table() && std::io::stderr().is_terminal() {
        styled(Style::new().dimmed(), text, "");
    }
}

/// Prints a status line to stderr, unless the output is JSON.
pub fn note(format: Format, text: &str) {
    if !format.is_json() {
        err(text);
    }
}

/// Prints a status line to stderr in every output format. With JSON output, it is printed as a JSON warning.
pub fn tell(text: &str) {
    if diagnostics::notice(Kind::Warning, text).is_some() { warn(text) } else { err(text) }
}

/// Formats the first five `paths` in backticks, followed by "and N more" if there are more. `count_min` is a lower
/// bound on the total, for when `paths` does not name them all.
pub fn list_paths(paths: &BTreeSet<String>, count_min: u64) -> String {
    const NAMED_MAX: usize = 5;
    let more = count_min.max(paths.len() as u64) - paths.len().min(NAMED_MAX) as u64;
    let names = quote_paths(paths.iter().take(NAMED_MAX));
    if more == 0 { names } else { format!("{names} and {more} more") }
}

/// Joins paths with commas, each in backticks and with its control characters escaped.
pub fn quote_paths<'p>(paths: impl IntoIterator<Item = &'p String>) -> String {
    join(paths, ", ", |path| format!("`{}`", escaped_line(path)))
}

/// Prints a warning to stderr, as text or as JSON.
pub fn warn(text: &str) {
    match diagnostics::notice(Kind::Warning, text) {
        Some(line) => styled_at(Level::WARN, Style::new(), "", &line),
        None => styled_at(Level::WARN, Style::new().yellow().bold(), "warning", &format!(": {text}")),
    }
}

/// Announces an outage on stderr, as text or as JSON.
pub fn waiting(cause: &str) {
    err(&diagnostics::notice(Kind::Waiting, cause).unwrap_or_else(|| format!("waiting for the hub: {cause}")));
}

/// Prints suggested commands to stderr, if the output is human-readable.
pub fn next_steps(format: Format, commands: &[String]) {
    if format.is_table() {
        err(&format!(" Next:  {}", commands.join("\n        ")));
    }
}

/// Returns whether color is enabled on stderr.
pub fn stderr_has_color() -> bool {
    anstream::AutoStream::choice(&std::io::stderr()) != anstream::ColorChoice::Never
}

/// A column of a table of `T`s, or one line of the view of a single `T`. `-o id` prints the first column.
pub struct Column<T> {
    heading: &'static str,
    render: fn(&T) -> String,
    is_wide: bool,
    /// Tests whether the column is irrelevant for a row. `-o table` hides a column that is irrelevant for all rows.
    is_needless: Option<fn(&T) -> bool>,
    has_symbol: bool,
}

pub const fn column<T>(heading: &'static str, render: fn(&T) -> String) -> Column<T> {
    Column { heading, render, is_wide: false, is_needless: None, has_symbol: false }
}

/// Like [`column`], but only shown with `-o wide` and `-o csv`.
pub const fn wide<T>(column: Column<T>) -> Column<T> {
    Column { is_wide: true, ..column }
}

/// Hides a column from the default table if `is_needless` is true for every row. For example, a cost is irrelevant in a
/// project with unlimited credits. Other formats, such as `-o wide`, still show the column.
pub const fn wide_if<T>(column: Column<T>, is_needless: fn(&T) -> bool) -> Column<T> {
    Column { is_needless: Some(is_needless), ..column }
}

/// Prefixes a state column with a status symbol, except in CSV.
pub const fn with_symbol<T>(column: Column<T>) -> Column<T> {
    Column { has_symbol: true, ..column }
}

/// A column that shows a field as it appears in the REST API: `field!("SPENT", credits.spent)`.
macro_rules! field {
    ($heading:literal, $($field:ident).+) => {
        $crate::terminal::output::column($heading, |row| $crate::terminal::output::text(&row.$($field).+))
    };
}
pub(crate) use field;

impl<T> Column<T> {
    fn cell(&self, format: Format, row: &T) -> String {
        match (self.render)(row) {
            cell if format == Format::Csv && cell == NONE => String::new(),
            cell if format.is_table() && self.has_symbol => state_with_symbol(&cell),
            cell => cell,
        }
    }
}

/// Returns the columns to show. Only `-o table` hides the wide ones, and those that no row needs.
fn visible<'c, T>(format: Format, columns: &'c [Column<T>], rows: &[&T]) -> Vec<&'c Column<T>> {
    let is_needless = |column: &Column<T>| column.is_needless.is_some_and(|test| rows.iter().copied().all(test));
    columns.iter().filter(|column| format != Format::Table || !(column.is_wide || is_needless(column))).collect()
}

/// Prints a list. `-o json` prints `document`, the response that contains `rows`.
pub fn list<T>(format: Format, document: &impl Serialize, rows: &[impl Serialize + Borrow<T>], columns: &[Column<T>]) {
    let columns = visible::<T>(format, columns, &Vec::from_iter(rows.iter().map(Borrow::<T>::borrow)));
    let cells = |row: &T| columns.iter().map(|column| column.cell(format, row)).collect();
    match format {
        Format::Json => json(document),
        Format::Ndjson => rows.iter().for_each(json),
        _ => {
            let headings = columns.iter().map(|column| column.heading).collect();
            print_cells(format, headings, &mut rows.iter().map(|row| cells(row.borrow())));
        }
    }
}

/// The non-generic part of [`list`], which is separate so that it is compiled only once.
fn print_cells(format: Format, headings: Vec<&str>, rows: &mut dyn Iterator<Item = Vec<String>>) {
    let headings = headings.into_iter();
    let cells = rows.map(Vec::into_iter);
    let lines: Vec<String> = match format {
        Format::Id => cells.filter_map(|mut cells| cells.next()).collect(),
        Format::Csv => return out(&(csv::line(headings.map(str::to_lowercase)) + &join(cells, "", csv::line))),
        _ => table_lines(headings, cells),
    };
    out(&lines.iter().map(|line| format!("{line}\n")).collect::<String>());
}

/// Lays out a table as lines, starting with the header.
pub fn table_lines<'h, R: Iterator<Item = String>>(
    heading: impl Iterator<Item = &'h str>,
    rows: impl Iterator<Item = R>,
) -> Vec<String> {
    align(std::iter::once(heading.map(String::from).collect()).chain(rows.map(Iterator::collect)), &mut Vec::new())
}

/// Escapes cells and pads them to the `widths` of their columns, which it increases as necessary.
pub fn align(rows: impl Iterator<Item = Vec<String>>, widths: &mut Vec<usize>) -> Vec<String> {
    let rows: Vec<Vec<String>> = rows.map(|row| row.iter().map(|cell| escaped_line(cell)).collect()).collect();
    for row in &rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            // The current width is the lower bound, so a column can grow up to the maximum but never shrinks.
            *width = cell.width().clamp(*width, COLUMN_WIDTH_MAX);
        }
    }
    let padded =
        |(cell, width): (&String, &usize)| format!(" {cell}{} ", " ".repeat(width.saturating_sub(cell.width())));
    rows.iter().map(|row| join(row.iter().zip(&*widths), "", padded).trim_end().to_owned()).collect()
}

/// Prints a single object, with one line per column.
pub fn object<T>(format: Format, object: &(impl Serialize + Borrow<T>), columns: &[Column<T>]) {
    if !format.is_table() {
        return list(format, object, std::slice::from_ref(object), columns);
    }
    lines(&rows::<T>(format, object.borrow(), columns));
}

/// Returns the name and the value of each column that is not empty.
pub fn rows<T>(format: Format, object: &T, columns: &[Column<T>]) -> Vec<(String, String)> {
    let row = |column: &Column<T>| (column.heading.to_lowercase(), column.cell(format, object));
    visible(format, columns, &[object]).into_iter().map(row).filter(|(_, value)| !value.is_empty()).collect()
}

/// Prints aligned name-value pairs, skipping empty values.
pub fn lines(shown: &[(impl AsRef<str>, String)]) {
    let shown: Vec<(&str, &str)> = shown.iter().map(|(name, value)| (name.as_ref(), value.trim_end())).collect();
    let shown = shown.into_iter().filter(|(_, value)| !value.is_empty()).collect::<Vec<_>>();
    let width = shown.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    // Continuation lines are indented so that they cannot be mistaken for fields.
    let continuation = format!("\n{:width$}  ", "");
    out(&shown
        .iter()
        .map(|(name, value)| format!("{name:<width$}  {}\n", value.replace('\n', &continuation)))
        .collect::<String>());
}

/// The placeholder for a missing value.
pub const NONE: &str = "—";

/// Formats a value as it appears in the REST API, but without quotes and brackets.
pub fn text(value: &impl Serialize) -> String {
    text_of(to_json(value))
}

/// Formats a JSON value for a table cell: a string without quotes, and an array joined with commas.
fn text_of(value: Value) -> String {
    match value {
        Value::Null => NONE.into(),
        Value::String(text) => text,
        Value::Array(items) => join(items, ",", text_of),
        other => other.to_string(),
    }
}

/// Formats each item and joins the results with `separator`.
pub fn join<T>(items: impl IntoIterator<Item = T>, separator: &str, render: impl FnMut(T) -> String) -> String {
    items.into_iter().map(render).collect::<Vec<_>>().join(separator)
}

pub fn state_with_symbol(state: &str) -> String {
    let symbol = match state {
        "succeeded" | "ready" | "healthy" | "active" | "completed" | "paid" => "✓",
        "running" | "busy" | "reducing" | "verifying" => "◐",
        "failed" | "lost" | "stalled" | "degraded" | "revoked" | "removed" => "✗",
        "cancelled" | "offline" | "expired" | "closed" | "stopped" => "–",
        "lagging" | "syncing" | "repairing" | "leaderless" | "disconnected" | "draining" | "failing"
        | "incompatible" => "⚠",
        _ => "◌",
    };
    if std::env::var("TERM").is_ok_and(|term| term == "dumb") { state.into() } else { format!("{symbol} {state}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_take_two_cells() {
        let rows = ["東京", "Rio"].map(|city| [city, city].map(String::from).into_iter());
        assert_eq!(table_lines(["A", "B"].into_iter(), rows.into_iter()), [" A     B", " 東京  東京", " Rio   Rio"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escaped("\u{1b}[2Ja\u{9b}\n\u{202e}b"), "\\u001b[2Ja\\u009b\n\\u202eb");
        assert_eq!(escaped_line("a class\n and more\u{7f}"), "a class  and more\\u007f");
        let body = serde_json::json!({"class": "\u{1b}]0;x\u{7}\u{7f}\u{85}"});
        let shown: Value = serde_json::from_str(&escaped(&body.to_string())).expect("escaped JSON is JSON");
        assert_eq!(shown, body);
    }
}
