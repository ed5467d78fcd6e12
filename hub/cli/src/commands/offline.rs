//! `forge log verify` and `forge log replay`: they need only a file, no hub.

use super::CommandResult;
use crate::fail::{Failure, OTHER, VERIFICATION};
use crate::output::{self, Column, Format, column, text};
use forge_adapters::Registry;
use forge_api::readable::counted;
use forge_event::EventIndex;
use forge_event::archive::{ArchiveError, Reader};
use forge_projections::replay::{Options, Report, verify};
use serde_json::Value;
use std::path::Path;

/// What people see of a report.
const FIELDS: &[Column] = &[
    column("log", |r| match &r["error"] {
        Value::Null => "✓ correct".into(),
        error => format!("✗ wrong at event {}: {}", error["index"], text(&error["detail"])),
    }),
    column("fault", |r| r["error"]["code"].as_str().unwrap_or_default().into()),
    column("correct up to", |r| match &r["error"]["last_good_index"] {
        Value::Null => String::new(),
        index => format!("event {index}"),
    }),
    column("events", |r| match &r["events"] {
        Value::Null => String::new(),
        events => format!("{events} in {} turns", r["batches"]),
    }),
    column("decisions", |r| match &r["decisions"]["rederived"] {
        Value::Null => String::new(),
        count => format!("{count} derived again, all equal"),
    }),
    column("checked", |r| match &r["seals_checked"] {
        Value::Null => String::new(),
        _ => {
            let count = |name: &str, what: &str| counted(r[name].as_u64().unwrap_or(0), what);
            let results = count("results_rechecked", "result");
            format!("{}, {results}, {}", count("seals_checked", "signature"), count("documents_refinished", "document"))
        }
    }),
    column("sum of accounts", |r| r["ledger_sum"].as_str().unwrap_or_default().into()),
    column("head", |r| r["head"].as_str().unwrap_or_default().into()),
    column("results", |r| pairs(&r["jobs"])),
    column("balances", |r| pairs(&r["balances"])),
    column("state", |r| r["state_digest"].as_str().unwrap_or_default().into()),
];

/// The fields of an object, one on each line.
fn pairs(object: &Value) -> String {
    let fields = object.as_object().into_iter().flatten();
    fields.map(|(name, value)| format!("{name}  {}", text(value))).collect::<Vec<_>>().join("\n")
}

/// Verifies an archive: encoding, hashes, decisions, signatures and balances.
///
/// # Errors
/// If the file cannot be read.
pub fn check(file: &Path, until: Option<EventIndex>) -> Result<Report, Failure> {
    let options = Options { until, recheck: true, seal_check: Some(&forge_network::verify) };
    let bytes = read(file)?;
    if let Err(ArchiveError::Format(error)) = Reader::new(&bytes) {
        return Err(Failure::new(OTHER, "unsupported-format", format!("{}: {error}", file.display())));
    }
    Ok(verify(&bytes, &Registry, options))
}

pub fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(file)
        .map_err(|e| Failure::new(OTHER, "unreadable", format!("{} cannot be read: {e}", file.display())))
}

/// Verifies an archive and prints the report.
pub fn run(format: Format, file: &Path, until: Option<EventIndex>, replay: bool) -> CommandResult {
    let report = check(file, until)?;
    let report_json = if replay { report.replay_json() } else { report.verify_json() };
    if format.is_json() {
        output::out(&format!("{report_json}\n"));
    } else {
        output::object(format, &output::parse(report_json.as_bytes())?, FIELDS);
    }
    Ok(if report.is_ok() { 0 } else { VERIFICATION })
}
