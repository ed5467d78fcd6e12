//! Checks of a task's result. Nobody can tell what a program should have produced, so they only make sure that the
//! result has the form that its spec asks for, and is safe to store, to show and to save.

use super::last_line::{LAST_LINE_BYTES_MAX, are_valid_fields};
use super::path::PATH_BYTES_MAX;
use super::task_result::{INLINE_VALUE_BYTES_MAX, Log, Outcome, TaskResult, TaskValue};
use super::tasks::PlanHead;
use super::{EntryKind, Outputs, Pattern, Slice, TREE_ENTRIES_MAX, TreeEntry, tree};
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::FailureCode;

/// The check that fails if a task's result cannot be decoded, or its stored list of outputs is not the one that the
/// result describes.
pub const CHECK_DECODE: u32 = 1 << 0;
/// A log, a name, an inline value or the list of outputs exceeds its limit.
pub const CHECK_SIZE: u32 = 1 << 1;
/// The check that fails if the result's `fields` (the last line of stdout) are not a JSON object within the limits on
/// size and depth.
pub const CHECK_FIELDS: u32 = 1 << 2;
/// An output's path is unsafe, or collides with another.
pub const CHECK_PATH: u32 = 1 << 3;
/// An output matches none of the task's patterns, or a command claims a value or an outcome of a Python call.
pub const CHECK_UNDECLARED: u32 = 1 << 4;
/// The check that fails if a byte range that the result refers to is not inside its blob, overlaps another range, or
/// does not have the claimed digest.
pub const CHECK_SLICE: u32 = 1 << 5;
/// A task claims to have succeeded without a required output, or a value's records do not match its calls.
pub const CHECK_INCOMPLETE: u32 = 1 << 6;

pub(crate) fn unless(holds: bool, bit: u32) -> u32 {
    if holds { 0 } else { bit }
}

/// Returns whether no two slices overlap. Overlapping slices would make a client download far more than was uploaded
/// and counted against the quota.
fn are_disjoint<'r>(slices: impl Iterator<Item = &'r Slice>) -> bool {
    let mut slices = Vec::from_iter(slices);
    slices.sort_unstable_by_key(|slice| (slice.digest, slice.offset));
    slices.windows(2).all(|pair| pair[0].digest != pair[1].digest || pair[0].bytes <= pair[1].offset - pair[0].offset)
}

/// Runs the checks that apply to the tasks of every kind and need no blobs. Returns a bit mask of the failed ones.
pub(crate) fn check_limits(result: &TaskResult, log_limit_bytes: u64) -> u32 {
    let log_fits = |log: &Log| {
        log.kept.bytes <= log_limit_bytes && log.omitted_at <= log.kept.bytes && log.written_bytes() < u64::MAX
    };
    // `truncate` returns whether it had to cut anything.
    let outcome_text_fits = !result.outcome.clone().truncate();
    let paths_fit = match &result.outputs {
        Outputs::Inline(_) => true,
        Outputs::Stored { tree, count, .. } => {
            tree.bytes > 0 && (Outputs::INLINE_MAX + 1..=TREE_ENTRIES_MAX).contains(&(*count as usize))
        }
    };
    let value_fits = !matches!(&result.value, Some(TaskValue::Inline(bytes)) if bytes.len() > INLINE_VALUE_BYTES_MAX);
    let fits = |text: Slice, bytes_max: usize| (1..=bytes_max as u64).contains(&text.bytes);
    let stored_fields_fit =
        result.stored_fields.is_none_or(|fields| result.fields.is_none() && fits(fields.stored, LAST_LINE_BYTES_MAX));
    let has_raised = matches!(result.outcome, Outcome::Raised(_));
    let exception_fits = result.stored_exception.is_none_or(|text| has_raised && fits(text, PATH_BYTES_MAX));
    unless(
        outcome_text_fits
            && exception_fits
            && paths_fit
            && value_fits
            && result.stdout.iter().chain(&result.stderr).all(log_fits),
        CHECK_SIZE,
    ) | unless(stored_fields_fit && result.fields.as_deref().is_none_or(are_valid_fields), CHECK_FIELDS)
        | unless(result.slices().all(|slice| slice.offset.checked_add(slice.bytes).is_some()), CHECK_SLICE)
        | unless(result.discarded.is_valid() && result.deleted.is_valid(), CHECK_PATH)
        | unless(result.removed.is_valid() && result.private.is_valid(), CHECK_SIZE)
        | unless(are_disjoint(result.slices()), CHECK_SLICE)
}

/// Checks that every slice ends within its blob, and returns a bit mask of the failed checks.
fn check_slices<'s>(slices: impl Iterator<Item = &'s Slice>, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let mut furthest_ends = alloc::collections::BTreeMap::new();
    for Slice { digest, offset, bytes } in slices {
        let end = furthest_ends.entry(digest).or_insert(0);
        *end = offset.saturating_add(*bytes).max(*end);
    }
    let mut failed_checks = 0;
    for (digest, end) in furthest_ends {
        failed_checks |= unless(end <= blobs.bytes(digest)?, CHECK_SLICE);
    }
    Ok(failed_checks)
}

fn check_tree(entries: &[TreeEntry]) -> u32 {
    unless(entries.is_sorted_by_key(TreeEntry::path) && tree::check(entries, |entry| entry).is_ok(), CHECK_PATH)
        | unless(!entries.iter().any(TreeEntry::is_placeholder), CHECK_DECODE)
}

/// Runs the checks that need no blobs. Output patterns are checked later, because they depend on the task's parameters,
/// which may be in a blob.
pub(super) fn check_result(plan: &[u8], result: &[u8]) -> u32 {
    let Some(result) = TaskResult::decode(result) else { return CHECK_DECODE };
    let failed_checks = check_limits(&result, PlanHead::of(plan).log_limit_bytes)
        | unless(result.value.is_none() && result.earlier.is_none(), CHECK_UNDECLARED)
        | unless(!matches!(result.outcome, Outcome::Raised(_) | Outcome::NoReturn), CHECK_UNDECLARED)
        | unless(result.checkpoint().is_none() || PlanHead::of(plan).has_checkpoint, CHECK_UNDECLARED);
    if failed_checks == 0 { check_inline_tree(&result) } else { failed_checks }
}

pub(crate) fn check_inline_tree(result: &TaskResult) -> u32 {
    if let Outputs::Inline(entries) = &result.outputs { check_tree(entries) } else { 0 }
}

/// Checks that the byte ranges in a result lie within their blobs, and that its outputs match this task's own output
/// patterns. Returns a bit mask of the failed checks.
///
/// If the task has succeeded, each of the first `required_count` patterns must match an output.
/// A task that `has_workdir` may have any output.
pub(crate) fn check_blobs(
    result: &[u8],
    patterns: impl FnOnce() -> Result<Vec<Pattern>, Fault>,
    required_count: usize,
    has_workdir: bool,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let Some(result) = TaskResult::decode(result) else { return Ok(CHECK_DECODE) };
    if !(has_workdir || (result.deleted.is_empty() && result.removed.is_empty())) {
        return Ok(CHECK_UNDECLARED);
    }
    if let Some(checkpoint) = result.checkpoint() {
        // This fails if the blob is missing.
        blobs.bytes(&checkpoint)?;
    }
    let failed_checks = check_slices(result.slices(), blobs)?;
    if failed_checks != 0 {
        return Ok(failed_checks);
    }
    let required_count = if result.outcome.is_success() { required_count } else { 0 };
    if result.outputs.count() == 0 {
        return Ok(unless(required_count == 0, CHECK_INCOMPLETE));
    }
    let stored_digest = if let Outputs::Stored { digest, .. } = result.outputs { Some(digest) } else { None };
    let entries = match result.outputs.load(blobs) {
        Err(Fault { code: FailureCode::BadTree | FailureCode::BlobTooLarge, .. }) => return Ok(CHECK_DECODE),
        entries => entries?,
    };
    let slices = || entries.iter().filter_map(TreeEntry::stored);
    // A list of outputs that is stored in a blob could not be validated until it was loaded.
    if let Some(digest) = stored_digest {
        let failed_checks = check_tree(&entries)
            | unless(tree::tree_digest(&entries) == digest, CHECK_DECODE)
            | unless(are_disjoint(slices()), CHECK_SLICE)
            | check_slices(slices(), blobs)?;
        if failed_checks != 0 {
            return Ok(failed_checks);
        }
    }

    let patterns = patterns()?;
    let mut unmatched = Vec::from_iter(patterns.iter().take(required_count));
    for entry in &entries {
        blobs.ensure_wanted()?;
        let is_declared = patterns.iter().any(|pattern| pattern.matches(&entry.path));
        if !has_workdir && !is_declared {
            return Ok(CHECK_UNDECLARED);
        }
        if contradicts_its_blob(entry, blobs)? {
            return Ok(CHECK_SLICE);
        }
        unmatched.retain(|pattern| !pattern.matches(&entry.path));
    }
    Ok(unless(unmatched.is_empty(), CHECK_INCOMPLETE))
}

/// Returns whether a file is a whole blob, which the hub has hashed, but claims another digest.
fn contradicts_its_blob(entry: &TreeEntry, blobs: &dyn Blobs) -> Result<bool, Fault> {
    let EntryKind::File { digest, stored, .. } = &entry.kind else { return Ok(false) };
    if stored.bytes == 0 || stored.offset > 0 || *digest == stored.digest {
        return Ok(false);
    }
    Ok(stored.bytes == blobs.bytes(&stored.digest)?)
}
