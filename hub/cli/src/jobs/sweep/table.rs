//! Prints a sweep as a table.

use crate::terminal::output::{self, Format, NONE, join};
use forge_api::job::JobState;
use forge_api::readable::{credits, rounded_to, span};
use forge_api::sweep::{Sweep, SweepRow};
use serde::Serialize;

/// Number of result columns without `-o wide`.
const RESULTS_MAX: usize = 4;
/// Significant digits of a result. CSV and JSON have all of them.
const DIGITS: i32 = 6;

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
    let is_wide = format == Format::Wide;
    let results = &sweep.results[..if is_wide { sweep.results.len() } else { sweep.results.len().min(RESULTS_MAX) }];
    let has_errors = sweep.rows.iter().any(|row| !error(row).is_empty());

    let mut heading = vec!["JOB".to_owned()];
    heading.extend(sweep.parameters.iter().cloned().chain(["STATE".into()]));
    heading.extend(results.iter().map(|name| sweep.result_heading(name)));
    heading.extend(["CREDITS", "ELAPSED"].into_iter().filter(|_| is_wide).map(String::from));
    heading.extend(has_errors.then(|| "ERROR".into()));
    let cells = |row: &SweepRow| {
        let mut cells = vec![Some(row.job.clone())];
        cells.extend(sweep.parameters.iter().map(|name| row.params.get(name).cloned()));
        cells.push(Some(output::state_with_symbol(row.state.name())));
        cells.extend(results.iter().map(|name| row.results.get(name).copied().map(number)));
        cells.extend([Some(credits(&row.credits_spent)), row.elapsed_ms.map(span)].into_iter().filter(|_| is_wide));
        cells.extend(has_errors.then(|| Some(error(row))));
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| NONE.into()))
    };
    let lines = output::table_lines(heading.iter().map(String::as_str), sweep.rows.iter().map(cells));
    output::out(&format!("\n{}\n", lines.join("\n")));
    if let hidden @ 1.. = sweep.results.len() - results.len() {
        output::hint(format, &format!("`-o wide` and `-o csv` show all results ({hidden} more)"));
    }
}

fn number(value: f64) -> String {
    if value.fract() == 0.0 && value.abs() < 1e15 { value.to_string() } else { rounded_to(value, DIGITS) }
}

fn error(row: &SweepRow) -> String {
    match &row.error {
        Some(error) if row.state == JobState::Failed => error.code.clone(),
        _ if row.recalled => "recalled".into(),
        _ => String::new(),
    }
}
