//! `forge audit verify`, which works on an export and needs no hub.

use super::export_file;
use crate::terminal::fail::{CommandResult, Failure, PARTLY_VERIFIED, VERIFICATION};
use crate::terminal::output::{self, Format, join};
use forge_adapters::Registry;
use forge_api::readable::counted;
use forge_event::{Digest, EventIndex};
use forge_projections::replay::{Check, CheckedRange, CheckedUpgrade, FaultCode, Options, Report, Verifier};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The state that `forge audit verify --results` reports in addition to the verification result.
#[derive(Default, Deserialize)]
#[serde(default)]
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

/// Returns the labelled lines of a report: its fault, or else what was and was not checked.
fn describe(report: &Report) -> Vec<(&'static str, String)> {
    if let Some(fault) = &report.fault {
        return vec![
            ("log", format!("✗ invalid at event {}: {}", fault.index, fault.detail)),
            ("error", fault.code.to_string()),
            ("last valid event", fault.last_good_index.to_string()),
        ];
    }
    let head = &report.head;
    let checked =
        [(report.signatures, "signature"), (report.rechecked, "shard result"), (report.recomputed, "job result")];
    let start = &report.start;
    // Show a range of events rather than a count, because a recovery skips indices.
    let mut events = format!("{} to {} in {} batches", start.events + 1, head.events, head.batches - start.batches);
    if start.events > 0 {
        events += &format!(", replayed from the snapshot at event {}", start.events);
    }
    let verdict = match remaining_work(report) {
        None => "✓ valid".into(),
        Some(work) => format!("partly verified: no fault so far, but {work}"),
    };
    let mut lines = vec![
        ("log", verdict),
        ("cluster", report.cluster.hex()),
        ("time span", format!("{} to {}", report.first_at.unwrap_or(report.last_at), report.last_at)),
        ("events", events),
        ("ranges", join(&report.ranges, "\n", describe_range)),
    ];
    lines.extend(report.upgrades.iter().map(|upgrade| ("upgrade", describe_upgrade(upgrade))));
    lines.extend([
        ("decisions", format!("{} re-derived, all match", report.rederived)),
        ("checked", join(checked, ", ", |(count, noun)| counted(count, noun))),
        ("not checked", not_checked(report).join("\n")),
    ]);
    if report.state().is_some() {
        lines.push(("trial balance", forge_api::text::signed_credits(report.ledger_sum())));
    }
    lines.push(("head", head.digest.to_string()));
    if let Some(matched_index) = report.expected_head_at {
        let verdict = match head.events - matched_index.0 {
            0 => "✓ matches".into(),
            later => {
                format!("✓ matches at event {matched_index}, and does not cover {}", counted(later, "later event"))
            }
        };
        lines.push(("expected head", verdict));
    }
    lines
}

/// Says which other releases have to verify the export, if any.
pub fn remaining_work(report: &Report) -> Option<String> {
    let releases = join(report.releases_needed(), " and ", |release| format!("release {release}"));
    if releases.is_empty() {
        return None;
    }
    Some(format!("`forge audit verify` of {releases} has to check the same export"))
}

fn describe_range(range: &CheckedRange) -> String {
    let CheckedRange { first_index, last_index, format, rules_version, release, .. } = range;
    let outcome = match range.check {
        Check::Derived => "re-derived",
        Check::Folded => "not re-derived, only applied as recorded",
        Check::Hashed => "not re-derived, only the hash chain checked",
    };
    format!(
        "{first_index} to {last_index} by release {release} (format {format}, rules {}): {outcome}",
        rules_version.0
    )
}

fn describe_upgrade(upgrade: &CheckedUpgrade) -> String {
    let snapshot = if upgrade.snapshot_compared { "matches" } else { "not compared with" };
    let import = if upgrade.import_repeated { "repeated" } else { "not repeated" };
    let CheckedUpgrade { format, last_index, .. } = upgrade;
    format!("to format {format} after event {last_index}: snapshot {snapshot} the earlier events, import {import}")
}

/// Lists what verification does not establish, even for a valid log.
fn not_checked(report: &Report) -> Vec<String> {
    let mut caveats = vec!["the contents of files, and whether plausible shard results are correct".to_owned()];
    if report.not_recomputed > 0 {
        caveats.push(format!("{} made from files or tasks", counted(report.not_recomputed, "job result")));
    }
    if report.expected_head_at.is_none() {
        caveats.push("that this is the hub's own log; pass a head that you trust to `audit verify --head`".into());
    }
    caveats
}

/// Verifies an export: its encoding, hashes, decisions, signatures and balances.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn check(file: &Path, until: Option<EventIndex>) -> Result<Report, Failure> {
    let keep_results = false;
    check_all(&[file.to_owned()], None, until, keep_results)
}

/// Like [`check`], for consecutive exports that must contain `head`. With `keep_results`, the report keeps every job's
/// result.
fn check_all(
    files: &[PathBuf],
    head: Option<Digest>,
    until: Option<EventIndex>,
    keep_results: bool,
) -> Result<Report, Failure> {
    let options = Options { until, recheck: true, signature_check: Some(&forge_network::verify) };
    let mut verifier = Verifier::new(&Registry, options, head);
    if keep_results {
        verifier.keep_results();
    }
    for file in files {
        let can_continue = export_file::replay(&mut verifier, file)?;
        if !can_continue {
            let mut report = verifier.finish();
            if files.len() > 1
                && let Some(fault) = &mut report.fault
            {
                fault.detail = format!("{}: {}", file.display(), fault.detail);
            }
            return Ok(report);
        }
    }
    let mut report = verifier.finish();
    // Give a more specific message if the expected head is just where the export's snapshot claims to start.
    let starts_at_head = head == Some(report.start.digest) && report.start.events > 0;
    if starts_at_head
        && let Some(fault) = &mut report.fault
        && fault.code == FaultCode::HeadMissing
    {
        fault.detail = "the expected head is that of the snapshot, which it cannot confirm; list the export that \
            ends there first, or expect a later head"
            .into();
    }
    Ok(report)
}

/// Verifies an export and prints the report. With `show_results`, also prints the final state.
pub fn run(
    format: Format,
    files: &[PathBuf],
    head: Option<Digest>,
    until: Option<EventIndex>,
    show_results: bool,
) -> CommandResult {
    let report = check_all(files, head, until, show_results)?;
    if let Some(until) = until
        && until.0 < report.start.events
    {
        let start = report.start.events;
        return Err(Failure::usage(format!(
            "--to-event {until} precedes the export, which starts after event {start}"
        )));
    }
    if format.is_json() {
        output::out(&format!("{}\n", if show_results { report.replay_json() } else { report.verify_json() }));
    } else {
        let mut lines = describe(&report);
        if show_results && let Some(world) = report.state() {
            if world.head != report.head {
                lines.push(("as of", format!("event {}, the last in this build's format", world.head.events)));
            }
            let FinalState { jobs, balances, state_digest } = FinalState::of(&report);
            let pairs = |map| join(map, "\n", |(name, value)| format!("{name}  {value}"));
            lines.extend([("results", pairs(jobs)), ("balances", pairs(balances)), ("state", state_digest)]);
        }
        output::lines(&lines);
    }
    Ok(match report.fault {
        Some(_) => VERIFICATION,
        None if report.releases_needed().is_empty() => 0,
        None => PARTLY_VERIFIED,
    })
}
