//! `forge audit verify`, which works on an export and needs no hub.

use super::json_export::JsonFile;
use super::{earlier_releases, export_file};
use crate::terminal::fail::{CommandResult, Failure, PARTLY_VERIFIED, VERIFICATION};
use crate::terminal::output::{self, Format, join};
use forge_adapters::Registry;
use forge_api::event::LogEntry;
use forge_api::readable::counted;
use forge_api::receipt::{About, Receipt};
use forge_event::{CLUSTER_FORMAT, Digest, EventIndex};
use forge_hub::records::receipt::is_confirmed;
use forge_projections::replay::{
    Check, CheckedRange, CheckedUpgrade, Fault, FaultCode, Options, Report, Restore, Verifier,
};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Whether the report of an audit has every job's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Results {
    Keep,
    Discard,
}

/// What the auditor knows about the log from a source other than the export: a hash that the log must reach. It shows
/// that the export is the hub's real log.
pub enum Expected {
    Head(Digest),
    /// A receipt whose signature has been checked.
    Receipt(Receipt),
}

impl Expected {
    fn head(&self) -> Digest {
        match self {
            Expected::Head(head) => *head,
            Expected::Receipt(receipt) => receipt.log.hash,
        }
    }
}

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

/// Formats a verification report as pairs of label and text. They describe the fault that was found or, for a valid
/// log, what was and was not checked.
fn describe(report: &Report, expected: Option<&Expected>) -> Vec<(&'static str, String)> {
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
    lines.extend(report.restores.iter().map(|restore| ("restore", describe_restore(restore, expected))));
    lines.extend([
        ("decisions", format!("{} re-derived, all match", report.rederived)),
        ("checked", join(checked, ", ", |(count, noun)| counted(count, noun))),
        ("not checked", not_checked(report, expected).join("\n")),
    ]);
    if report.state().is_some() {
        lines.push(("trial balance", forge_api::text::signed_credits(report.ledger_sum())));
    }
    lines.push(("head", head.digest.to_string()));
    if let Some(matched_index) = report.expected_head_at {
        let verdict = match report.event_count_after(matched_index) {
            0 => "✓ matches".into(),
            later => {
                format!("✓ matches at event {matched_index}, and does not cover {}", counted(later, "later event"))
            }
        };
        lines.push((if let Some(Expected::Receipt(_)) = expected { "receipt" } else { "expected head" }, verdict));
    }
    lines
}

/// Returns a message that names the other releases of `forge` which must also verify the export, because this build
/// cannot check all of its events. Returns `None` if no other release is needed.
pub fn remaining_work(report: &Report) -> Option<String> {
    let releases = join(report.releases_needed(), " and ", |release| format!("release {release}"));
    if releases.is_empty() {
        return None;
    }
    Some(format!("some decisions need {releases}; add `--with PROGRAM` for the `forge` of each"))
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

fn describe_restore(restore: &Restore, expected: Option<&Expected>) -> String {
    let Restore { index, at, resumed_index, .. } = restore;
    let mut text = format!(
        "the cluster was restored or recovered at {at}, in event {index}; whatever followed before that is lost, and \
         the indices continue at {resumed_index}"
    );
    if let Some(Expected::Receipt(receipt)) = expected
        && (*index..*resumed_index).contains(&receipt.issued_index)
    {
        text += &format!("\nthe receipt was issued at event {}, which is among the lost ones", receipt.issued_index);
    }
    text
}

/// Lists what verification does not establish, even for a valid log.
fn not_checked(report: &Report, expected: Option<&Expected>) -> Vec<String> {
    let mut caveats = vec!["the contents of files, and whether plausible shard results are correct".to_owned()];
    if report.not_recomputed > 0 {
        caveats.push(format!("{} made from files or tasks", counted(report.not_recomputed, "job result")));
    }
    if !report.is_state_proven_at(EventIndex(report.head.events)) {
        caveats.push("the snapshot that the export starts from; list the earlier exports first".into());
    }
    if report.untied_signatures > 0 {
        let signatures = counted(report.untied_signatures, "signature");
        caveats
            .push(format!("the assignments behind {signatures}, which name none or are for results before the export"));
    }
    if report.unsigned_results > 0 {
        caveats.push(format!("{} that no agent has signed", counted(report.unsigned_results, "shard result")));
    }
    let is_hashed = |index: EventIndex| {
        let mut ranges = report.ranges.iter();
        ranges.any(|range| {
            range.last_index >= index.0
                && !forge_event::applies_format(CLUSTER_FORMAT, range.format)
                && range.format < CLUSTER_FORMAT
        })
    };
    if matches!(expected, Some(Expected::Receipt(_))) && report.expected_head_at.is_some_and(is_hashed) {
        caveats.push("what the receipt states besides its hash; the release that wrote that event can check it".into());
    }
    if report.expected_head_at.is_none() {
        caveats.push("that this is the hub's own log; pass an earlier `--head`, or a `--receipt` and `--ca`".into());
    }
    caveats
}

/// Verifies an export: its encoding, hashes, decisions, signatures and balances.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn check(file: &Path, expected: Option<&Expected>, until: Option<EventIndex>) -> Result<Report, Failure> {
    check_all(&[file.to_owned()], expected, until, Results::Discard, None)
}

/// Like [`check`], for consecutive exports. Each event that passes is also written to `json`.
fn check_all(
    files: &[PathBuf],
    expected: Option<&Expected>,
    until: Option<EventIndex>,
    results: Results,
    json: Option<&mut JsonFile>,
) -> Result<Report, Failure> {
    let options = Options { until, recheck: true, signature_check: Some(&forge_network::verify) };
    let head = expected.map(Expected::head);
    let mut write;
    let mut verifier = Verifier::new(&Registry, options, head);
    if results == Results::Keep {
        verifier.keep_results();
    }
    if let Some(JsonFile { exporter, lines, .. }) = json {
        write = |event| lines.push(&LogEntry::for_auditor(&event));
        verifier.export_to(exporter, &mut write);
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
    // Give a more specific message if the expected hash is the one stated in the snapshot that the export starts from.
    // That match proves nothing about the snapshot's contents.
    let starts_at_head = head == Some(report.start.digest) && report.start.events > 0;
    if starts_at_head
        && let Some(fault) = &mut report.fault
        && fault.code == FaultCode::HeadMissing
    {
        fault.detail = "the expected head is that of the snapshot that the export starts from, so it cannot confirm \
            the snapshot's contents; list the preceding export first, or expect a later head"
            .into();
    }
    if let Some(Expected::Receipt(receipt)) = expected {
        compare_with(receipt, &mut report);
    }
    Ok(report)
}

/// Checks a signed receipt against a verified log, and records any mismatch as the fault in `report`. If the log does
/// not contain the receipt's hash, the fault says why. Otherwise, the receipt's statements are compared with the state
/// at that point of the log.
fn compare_with(receipt: &Receipt, report: &mut Report) {
    let subject = match &receipt.about {
        About::Job(job) => &job.facts.id,
        About::Provider(provider) => &provider.id,
    };
    let index = receipt.log.index;
    if let Some(fault) = report.fault.as_mut().filter(|fault| fault.code == FaultCode::HeadMissing) {
        let reason = if receipt.cluster != report.cluster.hex() {
            "the log belongs to another cluster, or has been rewritten from its start".into()
        } else if index <= report.start.events {
            format!("it starts after event {}; list the earlier exports first", report.start.events)
        } else if index > report.head.events {
            format!("it ends at event {}; export it again if it is older than the receipt", report.head.events)
        } else {
            match report.restores.iter().find(|restore| (restore.index..restore.resumed_index).contains(&index)) {
                Some(Restore { at, index, .. }) => {
                    format!("it was lost when the cluster was restored or recovered at {at}, in event {index}")
                }
                None => "its history has been rewritten".into(),
            }
        };
        fault.detail = format!("the receipt of {subject} is for event {index}, which the log lacks: {reason}");
    } else if let (None, Some(state)) = (&report.fault, report.expected_state.take()) {
        let batch = state.head.batches;
        let index = EventIndex(index);
        let (code, detail) = if !report.is_state_proven_at(index) {
            let advice = "cannot confirm the snapshot that the export starts from; list the earlier exports first";
            (FaultCode::HeadMissing, format!("the receipt of {subject} {advice}"))
        } else if receipt.cluster != report.cluster.hex() || !is_confirmed(&receipt.about, state) {
            (FaultCode::ReceiptDiffers, format!("the receipt of {subject} does not match what the log records"))
        } else {
            return;
        };
        report.fault = Some(Fault { code, index, batch, offset: 0, last_good_index: index, detail });
    }
}

/// Verifies an export and prints the report. With `show_results`, also prints the final state. With `json_path`, also
/// writes the events there, unless the log has a fault. The `programs` of earlier releases verify their parts.
pub fn run(
    format: Format,
    files: &[PathBuf],
    expected: Option<&Expected>,
    until: Option<EventIndex>,
    show_results: bool,
    json_path: Option<&Path>,
    programs: &[PathBuf],
) -> CommandResult {
    if let Some(pipe) = files.iter().find(|file| !programs.is_empty() && file.exists() && !file.is_file()) {
        return Err(Failure::usage(format!("`--with` reads {} several times, so it must be a file", pipe.display())));
    }
    let results = if show_results { Results::Keep } else { Results::Discard };
    let mut json = json_path.map(JsonFile::create).transpose()?;
    let mut report = check_all(files, expected, until, results, json.as_mut())?;
    for program in programs {
        if report.is_ok() {
            earlier_releases::join(&mut report, program, files, until)?;
        }
    }
    if let Some(until) = until
        && until.0 < report.start.events
    {
        let start = report.start.events;
        return Err(Failure::usage(format!(
            "--to-event {until} precedes the export, which starts after event {start}"
        )));
    }
    if let Some(json) = json.filter(|_| report.fault.is_none()) {
        json.finish()?;
        let is_later = |range: &&CheckedRange| range.format > CLUSTER_FORMAT;
        for CheckedRange { first_index, last_index, release, .. } in report.ranges.iter().filter(is_later) {
            output::warn(&format!(
                "the JSON file omits events {first_index} to {last_index}, because only release {release} can read \
                 their format"
            ));
        }
    }
    if format.is_json() {
        output::out(&format!("{}\n", if show_results { report.replay_json() } else { report.verify_json() }));
    } else {
        let mut lines = describe(&report, expected);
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
