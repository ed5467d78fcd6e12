//! Prints the demo's story to stdout, as numbered steps.

use crate::terminal::output::{self, Format};

const INDENT: &str = "   ";

/// Tells the story while it happens. With JSON output it is silent, because stdout then has only the final document.
pub struct Narrator {
    format: Format,
    step_count: u32,
}

impl Narrator {
    pub fn new(format: Format) -> Narrator {
        Narrator { format, step_count: 0 }
    }

    /// Starts the next step.
    pub fn step(&mut self, heading: &str) {
        if self.step_count > 0 {
            self.print("");
        }
        self.step_count += 1;
        self.print(&format!("{}. {heading}", self.step_count));
    }

    /// Prints one line of the current step.
    pub fn say(&self, line: &str) {
        self.print(&format!("{INDENT}{line}"));
    }

    /// Prints a table within the current step.
    pub fn table<const N: usize>(&self, headings: [&str; N], rows: Vec<[String; N]>) {
        for line in output::table_lines(headings.into_iter(), rows.into_iter().map(IntoIterator::into_iter)) {
            self.say(&format!(" {line}"));
        }
    }

    /// Prints a line that belongs to no step.
    pub fn print(&self, line: &str) {
        if !self.format.is_json() {
            output::out(&format!("{line}\n"));
        }
    }
}

/// Returns how the user has started this program, for the commands that the demo suggests.
///
/// The README runs the demo with `cargo run`, and its reader has no `forge` on the `PATH` yet.
pub fn program_name() -> &'static str {
    if std::env::var_os("CARGO").is_some() { "cargo run --" } else { "forge" }
}
