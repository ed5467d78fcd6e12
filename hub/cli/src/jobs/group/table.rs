//! Prints a group as a table.

use crate::jobs::table::Printer;
use crate::terminal::output::{self, Format, join};
use forge_api::group::Group;
use forge_api::readable::credits;
use forge_api::table::{Role, Table};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Prints a group. `-o json` prints `document`, the response that contains it.
pub fn print(format: Format, document: &impl Serialize, group: &Group) {
    match format {
        Format::Json => output::json(document),
        Format::Ndjson => group.rows.iter().for_each(output::json),
        Format::Id => output::out(&format!("{}\n", group.id)),
        Format::Csv => output::out(&group.to_csv()),
        Format::Table | Format::Wide => print_text(format, group),
    }
    if format.is_json() {
        return;
    }
    print_warnings(group);
    if let Some(shortfall) = super::shortfall(group) {
        output::warn(&format!("group {} is incomplete: {shortfall}", group.id));
    }
}

/// Prints the warnings of the results, each once, because the jobs of a sweep tend to share them.
pub fn print_warnings(group: &Group) {
    let mut jobs_by_warning: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for row in &group.rows {
        for warning in &row.warnings {
            jobs_by_warning.entry(warning).or_default().push(&row.job);
        }
    }
    for (warning, jobs) in jobs_by_warning {
        let more = if jobs.len() > 1 { format!(" and {} more", jobs.len() - 1) } else { String::new() };
        output::warn(&format!("{}{more}: {warning}", jobs[0]));
    }
}

fn print_text(format: Format, group: &Group) {
    let spent = credits(&group.credits_spent);
    output::lines(&[
        ("group", group.id.clone()),
        ("name", group.name.clone()),
        ("owner", group.owner.clone().unwrap_or_default()),
        ("kind", join(BTreeSet::from_iter(group.rows.iter().map(|row| &row.kind)), ", ", String::clone)),
        ("jobs", join(&group.by_state, ", ", |(state, count)| format!("{count} {state}"))),
        ("cost", if spent == "0" || group.unlimited { String::new() } else { format!("{spent} credits") }),
    ]);
    let table = Table::of_group(group);
    let wide_only_count = table.columns().filter(|column| column.role == Role::Result && column.is_wide).count();
    output::out(&format!("\n{}", Printer::new(format, table, usize::MAX).lines(&group.rows)));
    if wide_only_count > 0 && format != Format::Wide {
        output::hint(format, &format!("`-o wide` and `-o csv` show all results ({wide_only_count} more)"));
    }
}
