//! `forge log verify` and `forge log replay`, which work on an export and need no hub.

use super::CommandResult;
use crate::fail::{Failure, OTHER, VERIFICATION};
use crate::output::{self, Format, join};
use forge_adapters::Registry;
use forge_api::readable::counted;
use forge_event::EventIndex;
use forge_event::archive::{ArchiveError, Reader};
use forge_projections::replay::{Options, Report, verify};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;

/// The state that `forge log replay` reports in addition to the verification result.
#[derive(Default, Deserialize)]
pub struct FinalState {
    /// Result digests by job ID.
    pub jobs: BTreeMap<String, String>,
    balances: BTreeMap<String, String>,
    state_digest: String,
}

impl FinalState {
    pub fn of(report: &Report) -> FinalState {
        serde_json::from_str(&report.replay_json()).expect("a replay report contains the final state")
    }
}

fn describe(report: &Report) -> Vec<(&'static str, String)> {
    if let Some(fault) = &report.fault {
        return vec![
            ("log", format!("✗ invalid at event {}: {}", fault.index, fault.detail)),
            ("error", fault.code.to_string()),
            ("last valid event", fault.last_good_index.to_string()),
        ];
    }
    let head = &report.world.head;
    let checked =
        [(report.signatures, "signature"), (report.rechecked, "shard result"), (report.recomputed, "job result")];
    vec![
        ("log", "✓ valid".into()),
        ("events", format!("{} in {} batches", head.events, head.batches)),
        ("decisions", format!("{} re-derived, all match", report.rederived)),
        ("checked", join(checked, ", ", |(count, noun)| counted(count, noun))),
        ("trial balance", forge_api::text::signed_credits(report.ledger_sum())),
        ("head", head.digest.to_string()),
    ]
}

/// Verifies an export: its encoding, hashes, decisions, signatures and balances.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn check(file: &Path, until: Option<EventIndex>) -> Result<Report, Failure> {
    let options = Options { until, recheck: true, signature_check: Some(&forge_network::verify) };
    let bytes = read(file)?;
    if let Err(ArchiveError::Format(error)) = Reader::new(&bytes) {
        return Err(Failure::new(OTHER, "unsupported-format", format!("{}: {error}", file.display())));
    }
    Ok(verify(&bytes, &Registry, options))
}

pub fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(file)
        .map_err(|e| Failure::new(OTHER, "unreadable", format!("failed to read {}: {e}", file.display())))
}

/// Verifies an export and prints the report. With `replay`, also prints the final state.
pub fn run(format: Format, file: &Path, until: Option<EventIndex>, replay: bool) -> CommandResult {
    let report = check(file, until)?;
    if format.is_json() {
        output::out(&format!("{}\n", if replay { report.replay_json() } else { report.verify_json() }));
    } else {
        let mut lines = describe(&report);
        if replay {
            let FinalState { jobs, balances, state_digest } = FinalState::of(&report);
            let pairs = |map| join(map, "\n", |(name, value)| format!("{name}  {value}"));
            lines.extend([("results", pairs(jobs)), ("balances", pairs(balances)), ("state", state_digest)]);
        }
        output::lines(&lines);
    }
    Ok(if report.is_ok() { 0 } else { VERIFICATION })
}
