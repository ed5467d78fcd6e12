//! Everything that the CLI prints: results to stdout, as tables or JSON; hints and errors to stderr.
//!
//! Names, agents' classes and tools' messages come from other people and may contain control sequences for a terminal.
//! So all output passes through [`escaped`].

use crate::fail::Failure;
use comfy_table::{ContentArrangement, Table, presets};
use forge_api::csv;
use forge_api::text::is_control;
use owo_colors::{OwoColorize, Style};
use serde_json::Value;
use std::borrow::Cow;
use std::io::{ErrorKind, IsTerminal, Write};
use tokio::signal::unix::{SignalKind, signal};

/// How results are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Format {
    /// A table
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON document, as in the REST API
    Json,
    /// One JSON document on each line
    Ndjson,
    /// Only ids, one on each line
    Id,
    /// A table for spreadsheets
    Csv,
}

impl Format {
    pub fn is_json(self) -> bool {
        matches!(self, Format::Json | Format::Ndjson)
    }
}

/// When to use colours.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Colour {
    #[default]
    Auto,
    Always,
    Never,
}

/// Sets the use of colours for stdout and stderr. `auto` respects `NO_COLOR` and `CLICOLOR_FORCE`.
pub fn choose_colour(colour: Colour) {
    match colour {
        Colour::Auto => anstream::ColorChoice::Auto.write_global(),
        Colour::Always => anstream::ColorChoice::Always.write_global(),
        Colour::Never => anstream::ColorChoice::Never.write_global(),
    }
}

/// Text with its control characters escaped, such as `\u001b`, so that a terminal shows them. JSON keeps its meaning.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return text.into();
    }
    let shown = |c: char| if is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() };
    text.chars().map(shown).collect::<String>().into()
}

/// Escaped text on one line, for a cell of a table.
pub fn escaped_line(text: &str) -> String {
    escaped(text).replace(['\n', '\t'], " ")
}

/// Prints to stdout. If stdout is closed, the program ends without an error.
pub fn out(text: &str) {
    bytes(escaped(text).as_bytes());
}

/// Prints bytes unchanged to a file or a pipe, and as escaped text to a terminal.
pub fn raw(content: &[u8]) {
    match std::io::stdout().is_terminal() {
        true => out(&String::from_utf8_lossy(content)),
        false => bytes(content),
    }
}

fn bytes(content: &[u8]) {
    let mut stdout = std::io::stdout().lock();
    exit_if_closed(stdout.write_all(content).and_then(|()| stdout.flush()));
}

/// Prints a line to stderr.
pub fn err(text: &str) {
    marked(Style::new(), "", text);
}

/// Prints a line to stderr that begins with a coloured `mark`.
pub fn marked(style: Style, mark: &str, text: &str) {
    // A closed stderr is not an error.
    let _ = writeln!(anstream::stderr(), "{}{}", escaped(mark).style(style), escaped(text));
}

/// Prints a question to stderr and reads the answer from stdin. Ctrl-C ends the program.
pub fn prompt(question: &str) -> String {
    let mut answer = String::new();
    exit_on_interrupt();
    let written = write!(anstream::stderr(), "{} ", escaped(question));
    match written.and_then(|()| std::io::stdin().read_line(&mut answer)) {
        Ok(_) => answer.trim().into(),
        Err(_) => String::new(),
    }
}

/// Ends the program on Ctrl-C while this thread reads stdin. Tokio has replaced the signal's default action, and the
/// runtime of this thread is blocked, so another thread waits for the signal.
fn exit_on_interrupt() {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let interrupt = {
        let _guard = runtime.enter();
        signal(SignalKind::interrupt())
    };
    if let Ok(mut interrupt) = interrupt {
        std::thread::spawn(move || {
            runtime.block_on(interrupt.recv());
            err("");
            std::process::exit(i32::from(crate::fail::INTERRUPTED));
        });
    }
}

fn exit_if_closed(written: std::io::Result<()>) {
    match written {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            err(&format!("error[output]: writing to stdout: {error}"));
            std::process::exit(i32::from(crate::fail::OTHER));
        }
        Ok(()) => {}
    }
}

/// Prints a hint to stderr, unless the output is for a program.
pub fn hint(format: Format, text: &str) {
    if matches!(format, Format::Table | Format::Wide) && std::io::stderr().is_terminal() {
        marked(Style::new().dimmed(), text, "");
    }
}

/// Prints the commands to run next to stderr, unless the output is for a program.
pub fn next_steps(format: Format, commands: &[String]) {
    if matches!(format, Format::Table | Format::Wide) {
        err(&format!(" Next:  {}", commands.join("\n        ")));
    }
}

/// Quotes a word for a shell, if necessary.
pub fn shell_word(word: &str) -> Cow<'_, str> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:=/+@%".contains(c);
    match !word.is_empty() && word.chars().all(plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")).into(),
    }
}

/// Whether stderr uses colours.
pub fn colours_on_stderr() -> bool {
    anstream::AutoStream::choice(&std::io::stderr()) != anstream::ColorChoice::Never
}

/// Columns of a table, or lines of a single object.
#[derive(Clone, Copy)]
pub struct Column {
    heading: &'static str,
    /// `None` for fields of the names in `heading`, a column for each.
    show: Option<fn(&Value) -> String>,
    /// Appears only with `-o wide`.
    wide: bool,
}

pub const fn column(heading: &'static str, show: fn(&Value) -> String) -> Column {
    Column { heading, show: Some(show), wide: false }
}

pub const fn wide(heading: &'static str, show: fn(&Value) -> String) -> Column {
    Column { heading, show: Some(show), wide: true }
}

/// A column for each of these fields, separated by spaces. Capitals are for the heading only.
pub const fn fields(names: &'static str) -> Column {
    Column { heading: names, show: None, wide: false }
}

pub const fn wide_fields(names: &'static str) -> Column {
    Column { heading: names, show: None, wide: true }
}

/// The headings and cells of a row.
fn cells(format: Format, columns: &[Column], row: &Value) -> Vec<(&'static str, String)> {
    let mut cells = Vec::new();
    for column in columns.iter().filter(|column| !column.wide || matches!(format, Format::Wide | Format::Csv)) {
        match column.show {
            Some(show) => cells.push((column.heading, show(row))),
            None => cells.extend(column.heading.split(' ').map(|name| match &*name.to_lowercase() {
                "state" if format != Format::Csv => (name, state(&row["state"])),
                field => (name, text(&row[field])),
            })),
        }
    }
    cells
}

/// Prints a page of a list.
pub fn list(format: Format, page: &Value, columns: &[Column]) {
    let rows = page["data"].as_array().map(Vec::as_slice).unwrap_or_default();
    match format {
        Format::Json => out(&format!("{page}\n")),
        Format::Ndjson => out(&rows.iter().map(|row| format!("{row}\n")).collect::<String>()),
        Format::Id => out(&rows.iter().map(|row| format!("{}\n", id_of(row))).collect::<String>()),
        Format::Csv => csv(rows, columns),
        Format::Table | Format::Wide => table(format, rows, columns),
    }
}

fn table(format: Format, rows: &[Value], columns: &[Column]) {
    let heading = cells(format, columns, &Value::Null).into_iter().map(|(heading, _)| heading);
    let rows = rows.iter().map(|row| cells(format, columns, row).into_iter().map(|(_, cell)| cell));
    out(&format!("{}\n", table_lines(heading, rows).join("\n")));
}

/// The lines of a table, the heading first.
pub fn table_lines<'h, R: Iterator<Item = String>>(
    heading: impl Iterator<Item = &'h str>,
    rows: impl Iterator<Item = R>,
) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(heading);
    for row in rows {
        table.add_row(row.map(|cell| escaped_line(&cell)));
    }
    table.to_string().lines().map(|line| line.trim_end().to_owned()).collect()
}

fn csv(rows: &[Value], columns: &[Column]) {
    let line = |cells: Vec<String>| cells.iter().map(|text| csv::cell(text)).collect::<Vec<_>>().join(",") + "\n";
    let heading = cells(Format::Csv, columns, &Value::Null).into_iter().map(|(heading, _)| heading.to_lowercase());
    let mut text = line(heading.collect());
    for row in rows {
        let cells = cells(Format::Csv, columns, row).into_iter();
        text += &line(cells.map(|(_, cell)| if cell == NONE { String::new() } else { cell }).collect());
    }
    out(&text);
}

/// Prints one object.
pub fn object(format: Format, body: &Value, fields: &[Column]) {
    object_of(format, body, &[fields]);
}

/// Prints one object, whose lines are in several lists.
pub fn object_of(format: Format, body: &Value, fields: &[&[Column]]) {
    match format {
        Format::Json | Format::Ndjson => out(&format!("{body}\n")),
        Format::Id => out(&format!("{}\n", id_of(body))),
        Format::Csv => {
            let columns: Vec<Column> = fields.iter().flat_map(|fields| fields.iter().copied()).collect();
            csv(std::slice::from_ref(body), &columns);
        }
        Format::Table | Format::Wide => {
            lines(&fields.iter().flat_map(|fields| cells(format, fields, body)).collect::<Vec<_>>());
        }
    }
}

/// Prints names and their values, aligned. Leaves out those without a value.
pub fn lines(shown: &[(impl AsRef<str>, String)]) {
    let shown: Vec<(&str, &str)> = shown.iter().map(|(name, value)| (name.as_ref(), value.trim_end())).collect();
    let shown = shown.into_iter().filter(|(_, value)| !value.is_empty()).collect::<Vec<_>>();
    let width = shown.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    // Further lines of a value are indented, so that they cannot look like a field.
    let further = format!("\n{:width$}  ", "");
    out(&shown
        .iter()
        .map(|(name, value)| format!("{name:<width$}  {}\n", value.replace('\n', &further)))
        .collect::<String>());
}

/// What `-o id` prints: a new token, since it is shown only once, or else the id.
fn id_of(row: &Value) -> &str {
    let named = ["token", "id", "account", "transfer"].into_iter().find_map(|f| row[f].as_str());
    named.unwrap_or_default()
}

/// Stands for a missing value.
const NONE: &str = "—";

/// A value as text; `—` for null.
pub fn text(value: &Value) -> String {
    match value {
        Value::Null => NONE.into(),
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// A state with a symbol.
pub fn state(value: &Value) -> String {
    let word = value.as_str().unwrap_or("—");
    let ascii = std::env::var("TERM").is_ok_and(|t| t == "dumb");
    let glyph = match word {
        "succeeded" | "ready" | "healthy" | "active" | "verified" => "✓",
        "running" | "busy" | "reducing" | "verifying" => "◐",
        "failed" | "lost" | "revoked" | "removed" => "✗",
        "cancelled" | "offline" | "expired" | "closed" => "–",
        "lagging" | "draining" => "⚠",
        _ => "◌",
    };
    if ascii { word.into() } else { format!("{glyph} {word}") }
}

/// Parses a response.
pub fn parse(bytes: &[u8]) -> Result<Value, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|e| Failure::new(crate::fail::OTHER, "bad-answer", format!("the hub's response is not JSON: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escaped("\u{1b}[2Ja\u{9b}\n\u{202e}b"), "\\u001b[2Ja\\u009b\n\\u202eb");
        assert_eq!(escaped_line("a class\n and more\u{7f}"), "a class  and more\\u007f");
        let body = serde_json::json!({"class": "\u{1b}]0;x\u{7}\u{7f}\u{85}"});
        let shown: Value = serde_json::from_str(&escaped(&body.to_string())).expect("escaped JSON is JSON");
        assert_eq!(shown, body);
    }
}
