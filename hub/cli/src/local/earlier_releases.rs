//! Has the programs of earlier releases verify their parts of a log, and joins their reports with this build's.
//!
//! Each program reads the same files, so it checks the same hash chain. It derives again the decisions of its own
//! release, and confirms the snapshots that its release has written.

use crate::terminal::fail::Failure;
use forge_event::{Digest, EventIndex};
use forge_projections::replay::{Check, CheckedRange, Fault, FaultCode, Report};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The parts of `forge audit verify -o json` that every release prints.
#[derive(Deserialize, Default)]
#[serde(default)]
struct TheirReport {
    error: Option<TheirFault>,
    events: u64,
    head: Option<Digest>,
    ranges: Vec<TheirRange>,
    upgrades: Vec<TheirUpgrade>,
    decisions: Decisions,
    results_rechecked: u64,
    documents_refinished: u64,
    documents_unchecked: u64,
    signatures_checked: u64,
    signatures_untied: u64,
    results_unsigned: u64,
}

#[derive(Deserialize)]
struct TheirFault {
    code: String,
    index: u64,
    batch: u64,
    offset: usize,
    last_good_index: u64,
    detail: String,
}

#[derive(Deserialize)]
struct TheirRange {
    first_index: u64,
    last_index: u64,
    check: String,
}

#[derive(Deserialize)]
struct TheirUpgrade {
    last_index: u64,
    snapshot_compared: bool,
    import_repeated: bool,
}

#[derive(Deserialize, Default)]
struct Decisions {
    rederived: u64,
}

/// Runs `program` on the files that `report` is about, and adds what it has verified or the fault that it has found.
///
/// # Errors
/// If the program cannot be run, gives no report, or has written none of the parts that are left to verify.
pub fn join(report: &mut Report, program: &Path, files: &[PathBuf], until: Option<EventIndex>) -> Result<(), Failure> {
    let mut theirs = run(program, files, until)?;
    let mut compared = None;
    if let Some(fault) = &theirs.error
        && let Some(has_compared) = stopped_at_upgrade(report, fault)
    {
        let last = fault.last_good_index;
        theirs = run(program, files, Some(EventIndex(last)))?;
        compared = has_compared.then_some(last);
    }
    if let Some(TheirFault { code, index, batch, offset, last_good_index, detail }) = theirs.error {
        let code = FaultCode::ALL.into_iter().find(|known| known.name() == code).unwrap_or(FaultCode::NotApplicable);
        let index = EventIndex(index);
        let last_good_index = EventIndex(last_good_index);
        let detail = format!("{detail} (found by {})", program.display());
        report.fault = Some(Fault { code, index, batch, offset, last_good_index, detail });
        return Ok(());
    }
    let has_same_head = |range: &CheckedRange| (range.last_index, Some(range.head)) == (theirs.events, theirs.head);
    if !report.ranges.iter().any(has_same_head) {
        return Err(Failure::usage(format!(
            "{} has read another log; the files must not change meanwhile",
            program.display()
        )));
    }
    if !add_ranges(report, &theirs) {
        let detail = format!("{} can derive none of the decisions that are left to verify", program.display());
        return Err(Failure::usage(detail).with_fix("run the command without `--with` to see which releases it needs"));
    }
    for upgrade in &mut report.upgrades {
        let checked = theirs.upgrades.iter().find(|checked| checked.last_index == upgrade.last_index);
        upgrade.snapshot_compared |=
            compared == Some(upgrade.last_index) || checked.is_some_and(|it| it.snapshot_compared);
        upgrade.import_repeated |= checked.is_some_and(|it| it.import_repeated);
    }
    report.rederived += theirs.decisions.rederived;
    report.rechecked += theirs.results_rechecked;
    report.recomputed += theirs.documents_refinished;
    report.not_recomputed += theirs.documents_unchecked;
    report.signatures += theirs.signatures_checked;
    report.untied_signatures += theirs.signatures_untied;
    report.unsigned_results += theirs.results_unsigned;
    Ok(())
}

/// Tells whether a program has stopped at an upgrade that its release could not foresee, and that this build has
/// checked: one that skips a format, or one that follows a crash. If so, returns whether the program had confirmed the
/// upgrade's snapshot by then.
fn stopped_at_upgrade(report: &Report, fault: &TheirFault) -> Option<bool> {
    let upgrade = report.upgrades.iter().find(|upgrade| upgrade.last_index == fault.last_good_index)?;
    let previous = report.ranges.iter().find(|range| range.last_index == upgrade.last_index)?;
    match &*fault.code {
        "upgrade" if upgrade.format > previous.format + 1 => Some(true),
        // This build has compared a snapshot of an earlier format only if it has rebuilt that snapshot.
        "snapshot_differs" if upgrade.snapshot_compared => Some(false),
        _ => None,
    }
}

/// Marks the ranges that a program has derived again. Returns whether any of them was left to verify.
fn add_ranges(report: &mut Report, theirs: &TheirReport) -> bool {
    let mut has_added = false;
    for range in report.ranges.iter_mut().filter(|range| range.check != Check::Derived) {
        let is_same = |it: &&TheirRange| (it.first_index, it.last_index) == (range.first_index, range.last_index);
        if theirs.ranges.iter().find(is_same).is_some_and(|it| it.check == "derived") {
            range.check = Check::Derived;
            has_added = true;
        }
    }
    has_added
}

fn run(program: &Path, files: &[PathBuf], until: Option<EventIndex>) -> Result<TheirReport, Failure> {
    let mut command = Command::new(program);
    command.args(["audit", "verify", "-o", "json"]).args(until.map(|index| format!("--to-event={index}")));
    let output = command.arg("--").args(files).stdin(Stdio::null()).output();
    let output = output.map_err(|error| Failure::usage(format!("cannot run {}: {error}", program.display())))?;
    let report = serde_json::from_slice(&output.stdout).ok();
    report.filter(|report: &TheirReport| report.error.is_some() || report.head.is_some()).ok_or_else(|| {
        let said = String::from_utf8_lossy(&output.stderr);
        Failure::usage(format!("{} has given no report on the export: {:.500}", program.display(), said.trim()))
            .with_fix("pass the program `forge` of an earlier release to `--with`")
    })
}
