//! Prints a sweep as a table.

use crate::jobs::table::Printer;
use crate::terminal::output::{self, Format, join};
use forge_api::readable::credits;
use forge_api::sweep::Sweep;
use forge_api::table::{Role, Table};
use serde::Serialize;

/// Prints a sweep. `-o json` prints `document`, the response that contains it.
pub fn print(format: Format, document: &impl Serialize, sweep: &Sweep) {
    match format {
        Format::Json => output::json(document),
        Format::Ndjson => sweep.rows.iter().for_each(output::json),
        Format::Id => output::out(&format!("{}\n", sweep.id)),
        Format::Csv => output::out(&sweep.to_csv()),
        Format::Table | Format::Wide => print_text(format, sweep),
    }
    if let Some(shortfall) = super::shortfall(sweep).filter(|_| !format.is_json()) {
        output::err(&format!("warning: sweep {} is incomplete: {shortfall}", sweep.id));
    }
}

fn print_text(format: Format, sweep: &Sweep) {
    let spent = credits(&sweep.credits_spent);
    output::lines(&[
        ("sweep", sweep.id.clone()),
        ("kind", sweep.kind.clone()),
        ("jobs", join(&sweep.by_state, ", ", |(state, count)| format!("{count} {state}"))),
        ("cost", if spent == "0" { String::new() } else { format!("{spent} credits") }),
    ]);
    let table = Table::of_sweep(sweep);
    let hidden = table.columns().filter(|column| column.role == Role::Result && column.is_wide).count();
    output::out(&format!("\n{}", Printer::new(format, table, usize::MAX).lines(&sweep.rows)));
    if hidden > 0 && format != Format::Wide {
        output::hint(format, &format!("`-o wide` and `-o csv` show all results ({hidden} more)"));
    }
}
